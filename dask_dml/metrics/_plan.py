"""Reductions over blocks of targets and predictions, run at once or as a single Dask graph.

A reduction is written once, as calls to a `Plan`. A `Plan` makes each call immediately, which suits
data in memory. A `GraphPlan` turns each call into a task. All stages of a reduction are then part
of one graph, so the source is read only once, and only the final result leaves the workers.

None stands for a block without rows, and for anything that is computed from such blocks alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from itertools import pairwise
from typing import Any, NamedTuple, TypeVar

import dask.array as da
import numpy as np
from dask.base import is_dask_collection
from dask.delayed import Delayed
from dask.task_spec import TaskRef
from dask.utils import funcname
from numpy.typing import NDArray

from dask_dml._data.collections.compute import (
    TaskGraph,
    compute_tasks,
    reduce_in_tree,
    to_parts,
)
from dask_dml._data.collections.conversion import (
    lazy_arrays,
    refuse_missing,
    unwrap_array,
)
from dask_dml._data.collections.coordinates import check_same_coordinates, check_same_rows
from dask_dml._data.collections.dask_arrays import is_federated, known_lengths
from dask_dml._data.collections.row_order import check_row_order
from dask_dml._data.values.plain_values import plain_values
from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.sums import add_all
from dask_dml._faults.interrupts import spare_workers
from dask_dml._utils.batches import (
    batch_slices,
    chunk_edges,
    even_edges,
    group_neighbors,
    iter_batches,
    split_by_lengths,
)
from dask_dml._utils.compat.stdlib import filtering_warnings, redirect_warnings
from dask_dml.errors import DataError

T = TypeVar("T")
_Split = Callable[[list[Any], list[int]], list[list[Any]]]  # see `Plan.shuffle`
_Runs = dict[int, NDArray[Any]]  # consecutive values of a column, by the number of their first row

# About this many scores are summarized or sorted at a time.
_BATCH_VALUES = 2**20
# A stage of a shuffle cuts each part into at most this many pieces, each by a task of its own.
_MAX_PIECES = 16
# Realigning needs no working memory, so it saves tasks by moving this many chunks together.
_ALIGNED_CHUNKS = 4
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2


class ScoredSamples(NamedTuple):
    """The true targets, the model's outputs and the optional sample weights of some rows.

    ``scores`` holds what a metric compares with the targets, such as a classifier's log-odds or a
    regressor's predictions. ``predicted_labels`` is the result of a classifier's `predict`. It is
    None if `predict` always returns the class with the highest score.
    """

    y: NDArray[Any]
    scores: NDArray[Any]
    sample_weight: NDArray[Any] | None = None
    predicted_labels: NDArray[Any] | None = None

    @property
    def weight(self) -> NDArray[np.float64]:
        """The sample weights as floats, which are all 1 if none were given."""
        given = aligned_weight(self.sample_weight)
        return np.ones(len(self.y)) if given is None else np.asarray(given).ravel()

    @property
    def compact_weight(self) -> NDArray[Any]:
        """Like `weight`, but with one byte for each row if no weights were given."""
        return np.ones(len(self.y), np.uint8) if self.sample_weight is None else self.weight

    def take(self, rows: NDArray[Any] | slice) -> ScoredSamples:
        """Return the rows that a mask, a slice or an array of indices selects."""
        return ScoredSamples._make(None if column is None else column[rows] for column in self)


def check_weight(total: float) -> None:
    """Raise DataError if the total weight of the rows defines no mean."""
    if total == 0.0:
        raise DataError("sample_weight adds up to 0: give at least one sample a non-zero weight")


def concatenate_samples(*blocks: ScoredSamples) -> ScoredSamples:
    """Join blocks into one."""
    parts_by_field = zip(*blocks, strict=True)
    return ScoredSamples._make(
        None if parts[0] is None else np.concatenate(parts) for parts in parts_by_field
    )


def sum_in_batches(rows: ScoredSamples, summarize: Callable[..., T], *arguments: object) -> T:
    """Add up ``summarize(batch, *arguments)``, whose temporary arrays may dwarf a whole block."""
    batch_rows = math.ceil(_BATCH_VALUES / max(math.prod(rows.scores.shape[1:]), 1))
    batches = map(rows.take, batch_slices(len(rows.y), batch_rows))
    total: T = reduce(add_all, (summarize(batch, *arguments) for batch in batches))
    return total


def record_warnings(
    function: Callable[..., T], *arguments: object
) -> tuple[T, list[tuple[str, type[Warning]]]]:
    """Call a function, and return its result together with the distinct warnings that it gave."""
    caught: list[tuple[str, type[Warning]]] = []
    with filtering_warnings("always"), redirect_warnings(lambda *warning: caught.append(warning)):
        result = function(*arguments)
    return result, list(dict.fromkeys(caught))


class Plan:
    """Runs the steps of a reduction immediately, in this process."""

    # The number of scores in each block, if it is known in advance.
    _block_sizes: Sequence[int] = ()

    def set_block_sizes(self, lengths: Sequence[int] | None, n_columns: int) -> None:
        """Note the shapes of the blocks' scores. None and NaN stand for unknown sizes."""
        if lengths is not None and not math.isnan(n_columns):
            self._block_sizes = [length * n_columns for length in lengths]

    def size_sort(self, n_blocks: int) -> tuple[list[slice], int]:
        """Return the groups of blocks that one task can sort, and a number of ranges of values."""
        sizes = self._block_sizes or [_BATCH_VALUES] * n_blocks
        n_ranges = max(math.ceil(sum(sizes) / _BATCH_VALUES), 1)
        return list(group_neighbors(sizes, _BATCH_VALUES)), n_ranges

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function. Any of its arguments may be the result of an earlier step."""
        return function(*arguments)

    def apply(self, function: Callable[..., Any], first: object, *others: object) -> Any:
        """Like `call`, but the result is None if the first argument is None."""
        return _unless_empty(function, first, *others)

    def map(
        self, function: Callable[..., Any], blocks: Sequence[Any], *others: object
    ) -> list[Any]:
        """Apply a function to each block."""
        return [self.apply(function, block, *others) for block in blocks]

    def sum(self, parts: Sequence[Any]) -> Any:
        """Combine the parts along a fixed tree, so that rounding does not depend on the workers."""
        return reduce_in_tree(partial(self.call, add_all), parts)

    def shuffle(
        self, parts: Sequence[Any], n_outputs: int, split: _Split, merge: Callable[..., Any]
    ) -> list[Any]:
        """Move the rows of ``parts`` to outputs, in stages whose tasks hold about one part each.

        ``split(parts, edges)`` adds the steps that cut each part into pieces. It returns a list of
        pieces for each range of outputs between two ``edges``. ``merge(*pieces)`` joins pieces,
        and must skip those that are None.
        """
        # In sorted data, neighbors send all their rows the same way, and so must not be merged.
        # Unlike a fixed stride, the golden ratio also spreads data that repeats with any period.
        order = sorted(range(len(parts)), key=lambda number: number * _GOLDEN_RATIO % 1)
        pieces = [parts[number] for number in order]
        return list(self._route(pieces, range(n_outputs), split, merge, barrier=None))

    def _route(
        self,
        pieces: Sequence[Any],
        outputs: range,
        split: _Split,
        merge: Callable[..., Any],
        barrier: object,
    ) -> Iterator[Any]:
        groups = pairwise(even_edges(len(pieces), min(len(pieces), len(outputs))))
        merged = [self.call(merge, barrier, *pieces[first:last]) for first, last in groups]
        if len(outputs) == 1:
            yield from merged
            return
        edges = _divide_outputs(outputs.start, outputs.stop)
        by_range = split(merged, edges)
        # Left alone, Dask finishes one range after another. It then keeps all parts until the last
        # range, and reads them from disk for each. This makes it use up a part at a time.
        all_cut = self.sum([self.call(_wait, *own) for own in zip(*by_range, strict=True)])
        for selected, ends in zip(by_range, pairwise(edges), strict=True):
            yield from self._route(selected, range(*ends), split, merge, barrier=all_cut)

    def compute(self, result: Any) -> Any:
        """Return the value of a step's result."""
        return _require_rows(result)


