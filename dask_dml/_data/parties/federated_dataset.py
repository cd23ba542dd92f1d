"""Datasets whose columns or rows are in the stores of different parties.

The module `join` opens the stores and matches their rows by id.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, chain, pairwise, starmap
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeAlias

import dask.array as da
import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy.sparse import issparse

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS, amounts_error, are_amounts
from dask_dml._data.blocks.parties.results import CurrentAccess, PartyArray, Placement
from dask_dml._data.collections.base_dataset import BaseDataset, Lookalike, Parties
from dask_dml._data.collections.chunking import BlockGrid, Layout
from dask_dml._data.collections.coded_array import get_group_sizes
from dask_dml._data.collections.dask_arrays import concatenate_columns
from dask_dml._data.collections.indexing import (
    DatasetRows,
    DatasetView,
    choose_row_chunks,
    select_indices,
    select_rows,
    take_chunked,
    take_view,
    view_all_rows,
)
from dask_dml._data.collections.overview import as_html
from dask_dml._data.collections.raw_columns import RawColumns, rearrange
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.values.names import NumberedNames, default_names
from dask_dml._escapes import escape_cell
from dask_dml._faults.client import has_cluster
from dask_dml._math.matrix.categorical import coded_row_nbytes
from dask_dml._math.matrix.operations import as_dense, stack_columns
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.dask_arrays import recast
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import group_by, join_reprs
from dask_dml.errors import DataError, DataWarning, IncompatibleError

if TYPE_CHECKING:
    # These imports are deferred because workers import this module: pandas takes 65 MB, and zarr is
    # slow to import.
    import pandas as pd

    from dask_dml._data.values.filters import RowFilter
    from dask_dml._data.zarr.dataset import Dataset


# Says where parties compute. `open_dataset` provides it, since this layer knows no cluster.
Place: TypeAlias = Callable[[Parties], Placement]


@dataclass(frozen=True)
class Party:
    """A party that owns some of the columns, or all columns of some of the rows."""

    name: str
    dataset: Dataset  # the party's own dataset, before its rows are matched with other parties'
    columns: tuple[int, int]  # (start, stop) of the party's columns in the joined dataset
    holds_target: bool  # whether the joined dataset uses this party's y, weights and row order
    # Whether only the party's own workers may read its data; see `party_worker_addresses`.
    is_pinned: bool


def _contrast(party: Party, group: Sequence[Party]) -> Lookalike:
    """Describe what sets a party's store apart from the others of its group."""
    others = [other.dataset for other in group if other is not party]
    words = _split_words(party.dataset.url).difference(*(_split_words(each.url) for each in others))
    has_target = party.dataset.y is not None
    return Lookalike(
        party=party.name,
        url=party.dataset.url,
        columns=party.columns,
        words=words,
        is_only_one_with_target=has_target and all(other.y is None for other in others),
    )


def _split_words(url: str) -> frozenset[str]:
    return frozenset(re.findall(r"[^\W_]+", url))


@dataclass
class _SingleWarning:
    """Warns only once. All selections of a dataset share one."""

    is_given: bool = False

    def give(self, message: str) -> None:
        if not self.is_given:
            warn_at_call_site(message, DataWarning)
            self.is_given = True


