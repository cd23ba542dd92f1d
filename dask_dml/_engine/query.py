"""Queries, which every block answers, and steps, whose values every block keeps.

A `Query` is a function of a block. Its answers add up in the order of the blocks, so that the sum
has the same bits wherever blocks are. A `Step` computes a value that every block keeps from then
on. If the worker of a block is lost, another one repeats the steps.

An executor asks queries and has steps done: `local` in this process, `workers` on a Dask cluster.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from typing import Any, Generic, NamedTuple, Protocol, Self, TypeVar

from dask_dml._data.block_source import RawBlock, RowRange, Source, slice_block
from dask_dml._engine.blas import blas_name, blas_uses
from dask_dml._engine.fault_events import FaultEvent
from dask_dml._matrix.operations import ColumnBlocks, column_edges
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError

Node = tuple[int, int]


class Summed(Protocol):
    """Sums over rows, which can be added to others of their type, and sent."""

    def __add__(self, other: Any, /) -> Any: ...
    @property
    def nbytes(self) -> int: ...


A = TypeVar("A", bound=Summed)
S = TypeVar("S")
S_co = TypeVar("S_co", bound=Summed, covariant=True)
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

# Parts of a block that queries and steps read.
EVERYTHING = frozenset({"X", "y", "sample_weight", "kept"})
# Minimum size of a group, such as a cluster, whose sums may leave a party's block. Sums over one or
# two rows would reveal their values.
MIN_GROUP_ROWS = 3


class Block(NamedTuple):
    """A block of rows."""

    number: int  # counted from 0
    X: Any  # shape (n, p): a NumPy array, a CSR matrix or a `CategoricalBlock`
    y: Any = None  # shape (n,) or (n, T), as it was given
    sample_weight: Any = None  # shape (n,), or None
    kept: Mapping[str, Any] = {}  # results of the steps so far, by their names

    def after(self, steps: Iterable[Step]) -> Block:
        """Return the block with the results of further steps."""
        block = self
        for step in steps:
            block = block._replace(kept={**block.kept, step.name: step(block)})
        return block


class Sent:
    """Base of dataclasses that travel between processes."""

    __slots__ = ()

    @property
    def nbytes(self) -> int:
        """Bytes of the fields."""
        return count_bytes(values_of(self))


class Step:
    """A value that every block keeps, such as the encoded target of its rows.

    A subclass is a dataclass, whose fields are sent to the workers.

    - ``name``: key of the value in `Block.kept`. A later step of this name replaces it.
    - ``reads``: parts of the block that the step needs. The others may be missing.
    """

    __slots__ = ()

    name = "value"
    reads = EVERYTHING

    def __call__(self, block: Block) -> Any:
        """Compute the value of a block."""
        raise NotImplementedError

    def for_block(self, number: int) -> Step:
        """Return what has to be sent to one block."""
        return self


@dataclass(frozen=True, slots=True)
class ShardResult(Sent, Generic[A]):
    """The answers of some neighbouring blocks."""

    nodes: list[tuple[Node, A]]  # nodes of the tree that adds up all blocks
    busy_s: float
    worker: str
    blas: str = ""  # name of the BLAS that was used; empty for none


class Query(Sent, Generic[A]):
    """A function of a block whose answers can be added, such as a `SumRecord`.

    A subclass is a dataclass, whose fields are sent to the workers.

    - ``reads``: parts of the block that the query needs. The others may be missing.
    - ``is_aggregate``: whether the answer holds only totals over rows: no rows, no sample of them,
      and no value for each row. Other queries are refused on parties' data. It is not inherited,
      since a subclass may add to the answer.
    - ``is_joint``: whether all shards have to run at the same time, and need each other.
    - ``is_bulky``: whether answers are so large that there should be few, which do not go by way of
      the scheduler.
    - ``stays``: whether the answer stays with the worker that has it, for a later query.
    - ``keeps_parts``: if columns lie in several places, whether each keeps its own sum, for
      `ColumnPartBlocks.reduce_parts`.
    """

    __slots__ = ()

    reads = EVERYTHING
    is_joint = False
    is_bulky = False
    stays = False
    keeps_parts = False
    is_aggregate = False

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "is_aggregate" not in vars(cls):
            cls.is_aggregate = False

    def __call__(self, block: Block) -> A:
        """Answer for one block."""
        raise NotImplementedError

    @property
    def label(self) -> str:
        """Name of such queries in the Dask dashboard. They take about equally long."""
        return type(self).__name__.lower().removesuffix("query")

    @property
    def what(self) -> str:
        """The query in words, for ``history_``."""
        return self.label

    @property
    def order(self) -> int:
        """Highest derivative that is computed, for ``history_``."""
        return 0

    @property
    def share(self) -> float:
        """Share of the rows that is used."""
        return 1.0

    @property
    def brief(self) -> Self:
        """The query without what blocks know that have answered those before.

        Other blocks raise an error, and are asked again with the whole query.
        """
        return self

    @property
    def answer_nbytes(self) -> int:
        """Estimated bytes of an answer, if it may have more than some megabytes."""
        return 0

    def finish(self, total: A) -> A:
        """Complete the sum over all blocks."""
        return total

    def phases(self, edges: tuple[int, ...]) -> Phases[A]:
        """Split the query for rows whose columns lie in several places, between these edges."""
        raise TypeError(f"{type(self).__name__} needs all columns of a row in one place")

    def answer_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> ShardResult[A]:
        """Answer for the blocks of a shard, which may be loaded one after the other.

        ``n_blocks`` is the number of all blocks, and ``worker`` the address of this process.
        """
        watch, uses = Stopwatch(), blas_uses()
        total: TreeSum[A] = TreeSum(n_blocks)
        for block in blocks:
            is_whole = not isinstance(block.X, ColumnBlocks)
            answer = self(block) if is_whole else evaluate_in_phases(self, block)
            total.add((0, block.number), answer)
        blas = blas_name() if blas_uses() > uses else ""
        return ShardResult(total.nodes, watch.seconds, worker, blas)


@dataclass(frozen=True, slots=True)
class RoundResult(Generic[T_co]):
    """Sum of a query over all blocks, and its cost."""

    total: T_co
    seconds: float  # wall time
    busy_s: dict[str, float]  # computing time of each worker
    nbytes: int  # bytes that were sent between processes; 0 in one process
    faults: tuple[FaultEvent, ...] = ()  # events of the workers during this round
    passes: float = 1.0  # passes over the full data
    placement: Mapping[int, str] | None = None  # worker of each block; None in one process


class Executor:
    """Asks queries of all blocks of a source. Call `close` also after an error.

    An executor may stand around an ``inner`` one, and change how it answers: the methods that it
    does not define are those of the inner one. ``is_resident`` says whether all blocks stay in
    memory, and are not read again in every pass.
    """

    source: Source
    is_resident: bool

    def __init__(self, inner: Executor) -> None:
        self.inner = inner
        self.source, self.is_resident = inner.source, inner.is_resident

    def ask(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        """Ask every block, and add up the answers.

        An error names ``round``, the number in the history; -1 is a query outside of the rounds.
        """
        return self.inner.ask(query, round)

    def derive(self, step: Step) -> None:
        """Have every block compute a value and keep it."""
        self.inner.derive(step)

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        """Pass a state from block to block, in order, and return the last one.

        The function gets a copy of the state, which it may change.
        """
        return self.inner.chain(function, state)

    def open_network(self, transport: str) -> AbstractContextManager[Any]:
        """Open the network of members that train together; see `members.hosting`."""
        return self.inner.open_network(transport)

    def publish(self, event: FaultEvent) -> None:
        """Log an event that the fit itself noticed, and publish it on the cluster."""
        self.inner.publish(event)

    def close(self) -> None:
        """Release blocks, threads and futures."""
        self.inner.close()


def check_aggregate(query: Query[Any], source: Source) -> None:
    """Refuse a query of parties' data, unless it is declared an aggregate."""
    if source.columns.is_owned and not query.is_aggregate:
        parties = ", ".join(map(repr, filter(None, source.columns.all_owners)))
        raise IncompatibleError(
            f"the data of {parties} must stay with their owners, and the query "
            f"{type(query).__name__} ({query.what}) is not declared an aggregate: choose a method "
            "that needs only sums over rows. If this is your own query, and its answer holds no "
            "rows and no value for each row, set is_aggregate = True in its class"
        )


