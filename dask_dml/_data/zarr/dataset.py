"""Open a dataset in a Zarr store as dask arrays.

The store's root group holds the features ``X`` (see `zarr.feature_formats`), optionally ``y``,
``sample_weight`` and ``ids`` of shape (n,), and a group ``sample`` with a small random sample of
the rows. Appended rows have the same arrays in subgroups; see `parts`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import (
    are_amounts,
    require_access,
    require_enough_rows,
)
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.chunking import Layout, make_grid
from dask_dml._data.collections.compute import current_workers
from dask_dml._data.collections.indexing import (
    DatasetRows,
    select_indices,
    select_rows,
    view_all_rows,
)
from dask_dml._data.collections.overview import Overview, as_html
from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.values.targets import count_numbers
from dask_dml._data.zarr.chunks import ZarrArray
from dask_dml._data.zarr.feature_formats import CategoricalFeatures
from dask_dml._data.zarr.locations import StoreLocation, resolve_location
from dask_dml._data.zarr.parts import MAX_STORED_CLASSES
from dask_dml._data.zarr.store import read_store
from dask_dml._data.zarr.stored_rows import StoredRows
from dask_dml._escapes import escape_cell
from dask_dml._utils.html.formats import format_count, format_shape
from dask_dml._utils.objects import shorten_list
from dask_dml.errors import IncompatibleError, StoreFormatError

if TYPE_CHECKING:
    from dask_dml._data.zarr.rechunk import ProgressCallback


@dataclass(frozen=True)
class Sample:
    """A random sample of a dataset's rows; ``index`` holds their sorted row indices."""

    X: Any  # NumPy or CSR array of shape (m, p)
    y: NDArray[Any] | None
    index: NDArray[np.int64]
    sample_weight: NDArray[Any] | None


