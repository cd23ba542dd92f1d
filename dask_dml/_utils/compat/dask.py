"""Uses Dask's DataFrame internals, mainly to *freeze* a frame: to fix its partitions and row order.

Dask plans every computation of a frame from scratch, and the plan depends on the requested result.
The optimizer fuses Parquet reads if few columns are selected, skips files that a filter excludes,
and repartitions by the size of the selected columns. A disk-based shuffle writes rows in whatever
order its threads finish. A row's position can therefore vary until the frame is frozen.

Dask has no public API for this, so this module rewrites its expressions. Importing dask.dataframe
is slow, so other modules import this one lazily.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import nullcontext, suppress
from copy import copy
from functools import cache, cached_property, wraps
from typing import Any

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask.core import flatten
from dask.dataframe.dask_expr._expr import MapPartitions
from dask.delayed import Delayed
from dask.highlevelgraph import HighLevelGraph
from dask.task_spec import DataNode, GraphNode, Task, TaskRef
from dask.typing import Key
from dask.utils import get_default_shuffle_method

from dask_dml._utils.compat.versions import internals_of, require_attributes
from dask_dml._utils.packing import in_one_layer
from dask_dml.errors import DataError

with internals_of("dask"):
    from dask._collections import new_collection
    from dask._expr import Expr as BaseExpr
    from dask._task_spec import convert_legacy_graph, fuse_linear_task_spec
    from dask.dataframe.dask_expr._categorical import Categorize
    from dask.dataframe.dask_expr._collection import FrameBase
    from dask.dataframe.dask_expr._expr import (
        ArrowStringConversion,
        Assign,
        AssignAlign,
        Blockwise,
        Elemwise,
        Expr,
        FilterAlign,
        MaskAlign,
        MaybeAlignPartitions,
        Projection,
        RenameSeries,
        UFuncElemwise,
        WhereAlign,
        are_co_aligned,
    )
    from dask.dataframe.dask_expr._indexing import LocAlign
    from dask.dataframe.dask_expr._merge import BroadcastJoin, HashJoinP2P
    from dask.dataframe.dask_expr._repartition import Repartition
    from dask.dataframe.dask_expr._shuffle import SetIndex, ShuffleBase, SortValues
    from dask.dataframe.dask_expr.io.parquet import ReadParquetFSSpec, ReadParquetPyarrowFS

    for _reader in (ReadParquetFSSpec, ReadParquetPyarrowFS):
        require_attributes(_reader, "_filter_passthrough", "_fusion_compression_factor")
    require_attributes(Expr, "_simplify_up")


def _unlock_cached_properties(cls: type) -> None:
    """Remove the locks that Python 3.11 takes to compute a property, as Python 3.12 has done.

    All expressions of a class share such a lock, so threads that plan frames can deadlock.
    """
    for attribute in vars(cls).values():
        if isinstance(attribute, cached_property):
            vars(attribute)["lock"] = nullcontext()
    subclasses: list[type] = cls.__subclasses__()
    for subclass in subclasses:
        _unlock_cached_properties(subclass)


_unlock_cached_properties(BaseExpr)

# The ``meta`` of a result that is never used as a frame. Dask copies a real one many times, which
# takes seconds if it has thousands of columns.
UNUSED_META = (None, object)
# Subclasses of Dask's Parquet readers that keep their partitions: the optimizer may still select
# columns, but it cannot fuse or skip files.
_READERS: dict[type, type] = {
    reader: type(
        f"Frozen{reader.__name__}",
        (reader,),
        {"_filter_passthrough": False, "_fusion_compression_factor": 1},
    )
    for reader in (ReadParquetFSSpec, ReadParquetPyarrowFS)
}
# Dask cannot pickle this reader by value, so it needs a global name.
FrozenReadParquetPyarrowFS = _READERS[ReadParquetPyarrowFS]


def _freeze_sort(sort_class: type[Expr]) -> type:
    """Return a subclass of a sort whose partitions do not depend on what is computed from it.

    A sort cuts its partitions at quantiles of its input. Dask moves filters and repartitioning past
    it in some computations only, which changes those quantiles. The quantiles are also estimated
    from a sample that is seeded with the name of the optimized input, and after a merge that name
    depends on the selected columns. So only column selections may pass, and only if every
    operation before the sort works partition by partition.
    """

    def simplify_up(self: Expr, parent: Expr, dependents: Any) -> object:
        """Return the expression with ``parent`` moved before the sort, or None for no change."""
        is_input_blockwise = all(isinstance(node, Blockwise) for node in self.frame.walk())
        if is_input_blockwise and isinstance(parent, Projection):
            return sort_class._simplify_up(self, parent, dependents)
        return None

    return type(f"Frozen{sort_class.__name__}", (sort_class,), {"_simplify_up": simplify_up})


_SORTS = {sort: _freeze_sort(sort) for sort in (SetIndex, SortValues)}


def freeze_partitions(*frames: Any) -> list[Any]:
    """Return equivalent dask DataFrames or Series whose partitioning no longer changes.

    Frames that derive from the same source keep sharing it, and get the same partitions. No data is
    read, and Dask's configuration is left untouched.
    """
    # A shortcut for the same check below: `map_partitions` is slow on wide frames, since it builds
    # a Series for each column.
    if len(frames) == 1 and not any(map(_needs_freezing, frames[0].expr.walk())):
        return list(frames)
    # One expression over all frames, which is never computed, lets them be rewritten together.
    together: Any = dd.map_partitions(_first, *frames, meta=UNUSED_META).expr
    nodes = list(together.walk())
    if not any(map(_needs_freezing, nodes)):
        return list(frames)
    if any(type(node) is ReadParquetPyarrowFS for node in nodes):
        together = together.simplify()  # Push filters into this reader, once for all frames.
    # Run the optimizer's "tune" pass now, since it sets the number of partitions of a groupby.
    together = _freeze_expression(together, {}).rewrite("tune", {})
    return [new_collection(expression) for expression in together.args]


def _first(*partitions: object) -> object:
    return partitions[0]


def _needs_freezing(node: Expr) -> bool:
    is_replaced = type(node) in _READERS or _repartitions_by_size(node) or type(node) is Categorize
    return is_replaced or _shuffle_parameter(node) is not None


def _freeze_expression(node: Expr, cache: dict[str, Expr]) -> Any:
    """Rewrite an expression so that Dask's optimizer can no longer change its partitions.

    ``cache`` has the expressions that were already rewritten, by their original names.
    """
    if _repartitions_by_size(node):
        # Drop `repartition(partition_size=...)`. Its result depends on which columns are selected,
        # and measuring the size with all columns would mean reading the whole frame.
        return _freeze_expression(node.frame, cache)
    if type(node) is Categorize and node.operand("index") is None:
        # Replace `categorize` with the equivalent `astype`. Dask's optimizer fails if two column
        # selections share one `categorize` expression.
        dtypes = {name: node._meta[name].dtype for name in node.operand("categories")}
        return _freeze_expression(node.frame.astype(dtypes), cache)
    if node._name not in cache:
        cache[node._name] = _rebuild_frozen(node, cache)
    return cache[node._name]


def _rebuild_frozen(node: Expr, cache: dict[str, Expr]) -> Expr:
    """Give an expression frozen inputs, a deterministic shuffle and a frozen class, as needed."""
    operands = [
        _freeze_expression(operand, cache) if isinstance(operand, Expr) else operand
        for operand in node.operands
    ]
    if (shuffle_parameter := _shuffle_parameter(node)) is not None:
        slot = node._parameters.index(shuffle_parameter)
        method = operands[slot] or get_default_shuffle_method()
        if method == "disk":
            # Unlike "disk", the "tasks" and "p2p" shuffles give a deterministic row order.
            operands[slot] = "tasks"
    # Readers and sorts are replaced by our own versions, whose partitions stay fixed.
    cls: type[Expr] = (_READERS | _SORTS).get(type(node), type(node))
    has_same_operands = all(new is old for new, old in zip(operands, node.operands, strict=True))
    if has_same_operands and cls is type(node):
        return node
    return cls(*operands)


def _repartitions_by_size(node: Expr) -> bool:
    return type(node) is Repartition and node.partition_size is not None


def _shuffle_parameter(node: Expr) -> str | None:
    """Return the name of an expression's shuffle-method parameter, or None if it has none."""
    name = "method" if isinstance(node, ShuffleBase) else "shuffle_method"
    return name if name in node._parameters else None


