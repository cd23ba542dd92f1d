"""Arrays that store codes instead of values, following the CF conventions of netCDF.

Such an array holds scaled integers, or marks gaps with a number such as -9999. A matrix is refused
if xarray can decode it. `Decoder` serves cubes, and the attributes that xarray ignores.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.objects import get_library
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import DataError

# For each attribute, the value with which decoding would change nothing.
_NEUTRAL = {"scale_factor": 1.0, "add_offset": 0.0, "_FillValue": np.nan, "missing_value": np.nan}
# All but the first two are those of GDAL, rioxarray and the Open Data Cube.
_MARKS = ("_FillValue", "missing_value", "nodata", "nodatavals", "fill_value")
_BOUNDS = ("valid_range", "valid_min", "valid_max")
ENCODING_ATTRIBUTES = (*_MARKS, *_BOUNDS, "scale_factor", "add_offset", "_Unsigned")
# In the tags of a GeoTIFF, numbers are text, such as "0, 100".
_NUMBER = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")
# Codes for gaps are few, and outliers are rare. If a chunk with doubtful attributes has more
# distinct values outside its valid range than both limits, the range belongs to other values.
_MAX_CODES = 32
_MAX_OUTLIER_FRACTION = 0.1


@dataclass(frozen=True)
class Decoder:
    """Turns the chunks of an array into floats, with NaN for its gaps."""

    argument: str
    marks: tuple[float, ...]  # stored numbers that stand for gaps
    low: float
    high: float
    scale: float
    offset: float
    is_unsigned: bool  # netCDF 3 stores unsigned integers as signed ones
    is_unpacked: bool  # whether a reader has applied the scale and the offset
    are_bounds_unpacked: bool
    is_doubtful: bool  # whether the attributes may mean other values, as after xarray's arithmetic

    @classmethod
    def of(cls, array: Any, argument: str) -> Decoder | None:
        """Read the attributes of an xarray, Zarr or HDF5 array, or return None if it is plain."""
        attributes = getattr(array, "attrs", {})
        is_encoded = any(key in attributes for key in ENCODING_ATTRIBUTES)
        if not (is_encoded and array.dtype.kind in "iuf"):
            return None
        encoding = getattr(array, "encoding", {})
        is_unpacked = not ("scale_factor" in attributes or "add_offset" in attributes)
        packing = encoding if is_unpacked else attributes
        scale = _read_numbers(packing.get("scale_factor"), default=1.0)[0]
        offset = _read_numbers(packing.get("add_offset"), default=0.0)[0]
        stored_type = np.dtype(encoding.get("dtype", array.dtype))
        says_unsigned = attributes.get("_Unsigned", encoding.get("_Unsigned")) == "true"
        is_unsigned = says_unsigned and stored_type.kind == "i"
        modulus = 256**stored_type.itemsize

        def read(key: str) -> list[float]:
            numbers = [each for each in _read_numbers(attributes.get(key)) if not np.isnan(each)]
            return [each % modulus for each in numbers] if is_unsigned else numbers

        valid_range, valid_min, valid_max = map(read, _BOUNDS)
        bounds = [*valid_range, *valid_min, *valid_max]
        marks = tuple(mark for key in _MARKS for mark in read(key))
        needs_unpacking = not is_unpacked and (scale, offset) != (1.0, 0.0)
        if not (marks or bounds or needs_unpacking or is_unsigned):
            return None
        # Bounds refer to the stored numbers, but some files have floats for the unpacked ones.
        is_packed = stored_type.kind in "iu" and (scale, offset) != (1.0, 0.0)
        has_float_bounds = is_packed and any(isinstance(bound, float) for bound in bounds)
        is_reachable = has_float_bounds and _can_unpack_to(bounds, stored_type, scale, offset)
        is_from_file = get_library(array) != "xarray" or "dtype" in encoding or "source" in encoding
        is_computed = array.dtype.kind == "f" and not is_from_file
        return cls(
            argument=argument,
            marks=marks,
            low=max([-np.inf, *valid_range[:1], *valid_min]),
            high=min([np.inf, *valid_range[1:], *valid_max]),
            scale=scale,
            offset=offset,
            is_unsigned=is_unsigned,
            is_unpacked=is_unpacked,
            are_bounds_unpacked=is_reachable,
            is_doubtful=is_computed or has_float_bounds,
        )

    def apply(self, values: Any) -> Any:
        """Decode a NumPy array, or lazily a Dask array."""
        if not isinstance(values, da.Array):
            return self._decode(np.asarray(values))
        dtype = self._get_float_type(values)
        return values.map_blocks(self._decode, meta=np.empty((0,) * values.ndim, dtype))

    @staticmethod
    def _get_float_type(values: Any) -> np.dtype[Any]:
        return np.dtype(np.float32 if values.dtype == np.float32 else np.float64)

    def _decode(self, values: NDArray[Any]) -> NDArray[Any]:
        if self.is_unsigned and values.dtype.kind == "i":
            values = values.astype(f"u{values.dtype.itemsize}")
        stored = values.astype(self._get_float_type(values))
        unpacked = stored
        is_scaled = (self.scale, self.offset) != (1.0, 0.0)
        if is_scaled and self.is_unpacked:
            stored = np.rint((unpacked - self.offset) / self.scale)
        elif is_scaled:
            unpacked = stored * self.scale + self.offset
        bounded = unpacked if self.are_bounds_unpacked else stored
        with np.errstate(over="ignore"):  # A mark may be too large for float32.
            is_marked = np.isin(stored, np.array(self.marks, stored.dtype))
            is_outside = (bounded < self.low) | (bounded > self.high)
        if self.is_doubtful:
            self._check_attributes_apply(values[~is_marked], values[is_outside & ~is_marked])
        return np.where(is_marked | is_outside, np.nan, unpacked)

    def _check_attributes_apply(self, values: NDArray[Any], outside: NDArray[Any]) -> None:
        """Raise DataError if the attributes describe the values that these were computed from."""
        values = values[np.isfinite(values)]
        if len(np.unique(outside)) > max(_MAX_CODES, _MAX_OUTLIER_FRACTION * len(values)):
            raise DataError(
                f"many values of {self.argument} are outside its valid range, {self.low} to "
                f"{self.high}, as after arithmetic: mask the invalid ones before that, and delete "
                "the attribute valid_range, or valid_min and valid_max"
            )
        needs_unpacking = not self.is_unpacked and (self.scale, self.offset) != (1.0, 0.0)
        if needs_unpacking and np.any(values % 1):
            raise DataError(
                f"{self.argument} has scale_factor={self.scale} and add_offset={self.offset}, but "
                "does not hold whole numbers: delete these attributes if you have applied them, "
                "and otherwise open it with mask_and_scale=True"
            )


def _can_unpack_to(bounds: list[float], dtype: np.dtype[Any], scale: float, offset: float) -> bool:
    """Whether bounds have fractions, or are within reach of packed integers of this type."""
    limits = np.iinfo(dtype)
    packed = (np.array(bounds) - offset) / scale
    is_within_reach = (packed > limits.min - 1) & (packed < limits.max + 1)
    return any(bound % 1 for bound in bounds) or bool(is_within_reach.all())


def _read_numbers(value: Any, default: float | None = None) -> list[Any]:
    """Return the numbers in an attribute, as integers or floats like the attribute."""
    numbers: list[Any] = []
    for each in np.ravel(value).tolist():
        if isinstance(each, str | bytes):
            texts = _NUMBER.findall(each if isinstance(each, str) else each.decode())
            numbers += [int(text) if text.lstrip("+-").isdigit() else float(text) for text in texts]
        elif isinstance(each, int | float):
            numbers.append(each)
    return numbers if numbers or default is None else [default]


def mask_invalid(array: Any, values: Any, argument: str) -> Any:
    """Return the ``values`` of an array, with NaN where its ``nodata`` or valid range says so."""
    # `refuse_undecoded` has dealt with the other attributes.
    has_mask = any(key in getattr(array, "attrs", {}) for key in (*_MARKS[2:], *_BOUNDS))
    decoder = Decoder.of(array, argument) if has_mask else None
    if decoder is None:
        return values
    masked = decoder.apply(values)
    is_unchanged = isinstance(masked, np.ndarray) and not np.isnan(masked).any()
    return values if is_unchanged else masked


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
