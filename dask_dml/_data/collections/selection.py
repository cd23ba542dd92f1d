"""Sets of lazy rows, such as a training set, of which the driver knows only counts.

A *cell* is the rows of one chunk that have the same label. The driver decides how many rows of each
cell go to each *part*, such as a fold. From those counts, a chunk's task finds the rows themselves.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from operator import getitem
from typing import Any, TypeVar

import dask.array as da
import numpy as np
from dask.base import tokenize
from dask.task_spec import DataNode, Task, TaskRef
from numpy.typing import ArrayLike, DTypeLike, NDArray

from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.collections.dask_arrays import array_of_tasks
from dask_dml._utils.batches import chunk_edges, split_by_lengths
from dask_dml._utils.hashing import hash_value
from dask_dml.errors import DataError

T = TypeVar("T")
Counts = NDArray[np.int64]

# Ratings have a few fractional labels. More than this many in a chunk are measurements.
_MAX_FRACTIONAL_LABELS = 1_000


@dataclass(frozen=True, eq=False)
class ChunkedColumn:
    """A lazy value for each row. The chunks of ``array`` may be pandas Series."""

    array: da.Array
    is_local: bool = False  # whether it depends on nothing that a cluster holds or reads

    @classmethod
    def of_chunks(cls, chunks: Sequence[Any]) -> ChunkedColumn:
        """Wrap chunks that are in memory."""
        name = f"dml-column-{uuid.uuid4().hex}"
        tasks = {(name, i): DataNode((name, i), chunk) for i, chunk in enumerate(chunks)}
        return cls(da.Array(tasks, name, (tuple(map(len, chunks)),), dtype=object), is_local=True)

    @property
    def lengths(self) -> tuple[int, ...]:
        """The number of rows in each chunk."""
        return tuple(self.array.chunks[0])

    def map(self, function: Callable[[Any], object]) -> ChunkedColumn:
        """Apply a function lazily to each chunk."""
        return _map_chunks(repeat(function), [self], self.lengths, uuid.uuid4().hex)

    def take(self, rows: RowSet) -> ChunkedColumn:
        """Select from chunks that are arrays. For row indices, the column is loaded into memory."""
        if isinstance(rows, Selection):
            columns = self, rows.positions
            return _map_chunks(repeat(getitem), columns, rows.positions.lengths, "take")
        return self.of_chunks([np.concatenate(self.summarize(np.asarray))[rows]])

    def summarize(self, function: Callable[[Any], T]) -> list[T]:
        """Compute a function of each chunk."""
        return compute_tasks(self.map(function).array.to_delayed().tolist(), self.is_local)


def _map_chunks(
    functions: Iterable[Callable[..., object]],
    columns: Sequence[ChunkedColumn],
    lengths: Sequence[int],
    token: str,
) -> ChunkedColumn:
    """Apply the i-th function to the i-th chunks. ``token`` identifies the functions."""
    arrays: list[Any] = [column.array for column in columns]
    name = f"dml-split-{tokenize(token, arrays)}"
    tasks: dict[Any, Task] = {
        (name, i): Task((name, i), function, *(TaskRef((array.name, i)) for array in arrays))
        for i, function in zip(range(len(lengths)), functions, strict=False)
    }
    mapped = array_of_tasks(name, tasks, arrays, (tuple(lengths),), dtype=object)
    return ChunkedColumn(mapped, is_local=all(column.is_local for column in columns))


@dataclass(frozen=True, eq=False)
class Selection:
    """Stands for an array of row indices, which `np.asarray` computes; see `indexing.take`."""

    row_chunks: tuple[int, ...]  # the chunks that the rows are selected from
    positions: ChunkedColumn  # of the selected rows, each within its chunk
    identity: str  # With the labels, it determines the rows.
    # The edges of the runs and the numbers of the chosen ones, if `Cells.select_runs` made this.
    edges: Counts | None = None
    parts: Sequence[int] = ()

    def __len__(self) -> int:
        return sum(self.positions.lengths)

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        starts = chunk_edges(self.row_chunks[:-1])
        by_chunk = map(np.add, self.positions.summarize(np.asarray), starts)
        return np.concatenate(list(by_chunk), dtype=dtype)

    def __getitem__(self, inner: Selection) -> Selection:
        """Select among these rows. ``inner`` must be made for the chunks of `positions`."""
        positions = self.positions.take(inner)
        return Selection(self.row_chunks, positions, self.identity + inner.identity)

    def sample(self, n_rows: int, seed: int) -> Selection:
        """Draw some of these rows at random, and keep their order."""
        if not 0 < n_rows <= len(self):
            raise DataError(
                f"cannot sample {n_rows:,} of the {len(self):,} rows of a fold: adjust "
                "min_resources or max_resources"
            )
        cells = Cells.of_rows(self.positions.lengths)
        drawn = cells.select(cells.draw([[n_rows]], seed), parts=[0], seed=seed)
        return self[replace(drawn, positions=drawn.positions.map(np.sort))]


RowSet = Selection | NDArray[np.intp]
Split = tuple[RowSet, RowSet]  # a training set and a test set


def identify_split(split: Split) -> tuple[object, ...]:
    """Return what to hash in place of a split."""
    return tuple(rows.identity if isinstance(rows, Selection) else rows for rows in split)


@dataclass(frozen=True, eq=False)
class Cells:
    """The number of rows of each class in each chunk.

    The classes, and the cells of each chunk, are in the order in which they first appear.
    """

    labels: ChunkedColumn
    classes: NDArray[Any]
    codes: NDArray[np.intp]  # the index of each cell's class
    sizes: Counts  # the number of rows in each cell
    n_by_chunk: Sequence[int]  # the number of cells in each chunk

    @classmethod
    def of_rows(cls, row_chunks: Sequence[int]) -> Cells:
        """Treat all rows as one class, without reading them."""
        blanks = [partial(np.zeros, n_rows, bool) for n_rows in row_chunks]
        labels = _map_chunks(blanks, [], row_chunks, tokenize(row_chunks))
        sizes = np.array([n_rows for n_rows in row_chunks if n_rows], np.int64)
        return cls(labels, np.zeros(1), np.zeros_like(sizes), sizes, np.sign(row_chunks).tolist())

    @classmethod
    def of_labels(cls, labels: ChunkedColumn) -> Cells:
        """Count the labels in one pass. Missing labels are a class too."""
        by_chunk, sizes = zip(*labels.summarize(_count_labels), strict=True)
        codes, classes = _factorize(np.concatenate(list(filter(len, by_chunk)) or by_chunk))
        return cls(labels, classes, codes, np.concatenate(sizes), list(map(len, sizes)))

    @property
    def class_sizes(self) -> Counts:
        """The number of rows of each class."""
        return self._add_by_class(self.sizes)

    def _add_by_class(self, counts: Counts) -> Counts:
        return np.bincount(self.codes, counts, len(self.classes)).astype(np.int64)

    def draw(self, class_sizes_by_part: ArrayLike, seed: int) -> Counts:
        """Return the `shares` of random parts of the given sizes. A last part has the rest."""
        generator = np.random.default_rng(seed)
        left = self.sizes
        shares = []
        for wanted in np.asarray(class_sizes_by_part):
            shares.append(self._draw_part(left, wanted, generator))
            left = left - shares[-1]
        return np.column_stack([*shares, left])

    def _draw_part(self, available: Counts, wanted: Counts, rng: np.random.Generator) -> Counts:
        """Draw ``wanted`` rows of each class without replacement, and count them by cell.

        NumPy's hypergeometric samplers refuse a billion rows. So we toss a coin for each row, and
        correct the surplus or shortfall in the same way, which shrinks it to about its square root.
        All rows of a class are treated alike, so all subsets are equally likely.
        """
        drawn = np.zeros_like(available)
        while (shortfall := (wanted - self._add_by_class(drawn))[self.codes]).any():
            pool = np.where(shortfall > 0, available - drawn, drawn)
            chance = np.abs(shortfall) / np.maximum(self._add_by_class(pool), 1)[self.codes]
            drawn += np.sign(shortfall) * rng.binomial(pool, chance)
        return drawn

    def select_runs(self, edges: ArrayLike, choices: Iterable[Sequence[int]]) -> list[Selection]:
        """Cut each class into runs of consecutive rows, and select each choice of their numbers.

        Among the rows of class c, run k reaches from ``edges[c, k]`` to ``edges[c, k + 1]``. The
        runs must cover the class, and may exceed it.
        """
        edges = np.asarray(edges)
        by_class = np.argsort(self.codes, kind="stable")
        starts = np.empty_like(self.sizes)  # of each cell, among the rows of its class
        starts[by_class] = chunk_edges(self.sizes[by_class][:-1])
        starts -= np.take(chunk_edges(self.class_sizes), self.codes)
        shares = np.diff(np.clip(edges[self.codes] - starts[:, None], 0, self.sizes[:, None]))
        shares = shares.astype(np.min_scalar_type(self.sizes.max(initial=0)))
        return [replace(self.select(shares, parts), edges=edges, parts=parts) for parts in choices]

    def select_classes(self, is_chosen: NDArray[np.bool_], seed: int | None = None) -> Selection:
        """Select all rows of some classes."""
        n_chosen = self.sizes * is_chosen[self.codes]
        return self.select(np.column_stack([n_chosen, self.sizes - n_chosen]), [0], seed)

    def select(self, shares: Counts, parts: Sequence[int], seed: int | None = None) -> Selection:
        """Deal ``shares[i, k]`` rows of cell i to part k, and select the rows of some parts.

        With a seed, the rows are dealt at random, and shuffled within their chunks.
        """
        is_chosen = np.isin(np.arange(shares.shape[1]), parts)
        by_chunk = split_by_lengths(shares, self.n_by_chunk)
        rules = [
            partial(_select_positions, own, is_chosen, None if seed is None else (seed, number))
            for number, own in enumerate(by_chunk, start=1)  # (seed, 0) would repeat `draw`.
        ]
        lengths = [int(own[:, is_chosen].sum()) for own in by_chunk]
        identity = hash_value([shares, is_chosen, seed, self.labels.lengths])
        positions = _map_chunks(rules, [self.labels], lengths, identity)
        return Selection(self.labels.lengths, positions, identity)


def _factorize(labels: Any) -> tuple[NDArray[np.intp], NDArray[Any]]:
    import pandas as pd

    codes, classes = pd.factorize(labels, use_na_sentinel=False)
    return codes, np.asarray(classes)


def _count_labels(labels: ArrayLike) -> tuple[NDArray[Any], Counts]:
    codes, classes = _factorize(labels)
    n_fractional = (
        np.count_nonzero(classes != np.floor(classes)) if classes.dtype.kind == "f" else 0
    )
    if n_fractional > _MAX_FRACTIONAL_LABELS:
        raise DataError(
            f"stratify needs classes, but one chunk has {n_fractional:,} different fractional "
            "values: leave it out, or cut the values into a few bins"
        )
    return classes, np.bincount(codes)


def _select_positions(
    shares: Counts, is_chosen: NDArray[np.bool_], seed: tuple[int, int] | None, labels: ArrayLike
) -> NDArray[np.intp]:
    """Return the positions of one chunk's selected rows; see `Cells.select`."""
    codes, _ = _factorize(labels)
    if not np.array_equal(np.bincount(codes), shares.sum(axis=1)):
        raise DataError(
            "the column by which the rows were split has other values than when it was first "
            "read: persist the data, or write it to files, before you split it"
        )
    if seed is None:
        return np.sort(_deal(codes, shares, is_chosen), kind="stable")
    generator = np.random.default_rng(seed)
    rows = generator.permutation(len(codes))
    # Most rows go to the first part, so only the end of the permutation needs to be dealt.
    start, late_shares = _find_later_parts(rows, codes, shares)
    late = rows[start:][_deal(codes[rows[start:]], late_shares, is_chosen)]
    early = rows[: start if is_chosen[0] else 0]
    return _mix_in(late, early, generator)