def count_partitions(frame: Any) -> int:
    """Return the actual number of partitions of a frame returned by `freeze_partitions`.

    ``frame.npartitions`` can be too high after `repartition`.
    """
    return int(frame.optimize(fuse=False).npartitions)


def extract_tasks(frame: dd.DataFrame | dd.Series) -> dict[Key, object]:
    """Return the tasks of a frame, in a form that the graph of a dask array can include.

    When a frame depends on a Delayed, Dask files that task under a new key, but the task itself
    keeps the old one. The array optimizer relies on the two being equal when it fuses a chain of
    tasks, as it does for a frame with one partition.
    """
    tasks = dict(frame.__dask_graph__())
    for key, task in tasks.items():
        if isinstance(task, GraphNode) and task.key != key:
            tasks[key] = copy(task)  # `substitute` would not rename an Alias or a List.
            tasks[key].key = key
    return tasks


def map_to_delayed(
    call: Callable[..., object], frames: Sequence[Any], **options: Any
) -> list[Delayed]:
    """Like ``map_partitions`` on frozen frames, for a function whose results are not frames."""
    # A name of its own keeps Dask from reusing the results of an earlier call.
    name = f"summarize-{uuid.uuid4().hex}"
    mapped = dd.map_partitions(
        call, *frames, meta=UNUSED_META, enforce_metadata=False, token=name, **options
    ).optimize()
    # Dask measures each task's result, which for a wide frame blocks the worker for seconds. After
    # fusing, a frame that is made from an array exists only within a task, and is not measured.
    unfused = convert_legacy_graph(extract_tasks(mapped))
    tasks = fuse_linear_task_spec(unfused, mapped.__dask_keys__())
    graph = HighLevelGraph({name: tasks}, {name: set()})
    return [Delayed(key, graph, layer=name) for key in mapped.__dask_keys__()]