class Dataset(BaseDataset):
    """A table in a Zarr store, exposed as dask arrays.

    Datasets are returned by `write_dataset`, `open_dataset` and `ingest`. Only metadata is read
    until the arrays are computed. Datasets can be pickled.

    Attributes
    ----------
    X : dask array of shape (n_rows, n_columns)
        The features, with one chunk and one task per block of the grid. Chunks are NumPy arrays,
        or CSR if the features are sparse. Categorical columns appear one-hot encoded, but are
        stored as integer codes until they are computed. Integer features keep their dtype.
    y : dask array of shape (n_rows,) or None
        The target as it was written, with the same row chunks as X, or None if there is none.
    sample_weight, ids : dask array of shape (n_rows,) or None
    unencoded_columns : list of str
        The columns of dates and text, which are not features. If there are any, ``X`` and
        ``sample`` raise `DataError`, and so does a model without a `TableVectorizer` before it.
    layout : {"horizontal", "vertical", "hybrid"}
    grid : BlockGrid
    feature_names : sequence of str
    target : str or None
        Name of y.
    classes : ndarray or None
        Sorted unique values of y, if y holds labels or at most 1,000 distinct integers.
    n_rows, n_columns : int
    sample_shape : tuple of int
        The shape in which each row was written, such as (c, h, w) for images, or (n_columns,).
        ``X.reshape(-1, *sample_shape)`` restores it.
    storage : {"dense", "sparse", "categorical"}
        Storage format of the features.
    n_values : int or None
        Number of stored values, if the features are sparse.
    categories : dict of str to list
        For each column that is stored as integer codes, its categories in code order; see `ingest`.
        None is the category of blanks.
    block_nbytes : tuple of int
        In-memory size of the features of each row chunk, in bytes. Integers count as float64.
    url : str
    owner : str or None
        The party whose workers alone may read the arrays and the sample. It is set only in the
        datasets that `open_dataset` joins with ``owners=``.
    sample : Sample
        A small random sample of the rows, read on first access.

    Examples
    --------
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> X, y = np.arange(12.0).reshape(6, 2), np.array([0, 1, 0, 1, 0, 1])
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     dataset = dml.write_dataset(f"{folder}/data.zarr", X, y, chunks=3)
    ...     first_rows = dataset.X[:2].compute()
    >>> dataset.shape
    (6, 2)
    >>> dataset.grid.row_chunks
    (3, 3)
    >>> first_rows.tolist()
    [[0.0, 1.0], [2.0, 3.0]]
    """

    def __init__(self, location: StoreLocation, rows: StoredRows) -> None:
        schema = rows.schema
        manifest = schema.manifest
        self.owner = rows.owner
        self._location = location
        self._rows = rows
        self._features = schema.features
        self.grid = rows.grid
        self.layout: Layout = manifest["layout"]
        self.feature_names = schema.feature_names
        self.target: str | None = manifest["target"]
        self.sample_shape = _read_sample_shape(manifest, location.url)
        self.storage = self._features.storage
        n_values_by_block = manifest["features"].get("values")  # only in sparse stores
        self.n_values: int | None = None if n_values_by_block is None else sum(n_values_by_block)
        self._raw_columns = schema.columns
        self.block_nbytes = self._features.block_nbytes(self.grid)
        self.url = location.url
        self.classes = schema.classes
        self._has_amounts = bool(manifest.get("has_amounts"))  # see `open_party_dataset`
        self._labels = schema.labels

    @cached_property
    def _table(self) -> RawTable:
        return self._rows.read_table()

    @cached_property
    def _matrix(self) -> da.Array:
        return self._rows.read_features()

    @cached_property
    def y(self) -> da.Array | None:
        """The target as it was written, a dask array of shape (n_rows,), or None."""
        stored = self._rows.read_vector("y")
        if stored is None or self._labels is None:
            return stored
        decode_labels: Any = partial(np.take, self._labels)
        y: da.Array = stored.map_blocks(
            decode_labels, meta=self._labels[:0], name=f"{stored.name}-labels"
        )
        return y

    @cached_property
    def sample_weight(self) -> da.Array | None:
        """The sample weights, a dask array of shape (n_rows,), or None."""
        return self._rows.read_vector("sample_weight")

    @cached_property
    def ids(self) -> da.Array | None:
        """The ids of the rows, a dask array of shape (n_rows,), or None."""
        return self._rows.read_vector("ids")

    @cached_property
    def sample(self) -> Sample:
        """A small random sample of the rows, as NumPy arrays."""
        self._require_encoded()
        parts = self._rows.read_sample(["X", "y", "index", "sample_weight"])
        X = parts["X"].to_csr() if self.storage == "categorical" else parts["X"]
        y = parts.get("y")
        if y is not None and self._labels is not None:
            y = self._labels[y]
        return Sample(X, y, parts["index"], parts.get("sample_weight"))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        """The in-memory size of the features of each block, in row-major order."""
        return tuple(self._features.column_block_nbytes(self.grid))

    def __getitem__(self, key: Any) -> DatasetRows:
        """Select rows by position, as scikit-learn's cross-validation splitters do."""
        return select_rows(self, select_indices(key, self.n_rows))

    def _with_columns(self, columns: RawColumns) -> DatasetRows:
        # Columns are selected before their chunks are joined, so that the others are not read.
        return replace(view_all_rows(self), _matrix=self._matrix)._with_columns(columns)

    def repartition(
        self,
        store: Any,
        layout: Layout,
        chunks: Any = "auto",
        overwrite: bool = False,
        memory_bytes: int | None = None,
        callbacks: Sequence[ProgressCallback] = (),
        storage_options: Mapping[str, Any] | None = None,
    ) -> Dataset:
        """Copy the dataset to a different layout or block shape.

        The copy runs on the workers of the current client, or on threads of this process. If it is
        interrupted, even by SIGKILL, repeating the call resumes from the blocks already written.
        The setting ``dml.progress`` in Dask's configuration controls the progress bar.

        Parameters
        ----------
        store : str, Path or zarr store
            Destination; see `write_dataset`. With ``overwrite=True`` it may be this dataset's own
            store, in which case the dataset must be reopened afterwards.
        layout : {"horizontal", "vertical", "hybrid"}
        chunks : "auto", (int, int), dict or int
            See `write_dataset`.
        overwrite : bool
            Whether to replace an existing store once the new one is complete, and to discard an
            unfinished copy that was started with different arguments.
        memory_bytes : int, optional
            Memory budget for blocks in this process, or in each worker. It must be at least four
            times the size of the largest old or new block, and a worker needs that much per thread.
            The default is half of the free memory, or 30 % of a worker's memory limit.
        callbacks : sequence of callable
            Called whenever blocks have been written, with a progress record that has the
            attributes ``stage``, ``done_bytes`` and ``total_bytes``.
        storage_options : dict, optional
            See `write_dataset`. If omitted and ``store`` is this dataset's own URL, the options
            that the dataset was opened with are reused.

        Returns
        -------
        Dataset
            A dataset with bit-for-bit identical values, and the same row order, names, classes and
            sample.

        Raises
        ------
        DataError
            If ``layout`` or ``chunks`` is invalid, or ``memory_bytes`` is too small.
        IncompatibleError
            If ``chunks`` and ``layout`` are incompatible, or would split the columns of sparse
            features.
        StoreExistsError
            If the destination exists and ``overwrite`` is False, or if it is not a dataset.
        StoreError
            If the destination cannot be written.
        CorruptChunkError
            If a chunk of this dataset is missing or corrupt.

        Notes
        -----
        New blocks are built in groups, by reading in full every old block that the group overlaps.
        More memory allows larger groups, so fewer old blocks have to be read more than once.
        The copy has appended rows in the same blocks as the others.
        Dates and text are copied last, column by column, and from the start if the copy resumes.
        """
        from dask_dml._data.zarr.rechunk import repartition

        if self.owner is not None:
            require_access(self.owner)  # now, before an unfinished copy is left behind
        reuses_options = storage_options is None and self._location.has_url(store)
        location = self._location if reuses_options else resolve_location(store, storage_options)
        features = self._features
        extra_nbytes = self._table.row_nbytes
        if isinstance(features, CategoricalFeatures):
            features, grid = features.plan_blocks(self.n_rows, chunks, layout, extra_nbytes)
        else:
            value_nbytes = sum(self.block_nbytes) / max(self.n_rows * self.n_columns, 1)
            grid = make_grid(
                self.n_rows, self.n_columns, value_nbytes, chunks, layout, extra_nbytes
            )
        if self.storage == "sparse" and layout != "horizontal":
            raise IncompatibleError(
                f"the rows of {self.url} are sparse and stay whole, and layout={layout!r} "
                "cuts them: use layout='horizontal', or write dense blocks of its X with "
                "write_dataset"
            )
        repartition(
            self._rows,
            location,
            layout=layout,
            features=features,
            grid=grid,
            overwrite=overwrite,
            memory_bytes=memory_bytes,
            callbacks=callbacks,
        )
        return open_single_dataset(location)

    def __repr__(self) -> str:
        down, across = self.grid.shape
        names = self.unencoded_columns
        unencoded = f", dates or text in {shorten_list(names)}" if names else ""
        return escape_cell(
            f"<Dataset {self.url}: {format_shape(self.n_rows, self.n_columns)} "
            f"{self._features.dtype}, {self.layout} {down} x {across} blocks, "
            f"target {self.described_target}{unencoded}>"
        )

    def overview(self) -> Overview:
        """Summarize the block sizes for the current client's workers, and suggest better ones.

        Returns
        -------
        Overview
            A record with the attributes ``n_blocks``, ``block_bytes`` (size of the largest block),
            ``total_bytes``, ``workers``, ``worker_bytes`` (least and most data on any worker) and
            ``advice`` (suggested changes).
        """
        grid = replace(self.grid, column_chunks=self._features.count_stored_columns(self.grid))
        return Overview.of_blocks(grid, self.layout, self.block_nbytes, current_workers())

    def _repr_html_(self) -> str:
        down, across = self.grid.shape
        overview = self.overview()
        facts = {
            "store": self.url,
            "shape": f"{format_shape(self.n_rows, self.n_columns)} {self._features.dtype}",
            "blocks": f"{self.layout}, {down} x {across}",
            "features": shorten_list(self.feature_names, 8),
            "dates and text": shorten_list(self.unencoded_columns, 8) or "none",
            "target": self.described_target,
            **overview.lines(),
            "advice": "; ".join(overview.advice) or "none",
        }
        return as_html(facts, self._matrix)

    @property
    def described_target(self) -> str:
        """The target's name and number of classes, for display."""
        if "y" not in self._rows.vector_dtypes:
            return "none"
        n_classes = "" if self.classes is None else f" ({format_count(len(self.classes), 'class')})"
        return f"{self.target or 'y'}{n_classes}"

    @property
    def uid(self) -> str:
        """A unique identifier of this dataset. It changes if rows are overwritten or appended."""
        return self._rows.uids[-1]

    @property
    def _first_uid(self) -> str:
        """The `uid` before any append, which a copy of the store's files shares."""
        return self._rows.uids[0]

    def __dask_tokenize__(self) -> tuple[str, str, str | None]:
        return "dask_dml.Dataset", self.uid, self.owner


