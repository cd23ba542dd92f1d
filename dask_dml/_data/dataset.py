"""Opens a dataset in a Zarr store as dask arrays.

The store's group has the features ``X`` (see `features`), optionally ``y``, ``sample_weight`` and
``ids`` (n,), and a group ``sample`` with a small random sample of the rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.chunking import BlockGrid, Layout, Overview, as_html, check_layout, make_grid
from dask_dml._data.compute import current_workers
from dask_dml._data.zarr.feature_formats import features_of
from dask_dml._data.zarr.locations import Place, find_place
from dask_dml._data.zarr.store import ZarrArray, read_chunk, read_store, read_whole
from dask_dml.errors import IncompatibleError, StoreFormatError

if TYPE_CHECKING:
    from dask_dml._data.indexing import DatasetRows
    from dask_dml._data.zarr.rechunk import Listener


@dataclass(frozen=True)
class Sample:
    """Rows drawn at random from a dataset; ``index`` has their numbers there, sorted."""

    X: Any  # NumPy or CSR array of shape (m, p)
    y: NDArray[Any] | None
    index: NDArray[np.int64]
    sample_weight: NDArray[Any] | None


class Dataset:
    """A table in a Zarr store, as dask arrays.

    `write_dataset`, `open_dataset` and `ingest` return datasets. A dataset reads only metadata
    until its arrays are computed. It can be pickled.

    Attributes
    ----------
    X : dask array of shape (n_rows, n_columns)
        One chunk, and one task, for each block of the grid. Chunks are NumPy arrays, or CSR if the
        features are sparse. Categories are indicator columns, stored as codes until computed.
    y : dask array of shape (n_rows,) or None
        The target as it was written, with X's row chunks. None if another owner has it.
    sample_weight, ids : dask array of shape (n_rows,) or None
    layout : {"horizontal", "vertical", "hybrid"}
    grid : BlockGrid
    feature_names : list of str
    target : str or None
        Name of y.
    classes : ndarray or None
        Sorted distinct values of y, if they are labels or at most 1,000 integers.
    n_rows, n_columns : int
    storage : {"dense", "sparse", "categorical"}
        Form of the features in the store.
    n_values : int or None
        Number of stored values of sparse features.
    categories : dict of str to list
        Categories of each column that is stored as codes, in order; see `ingest`.
    block_nbytes : tuple of int
        Bytes in memory of each row of blocks of features.
    url : str
    sample : Sample
        A small random sample of the rows, read at the first use.
    """

    def __init__(
        self, place: Place, manifest: dict[str, Any], grid: BlockGrid, arrays: dict[str, ZarrArray]
    ) -> None:
        self._place = place
        self._manifest = manifest
        self._features = features_of(manifest)
        self._arrays = arrays
        self.grid = grid
        self.layout: Layout = manifest["layout"]
        self.feature_names: list[str] = list(manifest["feature_names"])
        self.target: str | None = manifest["target"]
        self.n_rows, self.n_columns = self.shape = grid.n_rows, grid.n_columns
        self.storage = self._features.storage
        values = manifest["features"].get("values")
        self.n_values: int | None = None if values is None else sum(values)
        self.categories: dict[str, list[Any]] = manifest["features"].get("categories", {})
        self.block_nbytes = self._features.block_nbytes(grid)
        self.url = place.url
        self.classes: NDArray[Any] | None = None
        if manifest["classes"] is not None:
            dtypes = {"O": object, "U": str, "b": bool}
            self.classes = np.array(manifest["classes"], dtype=dtypes.get(manifest["labels"]))
        self._labels = None if manifest["labels"] is None else self.classes

    @cached_property
    def X(self) -> da.Array:  # noqa: N802
        """The features, a dask array of shape (n_rows, n_columns)."""
        return self._features.blocks(self._arrays, self.grid, f"dml-{self.uid}-X")

    @cached_property
    def y(self) -> da.Array | None:
        """The target as it was written, a dask array of shape (n_rows,), or None."""
        codes = self._column("y")
        if codes is None or self._labels is None:
            return codes
        take: Any = partial(np.take, self._labels)
        y: da.Array = codes.map_blocks(take, meta=self._labels[:0], name=f"{codes.name}-labels")
        return y

    @cached_property
    def sample_weight(self) -> da.Array | None:
        """The weights of the rows, a dask array of shape (n_rows,), or None."""
        return self._column("sample_weight")

    @cached_property
    def ids(self) -> da.Array | None:
        """The ids of the rows, a dask array of shape (n_rows,), or None."""
        return self._column("ids")

    @cached_property
    def sample(self) -> Sample:
        """A small random sample of the rows, as NumPy arrays."""
        parts = {
            name: read_whole(self._arrays[f"sample/{name}"])
            for name in ("y", "index", "sample_weight")
            if f"sample/{name}" in self._arrays
        }
        X = self._features.read_sample(self._arrays, self.n_columns)
        y = parts.get("y")
        if y is not None and self._labels is not None:
            y = self._labels[y]
        return Sample(X, y, parts["index"], parts.get("sample_weight"))

    def __getitem__(self, key: Any) -> DatasetRows:
        """Select rows by number, as the splits of scikit-learn do."""
        from dask_dml._data.indexing import select_numbers, select_rows

        return select_rows(self, select_numbers(key, np.arange(self.n_rows)))

    def repartition(
        self,
        store: Any,
        layout: Layout,
        chunks: Any = "auto",
        overwrite: bool = False,
        memory_bytes: int | None = None,
        callbacks: Sequence[Listener] = (),
        storage_options: Mapping[str, Any] | None = None,
    ) -> Dataset:
        """Copy the dataset into another layout or other blocks.

        The workers of the current client copy, or threads of this process. If a call is stopped,
        even by SIGKILL, the same call goes on from the blocks that are written. A progress bar
        follows the setting ``dml.progress`` in Dask's configuration.

        Parameters
        ----------
        store : str, Path or zarr store
            Target; see `write_dataset`. With ``overwrite=True`` it may be this dataset's own store.
            Open the dataset again then.
        layout : {"horizontal", "vertical", "hybrid"}
        chunks : "auto", (int, int), dict or int
            See `write_dataset`.
        overwrite : bool
            Replace an old store once the new one is complete, and an unfinished copy that was begun
            with other arguments.
        memory_bytes : int, optional
            Memory for blocks in this process, or in each worker: at least four times the largest
            block of either grid, and on workers as much for each thread. By default half of the
            free memory, or three tenths of a worker's limit.
        callbacks : sequence of callable
            Each is called with a `Copied` of `dask_dml._data.zarr.rechunk` whenever blocks
            are written.
        storage_options : dict, optional
            See `write_dataset`. The dataset's own URL is used as it was opened.

        Returns
        -------
        Dataset
            A dataset with the same bits, row order, names, classes and sample.

        Raises
        ------
        DataError
            If ``layout`` or ``chunks`` make no sense, or ``memory_bytes`` is not enough.
        IncompatibleError
            If ``chunks`` and ``layout`` do not go together, or would cut the rows of sparse or
            categorical features.
        StoreExistsError
            If something is there and ``overwrite`` is False, or it is not a Zarr store.
        StoreError
            If the target cannot be written.
        CorruptChunkError
            If a chunk of this dataset is missing or its bytes have changed.

        Notes
        -----
        New blocks are made in groups from all the old blocks that they overlap, which are read
        whole. With more memory the groups are larger, and fewer old blocks are read again.
        """
        from dask_dml._data.zarr.rechunk import Stored, repartition

        is_own = storage_options is None and self._place.is_url(store)
        place = self._place if is_own else find_place(store, storage_options)
        itemsize = sum(self.block_nbytes) / (self.n_rows * self.n_columns)
        grid = make_grid(self.n_rows, self.n_columns, itemsize, chunks, layout)
        if self.storage != "dense" and layout != "horizontal":
            raise IncompatibleError(
                f"the rows of {self.url} are {self.storage} and stay whole, and layout={layout!r} "
                "cuts them: use layout='horizontal', or write dense blocks of its X with "
                "write_dataset"
            )
        source = Stored(self._features, self.grid, self._arrays)
        repartition(source, self._manifest, place, layout, grid, overwrite, memory_bytes, callbacks)
        return open_dataset(place)

    def __repr__(self) -> str:
        down, across = self.grid.shape
        return (
            f"<Dataset {self.url}: {self.n_rows:,} rows x {self.n_columns:,} columns "
            f"{self._features.dtype}, {self.layout} {down} x {across} blocks, "
            f"target {self.described_target}>"
        )

    def overview(self) -> Overview:
        """Sum up the sizes of blocks for the current client's workers, and advise other blocks.

        Returns
        -------
        dask_dml._data.chunking.Overview
        """
        return Overview.of_blocks(self.grid, self.layout, self.block_nbytes, current_workers())

    def _repr_html_(self) -> str:
        down, across = self.grid.shape
        found = self.overview()
        facts = {
            "store": self.url,
            "shape": f"{self.n_rows:,} rows x {self.n_columns:,} columns {self._features.dtype}",
            "blocks": f"{self.layout}, {down} x {across}",
            "features": ", ".join(self.feature_names[:8]) + (", ..." if self.n_columns > 8 else ""),
            "target": self.described_target,
            **found.lines(),
            "advice": "; ".join(found.advice) or "none",
        }
        return as_html(facts, self.X)

    @property
    def described_target(self) -> str:
        """Name of the target, and its number of classes."""
        if "y" not in self._arrays:
            return "none"
        n_classes = "" if self.classes is None else f" ({len(self.classes)} classes)"
        return f"{self.target or 'y'}{n_classes}"

    @property
    def uid(self) -> str:
        """Identifier that no other dataset has, not even an earlier one in the same store."""
        return str(self._manifest["uid"])

    def __dask_tokenize__(self) -> tuple[str, str]:
        return "dask_dml.Dataset", self.uid

    def _column(self, name: str) -> da.Array | None:
        if name not in self._arrays:
            return None
        array = self._arrays[name]
        dtype = np.dtype(object) if array.dtype.kind in "TO" else array.dtype.newbyteorder("=")
        blocks: da.Array = da.map_blocks(
            partial(read_chunk, array),
            chunks=(self.grid.row_chunks,),
            dtype=dtype,
            meta=np.empty(0, dtype=dtype),
            name=f"dml-{self.uid}-{name}",
        )
        return blocks


def open_dataset(store: Any, storage_options: Mapping[str, Any] | None = None) -> Dataset:
    """Open one store; see `dask_dml.open_dataset`."""
    place = find_place(store, storage_options)
    return read_store(place, "dataset", partial(_open_arrays, place))


def _open_arrays(place: Place, arrays: dict[str, ZarrArray], manifest: dict[str, Any]) -> Dataset:
    """Return the dataset of a store, and check that its manifest and arrays agree."""
    n_rows, n_columns = manifest["n_rows"], manifest["n_columns"]
    features = features_of(manifest)
    grid = features.grid(arrays, n_rows, n_columns)
    check_layout(manifest["layout"])
    columns = {"y", "sample_weight", "ids"} & arrays.keys()
    expected: dict[str, tuple[int, ...]] = dict.fromkeys(columns, (n_rows,))
    expected["sample/index"] = (manifest["sample"]["rows"],)
    expected |= zip(features.names, (shape for shape, _, _ in features.forms(grid)), strict=True)
    found = {name: arrays[name].shape for name in expected}
    odd = [f"{k} is {found[k]}, not {expected[k]}" for k in expected if found[k] != expected[k]]
    if len(manifest["feature_names"]) != n_columns:
        odd.append(f"{len(manifest['feature_names'])} names for {n_columns} columns")
    if {arrays[name].chunks[0] for name in columns} - {grid.row_chunks[0]}:
        odd.append("row chunks are unequal")
    if odd:
        raise StoreFormatError(f"manifest and arrays of {place.url} disagree: {'; '.join(odd)}")
    return Dataset(place, manifest, grid, arrays)
