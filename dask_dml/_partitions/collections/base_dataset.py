"""The base class of datasets, which can be imported without Zarr."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from numpy.typing import ArrayLike

from dask_dml._utils.objects import join_reprs

if TYPE_CHECKING:
    import dask.array as da
    from numpy.typing import NDArray

    from dask_dml._partitions.collections.chunking import BlockGrid
    from dask_dml._partitions.collections.raw_columns import Category, RawColumns


class Parties(NamedTuple):
    """The parties of a joined dataset, each of whose data must stay on its own workers."""

    names: tuple[str, ...]
    # For each row chunk, the party that holds its target and computes its predictions.
    by_chunk: tuple[str, ...]

    def __str__(self) -> str:
        return join_reprs(self.names)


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
        def X(self) -> da.Array: ...  # noqa: N802
        @property
        def y(self) -> da.Array | None: ...
        @property
        def sample_weight(self) -> da.Array | None: ...
        @property
        def ids(self) -> da.Array | None: ...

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

    @property
    def _group_sizes(self) -> tuple[int, ...]:
        """The ``sizes`` of the blocks if they hold category codes, and otherwise nothing."""
        return tuple(map(len, self.categories.values()))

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
        self._raw_columns.check_selection(columns)
        return self._with_columns(self._raw_columns.select(list(map(str, columns))))

    def _with_columns(self, columns: RawColumns) -> BaseDataset:
        """Return a view with some of the columns, which may have other categories."""
        raise NotImplementedError

    def _require_classes(self, y: ArrayLike, operation: str) -> ArrayLike:
        """Return a target whose classes reveal no party's amounts, or raise DataError."""
        return y

    @property
    def _party_columns(self) -> dict[str, tuple[int, int]]:
        """The start and stop of each party's columns, if parties hold different ones."""
        return {}

    @property
    def _target_store(self) -> BaseDataset:
        """The dataset of the party that holds the target, if parties hold different columns."""
        return self

    @property
    def parties(self) -> Parties | None:
        """The parties of a join that was opened with ``owners=``, and otherwise None."""
        return None