class JoinedDataset(DatasetView):
    """Base class of the datasets of several parties, which refuse to be used as arrays."""

    if TYPE_CHECKING:

        @property
        def owners(self) -> tuple[Party, ...]: ...

        @property
        def _place(self) -> Place | None: ...

    def __array__(self, *args: object, **kwargs: object) -> NoReturn:
        raise IncompatibleError(
            f"this call needs an array, but {self!r} joins the stores of parties: use the "
            "estimator or function of the same name from dask_dml, such as "
            "dask_dml.impute.SimpleImputer or dask_dml.preprocessing.StandardScaler"
        )

    __iter__ = __array__

    @property
    def chunk_owners(self) -> tuple[str, ...]:
        """For each row chunk, the name of the party that holds its target."""
        raise NotImplementedError

    @property
    def parties(self) -> Parties | None:
        """The parties that were named with ``owners=``, or None if the rows may be pooled."""
        if not self.owners[0].is_pinned:
            return None
        names = tuple(party.name for party in self.owners)
        return Parties(names, self.chunk_owners)

    @property
    def party_rows(self) -> dict[str, range]:
        """The positions of the rows whose target each party holds."""
        ends = dict(zip(self.chunk_owners, accumulate(self.grid.row_chunks), strict=True))
        spans = pairwise([0, *ends.values()])
        return {name: range(*span) for name, span in zip(ends, spans, strict=True)}

    def __getitem__(self, key: object) -> BaseDataset:
        """Select rows by positions, a mask or a slice. They keep their owners."""
        if isinstance(key, tuple) and key[1:] not in ((), (...,), (slice(None),)):
            raise IncompatibleError(
                f"only rows can be selected from {self!r}, which joins the stores of parties: "
                "select columns with select([...])"
            )
        rows = select_indices(key, self.n_rows)
        if not len(rows):
            raise DataError(f"no rows of {self!r} are selected: select at least {MIN_GROUP_ROWS}")
        chunks = {name: self._choose_chunks(name, own) for name, own in self._divide(rows)}
        return self._take(rows, chunks) if chunks else select_rows(self, rows)

    def _take(self, rows: NDArray[np.int64], chunks: Mapping[str, Sequence[int]]) -> BaseDataset:
        """Select rows, of which each party gets its own in chunks of the given lengths."""
        raise NotImplementedError

    def _divide(self, rows: NDArray[np.int64]) -> list[tuple[str, NDArray[np.int64]]]:
        """Return each party with its part of ``rows``, or nothing if they mix and may be pooled."""
        spans = self.party_rows
        numbers = np.searchsorted([span.stop for span in spans.values()], rows, side="right")
        starts = np.flatnonzero(np.diff(numbers, prepend=-1))
        if len(np.unique(numbers[starts])) < len(starts):
            if self.parties is None:
                return []
            raise IncompatibleError(
                f"the selection mixes the rows of the parties {self.parties}, but each party's "
                "must stay together: sort the positions, or split and search with "
                "dask_dml.model_selection"
            )
        names = [list(spans)[number] for number in numbers[starts]]
        return list(zip(names, np.split(rows, starts[1:]), strict=True))

    def _choose_chunks(self, party: str, rows: NDArray[np.int64]) -> tuple[int, ...]:
        """Divide a party's selected rows into chunks, none of which is small enough to show one."""
        n_distinct = len(np.unique(rows))
        if self.parties is not None and n_distinct < MIN_GROUP_ROWS:
            raise IncompatibleError(
                f"the selection leaves party {party!r} with only {n_distinct} of its rows, which "
                f"their sums would reveal: select none or at least {MIN_GROUP_ROWS}, for example "
                "with a larger test_size, fewer folds, or cv='parties'"
            )
        stored = self.grid.row_chunks
        return merge_tiny_chunks(choose_row_chunks(np.sort(rows), stored, max(stored)))

    def _match(self, row_filter: RowFilter) -> NDArray[np.bool_]:
        """Have the parties test their own columns, and combine their answers in this process."""
        if self.parties is None:
            return super()._match(row_filter)
        assert self._place is not None
        reader = self._place(self.parties).reader
        by_holders = group_by(row_filter.columns, self._list_holders)
        is_one_test = len(by_holders) == 1
        mask = np.zeros(self.n_rows, np.bool_)
        for test in [row_filter] if is_one_test else row_filter.split():
            answers = (
                np.asarray(Placement(reader, holders).pin(self._match_lazily(test, names)))
                for holders, names in by_holders.items()
            )
            mask |= np.all(list(answers), axis=0)
        return mask

    def _list_holders(self, column: str) -> tuple[str, ...]:
        """Return the party that holds a raw column, for each row chunk."""
        return self.chunk_owners

    def _fetch(self, values: ArrayLike, placement: Placement) -> ArrayLike:
        """Read a lazy column at the parties that hold its rows. Other values are passed through."""
        if not isinstance(values, da.Array):
            return values
        pieces = [(name, values[span.start : span.stop]) for name, span in self.party_rows.items()]
        return np.concatenate([placement.reader.read(*piece) for piece in pieces])

    def _require_classes(self, y: ArrayLike, operation: str) -> ArrayLike:
        with_amounts = [
            party.name for party in self.owners if party.holds_target and party.dataset._has_amounts
        ]
        if not (with_amounts and isinstance(y, da.Array)):
            return y
        error = amounts_error(with_amounts[0], operation, "Use a regressor")
        if self.y is not None and y.name == self.y.name:
            raise error
        # Only the parties can see whether a derived target, such as ``y // 100``, has few values.
        checked: da.Array = y.map_blocks(_refuse_amounts, str(error), meta=y._meta)
        return checked


