"""Datasets whose columns or rows are in the stores of different parties.

The module `join` opens the stores and matches their rows by id.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NoReturn

import dask.array as da

from dask_dml._partitions.base_dataset import BaseDataset, Parties
from dask_dml._partitions.chunking import BlockGrid, Layout, as_html
from dask_dml._partitions.indexing import DatasetView
from dask_dml._partitions.parties.results import PartyArray, Placement
from dask_dml._partitions.values.names import default_names
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    # These imports are deferred because workers import this module: pandas takes 65 MB, and zarr is
    # slow to import.
    import pandas as pd

    from dask_dml._storage.zarr.dataset import Dataset


@dataclass(frozen=True)
class Party:
    """A party that owns some of the columns, or all columns of some of the rows."""

    name: str
    dataset: Dataset  # the party's own dataset, before its rows are matched with other parties'
    columns: tuple[int, int]  # (start, stop) of the party's columns in the joined dataset
    holds_target: bool  # whether the joined dataset uses this party's y, weights and row order
    # Whether only the party's own workers may read its data; see `party_worker_addresses`.
    is_pinned: bool


class JoinedDataset(DatasetView):
    """Base class of the datasets of several parties, which refuse to be used as arrays."""

    def _refuse_values(self, *args: object, **kwargs: object) -> NoReturn:
        raise IncompatibleError(
            f"this call needs an array or single rows, but {self!r} joins the stores of several "
            "parties: pass it to fit, predict or score of a model that supports federated data, or "
            "have each party do this on its own store"
        )

    __array__ = _refuse_values
    __getitem__ = _refuse_values


@dataclass(frozen=True, repr=False, eq=False)
class OwnedDataset(JoinedDataset):
    """A vertically partitioned dataset, whose columns are in the stores of different parties.

    It is returned by `dask_dml.open_dataset([store_a, store_b, ...], join="id")`. It contains the
    rows whose id occurs in every store, in the order of the party that holds the target. If no
    store has a target, ``y`` is None and the first party sets the order. It can be pickled.

    Attributes
    ----------
    owners : tuple of Party
        The parties, in the order of the given stores, which is also the order of their columns.
    parts : tuple of dask array of shape (n_rows, n_columns of the party)
        The matched rows of each party, with the row chunks of the grid and a single column chunk.
        Blocks keep the format of the party's store: NumPy arrays, CSR, or category codes.
        Integers become float64. The array of a party without columns has a width of 0.
    X : dask array of shape (n_rows, n_columns)
        The columns of all parties. If the dataset was opened with ``owners=`` on a cluster,
        computing ``X``, ``parts``, ``y`` or ``sample_weight`` raises `IncompatibleError`.
    y, sample_weight, ids, layout, grid, feature_names, target, classes
        See `Dataset`. The weights come from the party that holds the target. ``ids`` is None if the
        rows were matched by hashed ids. Default feature names (x0, x1, ...) are renumbered so that
        they are unique across all parties.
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

    owners: tuple[Party, ...]
    parts: tuple[da.Array, ...]
    alignment: pd.DataFrame

    @property
    def layout(self) -> Layout:
        """The layout, which is "vertical" if there is a single row chunk and otherwise "hybrid"."""
        return "vertical" if self.grid.shape[0] == 1 else "hybrid"

    @property
    def target_party(self) -> Party:
        """The party that orders the rows and adds the scores: the one with y, or else the first."""
        return next((party for party in self.owners if party.holds_target), self.owners[0])

    @property
    def parties(self) -> Parties | None:
        """The parties that were named with ``owners=``, or None if the rows may be pooled."""
        if not self.target_party.is_pinned:
            return None
        names = tuple(party.name for party in self.owners)
        return Parties(names, by_chunk=(self.target_party.name,) * len(self.grid.row_chunks))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        """The in-memory size of each party's part of each row chunk, in row-major order."""
        datasets = [party.dataset for party in self.owners]
        row_nbytes_by_party = [sum(dataset.block_nbytes) / dataset.n_rows for dataset in datasets]
        return tuple(
            n_rows * row_nbytes
            for n_rows in self.grid.row_chunks
            for row_nbytes in row_nbytes_by_party
        )

    def __repr__(self) -> str:
        shape, blocks, target = self._facts().values()
        owners = ", ".join(repr(party.name) for party in self.owners)
        return f"<OwnedDataset of {owners}: {shape}, {blocks}, target {target}>"

    def _facts(self) -> dict[str, str]:
        widths = " + ".join(f"{width:,}" for width in self.grid.column_chunks)
        down, across = self.grid.shape
        target = f"{self.target_party.dataset.described_target} of {self.target_party.name!r}"
        return {
            "shape": f"{self.n_rows:,} rows x {widths} columns",
            "blocks": f"{self.layout} {down} x {across} blocks",
            "target": "none" if self.y is None else target,
        }

    def _repr_html_(self) -> str:
        import pandas as pd

        spans = (party.columns for party in self.owners)
        owners = self.alignment.assign(
            columns=[
                f"{start:,} to {stop - 1:,}" if stop > start else "none" for start, stop in spans
            ],
            workers=["its own only" if party.is_pinned else "any" for party in self.owners],
            store=[party.dataset.url for party in self.owners],
        )
        with pd.option_context("display.max_colwidth", None):
            return as_html(self._facts(), self.X, owners.to_html())

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        stores = [(party.name, party.dataset) for party in self.owners]
        return "dask_dml.OwnedDataset", stores, self.target_party.name, self.ids is None


