"""The base class of datasets, which can be imported without Zarr."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from dask_dml._utils.objects import join_reprs

if TYPE_CHECKING:
    import dask.array as da
    from numpy.typing import NDArray

    from dask_dml._partitions.chunking import BlockGrid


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
    def parties(self) -> Parties | None:
        """The parties of a join that was opened with ``owners=``, and otherwise None."""
        return None
