"""`OwnedDataset`: one dataset whose columns are in the stores of different owners.

`joining` opens the stores and matches their rows by id.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import dask.array as da

from dask_dml._data.chunking import Layout, as_html
from dask_dml._data.indexing import DatasetView
from dask_dml.errors import DataError

if TYPE_CHECKING:
    # Imported late, since workers import this module: pandas takes 65 MB, and zarr a long time.
    import pandas as pd

    from dask_dml._data.dataset import Dataset

# Separators between the name of an owner and the rest of a worker's name, as in "bank-0".
MARKS = ("-", "_", ".", "/")


def owned_workers(owner: str, workers: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the addresses of an owner's workers, among those whose identities are given.

    These are the workers that have a Dask resource with the owner's name. If no worker has one,
    they are the workers named like the owner: ``bank``, ``bank-0``, ``bank_0``, ``bank.0`` or
    ``bank/0``.

    Examples
    --------
    >>> owned_workers("bank", {"tcp://a": {"name": "bank-0"}, "tcp://b": {"name": "b"}})
    ['tcp://a']
    """
    by_resource = [
        at for at, worker in workers.items() if (worker.get("resources") or {}).get(owner, 0) > 0
    ]
    if by_resource:
        return by_resource
    names = {at: str(worker.get("name", "")) for at, worker in workers.items()}
    marked = tuple(owner + mark for mark in MARKS)
    return [at for at, name in names.items() if name == owner or name.startswith(marked)]


@dataclass(frozen=True)
class Owner:
    """An owner of some columns, or of some rows with all columns."""

    name: str
    dataset: Dataset  # the owner's store as it was written
    columns: tuple[int, int]  # first column among the joined ones, and the one after the last
    holds_target: bool  # whether the joined dataset has this owner's y, weights and order of rows
    is_pinned: bool  # whether only the owner's workers (see `owned_workers`) read its data


@dataclass(frozen=True, repr=False, eq=False)
class OwnedDataset(DatasetView):
    """A dataset whose columns are in the stores of different owners.

    `dask_dml.open_dataset([store_a, store_b, ...], join="id")` returns one. It has the rows whose
    id is in every store, in the order of the owner of the target. It can be pickled.

    Attributes
    ----------
    owners : tuple of Owner
        Owners in the order of the given stores and of their columns.
    parts : tuple of dask array of shape (n_rows, n_columns of the owner)
        The matched rows of each owner, with the row chunks of the grid and one chunk of columns.
        Blocks have the form of the owner's store: NumPy arrays, CSR, or codes of categories.
    X : dask array of shape (n_rows, n_columns)
        The columns of all owners. Computing this array takes data away from its owners.
    y, sample_weight, ids, layout, grid, feature_names, target, classes
        See `Dataset`. Weights are those of the target's owner. ids are None if they were compared
        as hashes. Default names are numbered anew over the columns of all owners.
    alignment : DataFrame
        One row for each owner: ``rows`` in the store, ``matched``, ``dropped`` (the id is missing
        at another owner) and ``reordered`` (the order differs from that of the target's owner).
    """

    owners: tuple[Owner, ...]
    parts: tuple[da.Array, ...]
    alignment: pd.DataFrame

    @property
    def layout(self) -> Layout:
        """Vertical if there is one block of rows, else hybrid."""
        return "vertical" if self.grid.shape[0] == 1 else "hybrid"

    @property
    def of_target(self) -> Owner:
        """The owner of the target."""
        return next(owner for owner in self.owners if owner.holds_target)

    def __repr__(self) -> str:
        shape, blocks, target = self._facts().values()
        owners = ", ".join(repr(owner.name) for owner in self.owners)
        return f"<OwnedDataset of {owners}: {shape}, {blocks}, target {target}>"

    def _facts(self) -> dict[str, str]:
        widths = " + ".join(f"{stop - start:,}" for start, stop in (o.columns for o in self.owners))
        down, across = self.grid.shape
        return {
            "shape": f"{self.n_rows:,} rows x {widths} columns",
            "blocks": f"{self.layout} {down} x {across} blocks",
            "target": f"{self.of_target.dataset.described_target} of {self.of_target.name!r}",
        }

    def _repr_html_(self) -> str:
        import pandas as pd

        spans = (owner.columns for owner in self.owners)
        owners = self.alignment.assign(
            columns=[f"{start:,} to {stop - 1:,}" for start, stop in spans],
            workers=["its own alone" if owner.is_pinned else "any" for owner in self.owners],
            store=[owner.dataset.url for owner in self.owners],
        )
        with pd.option_context("display.max_colwidth", None):
            return as_html(self._facts(), self.X, owners.to_html())

    def __dask_tokenize__(self) -> tuple[Any, ...]:
        stores = [(owner.name, owner.dataset) for owner in self.owners]
        return "dask_dml.OwnedDataset", stores, self.of_target.name, self.ids is None


class TransformedRows(da.Array):
    """Transformed rows of parties, marked so that the next pipeline step keeps them in place.

    ``joined`` is the `JoinedRows` that has these features.
    """

    joined: DatasetView


def require_target(dataset: Dataset | DatasetView) -> da.Array:
    """Return the target of a dataset, or raise DataError if it has none."""
    if dataset.y is None:
        raise DataError(
            f"{dataset.url} has features and ids and no target: open it together with the store of "
            "the target's owner, open_dataset([store, other], join='id')"
        )
    return dataset.y