def _refuse_amounts(labels: NDArray[Any], message: str) -> NDArray[Any]:
    if labels.size and are_amounts(*np.unique(labels, return_counts=True)):
        raise DataError(message)
    return labels


def merge_tiny_chunks(row_chunks: Sequence[int]) -> tuple[int, ...]:
    """Join each chunk whose sums would reveal its rows to a neighbor."""
    merged: list[int] = []
    for n_rows in row_chunks:
        if merged and min(merged[-1], n_rows) < MIN_GROUP_ROWS:
            merged[-1] += n_rows
        else:
            merged.append(n_rows)
    return tuple(merged)


@dataclass(frozen=True, repr=False, eq=False)
class OwnedDataset(JoinedDataset):
    """A vertically partitioned dataset, whose columns are in the stores of different parties.

    It is returned by `dask_dml.open_dataset([store_a, store_b, ...], join="id")`. It contains the
    rows whose id occurs in every store, in the order of the party that holds the target. If no
    store has a target, ``y`` is None and the first party sets the order. It can be pickled.

    Several of them are the *regions* of `dask_dml.open_dataset([north, south], join="rows")`.

    Attributes
    ----------
    owners : tuple of Party
        The parties, in the order of the given stores, which is also the order of their columns.
    regions : tuple of tuple of Party
        The same parties by region. Those at the same position hold the same columns.
    parts : tuple of dask array of shape (n_rows, n_columns of the party)
        The matched rows of each party, with the row chunks of the grid and a single column chunk.
        Blocks keep the format of the party's store: NumPy arrays, CSR, or category codes.
        Integers become float64. The array of a party without columns has a width of 0.
    X : dask array of shape (n_rows, n_columns)
        The columns of all parties. With ``owners=`` and a cluster, computing ``X``, ``parts``,
        ``y`` or ``sample_weight`` raises `IncompatibleError`.
    y, sample_weight, ids, layout, grid, feature_names, target, classes
        See `Dataset`. The weights come from whichever store has them; with ``owners=``, that must
        be the one with the target. ``ids`` are those of the matched rows, or None if a ``key`` was
        given. Default feature names (x0, x1, ...) are renumbered so that they are unique across
        all parties.
    alignment : DataFrame
        A report on the matching, with one row per party. ``rows`` is the number of rows in the
        party's store. Of these, ``matched`` are in the joined dataset, and ``dropped`` have an id
        that another party lacks. ``reordered`` tells whether the party's row order differs from
        that of the joined dataset.

    Examples
    --------
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     bank, shop = f"{folder}/bank.zarr", f"{folder}/shop.zarr"
    ...     _ = dml.write_dataset(bank, np.ones((3, 2)), np.array([0, 1, 1]), ids=[1, 2, 3])
    ...     _ = dml.write_dataset(shop, np.ones((3, 1)), None, ids=[3, 1, 4])
    ...     joined = dml.open_dataset([bank, shop], join="id")
    ...     ids = joined.ids.compute()
    >>> ids.tolist()
    [1, 3]
    >>> joined.shape
    (2, 3)
    >>> [party.name for party in joined.owners]
    ['bank', 'shop']
    """

    regions: tuple[tuple[Party, ...], ...]
    parts: tuple[da.Array, ...]
    alignment: pd.DataFrame
    _part_columns: tuple[RawColumns, ...]
    _chunk_regions: tuple[int, ...]
    _warning: _SingleWarning = field(default_factory=_SingleWarning)
    _place: Place | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        parties = self.parties
        if self.ids is not None and parties is not None and self._place is not None:
            # The client needs the matched ids to tell whose predictions it gets.
            placement = Placement(CurrentAccess(self._place, parties), parties.by_chunk)
            object.__setattr__(self, "ids", PartyArray.wrap(self.ids, placement))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.__post_init__()  # A `PartyArray` is pickled as an ordinary array.

    @property
    def owners(self) -> tuple[Party, ...]:
        """The parties of all regions."""
        return tuple(chain.from_iterable(self.regions))

    @property
    def layout(self) -> Layout:
        """The layout, which is "vertical" if there is a single row chunk and otherwise "hybrid"."""
        return "vertical" if self.grid.shape[0] == 1 else "hybrid"

    @property
    def target_part(self) -> int:
        """The position in each region of the party with y, or else 0."""
        return next((j for j, party in enumerate(self.regions[0]) if party.holds_target), 0)

    @property
    def target_party(self) -> Party:
        """The party of the first region that orders its rows and adds its scores."""
        return self.regions[0][self.target_part]

    @property
    def _target_store(self) -> BaseDataset:
        return self.target_party.dataset

    @property
    def _party_columns(self) -> dict[str, tuple[int, int]]:
        return {party.name: party.columns for party in self.owners}

    def _group_lookalikes(self) -> list[list[Lookalike]]:
        groups = []
        for region in self.regions:
            unnamed = [party for party in region if party.dataset._has_default_names]
            by_width = group_by(unnamed, lambda party: party.dataset.n_columns)
            groups += [group for width, group in by_width.items() if width and len(group) > 1]
        return [[_contrast(party, group) for party in group] for group in groups]

    @property
    def chunk_parties(self) -> list[tuple[Party, ...]]:
        """For each row chunk, the party that holds each of its parts."""
        return [self.regions[region] for region in self._chunk_regions]

    @property
    def chunk_owners(self) -> tuple[str, ...]:
        """For each row chunk, the name of the party that holds its target."""
        return tuple(parties[self.target_part].name for parties in self.chunk_parties)

    def _get_part_index(self, column: str) -> int:
        """Return the position in each region of the party with a raw column, or with the target."""
        stores = [party.dataset for party in self.regions[0]]
        for part, (own, store) in enumerate(zip(self._part_columns, stores, strict=True)):
            if column in own.names or column in store.unencoded_columns:
                return part
        return self.target_part

    def _list_holders(self, column: str) -> tuple[str, ...]:
        part = self._get_part_index(column)
        return tuple(parties[part].name for parties in self.chunk_parties)

    def _read_column(self, name: str) -> da.Array:
        part = self._get_part_index(name)
        if name not in self._part_columns[part].names:
            return super()._read_column(name)
        return self._table.read_column(name, self.parts[part], self._part_columns[part])

    def _select(self, columns: RawColumns) -> OwnedDataset:
        coded = {name for own in self._part_columns for name in own.categorical}
        return self._rearrange_parts(columns.select(sorted(columns.names, key=coded.__contains__)))

    def _with_columns(self, columns: RawColumns) -> BaseDataset:  # type: ignore[override]
        """Return these columns. Where each party's cannot stay together, pool them if allowed."""
        rearranged = self._rearrange_parts(columns)
        if self.parties is None and rearranged._raw_columns != columns:
            return self._pool()._with_columns(columns)
        return rearranged

    def _with_codes(self) -> BaseDataset:
        if not any(own.encoded for own in self._part_columns):
            return self
        if self.parties is not None:
            return self._put_codes_last()
        has_sparse_parts = any(issparse(part._meta) for part in self.parts)
        has_codes = any(own.categorical for own in self._part_columns)
        return self._pool() if has_codes and not has_sparse_parts else self

    def _pool(self) -> DatasetRows:
        """Return blocks of whole rows."""
        return view_all_rows(self._put_codes_last())

    def _put_codes_last(self) -> OwnedDataset:
        """Order the features as in one store: the codes of all parties follow their numbers."""
        columns = self._raw_columns.with_codes()
        pairs = zip(self.parts, self._part_columns, strict=True)
        parts = tuple(rearrange(part, own, own.with_codes()) for part, own in pairs)
        X = da.map_blocks(
            _pool_blocks,
            *(part for part in parts if part.shape[1]),
            chunks=(self.grid.row_chunks, (self.n_columns,)),
            meta=np.empty((0, 0), self._matrix.dtype),
        )
        return replace(
            self,
            _matrix=X,
            parts=parts,
            feature_names=columns.feature_names,
            _raw_columns=columns,
            _part_columns=tuple(own.with_codes() for own in self._part_columns),
        )

    def _locate_parts(self) -> list[NDArray[np.intp]]:
        """Return the positions of each party's raw columns in the result of `_with_codes`."""
        n_codes = [len(own.categorical) for own in self._part_columns]
        n_numbers = [len(own.names) - len(own.categorical) for own in self._part_columns]
        numbers = np.arange(len(self.parts))
        part_of_column = np.append(numbers.repeat(n_numbers), numbers.repeat(n_codes))
        return [np.flatnonzero(part_of_column == number) for number in numbers]

    def _disclose_splits(self, operation: str) -> None:
        """Warn of what trees tell the parties, unless this dataset has done so before."""
        self._warning.give(
            f"{operation} discloses the target to all of {self.parties}, the rank order of their "
            "columns to the holder of the target, and all thresholds to this client. Nothing is "
            "encrypted; see 'What the parties learn' in the guide to federated learning"
        )

    def _rearrange_parts(self, columns: RawColumns) -> OwnedDataset:
        parts = []
        part_columns = []
        for part, own in zip(self.parts, self._part_columns, strict=True):
            kept = list(filter(set(own.names).__contains__, columns.names))
            wanted = own.arrange(kept).with_categories(columns.encoded)
            wanted = replace(wanted, fills=columns.fills)
            part_columns.append(wanted)
            parts.append(rearrange(part, own, wanted))
        return self._with_parts(parts, part_columns)

    def _with_parts(self, parts: Sequence[da.Array], columns: Sequence[RawColumns]) -> OwnedDataset:
        """Replace the features of all parties."""
        widths = tuple(part.shape[1] for part in parts)
        spans = list(pairwise(chunk_edges(widths)))
        joined = join_part_columns(columns)
        # Dask drops the chunks of arrays without columns.
        no_columns = da.zeros((self.n_rows, 0), chunks=(self.grid.row_chunks, (0,)))
        return replace(
            self,
            _matrix=concatenate_columns(parts),
            parts=tuple(part if part.shape[1] else no_columns for part in parts),
            regions=tuple(
                tuple(replace(party, columns=spans[j]) for j, party in enumerate(region))
                for region in self.regions
            ),
            grid=BlockGrid(self.grid.row_chunks, widths),
            feature_names=joined.feature_names,
            sample_shape=(sum(widths),),
            _raw_columns=joined,
            _part_columns=tuple(columns),
        )

    def _take(self, rows: NDArray[np.int64], chunks: Mapping[str, Sequence[int]]) -> OwnedDataset:
        row_chunks = tuple(chain.from_iterable(chunks.values()))
        views = [take_view(replace(self, _matrix=part), rows, row_chunks) for part in self.parts]
        parts = tuple(view._matrix for view in views)
        regions = {region[self.target_part].name: region for region in self.regions}
        return replace(
            views[0],
            _matrix=concatenate_columns(parts),
            parts=parts,
            regions=tuple(regions[name] for name in chunks),
            _chunk_regions=tuple(i for i, name in enumerate(chunks) for _ in chunks[name]),
        )

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        """The in-memory size of each party's part of each row chunk, in row-major order."""
        row_nbytes = {
            party.name: sum(party.dataset.block_nbytes) / party.dataset.n_rows
            for party in self.owners
        }
        return tuple(
            n_rows * row_nbytes[party.name]
            for n_rows, parties in zip(self.grid.row_chunks, self.chunk_parties, strict=True)
            for party in parties
        )

    def __repr__(self) -> str:
        shape, blocks, target = self._facts().values()
        owners = join_reprs(party.name for party in self.owners)
        return escape_cell(f"<OwnedDataset of {owners}: {shape}, {blocks}, target {target}>")

    def _facts(self) -> dict[str, str]:
        widths = " + ".join(f"{width:,}" for width in self.grid.column_chunks)
        down, across = self.grid.shape
        target = f"{self.target_party.dataset.described_target} of {self.target_party.name!r}"
        return {
            "shape": f"{format_count(self.n_rows, 'row')} x {widths} columns",
            "blocks": f"{self.layout} {down} x {across} blocks",
            "target": "none" if self.y is None else target,
        }

    def _repr_html_(self) -> str:
        import pandas as pd

        spans = (party.columns for party in self.owners)
        owners = self.alignment.loc[[party.name for party in self.owners]].assign(
            columns=[
                f"{start:,} to {stop - 1:,}" if stop > start else "none" for start, stop in spans
            ],
            workers=["its own only" if party.is_pinned else "any" for party in self.owners],
            store=[party.dataset.url for party in self.owners],
        )
        with pd.option_context("display.max_colwidth", None):
            return as_html(self._facts(), self._matrix, owners.to_html())

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        stores = [(party.name, party.dataset) for party in self.owners]
        return (
            "dask_dml.OwnedDataset",
            self._matrix.name,
            self.unencoded_columns,
            stores,
            self.target_party.name,
            self.ids is None,
        )


