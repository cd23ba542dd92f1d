"""Queries and steps, the two kinds of computation that a solver can run on blocks of rows.

A `Query` is a function of a block. Its results are summed in a fixed order, so the total is
bit-for-bit identical no matter which worker holds which block. A `Step` computes a value that is
then cached with each block. If a worker is lost, its replacement recomputes the steps.

An `Executor` runs queries and steps: `LocalExecutor` in this process, and `ClusterExecutor` on a
Dask cluster.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, reduce
from itertools import pairwise
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from dask_dml._data.block_source import RowRange, Source, make_raw_block, slice_block
from dask_dml._engine.blas import blas_name, blas_uses
from dask_dml._matrix.operations import ColumnBlocks, column_edges
from dask_dml._supervision.fault_events import FaultEvent
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError

Node = tuple[int, int]


class Summable(Protocol):
    """Protocol for query results, which support ``+``. Large ones also have ``nbytes``."""

    def __add__(self, other: Any, /) -> Any: ...


A = TypeVar("A", bound=Summable)
S = TypeVar("S")
S_co = TypeVar("S_co", bound=Summable, covariant=True)
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

# The default for ``reads``: a query or step needs every field of the block.
EVERYTHING = frozenset({"X", "y", "sample_weight", "kept"})
# Sums over a group of rows, such as a k-means cluster, may leave a party only if the group has at
# least this many rows. Sums over one or two rows would reveal the individual values.
MIN_GROUP_ROWS = 3


class StaleBlockError(RuntimeError):
    """Raised when a block gets an incremental update (`Query.delta`) but missed an earlier one.

    The executor then sends that block the full query. A block that has gone missing from the disk
    cache raises it too, and is then sent the tasks that read it.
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


class Payload:
    """Base class for dataclasses that are sent between processes."""

    __slots__ = ()

    @property
    def nbytes(self) -> int:
        """Total size of the fields in bytes."""
        return count_bytes(values_of(self))