def has_arbitrary_order(frame: Any, has_ties: Callable[[Any], bool]) -> bool:
    """Whether a frame involves a shuffle, so that its row order can vary between computations.

    A sort leaves only its ties in an arbitrary order. ``has_ties`` is given its lazy keys.
    """
    nodes = [frame.expr]
    seen = set()
    while nodes:
        node = nodes.pop()
        inputs = node.dependencies()
        # The output of a train/test split has a fixed row order, whatever came before it.
        is_split_output = any(isinstance(child, _PerPartition) for child in inputs)
        if node._name in seen or is_split_output:
            continue
        seen.add(node._name)
        if isinstance(node, SetIndex | SortValues):
            if not has_ties(_get_keys(node)):
                continue
            if node.frame.npartitions > 1:
                return True
        elif _adds_shuffle(node):
            return True
        nodes += inputs
    return False


def _get_keys(sort: Expr) -> Any:
    if isinstance(sort, SetIndex):
        return new_collection(sort.other)
    return new_collection(sort.frame)[sort.by]


def _adds_shuffle(node: Expr) -> bool:
    """Whether Dask's plan shuffles for this step. A merge of aligned indexes needs no shuffle."""
    shuffles = ShuffleBase | BroadcastJoin | HashJoinP2P

    def list_shuffles(expression: Expr) -> set[str]:
        steps = expression.lower_completely().walk()
        return {step._name for step in steps if isinstance(step, shuffles)}

    if _shuffle_parameter(node) is None:
        return isinstance(node, shuffles)  # The frame may have been optimized already.
    return bool(list_shuffles(node).difference(*map(list_shuffles, node.dependencies())))