def _pool_blocks(*blocks: Any) -> Any:
    return stack_columns([as_dense(block) if issparse(block) else block for block in blocks])


def join_part_columns(parts: Sequence[RawColumns]) -> RawColumns:
    """Put the columns of parties side by side, without listing millions of default names."""
    if all(isinstance(part.names, NumberedNames) for part in parts):
        return RawColumns(default_names(sum(len(part.names) for part in parts)))
    return RawColumns.side_by_side(parts)


@dataclass(frozen=True, repr=False, eq=False)
class JoinedRows(JoinedDataset):
    """A dataset that concatenates the rows of several parties' stores (horizontal partitioning).

    It is returned by `dask_dml.open_dataset([store_a, store_b, ...], join="rows")`. Its columns are
    ordered as in the first store. With ``owners=`` and a cluster, computing ``X``, ``y``,
    ``sample_weight`` or ``ids`` raises `IncompatibleError`. `party` and ``dataset[rows]`` select
    rows, which keep their owners.

    Attributes
    ----------
    owners : tuple of Party
        The parties that have rows in this dataset, in the order of those rows.
    categories : dict
        The categories that any party has, for each column that is stored as codes.
    X, y, sample_weight, ids, layout, grid, feature_names, sample_shape, target, classes
        See `Dataset`. An optional attribute is None if any store lacks it.

    Examples
    --------
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     north, south = f"{folder}/north.zarr", f"{folder}/south.zarr"
    ...     _ = dml.write_dataset(north, np.ones((3, 2)), np.array([0, 1, 1]))
    ...     _ = dml.write_dataset(south, np.ones((2, 2)), np.array([1, 0]))
    ...     joined = dml.open_dataset([north, south], join="rows")
    >>> joined.shape
    (5, 2)
    >>> [party.name for party in joined.owners]
    ['north', 'south']
    >>> joined.party("south").shape
    (2, 2)
    """

    owners: tuple[Party, ...]
    _chunk_owners: tuple[str, ...]
    layout: Layout = "horizontal"
    _warning: _SingleWarning = field(default_factory=_SingleWarning)
    _place: Place | None = None

    @property
    def chunk_owners(self) -> tuple[str, ...]:
        """For each row chunk, the name of the party that holds it."""
        return self._chunk_owners

    def party(self, name: str) -> JoinedRows:
        """Select the rows of one party, which stay with it.

        Parameters
        ----------
        name : str
            The party, as named in ``owners=``.

        Returns
        -------
        JoinedRows
            A dataset with the same columns, categories and classes as this one.

        Raises
        ------
        DataError
            If this dataset has no rows of that party.
        """
        spans = self.party_rows
        if name not in spans:
            raise DataError(
                f"this dataset has no rows of party {name!r}: use one of {join_reprs(spans)}"
            )
        rows = np.arange(spans[name].start, spans[name].stop)
        return self._take(rows, {name: self._choose_chunks(name, rows)})

    def _take(self, rows: NDArray[np.int64], chunks: Mapping[str, Sequence[int]]) -> JoinedRows:
        owners = {party.name: party for party in self.owners}
        return replace(
            take_view(self, rows, tuple(chain.from_iterable(chunks.values()))),
            owners=tuple(owners[name] for name in chunks),
            _chunk_owners=tuple(name for name in chunks for _ in chunks[name]),
        )

    def _explain_refused_bins(self) -> str:
        """Return why no counts in bins may leave the parties, or "" if they may."""
        return ""

    def _disclose_bins(self, operation: str) -> None:
        """Warn that counts in bins leave the parties, unless this dataset has done so before."""
        self._warning.give(
            f"{operation} needs counts in bins from the parties. They are sent only to this "
            "client, but a bin can hold one row, so single values and their targets can be "
            "inferred here; see 'What the parties learn' in the guide to federated learning"
        )

    def with_features(
        self, X: da.Array, placement: Placement, names: Sequence[str] | None = None
    ) -> TransformedRows:
        """Wrap ``X`` in an array that records which party owns each of its rows.

        ``X`` holds features that were computed from this dataset, such as by a transformer. Sparse
        ones are a selection of its columns.
        """
        transformed = TransformedRows.wrap(X, placement)
        row_chunks = self.grid.row_chunks
        n_columns = X.shape[1]
        names = default_names(n_columns) if names is None else names
        group_sizes = get_group_sizes(X)
        row_nbytes = coded_row_nbytes(X.dtype, n_columns - sum(group_sizes), len(group_sizes))
        full_nbytes = tuple(n * row_nbytes for n in row_chunks)
        transformed.joined = replace(
            self,
            _matrix=X,
            _table=RawTable(),
            grid=BlockGrid(row_chunks, (n_columns,)),
            block_nbytes=self.block_nbytes if issparse(X._meta) else full_nbytes,
            feature_names=names,
            _raw_columns=RawColumns(names),
            sample_shape=(n_columns,),
        )
        return transformed

    def __repr__(self) -> str:
        rows = " + ".join(f"{len(span):,} of {name!r}" for name, span in self.party_rows.items())
        return escape_cell(
            f"<JoinedRows: {rows} rows x {format_count(self.n_columns, 'column')}, "
            f"{format_count(len(self.grid.row_chunks), 'block')}, target {self.target or 'y'}>"
        )

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        return (
            "dask_dml.JoinedRows",
            self._matrix.name,
            self.unencoded_columns,
            [(party.name, party.dataset) for party in self.owners],
        )