def _wait(*_: object) -> None:
    """Do nothing, in a task that can run only after those that give its arguments."""


def _divide_outputs(start: int, stop: int) -> list[int]:
    """Return the edges of a shuffle's next stage. 100 outputs take two stages of 10 pieces."""
    n_outputs = stop - start
    n_stages = math.ceil(math.log2(n_outputs) / math.log2(_MAX_PIECES))
    n_pieces = math.ceil(n_outputs ** (1 / n_stages))
    return [start + edge for edge in even_edges(n_outputs, n_pieces)]


def _unless_empty(function: Callable[..., Any], first: object, *others: object) -> Any:
    return None if first is None else function(first, *others)


def _require_rows(result: T | None) -> T:
    if result is None:
        raise DataError("the target and the predictions have no rows: pass at least one sample")
    return result


class GraphPlan(Plan):
    """Records the steps of a reduction as Dask tasks. Their results are references to those."""

    def __init__(self) -> None:
        self._graph = TaskGraph()

    def call(self, function: Callable[..., Any], *arguments: object) -> TaskRef:
        return self._graph.add(funcname(function), function, *arguments)

    def apply(self, function: Callable[..., Any], first: object, *others: object) -> TaskRef:
        return self._graph.add(funcname(function), _unless_empty, function, first, *others)

    def to_delayed(self, result: TaskRef) -> Delayed:
        """Return a step's result as a Delayed object."""
        return self._graph.to_delayed(self.call(_require_rows, result))

    def compute(self, result: Any) -> Any:
        return compute_tasks([self.to_delayed(result)], is_local=False)[0]

    def add_chunks(self, *arrays: da.Array) -> list[list[TaskRef]]:
        """Return references to the chunks of each array, which must span all its columns."""
        references = []
        for array in arrays:
            chunks = to_parts(array).ravel()
            self._graph.sources.append(chunks[0])  # The chunks of an array share their graph.
            references.append([TaskRef(chunk.key) for chunk in chunks])
        return references

    def add_samples(self, columns: dict[str, Any], assume_aligned: bool) -> list[TaskRef]:
        """Divide the result of `open_columns` into blocks of `ScoredSamples`.

        The blocks follow the lazy column with the most chunks. With ``assume_aligned``, columns
        that have equally many chunks of unknown size are paired chunk by chunk.
        """
        lazy = {name: values for name, values in columns.items() if isinstance(values, da.Array)}
        leader = max(lazy, key=lambda name: lazy[name].numblocks[0])
        block_lengths = known_lengths(lazy[leader])
        n_blocks = lazy[leader].numblocks[0]
        _, scores, *_ = columns.values()
        self.set_block_sizes(block_lengths, n_columns=math.prod(scores.shape[1:]))

        # Columns of known length are rechunked now. The others are realigned when the graph runs.
        unaligned = []
        for name, values in columns.items():
            if values is None or name == leader:
                continue
            has_known_length = not np.isnan(values.shape[0])
            if block_lengths is not None and has_known_length:
                _check_lengths(name, values.shape[0], leader, sum(block_lengths))
                if name in lazy:
                    lazy[name] = values.rechunk({0: block_lengths})
                continue
            are_both_unknown = block_lengths is None and not has_known_length
            is_paired = assume_aligned and are_both_unknown and values.numblocks[0] == n_blocks
            if not is_paired:
                unaligned.append(name)

        chunks = self.add_chunks(*lazy.values())
        parts = dict(zip(lazy, chunks, strict=True))
        for name, values in columns.items():
            if isinstance(values, np.ndarray):
                parts[name] = self._add_pieces(values, n_blocks, block_lengths)

        if unaligned:
            block_offsets = self._locate(parts[leader])
            for name in unaligned:
                parts[name] = self._align(
                    parts[name], name, block_offsets=block_offsets, leader=leader, n_blocks=n_blocks
                )

        starts: Sequence[float] = [np.nan] * n_blocks
        if block_lengths is not None:
            starts = chunk_edges(block_lengths[:-1])
        parts_by_column = [parts.get(name, [None] * n_blocks) for name in columns]
        return [
            self.call(_make_block, list(columns), number, starts[number], *parts_of_block)
            for number, parts_of_block in enumerate(zip(*parts_by_column, strict=True))
        ]

    def _add_pieces(
        self, values: NDArray[Any], n_blocks: int, block_lengths: Sequence[int] | None
    ) -> list[TaskRef]:
        """Cut a column in memory into blocks, evenly if their lengths are unknown."""
        if block_lengths is None:
            pieces = np.array_split(values, n_blocks)
        else:
            pieces = split_by_lengths(values, block_lengths)
        # These tasks change nothing. They give each piece a key, like a chunk of a lazy column.
        return [self.call(np.asarray, piece) for piece in pieces]

    def _locate(self, parts: Sequence[TaskRef]) -> TaskRef:
        """Return the row at which each part starts, followed by the total number of rows."""
        lengths = [self.call(len, part) for part in parts]
        return self.call(_accumulate, *lengths)

    def _align(
        self,
        parts: Sequence[TaskRef],
        name: str,
        block_offsets: TaskRef,
        leader: str,
        n_blocks: int,
    ) -> list[TaskRef]:
        """Recut the ``parts`` of the column ``name`` into the blocks of the column ``leader``.

        The rows at which blocks start, ``block_offsets``, are known only once the graph runs, since
        counting them beforehand would compute the predictions twice. Any part may thus overlap any
        block. To save tasks, the rows move from groups of parts to groups of blocks.
        """
        check_offsets = partial(_check_offsets, name=name, other=leader)
        part_offsets = self.call(check_offsets, self._locate(parts), block_offsets)
        old_groups = [
            self.call(_make_runs, part_offsets, group.start, *parts[group])
            for group in batch_slices(len(parts), _ALIGNED_CHUNKS)
        ]
        new_groups = list(iter_batches(range(n_blocks), _ALIGNED_CHUNKS))

        def split(runs: list[TaskRef], edges: list[int]) -> list[list[TaskRef]]:
            block_edges = [min(edge * _ALIGNED_CHUNKS, n_blocks) for edge in edges]
            return [self.map(_cut, runs, block_offsets, *ends) for ends in pairwise(block_edges)]

        shuffled = self.shuffle(old_groups, len(new_groups), split, merge=add_all)
        return [
            self.call(_assemble, runs, block_offsets, block)
            for runs, blocks in zip(shuffled, new_groups, strict=True)
            for block in blocks
        ]


