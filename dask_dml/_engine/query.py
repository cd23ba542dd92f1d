"""Queries and steps, the two kinds of computation that a solver can run on blocks of rows.

A `Query` is a function of a block. Its results are summed in a fixed order, so the total is
bit-for-bit identical no matter which worker holds which block. A `Step` computes a value that is
then cached with each block. If a worker is lost, its replacement recomputes the steps.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from operator import attrgetter
from typing import Any, Generic, NamedTuple, Self, TypeVar

from dask_dml._data.blocks.cache.store import CacheReport
from dask_dml._engine.phases import Phases
from dask_dml._engine.sums import Node, Payload, Summable, TreeSum
from dask_dml._math.blas import blas_name, blas_uses
from dask_dml._math.matrix.operations import ColumnBlocks
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError

A = TypeVar("A", bound=Summable)

# The default for ``reads``: a query or step needs every field of the block.
EVERYTHING: frozenset[str] = frozenset({"X", "y", "sample_weight", "kept"})


class StaleBlockError(RuntimeError):
    """Raised when a block gets an incremental update (`Query.delta`) but missed an earlier one.

    The executor then sends that block the full query. A block that has missed a `Step` raises it
    too, and is then sent all steps.
    """


class Block(NamedTuple):
    """A contiguous range of rows of the data, as passed to a `Query` or a `Step`.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.core import Block
    >>> block = Block(0, X=np.ones((3, 2)), y=np.array([0, 1, 0]))
    >>> block.number, block.X.shape, block.sample_weight
    (0, (3, 2), None)
    """

    number: int  # zero-based index of the block
    X: Any  # shape (n, p): a NumPy array, a CSR matrix or a `CategoricalBlock`
    y: Any = None  # shape (n,) or (n, T), as passed by the user
    sample_weight: Any = None  # shape (n,), or None
    # Values that `Step` objects have computed and cached for this block, keyed by step name.
    kept: Mapping[str, Any] = {}

    def after(self, steps: Iterable[Step]) -> Block:
        """Run the steps in order and return a block with their results added to ``kept``."""
        block = self
        for step in steps:
            block = block._replace(kept={**block.kept, step.name: step(block)})
        return block


class Step:
    """Computes a value that is cached with each block, such as its encoded target.

    Subclasses are dataclasses, and their fields are sent to the workers. They can override these
    class attributes:

    - ``name``: the key of the value in `Block.kept`. A later step with the same name overwrites
      the value.
    - ``reads``: the fields of the block that the step needs. The other fields may be missing.
    - ``is_stateful``: whether queries update the value. It then stays in memory even if its block
      does not. Other values may move to disk, or be dropped and computed again.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> import numpy as np
    >>> from dask_dml.core import Block, Step
    >>> @dataclass(frozen=True)
    ... class RowNorms(Step):
    ...     name = "norms"
    ...     def __call__(self, block):
    ...         return np.linalg.norm(block.X, axis=1)
    >>> block = Block(0, np.array([[3.0, 4.0], [0.0, 2.0]])).after([RowNorms()])
    >>> block.kept["norms"].tolist()
    [5.0, 2.0]
    """

    __slots__ = ()

    name = "value"
    reads = EVERYTHING
    is_stateful = False

    def __call__(self, block: Block) -> Any:
        """Compute the value to cache for one block."""
        raise NotImplementedError

    def for_block(self, number: int) -> Step:
        """Return the version of this step that is sent to block ``number``.

        A subclass can override this to leave out data that only other blocks need.
        """
        return self


@dataclass(frozen=True, slots=True)
class ShardResult(Payload, Generic[A]):
    """The partial sums of a query over one shard, which is a group of neighboring blocks."""

    nodes: list[tuple[Node, A]]  # partial sums, as nodes of a `TreeSum`
    busy_s: float
    worker: str
    blas: str = ""  # name of the BLAS library; empty if the query did not use BLAS
    cache_report: CacheReport | None = None

    def __sizeof__(self) -> int:
        """Report the size to Dask's memory accounting."""
        return self.nbytes