class TransformedRows(PartyArray):
    """Transformed features of federated data, which are as private as the original ones.

    Nothing is computed in advance. ``joined`` is a federated dataset that has this array as its
    features, from which the next step of a pipeline loads sealed blocks.
    """

    joined: JoinedRows

    @property
    def is_locked(self) -> bool:
        """Whether ordinary Dask computations on the array fail; see `require_access`."""
        has_locks = any(party.dataset.owner is not None for party in self.joined.owners)
        return has_locks and has_cluster()


class PartyColumn(da.Array):
    """A lazy value for each row of a joined dataset, whose selections are chunked like its own.

    Dask's indexing would put the rows of two parties into one chunk, which neither may compute.
    """

    dataset: JoinedDataset

    @classmethod
    def wrap(cls, values: Any, dataset: JoinedDataset) -> Self | Any:
        """Wrap an array with the dataset's row chunks, and return anything else as it is."""
        if not (isinstance(values, da.Array) and values.chunks[:1] == (dataset.grid.row_chunks,)):
            return values
        column = recast(values, cls)
        column.dataset = dataset
        return column

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(np.index_exp[key][0], np.ndarray):
            return super().__getitem__(key)
        rows = select_indices(key, len(self))
        chunks = starmap(self.dataset._choose_chunks, self.dataset._divide(rows))
        return take_chunked(rows, tuple(chain.from_iterable(chunks)), self)


def require_target(dataset: BaseDataset) -> da.Array:
    """Return the target of a dataset, or raise DataError if it has none."""
    if dataset.y is None and isinstance(dataset, OwnedDataset):
        raise DataError(
            f"none of the stores {dataset.url} has a target, which is needed to fit or evaluate a "
            "model: write one of them with y, or add the store of the party that holds the target"
        )
    if dataset.y is None and dataset.ids is None:
        raise DataError(
            f"{dataset.url} has no target, which is needed to fit or evaluate this model: ingest "
            "the store again with target='COLUMN'"
        )
    if dataset.y is None:
        raise DataError(
            f"{dataset.url} has features and ids and no target: open it together with the store of "
            "the party that holds the target, open_dataset([store, other], join='id'), or ingest "
            "it again with target='COLUMN'"
        )
    return dataset.y


def require_features(dataset: BaseDataset) -> None:
    """Raise DataError if a dataset has no columns."""
    if not (dataset.feature_names or dataset.unencoded_columns):
        raise DataError(
            f"{dataset.url} has no columns: open it together with the store of a party that holds "
            "features, open_dataset([store, other], join='id')"
        )