def _accumulate(*lengths: int) -> NDArray[np.int64]:
    return np.cumsum([0, *lengths])


def _check_lengths(name: str, n_rows: int, other: str, n_other_rows: int) -> None:
    if n_rows != n_other_rows:
        raise DataError(
            f"{name} has {n_rows} rows and {other} has {n_other_rows}: inconsistent numbers of "
            "samples; give both the same rows"
        )


def _check_offsets(
    offsets: NDArray[np.int64], other_offsets: NDArray[np.int64], *, name: str, other: str
) -> NDArray[np.int64]:
    """Return ``offsets`` unchanged, after checking that both columns have equally many rows."""
    _check_lengths(name, offsets[-1], other, other_offsets[-1])
    return offsets


def _make_runs(offsets: NDArray[np.int64], first_part: int, *parts: NDArray[Any]) -> _Runs:
    return {int(offsets[n]): part for n, part in enumerate(parts, first_part) if len(part)}


def _cut(runs: _Runs, block_offsets: NDArray[np.int64], start: int, stop: int) -> _Runs:
    """Return the rows that belong to the blocks in ``range(start, stop)``, if any."""
    selected = {}
    for first_row, values in runs.items():
        low, high = np.clip(block_offsets[[start, stop]] - first_row, 0, len(values)).tolist()
        if low < high:
            selected[first_row + low] = values[low:high].copy()  # A view would keep all values.
    return selected