def open_single_dataset(store: Any, storage_options: Mapping[str, Any] | None = None) -> Dataset:
    """Open one store; see `dask_dml.open_dataset`."""
    location = resolve_location(store, storage_options)
    return read_store(location, "dataset", partial(_open_arrays, location))


def open_party_dataset(
    party: str, store: object, storage_options: Mapping[str, Any] | None
) -> Dataset:
    """Open a store at its party, and keep single targets out of the metadata, which leaves it."""
    dataset = open_single_dataset(store, storage_options)
    if dataset.y is None:
        return dataset
    require_enough_rows(party, dataset.n_rows, "in its store")
    if dataset._labels is not None or not _holds_amounts(dataset.y, dataset.classes):
        return dataset
    return Dataset(dataset._location, dataset._rows.with_entries(classes=None, has_amounts=True))


def _holds_amounts(y: da.Array, classes: NDArray[Any] | None) -> bool:
    """Apply `are_amounts` to a target, with only one of its chunks in memory at a time."""
    if classes is not None and not are_amounts(classes, np.ones_like(classes)):
        return False  # They are classes however rare they are, so nothing has to be read.
    sizes: Counter[float] = Counter()
    for chunk in y.to_delayed():
        values, counts = np.unique(chunk.compute(scheduler="synchronous"), return_counts=True)
        sizes.update(dict(zip(values.tolist(), counts.tolist(), strict=True)))
        if len(sizes) > MAX_STORED_CLASSES:
            return True
    return are_amounts(np.array(list(sizes)), np.array(list(sizes.values())))