class KnownSums(Executor):
    """Knows the answer to the first round from the survey, if the query is of some kind."""

    def __init__(self, inner: Executor, kind: type, known: Any, survey: RoundResult[Any]) -> None:
        super().__init__(inner)
        self._kind = kind
        self._known = RoundResult(known, survey.seconds, survey.busy_s, 0, passes=0.0)

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        is_known = round == 0 and isinstance(query, self._kind)
        return self._known if is_known else self.inner.ask(query, round)


@dataclass(frozen=True, slots=True)
class PassedState(Query[Any]):
    """Passes a state through some neighbouring blocks; see `Executor.chain`."""

    function: Callable[[Any, Block], Any]
    state: Any  # before the first of them; on a cluster, also the future of one

    is_joint = True  # none of the blocks can be tried alone
    stays = True

    def answer_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> Any:
        # The worker keeps the state, and another attempt may need it as it was.
        state = deepcopy(self.state)
        for block in blocks:
            state = self.function(state, block)
        return state


def open_block(number: int, block: Block | RawBlock, steps: Iterable[Step]) -> Block:
    """Return a block that is in memory as it is; one that was read repeats all steps."""
    return block if isinstance(block, Block) else Block(number, *block).after(steps)


def cut_block(
    number: int, X: Any, y: Any, sample_weight: Any, rows: RowRange, kept: Mapping[str, Any] | None
) -> Block:
    """Return a block that is some rows of a chunk."""
    return Block(number, *slice_block(RawBlock(X, y, sample_weight), rows), kept or {})