def _assemble(runs: _Runs, block_offsets: NDArray[np.int64], block: int) -> NDArray[Any]:
    own = _cut(runs, block_offsets, block, block + 1)
    return np.concatenate([own[first_row] for first_row in sorted(own)]) if own else np.empty(0)


class _UnalignedError(DataError):
    """Chunks that were assumed to hold the same rows have different lengths."""


def _make_block(names: list[str], number: int, start: float, *columns: Any) -> ScoredSamples | None:
    """Check and bundle the columns of block ``number``, whose first row is ``start``.

    ``start`` is NaN if it is unknown. Returns None for a block without rows.
    """
    if len({len(column) for column in columns if column is not None}) > 1:
        raise _UnalignedError(f"the chunks of {names} differ in length, and need to be realigned")
    n_rows = len(columns[0])
    if not n_rows:
        return None
    rows = (start, start + n_rows)
    block_info = [{"chunk-location": [number], "array-location": [rows]}]  # as in `map_blocks`
    checked = [
        refuse_missing(column, name, block_info)
        for name, column in zip(names, columns, strict=True)
    ]
    return ScoredSamples(*checked)


def open_columns(**given: Any) -> dict[str, Any]:
    """Convert targets, predictions and weights to dask or NumPy arrays, without computing them.

    Pass them by the names that errors should use, in the order of the fields of `ScoredSamples`.
    Arguments that are None stay None.
    """
    spare_workers()
    check_same_coordinates(**given)
    check_same_rows(*given.values())
    given = {name: unwrap_array(values, name) for name, values in given.items()}
    check_row_order(*given.values())
    lazy = lazy_arrays(
        **{name: column for name, column in given.items() if is_dask_collection(column)}
    )
    for name, values in given.items():
        if name in lazy:
            unchunked_axes = dict.fromkeys(range(1, lazy[name].ndim), -1)
            given[name] = lazy[name].rechunk(unchunked_axes) if unchunked_axes else lazy[name]
        elif values is not None:
            given[name] = refuse_missing(plain_values(values, name), name)
    return given


def can_reduce(columns: dict[str, Any]) -> bool:
    """Whether any of the columns is lazy, and their rows may be moved between all workers."""
    lazy = [values for values in columns.values() if isinstance(values, da.Array)]
    return bool(lazy) and not any(map(is_federated, lazy))


def reduce_columns(columns: dict[str, Any], reduction: Callable[[Plan, list[Any]], Any]) -> Any:
    """Compute ``reduction(plan, blocks)`` on the workers, for the result of `open_columns`."""

    def attempt(assume_aligned: bool) -> Any:
        plan = GraphPlan()
        blocks = plan.add_samples(columns, assume_aligned)
        return plan.compute(reduction(plan, blocks))

    # Columns with equally many chunks nearly always come from the same frame. Pairing their chunks
    # directly avoids a shuffle, and lets Dask release each block as soon as it has been summarized.
    try:
        return attempt(assume_aligned=True)
    except _UnalignedError:
        return attempt(assume_aligned=False)