def list_classes(dataset: Dataset) -> NDArray[Any] | None:
    """Return the classes of a store, also if they are a few whole numbers stored as floats."""
    if dataset.y is None or dataset.y.dtype.kind != "f":
        return dataset.classes
    values = np.empty(0)
    for chunk in dataset.y.to_delayed():
        values = np.union1d(values, chunk.compute(scheduler="synchronous"))
        if are_amounts(values, np.ones(len(values), np.intp)):
            return None
    return values


def count_target_numbers(dataset: Dataset) -> float:
    """Apply `count_numbers` to the targets of a dataset's stored sample."""
    if dataset.y is None:
        return 0
    y = dataset._rows.read_sample(["y"])["y"]
    return count_numbers(y if dataset._labels is None else dataset._labels[y])


def lock_dataset(dataset: Dataset, party: str) -> Dataset:
    """Return the same dataset, with chunks that only the workers of ``party`` can read."""
    return Dataset(dataset._location, dataset._rows.lock(party))


def _read_sample_shape(manifest: dict[str, Any], url: str) -> tuple[int, ...]:
    """Return the shape of a sample. Only stores of flattened samples record it."""
    n_columns = manifest["n_columns"]
    shape = manifest.get("sample_shape", [n_columns])
    are_sizes = isinstance(shape, list) and all(type(size) is int and size >= 0 for size in shape)
    if not (are_sizes and shape and math.prod(shape) == n_columns):
        raise StoreFormatError(
            f"the manifest of {url} is damaged: sample_shape is {shape!r}, expected sizes whose "
            f"product is {n_columns}, the number of columns. Restore it from a copy, or write it "
            "again"
        )
    return tuple(shape)


def _open_arrays(
    location: StoreLocation, arrays: dict[str, ZarrArray], manifest: dict[str, Any]
) -> Dataset:
    """Build a `Dataset`, after checking that the store's arrays match its metadata (manifest)."""
    dataset = Dataset(location, StoredRows.open(location, arrays, manifest))
    _ = dataset._table  # A damaged entry is to raise now.
    return dataset