class Query(Payload, Generic[A]):
    """A function of a block whose results are summed over all blocks.

    The result is a number, an array, a `SumRecord`, another object that supports ``+``, or a list,
    tuple or dict of these, which is added item by item. Subclasses are dataclasses, and their
    fields are sent to the workers. They can override these class attributes:

    - ``reads``: the fields of the block that the query needs. The other fields may be missing.
    - ``is_aggregate``: whether the result contains only totals over rows, and no raw rows, sampled
      rows or per-row values. Only aggregate queries may run on federated data. The flag is not
      inherited, because a subclass might add to the result.
    - ``is_bulky``: whether the results are large. The executor then uses fewer shards and does not
      route the results through the scheduler.

    The following are for built-in queries only:

    - ``is_collective``: whether the shards depend on each other and must all run at the same time.
    - ``excludes_new_workers``: whether it is a whole training, which no worker can join.
    - ``is_kept_on_worker``: whether the result stays on its worker for use by a later query.
    - ``keeps_parts``: whether each worker keeps the sums for its own columns instead of sending
      them to the driver. This only applies if the features are split across workers.
    - ``returns_missing_values``: whether NaN in a result is data, and no sign of a faulty worker.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> import numpy as np
    >>> from dask_dml.core import Block, Query
    >>> @dataclass(frozen=True)
    ... class CountAbove(Query):
    ...     threshold: float
    ...     is_aggregate = True
    ...     def __call__(self, block):
    ...         return (block.X > self.threshold).sum(axis=0)
    >>> CountAbove(1.5)(Block(0, np.array([[1.0, 2.0], [3.0, 4.0]]))).tolist()
    [1, 2]
    """

    __slots__ = ()

    reads = EVERYTHING
    is_collective = False
    excludes_new_workers = False
    is_bulky = False
    is_kept_on_worker = False
    keeps_parts = False
    returns_missing_values = False
    is_aggregate = False

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        # The promise is not inherited, since a subclass may put rows into its answer.
        if "is_aggregate" not in vars(cls):
            cls.is_aggregate = False

    def __call__(self, block: Block) -> A:
        """Compute the result for one block."""
        raise NotImplementedError

    @property
    def class_name(self) -> str:
        """The name of the query's class, for error messages."""
        return type(self).__name__

    @property
    def label(self) -> str:
        """Task name in the Dask dashboard. Queries that share a label should take similar time."""
        return type(self).__name__.lower().removesuffix("query")

    @property
    def what(self) -> str:
        """Human-readable description of the query, shown in ``history_``."""
        return self.label

    @property
    def order(self) -> int:
        """Order of the highest derivative that the query computes, shown in ``history_``."""
        return 0

    @property
    def share(self) -> float:
        """Fraction of the rows that the query uses."""
        return 1.0

    @property
    def takes_open_states(self) -> bool:
        """For built-in queries: whether one call should get the `OpenStates` of a whole process."""
        return False

    @property
    def delta(self) -> Self:
        """A smaller version of the query, which omits data already sent in earlier rounds.

        It relies on each block having cached that data. If a block has not, the query raises
        `StaleBlockError`, and the executor retries that block with the full query.
        """
        return self

    @property
    def result_nbytes(self) -> int:
        """Estimated size of a result in bytes. Override this if it can exceed a few megabytes."""
        return 0

    def needed_blocks(self) -> Collection[int] | None:
        """Return the numbers of the blocks to evaluate, or None for all of them.

        The other blocks are not read, so a mini-batch of data on disk costs only its own blocks.
        """
        return None

    def finish(self, total: A) -> A:
        """Post-process the total over all blocks."""
        return total

    def _count_passes_by_round(self, total: A) -> Sequence[float]:
        """Return the passes of each round whose work the query has done, if it counts them.

        The solver is then told the total once for each of them.
        """
        return ()

    def _snapshot(self) -> Self:
        """Return the query as it is now, to be asked again later. Built-in queries never change."""
        return self

    def phases(self, edges: tuple[int, ...]) -> Phases[A]:
        """Return a version of the query for data whose columns are split across workers.

        ``edges`` holds the first column of each part, followed by the total number of columns.
        """
        raise TypeError(f"{type(self).__name__} needs all columns of a row in one place")

    def evaluate_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> ShardResult[A]:
        """Evaluate the query on the blocks of one shard, which may be loaded lazily.

        ``n_blocks`` is the total number of blocks in the dataset, and ``worker`` is the address of
        this process.
        """
        watch = Stopwatch()
        blas_uses_before = blas_uses()
        total: TreeSum[Any] = TreeSum(n_blocks)
        skipped = _assign_skipped(list_needed_blocks(self, n_blocks), n_blocks)
        # A block's leaf in the tree is the node (level 0, block number).
        for block in blocks:
            for number in skipped.get(block.number, ()):
                total.add((0, number), None)  # The tree needs a leaf for every block.
            has_split_columns = isinstance(block.X, ColumnBlocks)
            result = evaluate_in_phases(self, block) if has_split_columns else self(block)
            total.add((0, block.number), result)
            del block  # free the memory before the next block is read
        # The BLAS library is reported only if it was used, and so may have affected the rounding.
        blas = blas_name() if blas_uses() > blas_uses_before else ""
        return ShardResult(total.nodes, watch.seconds, worker, blas)