def source_metas(frame: Any) -> list[Any]:
    """Return the ``meta`` of each source, such as a file reader, that a frame derives from."""
    metas = []
    sources = [node for node in frame.expr.walk() if not node.dependencies()]
    for source in sources:
        with suppress(NotImplementedError):  # The inputs of `from_delayed` are not frames.
            metas.append(source._meta)
    return metas


def share_source(frames: Sequence[Any]) -> bool:
    """Whether all frames come from one frame through per-partition operations, such as filters."""
    return bool(are_co_aligned(*(frame.expr for frame in frames)))


def has_ever_had(frame: Any, column: str) -> bool:
    """Whether a ``map_partitions`` on the way to a frame has given it this column."""
    steps = frame.expr.find_operations(MapPartitions)
    return any(column in getattr(step._meta, "columns", ()) for step in steps)


def have_same_rows(frames: Sequence[Any]) -> bool:
    """Whether frames from `freeze_partitions` have the same rows even if computed separately.

    This holds for columns of the same frame, unless the frame was shuffled or sorted. Dask's
    optimizer may move a filter past a sort, which changes the partition boundaries of the sort.
    """
    sources = {}
    for frame in frames:
        node = frame.expr
        while isinstance(node, Elemwise):  # These operations keep the rows of their input.
            node = node.dependencies()[0]
        sources[node._name] = node
    source, *other_sources = sources.values()
    if other_sources:
        return False
    is_shuffled = any(_shuffle_parameter(node) is not None for node in source.walk())
    return not is_shuffled


class _PerPartition(Expr):
    _parameters = ["values"]  # noqa: RUF012 - as in Dask
    # This expression poses as a scalar, because Dask ignores scalars when it checks alignment.
    _meta = np.int64(0)

    def _divisions(self) -> tuple[None, ...]:
        return (None,) * (len(self.operand("values")) + 1)

    def _task(self, key: Key, index: int) -> Any:
        return DataNode(key, self.operand("values")[index])


def join_partitions(
    parts: Sequence[Delayed], meta: object, divisions: tuple[object, ...] | None = None
) -> Any:
    """Join Delayed partitions into a frame like ``meta``, whose columns of objects stay so."""
    return keep_objects(dd.from_delayed(in_one_layer(parts), meta, divisions, verify_meta=False))


def frame_of_array(array: da.Array, columns: Iterable[Hashable] | None = None) -> Any:
    """Like `dd.from_dask_array`, but the array's tasks can still be shared with other arrays.

    Dask would fuse them, so that X and y from one source would each read it, and get other rows if
    their order varies.
    """
    no_tasks = HighLevelGraph({array.name: {}}, {array.name: set()})
    stand_in = da.Array(no_tasks, array.name, array.chunks, meta=array._meta)
    frame = dd.from_dask_array(stand_in, columns=columns)
    without_tasks = keep_objects(frame).expr
    chunk_keys = set(flatten(array.__dask_keys__()))
    tasks = {**array.dask.cull(chunk_keys), **without_tasks.operand("layer")}
    with_tasks = without_tasks.substitute_parameters({"layer": tasks})
    return new_collection(frame.expr.substitute(without_tasks, with_tasks))


def keep_objects(frame: Any) -> Any:
    """Return a frame that Dask has just made, without its conversion of objects to strings.

    Dask has a setting for that, but all threads share it.
    """
    converts_objects = isinstance(frame.expr, ArrowStringConversion)
    return new_collection(frame.expr.frame) if converts_objects else frame


