"""Recognize arrays that store codes instead of values, following the CF conventions of netCDF.

Such an array holds scaled integers, or marks gaps with a number such as -9999. Decoding is left to
xarray, so we refuse the array and show how to open it.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from dask_dml._utils.objects import get_library
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import DataError

# For each attribute, the value with which decoding would change nothing.
_NEUTRAL = {"scale_factor": 1.0, "add_offset": 0.0, "_FillValue": np.nan, "missing_value": np.nan}


def refuse_undecoded(array: object, argument: str) -> None:
    """Raise DataError if a Zarr, HDF5 or xarray array has attributes that xarray would decode."""
    attributes = _read_attributes(array)
    encoding = [
        f"{name}={attributes[name]}"
        for name, neutral in _NEUTRAL.items()
        if attributes.get(name) is not None and not _equals(attributes[name], neutral)
    ]
    if encoding:
        raise DataError(
            f"{argument} has {', '.join(encoding)}, so its stored numbers must be decoded first: "
            f"{_advise(array, argument)}"
        )


def _read_attributes(array: Any) -> Mapping[str, object]:
    """Return an array's attributes, with the ``_FillValue`` that xarray would see."""
    stored = getattr(array, "attrs", {})
    attributes = {name: stored[name] for name in _NEUTRAL if name in stored}
    if get_library(array) != "zarr":
        return attributes
    # In format 2, xarray keeps `_FillValue` as Zarr's own fill value, and not as an attribute.
    if array.metadata.zarr_format == 2 and "_ARRAY_DIMENSIONS" in stored:
        attributes.setdefault("_FillValue", array.metadata.fill_value)
    fill = attributes.get("_FillValue")
    if array.dtype.kind == "f" and isinstance(fill, str):
        # JSON has no NaN, so xarray writes the bytes of every float in base64.
        with suppress(ValueError, struct.error):
            (attributes["_FillValue"],) = struct.unpack("<d", base64.b64decode(fill))
    return attributes


def _equals(value: object, number: float) -> bool:
    """Whether an attribute, or each of its elements, equals a number. NaN equals NaN."""
    try:
        values = np.asarray(value, np.float64)
    except (TypeError, ValueError):
        return False
    return np.array_equal(values, np.full_like(values, number), equal_nan=True)


def _advise(array: Any, argument: str) -> str:
    """Return the remedy for an error message: xarray code that decodes this kind of array.

    ``argument`` is what the code calls the array, such as "X".
    """
    library = get_library(array)
    if library == "xarray":
        return (
            "remove these attributes if you have done so yourself, and otherwise pass "
            f"xarray.decode_cf(xarray.Dataset({{'values': {argument}}}))['values']"
        )
    if library == "zarr" and _is_xarray_variable(array):
        return f"pass {_format_open_zarr(array, argument)}"
    data_array_code = (
        f"xarray.DataArray(dask.array.from_array({argument}), attrs=dict({argument}.attrs))"
    )
    advice = f"pass xarray.decode_cf(xarray.Dataset({{'values': {data_array_code}}}))['values']"
    if library != "h5py":
        return advice
    group, _, name = array.name.rpartition("/")
    options = f", group={group!r}" if group else ""
    open_code = f"xarray.open_dataset({array.file.filename!r}{options}, chunks={{}})[{name!r}]"
    return f"use {open_code} for a netCDF file, or {advice}"


def _is_xarray_variable(array: Any) -> bool:
    """Whether a Zarr array names its dimensions, without which `xarray.open_zarr` fails."""
    dimensions = getattr(array.metadata, "dimension_names", None)
    return bool(dimensions or "_ARRAY_DIMENSIONS" in array.attrs)


def _format_open_zarr(array: Any, argument: str) -> str:
    """Return the Python code that opens a Zarr array with xarray, for an error message."""
    store = array.store
    group, _, name = array.path.rpartition("/")
    if hasattr(store, "root"):  # a local folder
        url = store.root.absolute().as_posix()
    elif hasattr(store, "fs"):  # an fsspec filesystem
        url = store.fs.unstrip_protocol(store.path)
    else:
        return f"xarray.open_zarr({argument}.store, group={group!r})[{name!r}]"
    if not name:  # The array was opened by its own path, and not through its group.
        url, _, name = url.rstrip("/").rpartition("/")
    options = f", group={group!r}" if group else ""
    return f"xarray.open_zarr({without_secrets(url)!r}{options})[{name!r}]"