class Stopwatch:
    """Measures the wall time since its construction."""

    def __init__(self) -> None:
        self._started_s = time.perf_counter()

    @property
    def seconds(self) -> float:
        """Elapsed time."""
        return time.perf_counter() - self._started_s


# -- sums -----------------------------------------------------------------------------------------


class SumRecord(Sent):
    """Base of dataclasses whose fields are sums, which are added one by one.

    A field that is None in one record, because nobody asked for it, is None in the total.
    """

    __slots__ = ()

    def __add__(self, other: Self) -> Self:
        return type(self)(*map(_add, values_of(self), values_of(other)))


def values_of(record: Any) -> tuple[Any, ...]:
    """Return the fields of a dataclass; others have none."""
    kind: type = type(record)
    return tuple([getattr(record, name) for name in _field_names(kind)])


@cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind)) if is_dataclass(kind) else ()


def _add(a: Any, b: Any) -> Any:
    if a is None or b is None:
        return None
    return tuple(map(_add, a, b)) if isinstance(a, tuple) else a + b


def count_bytes(value: Any) -> int:
    """Count the bytes of texts, arrays and others that tell them, also in containers."""
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, tuple | list):
        return len(value) if isinstance(value, str) else int(getattr(value, "nbytes", 0))
    return sum(map(count_bytes, value))


class TreeSum(Generic[T]):
    """A sum over blocks, with the same bits whichever worker adds which blocks in which order.

    Floating-point addition is not associative, so sums follow a binary tree over the block numbers.
    Node ``(level, i)`` is the sum of blocks ``i * 2**level`` up to ``(i + 1) * 2**level``: its left
    child plus its right child. A worker adds siblings that it has both of and sends the remaining
    nodes; whoever receives them goes on.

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

    def add(self, node: Node, value: T) -> None:
        """Add the value of one node, and then all siblings that are complete."""
        level, index = node
        if not (0 <= level <= self._top and 0 <= index << level < self.n_blocks):
            raise ValueError(f"node {node} is not in a tree of {self.n_blocks} blocks")
        if any(
            index >> max(other - level, 0) == at >> max(level - other, 0)
            for other, at in self._nodes
        ):
            raise ValueError(f"node {node} was added before, or a part of it")
        total: Any = value
        while level < self._top:
            sibling = (level, index ^ 1)
            if sibling[1] << level < self.n_blocks:
                if sibling not in self._nodes:
                    break
                other = self._nodes.pop(sibling)
                total = other + total if index & 1 else total + other
            level, index = level + 1, index >> 1
        self._nodes[level, index] = total

    def update(self, nodes: Iterable[tuple[Node, T]]) -> None:
        """Add several nodes."""
        for node, value in nodes:
            self.add(node, value)

    @property
    def nodes(self) -> list[tuple[Node, T]]:
        """The remaining nodes, in block order."""
        return sorted(self._nodes.items(), key=lambda item: item[0][1] << item[0][0])

    @property
    def value(self) -> T:
        """Sum over all blocks, which must all have been added."""
        if (self._top, 0) not in self._nodes:
            raise ValueError(f"some of {self.n_blocks} blocks have not been added")
        whole: T = self._nodes[self._top, 0]
        return whole


# -- rows whose columns lie in several places -----------------------------------------------------


class TargetResult(NamedTuple):
    """Result of the second phase: sums, and a value for each row that column blocks need."""

    sums: Any
    row_values: Array | None


class Phase(Sent):
    """Base of the functions that are sent to the workers of targets and column blocks.

    ``own_field`` is the field in which a column block puts the value that it has computed before.
    """

    __slots__ = ()

    own_field = ""


class Phases(Protocol[S_co]):
    """A computation on rows whose columns are split into blocks, in three phases.

    1. Each column block computes its part of the scores, if the computation ``has_scores``.
    2. The parts are added up where the target is, which gives each row a value, such as a residual.
    3. Each column block computes its sums from these values.

    Only scores and values of rows travel, and each column block is sent only its own slice of the
    coefficients. Scores are added along a binary tree of column block numbers, so the bits do not
    depend on which machine holds which column blocks.
    """

    @property
    def has_scores(self) -> bool: ...

    def scores_phase(self, column_block: int) -> Any:
        """Return a function of a column block, which gives its part of the scores (n, K)."""

    def target_phase(self) -> Any:
        """Return a function of a block without columns and scores, giving a `TargetResult`."""

    def sums_phase(self, column_block: int) -> Any:
        """Return a function of block number, column block and row values, which gives sums."""

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> S_co:
        """Combine the sums of the second and third phase."""


def evaluate_in_phases(query: Query[A], block: Block) -> A:
    """Answer a query in this process, for a block whose X is a `ColumnBlocks`."""
    scores, parts = None, block.X.blocks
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