class Step:
    """Computes a value that is cached with each block, such as its encoded target.

    Subclasses are dataclasses, and their fields are sent to the workers. They can override these
    class attributes:

    - ``name``: the key of the value in `Block.kept`. A later step with the same name overwrites
      the value.
    - ``reads``: the fields of the block that the step needs. The other fields may be missing.
    - ``is_stateful``: whether queries update the value. It then stays in memory even if its block
      does not, instead of being computed again each time the block is loaded.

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


class Receipt(NamedTuple):
    """The evidence of what a worker has answered for one block; see `dask_dml._engine.audit`."""

    worker: str
    block: int
    # The fields of the answer's `Digest`.
    checksum: int
    magnitude: float
    is_finite: bool
    # What may change the last bits of an answer; see `identify_kernels`.
    kernels: int
    memory_order: str  # of X: "C", "F", or "" if it is a strided view
    # If all rows have the weight 0, even a faulty worker is likely to get the answer right.
    is_weightless: bool = False

    def rounds_like(self, other: Receipt) -> bool:
        """Whether the two answers would be identical if both were right."""
        return self.kernels == other.kernels and self.memory_order == other.memory_order


@dataclass(frozen=True, slots=True)
class ShardResult(Payload, Generic[A]):
    """The partial sums of a query over one shard, which is a group of neighboring blocks."""

    nodes: list[tuple[Node, A]]  # partial sums, as nodes of a `TreeSum`
    busy_s: float
    worker: str
    blas: str = ""  # name of the BLAS library; empty if the query did not use BLAS
    cache_problem: str = ""  # see `BlockStore.problem`
    receipts: Sequence[Receipt] = ()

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
    - ``is_kept_on_worker``: whether the result stays on its worker for use by a later query.
    - ``keeps_parts``: whether each worker keeps the sums for its own columns instead of sending
      them to the driver. This only applies if the features are split across workers.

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
    is_bulky = False
    is_kept_on_worker = False
    keeps_parts = False
    is_aggregate = False

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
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

    def _snapshot(self) -> Self:
        """Return the query as it is now, for a later audit. Built-in queries never change."""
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
        uses = blas_uses()
        total: TreeSum[Any] = TreeSum(n_blocks)
        skipped = _assign_skipped(list_needed_blocks(self, n_blocks), n_blocks)
        for block in blocks:
            total.update(((0, number), None) for number in skipped.get(block.number, ()))
            is_whole = not isinstance(block.X, ColumnBlocks)
            result = self(block) if is_whole else evaluate_in_phases(self, block)
            total.add((0, block.number), result)
        blas = blas_name() if blas_uses() > uses else ""
        return ShardResult(total.nodes, watch.seconds, worker, blas)


def list_needed_blocks(query: Query[Any], n_blocks: int) -> list[int] | None:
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
    """Map each needed block to the adjacent skipped ones, whose place it fills in a `TreeSum`."""
    if needed is None:
        return {}
    spans = pairwise([0, *needed[1:], n_blocks])
    return {
        own: [number for number in range(*span) if number != own]
        for own, span in zip(needed, spans, strict=True)
    }


@dataclass(frozen=True, slots=True)
class RoundResult(Generic[T_co]):
    """The total of a query over all blocks, and what it cost to compute."""

    total: T_co
    seconds: float  # wall time
    busy_s: dict[str, float]  # compute time of each worker
    nbytes: int  # bytes sent between processes; 0 for a local fit
    faults: tuple[FaultEvent, ...] = ()  # fault events during this round
    passes: float = 1.0  # passes over the full data
    placement: Mapping[int, str] | None = None  # maps block to worker; None for a local fit
    is_verified: bool = False  # whether the latest answers have just passed all possible audits


class Executor:
    """Runs queries on all blocks of a source. Always call `close`, even after an error.

    This base class delegates every method to an ``inner`` executor, so a subclass that wraps
    another executor only needs to override the methods that it changes. ``is_resident`` is True if
    all blocks stay in memory instead of being re-read in every pass.
    """

    source: Source
    is_resident: bool
    slow_link = ""  # describes the network path to the workers if it is slow or closed

    def __init__(self, inner: Executor) -> None:
        self.inner = inner
        self.source = inner.source
        self.is_resident = inner.is_resident

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        """Evaluate a query on every block and sum the results.

        ``round`` is the round number for error messages, or -1 outside the training loop.
        """
        return self.inner.run_round(query, round)

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        """Evaluate a long query like `run_round`, and call ``poll`` in this thread while waiting.

        An exception in ``poll`` or in a shard ends the wait, but not the shards that are running.
        """
        return self.inner.follow(query, poll)

    def derive(self, step: Step) -> None:
        """Run a step on every block and cache its result with the block."""
        self.inner.derive(step)

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        """Run ``state = function(state, block)`` on each block in order, and return the last state.

        The function receives a copy of the state, so it may modify it in place.
        """
        return self.inner.chain(function, state)

    def open_network(self, transport: str) -> AbstractContextManager[Any]:
        """Open the network that workers use for asynchronous training; see `_asynchronous.runner`.

        The context manager yields a `NetworkHandle`, or None for a local fit.
        """
        return self.inner.open_network(transport)

    def publish(self, event: FaultEvent) -> None:
        """Log a fault event that the driver detected, and publish it on the cluster."""
        self.inner.publish(event)

    def finish_audits(self) -> tuple[str, tuple[FaultEvent, ...]]:
        """Audit the last answers, and raise `AuditError` if one is wrong.

        Returns a description of what the run has audited, and the events since the last round.
        """
        return self.inner.finish_audits()

    def close(self) -> None:
        """Release blocks, threads and futures."""
        self.inner.close()


def check_aggregate(query: Query[Any], source: Source) -> None:
    """Raise an `IncompatibleError` if the data is federated and the query could reveal its rows."""
    if source.columns.is_owned and not query.is_aggregate:
        parties = ", ".join(map(repr, filter(None, source.columns.all_parties)))
        raise IncompatibleError(
            f"the data of {parties} must stay with their parties, and the query "
            f"{query.class_name} ({query.what}) is not declared an aggregate: choose a method "
            "that needs only sums over rows. If this is your own query, and its result holds no "
            "rows and no value for each row, set is_aggregate = True in its class"
        )


class PrecomputedSums(Executor):
    """An executor that saves a pass over the data by reusing sums from the `DataSummary`.

    If the query of round 0 is an instance of ``kind``, the executor returns ``known`` as its total
    without evaluating it. All other queries go to ``inner``.
    """

    def __init__(self, inner: Executor, kind: type, known: Any, summary: RoundResult[Any]) -> None:
        super().__init__(inner)
        self._kind = kind
        self._known = RoundResult(known, summary.seconds, summary.busy_s, 0, passes=0.0)

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        is_known = round == 0 and isinstance(query, self._kind)
        return self._known if is_known else self.inner.run_round(query, round)


@dataclass(frozen=True, slots=True)
class ChainQuery(Query[Any]):
    """Passes a state through the blocks of one shard, one after another; see `Executor.chain`."""

    function: Callable[[Any, Block], Any]
    state: Any  # state before the shard's first block; on a cluster it may be a future

    is_collective = True  # each block depends on the previous one, so none can be retried alone
    is_kept_on_worker = True

    def evaluate_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> Any:
        # Work on a copy: the worker keeps the input state, and a retry needs it unmodified.
        state = deepcopy(self.state)
        for block in blocks:
            state = self.function(state, block)
        return state


def cut_block(
    number: int, X: Any, y: Any, sample_weight: Any, rows: RowRange, kept: Mapping[str, Any] | None
) -> Block:
    """Create a block from a range of rows of a chunk."""
    return Block(number, *slice_block(make_raw_block([X, y, sample_weight]), rows), kept or {})


class Stopwatch:
    """Measures the wall time since it was created."""

    def __init__(self) -> None:
        self._started_s = time.perf_counter()

    @property
    def seconds(self) -> float:
        """Elapsed time."""
        return time.perf_counter() - self._started_s


# -- sums -----------------------------------------------------------------------------------------


class SumRecord(Payload):
    """Base class for dataclasses of sums. Adding two records adds them field by field.

    Lists, tuples and dicts are added item by item. A field that is None in either record, because
    it was not requested, is None in the total.

    Examples
    --------
    >>> from dataclasses import dataclass
    >>> from dask_dml.core import SumRecord
    >>> @dataclass(frozen=True)
    ... class Totals(SumRecord):
    ...     n_samples: int
    ...     loss: float
    >>> Totals(2, 0.5) + Totals(3, 1.0)
    Totals(n_samples=5, loss=1.5)
    """

    __slots__ = ()

    def __add__(self, other: Self) -> Self:
        return type(self)(*map(_add, values_of(self), values_of(other)))


def values_of(record: Any) -> tuple[Any, ...]:
    """Return the field values of a dataclass, or an empty tuple for any other object."""
    kind: type = type(record)
    return tuple([getattr(record, name) for name in _field_names(kind)])


@cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind)) if is_dataclass(kind) else ()


def _add(a: Any, b: Any) -> Any:
    if a is None or b is None:
        return None
    # Subclasses that define their own addition, such as `Counter`, keep it.
    plus = getattr(type(a), "__add__", None)
    if plus is None and isinstance(a, dict):
        return a | b | {key: _add(a[key], b[key]) for key in a.keys() & b.keys()}
    if plus is not list.__add__ and plus is not tuple.__add__:
        return a + b
    if len(a) != len(b):
        raise IncompatibleError(
            f"the results of blocks are added item by item, but one has {len(a)} items and another "
            f"{len(b)}: to collect a value from each block, return {{block.number: value}}"
        )
    return getattr(type(a), "_make", type(a))(map(_add, a, b))


def _merge(left: Any, right: Any) -> Any:
    """Add two nodes of a `TreeSum`, where None stands for blocks without a result."""
    return right if left is None else left if right is None else _add(left, right)


def count_bytes(value: Any) -> int:
    """Return the size in bytes of the arrays and strings in nested lists, tuples and dicts."""
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, tuple | list):
        return len(value) if isinstance(value, str) else int(getattr(value, "nbytes", 0))
    return sum(map(count_bytes, value))


class TreeSum(Generic[T]):
    """A sum over blocks whose result does not depend on where or in which order they are added.

    Floating-point addition is not associative, so the additions follow a fixed binary tree over the
    block indices. Node ``(level, i)`` is the sum of blocks ``i * 2**level`` up to
    ``(i + 1) * 2**level``, computed as its left child plus its right child. A worker merges every
    pair of siblings that it holds and sends the remaining nodes, and the receiver continues the
    reduction.

    Sums of integers do not depend on their order. Such a value can say so with an attribute
    ``zero``, its neutral element. `nodes` then adds up all values, so that only one is sent.

    Examples
    --------
    >>> total = TreeSum(3)
    >>> for block in (2, 0, 1):
    ...     total.add((0, block), 0.1 * (block + 1))
    >>> total.value
    0.6000000000000001
    """

    def __init__(self, n_blocks: int) -> None:
        if n_blocks < 1:
            raise ValueError(f"TreeSum(n_blocks=...) must be at least 1, got {n_blocks}")
        self.n_blocks = n_blocks
        self._top = (n_blocks - 1).bit_length()
        self._nodes: dict[Node, Any] = {}
        # Every node that was added, and all nodes above it. This set detects overlapping nodes.
        self._touched: set[Node] = set()

    def add(self, node: Node, value: T) -> None:
        """Insert a partial sum, and merge it up the tree as far as its siblings are available."""
        level, index = node
        if not (0 <= level <= self._top and 0 <= index << level < self.n_blocks):
            raise ValueError(f"node {node} is not in a tree of {self.n_blocks} blocks")
        path = [(up, index >> (up - level)) for up in range(level, self._top + 1)]
        if node in self._touched or not self._nodes.keys().isdisjoint(path):
            raise ValueError(f"node {node} was added before, or a part of it")
        self._touched.update(path)
        total: Any = value
        while level < self._top:
            sibling = (level, index ^ 1)
            if sibling[1] << level < self.n_blocks:
                if sibling not in self._nodes:
                    break
                other = self._nodes.pop(sibling)
                total = _merge(other, total) if index & 1 else _merge(total, other)
            level = level + 1
            index = index >> 1
        self._nodes[level, index] = total

    def update(self, nodes: Iterable[tuple[Node, T]]) -> None:
        """Add several nodes."""
        for node, value in nodes:
            self.add(node, value)

    @property
    def nodes(self) -> list[tuple[Node, T]]:
        """The nodes that have not been merged yet, in block order."""
        nodes = sorted(self._nodes.items(), key=lambda item: item[0][1] << item[0][0])
        if len(nodes) < 2 or (zero := getattr(nodes[0][1], "zero", None)) is None:
            return nodes
        total = reduce(_merge, (value for _, value in nodes))
        return [(nodes[0][0], total), *((node, zero) for node, _ in nodes[1:])]

    @property
    def value(self) -> T:
        """The sum over all blocks. Raises a ValueError if a block is still missing."""
        if (self._top, 0) not in self._nodes:
            raise ValueError(f"some of {self.n_blocks} blocks have not been added")
        whole: T = self._nodes[self._top, 0]
        return whole


# -- features split across column blocks ----------------------------------------------------------


class TargetResult(NamedTuple):
    """What the worker that holds y computes for one block when the features are split up.

    ``sums`` are totals over the rows, such as the loss. ``row_values`` are per-row values, such as
    residuals, that are sent to the workers that hold the features.
    """

    sums: Any
    row_values: Array | None


class Phase(Payload):
    """Base class for the functions that run on workers when features are split up; see `Phases`.

    A subclass may set ``own_field`` to the name of one of its fields. Before each call, that field
    is filled with a value that the worker computed earlier and kept, such as a Cholesky factor.
    """

    __slots__ = ()

    own_field = ""


class Phases(Protocol[S_co]):
    """A three-phase computation on data whose features are split across column blocks.

    1. If ``has_scores`` is True, each column block computes its contribution to the scores (the raw
       predictions).
    2. The worker with the target sums the contributions and derives one value per row, such as a
       residual.
    3. Each column block computes its sums from these row values.

    Only scores and row values cross the network, and each column block receives only its own slice
    of the coefficients. Scores are summed along a binary tree over the column block indices, so the
    result does not depend on which machine holds which column block.
    """

    @property
    def has_scores(self) -> bool: ...

    def scores_phase(self, column_block: int) -> Any:
        """Return a function that computes a column block's part of the raw predictions, (n, K)."""

    def target_phase(self) -> Any:
        """Return a function that takes a block (without X) and its raw predictions.

        The function returns a `TargetResult`.
        """

    def sums_phase(self, column_block: int) -> Any:
        """Return a function that computes sums over the rows for one column block.

        Its arguments are the block's index, the column block's matrix and the ``row_values`` of the
        `TargetResult`.
        """

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> S_co:
        """Combine the results of `target_phase` and of each column block's `sums_phase`."""


def evaluate_in_phases(query: Query[A], block: Block) -> A:
    """Run all phases of a query in this process, on a block whose X is a `ColumnBlocks`."""
    scores = None
    parts = block.X.blocks
    phases = query.phases(column_edges([columns.shape[1] for columns in parts]))
    if phases.has_scores:
        total: TreeSum[Array] = TreeSum(len(parts))
        for c, columns in enumerate(parts):
            total.add((0, c), phases.scores_phase(c)(columns))
        scores = total.value
    sums, row_values = phases.target_phase()(block._replace(X=None), scores)
    column_sums = [
        phases.sums_phase(c)(block.number, columns, row_values) for c, columns in enumerate(parts)
    ]
    return phases.merge(sums, column_sums)
