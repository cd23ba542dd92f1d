"""Decide whether rows may be appended to a dataset, and what they must have in common with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import dask.array as da
import numpy as np
from dask.delayed import delayed
from numpy.typing import ArrayLike

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import compute_tasks, to_parts
from dask_dml._data.values.dtypes import INEXACT_INTEGER
from dask_dml._data.zarr.atomic_write import Destination
from dask_dml._data.zarr.chunks import Group
from dask_dml._data.zarr.dataset import Dataset, open_single_dataset
from dask_dml._data.zarr.locations import list_names, name_version, resolve_location
from dask_dml._data.zarr.parts import Part
from dask_dml._data.zarr.store import open_appended
from dask_dml._data.zarr.stored_rows import StoredRows
from dask_dml._utils.objects import shorten_reprs
from dask_dml.errors import DataError, IncompatibleError, StoreFormatError


class Output(NamedTuple):
    """Where a dataset is written. ``earlier`` has the rows that the new ones are appended to."""

    destination: Destination
    earlier: Dataset | None = None


def open_output(
    store: object,
    storage_options: Mapping[str, Any] | None,
    *,
    overwrite: bool,
    append: bool,
    layout: str,
) -> Output:
    """Begin to write a dataset, or raise an error if these arguments do not suit the store."""
    if not append:
        location = resolve_location(store, storage_options)
        return Output(Destination.open(location, "dataset", overwrite))
    if overwrite:
        raise IncompatibleError("append=True keeps the rows that overwrite=True deletes: pass one")
    if layout != "horizontal":
        raise IncompatibleError(
            f"append=True writes whole rows, and layout={layout!r} splits them: leave it out, and "
            "repartition the dataset afterwards"
        )
    if isinstance(store, list | tuple | BaseDataset):
        raise IncompatibleError(
            f"append=True needs the path of one store, found a {type(store).__name__}: give that "
            "path. Each party appends to its own store"
        )
    location = resolve_location(store, storage_options)
    destination = Destination.look_at(location, "dataset")
    if destination.manifest_file.revision is None and not list_names(location):
        raise StoreFormatError(
            f"there is nothing at {location.url} to append to: check the path, or write the first "
            "rows without append=True"
        )
    earlier = open_single_dataset(location)
    if earlier.layout != "horizontal":
        raise IncompatibleError(
            f"{earlier.url} has layout={earlier.layout!r}, and append=True needs whole rows: "
            "first call open_dataset(store).repartition(store, 'horizontal', overwrite=True)"
        )
    manifest = earlier._rows.parts[0].schema.manifest
    return Output(replace(destination, extended=manifest), earlier)


def open_with_staged(earlier: Dataset, staged: Group) -> Dataset:
    """Return the dataset that a store will be once a complete subgroup has been appended to it."""
    location = earlier._location
    manifest: Any = staged.attrs["dask_dml"]
    (opened,) = open_appended(location, {"appended": [name_version(manifest["uid"])]})
    grown = Dataset(location, StoredRows((*earlier._rows.parts, Part.open(*opened, location.url))))
    if grown._table.dtypes:
        grown._read_table(grown._name_vectors(), keeps_codes=False)  # This tries the dtypes.
    return grown


def rewriting_error(earlier: Dataset, obstacle: str) -> IncompatibleError:
    """Return the error for a store that takes tables only once `ingest` has written it again."""
    target = "" if earlier.y is None else f", target={earlier.target or 'y'!r}"
    return IncompatibleError(
        f"{earlier.url} {obstacle}. To append tables to it, first write it again with "
        f"ingest(store, store{target}, overwrite=True)"
    )


def check_same_names(earlier: Dataset, stored: Sequence[str], new: Sequence[str]) -> None:
    """Raise DataError unless the new rows have the store's columns, in any order."""
    stored_names = set(stored)
    new_names = set(new)
    findings = []
    if missing := [name for name in stored if name not in new_names]:
        findings.append(f"lack {shorten_reprs(missing)}")
    if extra := [name for name in new if name not in stored_names]:
        findings.append(f"have {shorten_reprs(extra)} besides")
    if findings:
        raise DataError(
            f"the new rows need the columns of {earlier.url}, but {' and '.join(findings)}: "
            "rename, add or drop these columns"
        )


def check_same_arrays(
    earlier: Dataset,
    is_sparse: bool,
    sample_shape: tuple[int, ...],
    dtypes: Mapping[str, np.dtype[Any]],
) -> None:
    """Raise DataError unless arrays can follow those of a store.

    ``dtypes`` are those of y, sample_weight and ids, if given.
    """
    stored_dtypes = {name: getattr(earlier, name).dtype for name in earlier._rows.vector_dtypes}
    stored = _describe_arrays(earlier.storage == "sparse", earlier.sample_shape, stored_dtypes)
    for subject, found in _describe_arrays(is_sparse, sample_shape, dtypes).items():
        if found != stored[subject]:
            raise DataError(
                f"{subject} of the new rows is {found}, but that of {earlier.url} is "
                f"{stored[subject]}: make them alike, or write these rows to another store"
            )
    for name, dtype in dtypes.items():
        are_integers = dtype.kind in "iu" and stored_dtypes[name].kind in "iu"
        if are_integers and np.result_type(dtype, stored_dtypes[name]).kind == "f":
            raise DataError(
                f"{name} of the new rows has dtype {dtype}, and no type of integers holds both "
                f"these and those of {earlier.url}: convert it to {stored_dtypes[name]}"
            )


def _describe_arrays(
    is_sparse: bool, sample_shape: tuple[int, ...], dtypes: Mapping[str, np.dtype[Any]]
) -> dict[str, str]:
    described = {
        "X": "sparse" if is_sparse else "dense",
        "the shape of a sample": str(sample_shape) if len(sample_shape) > 1 else "flat",
    }
    kinds = {"b": "boolean", "f": "numeric", "i": "numeric", "u": "numeric"}
    for name in ("y", "sample_weight", "ids"):
        described[name] = kinds.get(dtypes[name].kind, "text") if name in dtypes else "absent"
    return described


def check_stays_exact(name: str, stored: da.Array, new: da.Array, is_local: bool) -> None:
    """Raise DataError if the floats that hold both arrays would round integers of either."""
    if not {stored.dtype.kind, new.dtype.kind} <= set("iuf"):
        return
    if np.result_type(stored.dtype, new.dtype).kind != "f":
        return
    longs = [each for each in (stored, new) if each.dtype.kind != "f" and each.dtype.itemsize == 8]
    tasks = [delayed(_is_rounded)(block) for each in longs for block in to_parts(each).flat]
    if tasks and any(compute_tasks(tasks, is_local)):
        raise DataError(
            f"{name} of the new rows has dtype {new.dtype}, and that of the store {stored.dtype}. "
            "Both would become floats, which would round some integers: give them one dtype"
        )


def _is_rounded(block: ArrayLike) -> bool:
    return bool(np.any(np.abs(np.asarray(block, np.float64)) >= INEXACT_INTEGER))
