"""Read the parts of a dataset as one sequence of chunks, or as Dask arrays."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from typing import Any

import dask.array as da
import numpy as np
from dask.task_spec import Task
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.collections.dask_arrays import array_of_tasks
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.zarr.chunks import ZarrArray, lock_array, read_arrays
from dask_dml._data.zarr.locations import StoreLocation
from dask_dml._data.zarr.parts import VECTORS, Convert, Part, Schema, unite_schemas
from dask_dml._data.zarr.store import open_appended
from dask_dml._math.matrix.operations import stack_rows
from dask_dml._math.matrix.sampling import draw_sample

ReadChunk = Callable[[], Any]


@dataclass(frozen=True, eq=False)
class StoredRows:
    """The parts of a dataset. With an ``owner``, only that party's workers can read them."""

    parts: tuple[Part, ...]
    owner: str | None = None

    @classmethod
    def open(
        cls, location: StoreLocation, arrays: dict[str, ZarrArray], manifest: dict[str, Any]
    ) -> StoredRows:
        """Open the parts that a store's manifest lists, of which the first has these arrays."""
        opened = [(arrays, manifest), *open_appended(location, manifest)]
        return cls(tuple(Part.open(*each, location.url) for each in opened))

    def lock(self, party: str) -> StoredRows:
        """Return the same rows, with this party as their owner."""

        def lock_part(part: Part) -> Part:
            arrays = {name: lock_array(array, party) for name, array in part.arrays.items()}
            return replace(part, arrays=arrays)

        return StoredRows(tuple(map(lock_part, self.parts)), party)

    def with_entries(self, **entries: object) -> StoredRows:
        """Return the same rows, with other entries in the manifest of each part."""
        parts = (
            replace(part, schema=Schema(part.schema.manifest | entries)) for part in self.parts
        )
        return replace(self, parts=tuple(parts))

    @cached_property
    def schema(self) -> Schema:
        return unite_schemas([part.schema for part in self.parts])

    @cached_property
    def grid(self) -> BlockGrid:
        if len(self.parts) == 1:
            return self.parts[0].grid
        row_chunks = chain.from_iterable(part.grid.row_chunks for part in self.parts)
        return BlockGrid(tuple(row_chunks), (self.schema.manifest["n_columns"],))

    @property
    def uids(self) -> list[str]:
        """The ID that the dataset had after each write."""
        return [str(part.schema.manifest["uid"]) for part in self.parts]

    @cached_property
    def vector_dtypes(self) -> dict[str, np.dtype[Any]]:
        """The dtype in which each of the `VECTORS` that the dataset has is read."""

        def unite(name: str) -> np.dtype[Any]:
            dtypes = [part.arrays[name].dtype for part in self.parts]
            if dtypes[0].kind in "TO":
                return np.dtype(object)
            if name == "y" and self.schema.labels is not None:
                dtypes.append(np.min_scalar_type(-len(self.schema.labels)))
            return np.result_type(*dtypes).newbyteorder("=")

        return {name: unite(name) for name in VECTORS if name in self.parts[0].arrays}

    # -- chunks, in the form of the whole dataset -------------------------------------------------

    def list_blocks(self) -> list[ReadChunk]:
        """Return a function for each row chunk that reads its features. Rows must be whole."""
        return self._list_chunks(
            lambda part: (part.open_features(), part.plan_features(self.schema)), ndim=2
        )

    def list_vector_chunks(self, name: str) -> list[ReadChunk]:
        """Like `list_blocks`, for one of the `VECTORS`. Labels stay indices."""
        dtype = self.vector_dtypes[name]
        return self._list_chunks(
            lambda part: (part.open_vector(name), part.plan_vector(name, self.schema, dtype))
        )

    def _list_column_chunks(self, name: str) -> list[ReadChunk]:
        return self._list_chunks(
            lambda part: (part.open_column(name), self.schema.plan_column(name))
        )

    def _list_chunks(
        self, plan: Callable[[Part], tuple[Callable[[Any], Any], Convert]], ndim: int = 1
    ) -> list[ReadChunk]:
        chunks: list[ReadChunk] = []
        for part in self.parts:
            read, convert = plan(part)
            block_ids = ((i, 0)[:ndim] for i in range(len(part.grid.row_chunks)))
            chunks += [partial(_read_and_convert, read, convert, each) for each in block_ids]
        return chunks

    # -- Dask arrays ------------------------------------------------------------------------------

    def read_features(self) -> da.Array:
        """Return the features, with one task for each block."""
        features = self.schema.features
        chunks = self.grid.row_chunks, self.grid.column_chunks
        read = self.parts[0].open_features()
        return features.wrap(self._map_chunks("X", chunks, features.dtype, read, self.list_blocks))

    def read_vector(self, name: str) -> da.Array | None:
        """Return one of the `VECTORS`, or None if the dataset lacks it. Labels stay indices."""
        if name not in self.vector_dtypes:
            return None
        return self._map_chunks(
            name,
            (self.grid.row_chunks,),
            self.vector_dtypes[name],
            read_only_part=self.parts[0].open_vector(name),
            list_chunks=partial(self.list_vector_chunks, name),
        )

    def read_table(self) -> RawTable:
        """Return the columns that are stored apart from the features."""
        entries = self.schema.table
        arrays = {
            name: self._map_chunks(
                path,
                (self.grid.row_chunks,),
                np.dtype(object),
                read_only_part=self.parts[-1].open_column(name),
                list_chunks=partial(self._list_column_chunks, name),
            )
            for name, path in entries.pop("paths", {}).items()
        }
        return RawTable(**entries, arrays=arrays, uid=self.uids[-1])

    def _map_chunks(
        self,
        path: str,
        chunks: Sequence[tuple[int, ...]],
        dtype: np.dtype[Any],
        read_only_part: Callable[[Any], Any],
        list_chunks: Callable[[], list[ReadChunk]],
    ) -> da.Array:
        """Return the Dask array of the Zarr array at ``path``."""
        # A locked dataset needs its own keys, or Dask could reuse the results of an unlocked one.
        suffix = "" if self.owner is None else f"-of-{self.owner}"
        name = f"dml-{self.uids[-1]}-{path}{suffix}"
        meta = np.empty((0,) * len(chunks), dtype)
        if len(self.parts) == 1:  # Dask can fuse such a layer with the next, and builds it lazily.
            array: da.Array = da.map_blocks(
                read_only_part, chunks=chunks, dtype=dtype, meta=meta, name=name
            )
            return array
        keys = ((name, i, 0)[: 1 + len(chunks)] for i in range(len(chunks[0])))
        tasks = {key: Task(key, read) for key, read in zip(keys, list_chunks(), strict=True)}
        return array_of_tasks(name, tasks, [], chunks, meta=meta)

    # -- the random sample ------------------------------------------------------------------------

    def read_sample(self, names: Sequence[str]) -> dict[str, Any]:
        """Return those of "X", "y", "sample_weight" and "index" that the sample has.

        Each part contributes the same fraction of its rows, though it may have stored more.
        """
        sizes = [part.schema.manifest["sample"]["rows"] for part in self.parts]
        lengths = [part.grid.n_rows for part in self.parts]
        fraction = min(size / length for size, length in zip(sizes, lengths, strict=True))
        present = [name for name in names if name in ("X", "index", *self.vector_dtypes)]
        pieces: dict[str, list[Any]] = {name: [] for name in present}
        start = 0
        for part, size, length in zip(self.parts, sizes, lengths, strict=True):
            n_taken = min(size, math.ceil(fraction * length))
            (taken,) = draw_sample([size], n_taken, seed=start)
            for name in present:
                pieces[name].append(self._read_sampled(part, name, start)[taken])
            start += length
        return {name: stack_rows(own) for name, own in pieces.items()}

    def _read_sampled(self, part: Part, name: str, start: int) -> Any:
        if name == "X":
            block = part.schema.features.read_sample(part.arrays, part.grid.n_columns)
            return block if len(self.parts) == 1 else part.plan_features(self.schema)(block)
        values: NDArray[Any] = read_arrays({name: part.arrays[f"sample/{name}"]})[name]
        if name == "index":
            return values + start
        return part.plan_vector(name, self.schema, self.vector_dtypes[name])(values)


def _read_and_convert(
    read: Callable[[Any], Any], convert: Convert, block_id: tuple[int, ...]
) -> Any:
    return convert(read(block_id))
