"""The base class of datasets, which can be imported without Zarr."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
from numpy.typing import ArrayLike

from dask_dml._data.values.names import default_names
from dask_dml._utils.objects import join_reprs, shorten_reprs, without_none
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    import dask.array as da
    import dask.dataframe as dd
    from numpy.typing import NDArray

    from dask_dml._data.collections.chunking import BlockGrid
    from dask_dml._data.collections.raw_columns import Category, RawColumns
    from dask_dml._data.collections.raw_table import RawTable
    from dask_dml._data.values.filters import Filters, RowFilter


class Parties(NamedTuple):
    """The parties of a joined dataset, each of whose data must stay on its own workers."""

    names: tuple[str, ...]
    # For each row chunk, the party that holds its target and computes its predictions.
    by_chunk: tuple[str, ...]

    def __str__(self) -> str:
        return join_reprs(self.names)


@dataclass(frozen=True)
class Lookalike:
    """A party's store that has as many columns as another's, and default names like it."""

    party: str
    url: str
    columns: tuple[int, int]  # (start, stop) in the joined dataset
    words: frozenset[str]  # those in its URL that are not in the others'
    is_only_one_with_target: bool


class BaseDataset:
    """Base class of `Dataset`, which describes the attributes, and of its subsets and joins."""

    grid: BlockGrid
    block_nbytes: tuple[int, ...]
    feature_names: Sequence[str]
    sample_shape: tuple[int, ...]
    target: str | None
    classes: NDArray[Any] | None
    url: str
    _raw_columns: RawColumns
    owner: str | None = None

    if TYPE_CHECKING:  # These are lazy properties in `Dataset`, and fields in the other classes.

        @property
        def _matrix(self) -> da.Array: ...  # X, without its check
        @property
        def _table(self) -> RawTable: ...
        @property
        def y(self) -> da.Array | None: ...
        @property
        def sample_weight(self) -> da.Array | None: ...
        @property
        def ids(self) -> da.Array | None: ...

    @property
    def X(self) -> da.Array:  # noqa: N802
        """The features, a dask array of shape (n_rows, n_columns); see `unencoded_columns`."""
        self._require_encoded()
        return self._matrix

    @property
    def unencoded_columns(self) -> list[str]:
        """The columns of dates and text. If there are any, `X` raises, and so do models."""
        return [name for name in self._table.arrays if name not in self._raw_columns.names]

    def _require_encoded(self) -> None:
        """Raise DataError if the features lack some columns."""
        if unencoded := self.unencoded_columns:
            raise DataError(
                f"{self.url} has dates or text, which are not features yet: "
                f"{shorten_reprs(unencoded)}. Encode them with "
                "make_pipeline(TableVectorizer(), model), keep only the other columns with "
                "dataset.select([...]), or work on dataset.to_frame(). If such a column holds "
                "categories, ingest it with categorical=[...]"
            )

    @property
    def n_rows(self) -> int:
        """Number of rows."""
        return self.grid.n_rows

    @property
    def n_columns(self) -> int:
        """Number of columns."""
        return self.grid.n_columns

    @property
    def shape(self) -> tuple[int, int]:
        """Number of rows and number of columns."""
        return self.n_rows, self.n_columns

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        """The in-memory size of the features of each block, in row-major order."""
        return self.block_nbytes

    @property
    def categories(self) -> dict[str, list[Category]]:
        """The categories of each column that is stored as codes. None stands for blanks."""
        return dict(self._raw_columns.categorical)

    def select(self, columns: Collection[str]) -> BaseDataset:
        """Keep some columns, with the target, weights, ids and owners. Nothing is read or copied.

        Parameters
        ----------
        columns : list of str
            Columns of the table that was ingested, such as "arm" for all its one-hot features.

        Returns
        -------
        dataset
            Its features are in the given order, except that those of ``categorical=`` come last,
            and that each party's stay together in a join by id.

        Raises
        ------
        DataError
            If the list is empty, or has an unknown or repeated column.

        Examples
        --------
        >>> import pandas as pd
        >>> import dask_dml as dml
        >>> from zarr.storage import MemoryStore
        >>> rows = pd.DataFrame({"age": [61, 45], "arm": ["drug", "placebo"], "ill": [0, 1]})
        >>> dataset = dml.ingest(rows, MemoryStore(), "ill", categorical=["arm"])
        >>> dataset.select(["arm"]).feature_names
        ['arm=drug', 'arm=placebo']
        """
        raw = self._raw_columns
        unencoded = self.unencoded_columns
        replace(raw, names=[*raw.names, *unencoded]).check_selection(columns)
        names = list(map(str, columns))
        view: Any = self._select(raw.select(names).without(unencoded))
        selected: BaseDataset = replace(view, _table=self._table.select(names, self.target))
        return selected

    def filter(self, filters: Filters) -> BaseDataset:
        """Keep the rows that meet some conditions, with their target, weights, ids and owners.

        The tested columns are read now, and nothing is copied.

        Parameters
        ----------
        filters : list of tuple, or list of lists of tuple
            Conditions on raw columns or the target, as in `read_frame`. A missing value meets no
            comparison, and ``("dose", "not in", [None])`` keeps the rows that have one.

        Returns
        -------
        dataset

        Raises
        ------
        DataError
            If a column is unknown, or no row matches.
        IngestError
            If a condition is malformed, or does not suit the type of its column.

        Examples
        --------
        >>> import pandas as pd
        >>> import dask_dml as dml
        >>> from zarr.storage import MemoryStore
        >>> rows = pd.DataFrame({"age": [71, 45, 66], "arm": ["a", "b", "b"], "ill": [0, 1, 1]})
        >>> dataset = dml.ingest(rows, MemoryStore(), "ill")
        >>> dataset.filter([("age", ">=", 65), ("arm", "==", "b")]).n_rows
        1
        """
        from dask_dml._data.values.filters import parse_filters

        row_filter = parse_filters(filters)
        if row_filter.keeps_all:
            return self
        names = [*self._raw_columns.names, *self.unencoded_columns, *self._name_vectors()]
        if unknown := [name for name in row_filter.columns if name not in names]:
            raise DataError(
                f"filter: there is no column {shorten_reprs(unknown)}; choose from "
                f"{shorten_reprs(names)}"
            )
        mask = self._match(row_filter)
        if not mask.any():
            raise DataError(f"no row of {self.url} meets the filter {row_filter}: choose another")
        selected: BaseDataset = cast(Any, self)[mask]
        return selected

    def _name_vectors(self) -> dict[str, da.Array]:
        """Return the target, the ids and the weights by the names of their columns."""
        names = {"y": self.target or "y", **self._table.roles}
        return without_none({name: getattr(self, role) for role, name in names.items()})

    def _match(self, row_filter: RowFilter) -> NDArray[np.bool_]:
        """Return a mask of the rows that match."""
        from dask_dml._data.collections.compute import compute

        return np.asarray(*compute(self._match_lazily(row_filter, row_filter.columns)))

    def _match_lazily(self, row_filter: RowFilter, names: Sequence[str]) -> da.Array:
        """Test the conditions on some columns. The others count as met."""
        import dask.array as da

        vectors = self._name_vectors()
        is_raw = {*self._raw_columns.names, *self._table.arrays}.__contains__
        columns = [self._read_column(name) if is_raw(name) else vectors[name] for name in names]
        match = partial(row_filter.match_values, names)
        mask: da.Array = da.map_blocks(match, *columns, meta=np.empty(0, np.bool_))
        return mask

    def to_frame(self) -> dd.DataFrame:
        """Return the raw columns and the target as a Dask DataFrame. Nothing is read yet.

        Returns
        -------
        Dask DataFrame
            One partition for each chunk of rows, indexed by position. For a store from `ingest`,
            these are the columns of the source, including ids and weights, in their order and with
            their dtypes. Otherwise they are the features, followed by the target.

        Raises
        ------
        IncompatibleError
            If the dataset was opened with ``owners=``.

        Examples
        --------
        >>> import pandas as pd
        >>> import dask_dml as dml
        >>> from zarr.storage import MemoryStore
        >>> rows = pd.DataFrame({"ill": [0, 1], "arm": ["drug", None], "age": [61, 45]})
        >>> dml.ingest(rows, MemoryStore(), "ill").to_frame().compute()
           ill   arm  age
        0    0  drug   61
        1    1   NaN   45
        """
        target = self.target or "y"
        if self.y is not None and target in self._raw_columns.names:
            raise DataError(
                f"the target and a feature of {self.url} are both named {target!r}: write it "
                "with another name for the target, target=..."
            )
        return self._read_table(self._name_vectors(), keeps_codes=False)

    def _read_table(self, vectors: Mapping[str, da.Array], keeps_codes: bool) -> dd.DataFrame:
        """Return the raw columns and ``vectors``; see `RawTable.to_frame`."""
        if owners := self.parties or self.owner:
            raise IncompatibleError(
                f"to_frame and TableVectorizer need single rows, and those of {owners} must stay "
                "with their parties: open the stores without owners=, or fit on the numbers and "
                "categories alone, with dataset.select([...])"
            )
        return self._table.to_frame(self._matrix, self._raw_columns, vectors, keeps_codes)

    def _read_column(self, name: str) -> da.Array:
        """Return any raw column like those that are held apart from the features."""
        if name not in (*self._table.arrays, *self._raw_columns.names):
            raise DataError(
                f"{self.url} lacks the column {name!r}: write all stores with the same columns"
            )
        return self._table.read_column(name, self._matrix, self._raw_columns)

    def _with_columns(self, columns: RawColumns) -> BaseDataset:
        """Return a view with some of the columns, which may have other categories."""
        raise NotImplementedError

    def _select(self, columns: RawColumns) -> BaseDataset:
        """Like `_with_columns`, but their order may yield to the way in which they are stored."""
        return self._with_columns(columns)

    def _with_codes(self) -> BaseDataset:
        """Return a view whose whole rows keep the stored codes, perhaps in another order."""
        return self

    def _require_classes(self, y: ArrayLike, operation: str) -> ArrayLike:
        """Return a target whose classes reveal no party's amounts, or raise DataError."""
        return y

    @property
    def _has_default_names(self) -> bool:
        """Whether the columns are called x0, x1 and so on."""
        return self.feature_names == default_names(self.n_columns)

    @property
    def _party_columns(self) -> dict[str, tuple[int, int]]:
        """The start and stop of each party's columns, if parties hold different ones."""
        return {}

    def _group_lookalikes(self) -> list[list[Lookalike]]:
        """Group the stores of parties that could be swapped without any change of the columns."""
        return []

    @property
    def _target_store(self) -> BaseDataset:
        """The dataset of the party that holds the target, if parties hold different columns."""
        return self

    @property
    def parties(self) -> Parties | None:
        """The parties of a join that was opened with ``owners=``, and otherwise None."""
        return None