def per_partition(values: Sequence[object]) -> Expr:
    """Return a `map_partitions` argument that takes a different value in each partition.

    Unlike ``partition_info``, this argument stays correct if only some partitions are computed, for
    example by ``head``. The values cannot simply be passed as a second frame, because Dask would
    then no longer treat the result as aligned with the frames derived from it.
    """
    return _PerPartition(list(values))


class _PerChunk(_PerPartition):
    def _divisions(self) -> tuple[None, ...]:
        return (None,) * int(self.operand("values").npartitions + 1)

    def _task(self, key: Key, index: int) -> Task:
        return Task(key, _first, TaskRef((self.operand("values").name, index)))

    def _layer(self) -> dict[Key, object]:
        return {**self.operand("values").dask, **super()._layer()}


def per_chunk(array: object) -> Expr:
    """Like `per_partition`, with the chunks of a 1-D dask array as the values."""
    return _PerChunk(array)


class _SkipPartitions(Expr):
    # Dask takes two expressions as aligned if their operands are equal, apart from a few names
    # such as "_series". That operand therefore holds the frame.
    _parameters = ["_series", "n_skipped", "alignment"]  # noqa: RUF012 - as in Dask

    @property
    def _meta(self) -> Any:
        return self.operand("_series")._meta

    def _divisions(self) -> tuple[object, ...]:
        return tuple(self.operand("_series").divisions[self.n_skipped :])

    def _task(self, key: Key, index: int) -> Task:
        return Task(key, _first, TaskRef((self.operand("_series")._name, index + self.n_skipped)))


def skip_partitions(frames: Sequence[Any], n_skipped: int) -> list[Any]:
    """Drop the first partitions of frozen frames. Frames that share a source stay aligned.

    ``frame.partitions[n:]`` would not keep them aligned. Dask would also move it before steps such
    as ``sample``, whose rows depend on the number of their partition.
    """
    if not n_skipped:
        return list(frames)
    results = []
    for frame in frames:
        leader = next(other for other in frames if other is frame or share_source([other, frame]))
        results.append(new_collection(_SkipPartitions(frame.expr, n_skipped, leader.expr._name)))
    return results


class _AssignToRows(Assign):
    @staticmethod
    def operation(part: pd.DataFrame, *names_and_values: object) -> pd.DataFrame:
        assigned: pd.DataFrame = Assign.operation(part, *names_and_values)
        if len(assigned) == len(part):
            return assigned
        return assigned.iloc[:0].astype(part.dtypes.drop([*names_and_values[::2]], errors="ignore"))


class _UniqueLabels(Elemwise):
    _parameters = ["frame"]  # noqa: RUF012 - as in Dask

    @staticmethod
    def operation(part: pd.DataFrame) -> pd.DataFrame:
        if part.index.has_duplicates:
            raise DataError(
                "a result of dask_dml cannot be matched with these rows by the index, which "
                "repeats, as after a merge or dd.read_parquet. Compute it from this very frame, "
                "and persist afterwards: table.assign(risk=model.predict(table)).persist()"
            )
        return part


@cache
def _guard_alignment(align_class: Any) -> Any:
    """Return a subclass of an operation on frames that Dask first brings together by the index.

    Rows with the same label then meet in any order, and pandas would pair them by position.
    """
    combine = _AssignToRows if align_class is AssignAlign else align_class._expr_cls

    def combine_unique(*operands: Any) -> Any:
        return combine(*(_UniqueLabels(x) if getattr(x, "ndim", 0) else x for x in operands))

    overrides = {"_expr_cls": staticmethod(combine_unique)}
    return type(f"Guarded{align_class.__name__}", (align_class,), overrides)