def of_inner(name: str) -> Any:
    """Return a property that reads an attribute of the query or step that a wrapper holds."""
    return property(attrgetter(f"inner.{name}"))


@dataclass(frozen=True)
class QueryWrapper(Query[A]):
    """Base class for a query that evaluates an ``inner`` one, and is scheduled like it."""

    inner: Query[Any]

    reads = of_inner("reads")
    is_bulky = of_inner("is_bulky")
    label = of_inner("label")
    what = of_inner("what")
    order = of_inner("order")
    share = of_inner("share")
    class_name = of_inner("class_name")
    result_nbytes = of_inner("result_nbytes")

    @property
    def delta(self) -> Self:
        return replace(self, inner=self.inner.delta)

    def needed_blocks(self) -> Collection[int] | None:
        return self.inner.needed_blocks()


def list_needed_blocks(query: Query[A], n_blocks: int) -> list[int] | None:
    """Return `Query.needed_blocks` in ascending order, after checking that they exist."""
    if (given := query.needed_blocks()) is None:
        return None
    needed = sorted(set(map(int, given)))
    if not needed or needed[0] < 0 or needed[-1] >= n_blocks:
        raise IncompatibleError(
            f"the query {query.what!r} needs the blocks {needed}, but needed_blocks must return at "
            f"least one number from 0 to {n_blocks - 1}; see DataSummary.row_chunks"
        )
    return needed


def _assign_skipped(needed: Sequence[int] | None, n_blocks: int) -> dict[int, list[int]]:
    """Assign each block that a query skips to a neighbor among the ``needed`` blocks.

    A `TreeSum` needs a leaf for every block, so whoever evaluates a block adds empty leaves for
    those assigned to it. If blocks 1 and 3 of five are needed, the result is ``{1: [0, 2], 3:
    [4]}``.
    """
    if needed is None:
        return {}
    # A block stands for those up to the next needed one, and the first also for those before it.
    edges = [0, *needed[1:], n_blocks]
    skipped = {}
    for block, (start, stop) in zip(needed, pairwise(edges), strict=True):
        skipped[block] = [number for number in range(start, stop) if number != block]
    return skipped


def evaluate_in_phases(query: Query[A], block: Block) -> A:
    """Run all phases of a query in this process, on a block whose X is a `ColumnBlocks`."""
    parts = block.X.blocks
    phases = query.phases(chunk_edges([columns.shape[1] for columns in parts]))

    # 1. Add up the column blocks' shares of the raw predictions.
    scores = None
    if phases.has_scores:
        total: TreeSum[Array] = TreeSum(len(parts))
        for index, columns in enumerate(parts):
            compute_scores = phases.scores_phase(index)
            total.add((0, index), compute_scores(columns))
        scores = total.value

    # 2. Evaluate the target, which gives a value for each row, such as its residual.
    evaluate_target = phases.target_phase()
    target_sums, row_values = evaluate_target(block._replace(X=None), scores)

    # 3. Combine those values with each block's columns, for example into its gradient.
    column_sums = []
    for index, columns in enumerate(parts):
        compute_sums = phases.sums_phase(index)
        column_sums.append(compute_sums(block.number, columns, row_values))
    return phases.merge(target_sums, column_sums)