def _deal(
    codes: NDArray[np.intp], shares: Counts, is_chosen: NDArray[np.bool_]
) -> NDArray[np.intp]:
    """Deal the rows of each class to the parts in order. Return the chosen ones, class by class."""
    is_taken = np.repeat(np.tile(is_chosen, len(shares)), shares.ravel().astype(np.intp))
    return order_by_code(codes, len(shares))[is_taken]


def order_by_code(codes: NDArray[np.intp], n_codes: int) -> NDArray[np.intp]:
    """Return the indices that sort class codes stably. Short integers sort in linear time."""
    return np.argsort(codes.astype(np.min_scalar_type(n_codes)), kind="stable")


def _find_later_parts(
    rows: NDArray[np.intp], codes: NDArray[np.intp], shares: Counts
) -> tuple[int, Counts]:
    """Return an index before which all ``rows`` go to the first part, and the shares after it."""
    n_later = shares[:, 1:].sum(axis=1)
    n_last = int(n_later.sum())
    while True:
        n_last = min(2 * n_last, len(rows))
        start = len(rows) - n_last
        n_first = np.bincount(codes[rows[start:]], minlength=len(shares)) - n_later
        if (n_first >= 0).all():
            return start, np.column_stack([n_first, shares[:, 1:]])


def _mix_in(
    rows: NDArray[np.intp], shuffled: NDArray[np.intp], generator: np.random.Generator
) -> NDArray[np.intp]:
    """Return both sets of rows in random order, without shuffling the second again."""
    mixed = np.empty(len(rows) + len(shuffled), np.intp)
    places = generator.choice(len(mixed), len(rows), replace=False)
    is_free = np.ones(len(mixed), bool)
    is_free[places] = False
    mixed[places] = rows
    mixed[is_free] = shuffled
    return mixed
