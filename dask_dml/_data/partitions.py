"""Dask frames whose partitions have the same rows in every computation.

Dask plans each computation of a frame anew, and the plan depends on what is asked for. It fuses the
reads of Parquet files if few columns are selected, skips files by a filter, repartitions by the
size of the selected columns, and lets a shuffle on disk write rows in the order in which threads
finish. So a position in a frame means nothing until the frame is settled.

Dask has no public way to do this, so this module works on its expressions. It imports
dask.dataframe, which is slow, and so other modules import it late.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import dask.dataframe as dd
import numpy as np
from dask._collections import new_collection
from dask.dataframe.dask_expr._categorical import Categorize
from dask.dataframe.dask_expr._expr import Blockwise, Elemwise, Expr, are_co_aligned
from dask.dataframe.dask_expr._merge import Merge
from dask.dataframe.dask_expr._reductions import DropDuplicates
from dask.dataframe.dask_expr._repartition import Repartition
from dask.dataframe.dask_expr._shuffle import ShuffleBase
from dask.dataframe.dask_expr.io.parquet import ReadParquetFSSpec, ReadParquetPyarrowFS
from dask.task_spec import DataNode, Task, TaskRef
from dask.utils import get_default_shuffle_method

# Readers whose files the optimiser neither fuses nor skips; it still selects their columns. Classes
# without a global name are pickled by value, so the scheduler does not need this package for them.
_READERS: dict[Any, Any] = {
    reader: type(
        f"Settled{reader.__name__}",
        (reader,),
        {"_filter_passthrough": False, "_fusion_compression_factor": 1},
    )
    for reader in (ReadParquetFSSpec, ReadParquetPyarrowFS)
}
# Dask cannot pickle this reader by value, so it needs a global name.
SettledReadParquetPyarrowFS = _READERS[ReadParquetPyarrowFS]


def settle(*frames: Any) -> list[Any]:
    """Return dask DataFrames or Series with the same rows, whose partitions no longer change.

    Frames that derive from one source keep sharing it, and have the same partitions. Nothing is
    read, and Dask's configuration stays as it is.
    """
    together: Any = dd.map_partitions(_first, *frames, meta=frames[0]._meta).expr
    nodes = [*together.walk()]
    if not any(map(_needs_settling, nodes)):
        return [*frames]
    if any(type(node) is ReadParquetPyarrowFS for node in nodes):
        together = together.simplify()  # gives this reader its filters, once for all frames
    # Tuning fixes the number of partitions of a groupby.
    together = _settle_expression(together, {}).rewrite("tune", {})
    return [new_collection(each) for each in together.args]


def _first(*partitions: Any) -> Any:
    return partitions[0]


def _needs_settling(node: Any) -> bool:
    is_replaced = type(node) in _READERS or _is_cut_by_size(node) or type(node) is Categorize
    return is_replaced or _shuffle_parameter(node) is not None


def _settle_expression(node: Any, settled: dict[str, Any]) -> Any:
    if _is_cut_by_size(node):
        # Sizes depend on the selected columns, and measuring those of all would read them all.
        return _settle_expression(node.frame, settled)
    if type(node) is Categorize and node.operand("index") is None:
        # Dask's optimiser fails if two selections of columns share this expression.
        dtypes = {name: node._meta[name].dtype for name in node.operand("categories")}
        return _settle_expression(node.frame.astype(dtypes), settled)
    if node._name not in settled:
        operands = [
            _settle_expression(each, settled) if isinstance(each, Expr) else each
            for each in node.operands
        ]
        if (name := _shuffle_parameter(node)) is not None:
            slot = node._parameters.index(name)
            if (operands[slot] or get_default_shuffle_method()) == "disk":
                operands[slot] = "tasks"  # deterministic, as is "p2p" on a cluster
        kind: Any = _READERS.get(type(node), type(node))
        is_same = all(new is old for new, old in zip(operands, node.operands, strict=True))
        settled[node._name] = node if is_same and kind is type(node) else kind(*operands)
    return settled[node._name]


def _is_cut_by_size(node: Any) -> bool:
    return type(node) is Repartition and node.partition_size is not None


def _shuffle_parameter(node: Any) -> str | None:
    """Return the name of the parameter that says how an expression shuffles rows, if it may."""
    name = "method" if isinstance(node, ShuffleBase) else "shuffle_method"
    return name if name in node._parameters else None


def count_partitions(frame: Any) -> int:
    """Return the number of partitions that a settled frame is computed in.

    ``npartitions`` may overstate what `repartition` can produce. After a sort, it also computes
    while holding a lock that a LocalCluster's scheduler needs, which deadlocks in Python 3.11.
    """
    return int(frame.optimize(fuse=False).npartitions)


def has_arbitrary_order(frame: Any) -> bool:
    """Whether Dask shuffles the rows of a frame, so that their order depends on the computation."""
    nodes = [frame.expr]
    seen = set()
    while nodes:
        node = nodes.pop()
        inputs = node.dependencies()
        if node._name in seen or any(type(each) is _PerPartition for each in inputs):
            continue  # the result of a split is settled
        seen.add(node._name)
        if isinstance(node, ShuffleBase | DropDuplicates):
            return True
        if isinstance(node, Merge) and min(count_partitions(each) for each in inputs) > 1:
            return True
        nodes += inputs
    return False


def share_source(frames: Sequence[Any]) -> bool:
    """Whether frames derive from one frame partition by partition, perhaps through filters."""
    return bool(are_co_aligned(*(frame.expr for frame in frames)))


def have_same_rows(frames: Sequence[Any]) -> bool:
    """Whether frames are sure to have the same rows once settled, even if computed separately.

    That holds for columns of one frame, unless it was shuffled: the optimiser may move a filter
    past a sort, which then samples different divisions.
    """
    sources = {}
    for frame in frames:
        node = frame.expr
        while isinstance(node, Elemwise):
            node = node.dependencies()[0]
        sources[node._name] = node
    source, *others = sources.values()
    return not others and not any(map(_shuffle_parameter, source.walk()))


class _PerPartition(Expr):
    _parameters = ["values"]  # noqa: RUF012 - as in Dask
    # Dask ignores scalars when it decides whether frames are aligned.
    _meta = np.int64(0)

    def _divisions(self) -> tuple[None, ...]:
        return (None,) * (len(self.operand("values")) + 1)

    def _task(self, key: Any, index: int) -> Any:
        return DataNode(key, self.operand("values")[index])


def per_partition(values: Sequence[Any]) -> Any:
    """Return an argument of `map_partitions` that has a different value in each partition.

    Unlike ``partition_info``, it stays right if only some partitions are computed, as by ``head``.
    Unlike a second frame, it leaves the result aligned with what is derived from it.
    """
    return _PerPartition(list(values))


class _WithPosition(Blockwise):
    _parameters = ["frame", "function"]  # noqa: RUF012 - as in Dask

    @property
    def _meta(self) -> Any:
        return self.frame._meta

    def _task(self, name: Any, index: int) -> Any:
        part = TaskRef((self.frame._name, index))
        return Task(name, self.function, part, index, self.frame.npartitions)


def map_with_position(function: Callable[[Any, int, int], Any], frame: Any) -> Any:
    """Apply ``function(partition, number, n_partitions)``, which keeps columns and rows.

    The numbers are those of the computation that Dask finally plans, so the frame need not be
    settled, and the result stays aligned with it.
    """
    return new_collection(_WithPosition(frame.expr, function))