class _AssignmentGuard(Elemwise):
    _parameters = ["frame"]  # noqa: RUF012 - as in Dask
    _projection_passthrough = True
    operation = staticmethod(_first)

    def _simplify_up(self, parent: Expr, dependents: Any) -> object:
        kind: type = type(parent)
        if kind is Assign:
            return _AssignmentGuard(_AssignToRows(*parent.operands))
        if kind in (AssignAlign, FilterAlign, LocAlign, MaskAlign, WhereAlign):
            frame, *others = parent.operands
            # Dask's peer-to-peer shuffle fails on a Series without a name.
            named = [RenameSeries(x, "value") if getattr(x, "ndim", 0) == 1 else x for x in others]
            return _AssignmentGuard(_guard_alignment(kind)(frame, *named))
        if isinstance(parent, Elemwise | UFuncElemwise | MaybeAlignPartitions) and self.ndim == 1:
            return _AssignmentGuard(parent.substitute(self, self.frame))
        return super()._simplify_up(parent, dependents)

    def _lower(self) -> object:
        return self.frame


def guard_assignments(frame: Any) -> Any:
    """Return an equal frame or Series, such that an ``assign`` of it or to it is right or refused.

    pandas gives a partition without rows all those of a Series that is assigned to it, and Dask
    mixes up rows whose labels repeat. The guard outlasts selections of columns, arithmetic on a
    Series and further assignments. ``persist`` renews it after any steps within partitions.
    """
    return new_collection(_AssignmentGuard(frame.expr))


class Features(_AssignmentGuard):
    """Marks a frame as a transformer's output, and holds what its fit found out about the rows.

    Any change to the frame gives it another expression, so this cannot go stale.
    """

    _parameters = ["frame", "lengths", "dataset"]  # noqa: RUF012 - as in Dask


def mark_features(frame: Any, lengths: tuple[int, ...] | None, dataset: object = None) -> Any:
    """Like `guard_assignments`, and record the partitions' lengths and the rows' dataset."""
    return new_collection(Features(frame.expr, lengths, dataset))


def _has_guard(frame: FrameBase) -> bool:
    pending = [frame.expr]
    seen: set[str] = set()
    while pending:
        node = pending.pop()
        if isinstance(node, _AssignmentGuard):
            return True
        if isinstance(node, Blockwise) and node._name not in seen:
            seen.add(node._name)
            # A Series is made of all its operands, but a table remains that of its first.
            pending += node.dependencies() if node.ndim == 1 else node.dependencies()[:1]
    return False


def _keep_guards_when_persisting(frame_class: Any) -> None:
    """Wrap ``persist``, whose result Dask builds anew. Frames without a guard are not affected.

    A subclass would not do, since Dask returns its own classes from every step.
    """
    persist = frame_class.persist
    postpersist = frame_class.__dask_postpersist__

    @wraps(persist)
    def persist_guarded(self: FrameBase, *args: object, **kwargs: object) -> Any:
        persisted = persist(self, *args, **kwargs)
        return guard_assignments(persisted) if _has_guard(self) else persisted

    def postpersist_guarded(self: FrameBase) -> tuple[Callable[..., object], object]:
        rebuild, arguments = postpersist(self)
        if not _has_guard(self):
            return rebuild, arguments
        return lambda *given: guard_assignments(rebuild(*given)), arguments

    frame_class.persist = persist_guarded
    frame_class.__dask_postpersist__ = postpersist_guarded  # for `dask.persist`, `Client.persist`


_keep_guards_when_persisting(FrameBase)


class _WithPosition(Blockwise):
    _parameters = ["frame", "function"]  # noqa: RUF012 - as in Dask

    @property
    def _meta(self) -> Any:
        return self.frame._meta

    def _task(self, name: Key, index: int) -> Task:
        part = TaskRef((self.frame._name, index))
        return Task(name, self.function, part, index, self.frame.npartitions)


def map_with_position(function: Callable[[Any, int, int], Any], frame: Any) -> Any:
    """Call ``function(partition, index, n_partitions)`` lazily on each partition of a frame.

    The function must return the same columns and rows as it receives. ``index`` and
    ``n_partitions`` describe the partitions after Dask has optimized the frame, so there is no need
    to call `freeze_partitions` first. The result stays aligned with ``frame``.
    """
    return new_collection(_WithPosition(frame.expr, function))