@dataclass(frozen=True, repr=False, eq=False)
class JoinedRows(JoinedDataset):
    """A dataset that concatenates the rows of several parties' stores (horizontal partitioning).

    It is returned by `dask_dml.open_dataset([store_a, store_b, ...], join="rows")`. Its columns are
    ordered as in the first store. If it was opened with ``owners=`` on a cluster, computing ``X``,
    ``y``, ``sample_weight`` or ``ids`` raises `IncompatibleError`.

    Attributes
    ----------
    owners : tuple of Party
        The parties, in the order of their rows.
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
    """

    owners: tuple[Party, ...]
    layout: Layout = "horizontal"

    @property
    def parties(self) -> Parties | None:
        """The parties that were named with ``owners=``, or None if the rows may be pooled."""
        if not self.owners[0].is_pinned:
            return None
        names = tuple(party.name for party in self.owners)
        by_chunk = tuple(party.name for party in self.owners for _ in party.dataset.grid.row_chunks)
        return Parties(names, by_chunk)

    def with_features(self, X: da.Array, placement: Placement) -> TransformedRows:
        """Wrap ``X`` in an array that records which party owns each of its rows.

        ``X`` holds dense features that were computed from this dataset, such as by a transformer.
        """
        transformed = TransformedRows.wrap(X, placement)
        row_chunks = self.grid.row_chunks
        n_columns = X.shape[1]
        transformed.joined = replace(
            self,
            X=X,
            grid=BlockGrid(row_chunks, (n_columns,)),
            block_nbytes=tuple(n * n_columns * X.dtype.itemsize for n in row_chunks),
            feature_names=default_names(n_columns),
            sample_shape=(n_columns,),
        )
        return transformed

    def __repr__(self) -> str:
        rows = " + ".join(f"{party.dataset.n_rows:,} of {party.name!r}" for party in self.owners)
        return (
            f"<JoinedRows: {rows} rows x {self.n_columns:,} columns, "
            f"{len(self.grid.row_chunks)} blocks, target {self.target or 'y'}>"
        )

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        return (
            "dask_dml.JoinedRows",
            self.X.name,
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
        return any(party.dataset.owner is not None for party in self.joined.owners)


def require_target(dataset: BaseDataset) -> da.Array:
    """Return the target of a dataset, or raise DataError if it has none."""
    if dataset.y is None and isinstance(dataset, OwnedDataset):
        raise DataError(
            f"none of the stores {dataset.url} has a target, which is needed to fit or evaluate a "
            "model: write one of them with y, or add the store of the party that holds the target"
        )
    if dataset.y is None:
        raise DataError(
            f"{dataset.url} has features and ids and no target: open it together with the store of "
            "the party that holds the target, open_dataset([store, other], join='id')"
        )
    return dataset.y


def require_features(dataset: BaseDataset) -> None:
    """Raise DataError if a dataset has no columns."""
    if not dataset.feature_names:
        raise DataError(
            f"{dataset.url} has no columns: open it together with the store of a party that holds "
            "features, open_dataset([store, other], join='id')"
        )
