"""Turns each chunk of an xarray cube into rows, and rows of results back into a chunk.

No coordinate is ever stacked, so the client holds nothing for each sample. Workers import this
module, which therefore imports xarray and pandas only where it needs them.

A `Layout` says which values make up a row, and a `RowFilter` which rows and columns the estimator
gets. The filter depends on all labeled rows, so a fit caches them as a search does, and the cube is
still read only once.
"""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
from dask.array.core import normalize_chunks
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import BLOCK_BYTES
from dask_dml._data.collections.compute import compute, snapshot_function
from dask_dml._data.collections.coordinates import format_label, is_data_array
from dask_dml._data.collections.dask_arrays import join_chunks, map_row_blocks
from dask_dml._data.values.cf_encoding import Decoder, refuse_undecoded
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.objects import get_library
from dask_dml.errors import DataError
from dask_dml.wrappers import _bands as bands
from dask_dml.wrappers._grids import Positions, locate

if TYPE_CHECKING:
    import xarray as xr

# The name of the only variable, if X is a DataArray.
ARRAY = "DataArray"
# A chunk of the grid is split if its rows would be larger than this.
_MAX_CHUNK_BYTES = 2 * BLOCK_BYTES


@dataclass(frozen=True)
class Layout:
    """Which values of a cube make up a row: those of each variable in turn, in C order."""

    variables: dict[Hashable, dict[Hashable, int]]  # the sizes of each one's feature dimensions
    grid: dict[str, Any]  # the coordinates of the features, for `Dataset.from_dict`
    dtype: np.dtype[Any]
    target_units: str | None = None

    @classmethod
    def of(
        cls, X: xr.Dataset, feature_dims: Sequence[Hashable], target_units: str | None
    ) -> Layout:
        """Describe the variables that differ between samples."""
        # Equal Datasets must give the same model, but `open_zarr` may list variables in any order.
        variables = {
            name: {dim: array.sizes[dim] for dim in feature_dims if dim in array.dims}
            for name, array in sorted(X.items(), key=lambda item: str(item[0]))
            if set(array.dims).difference(feature_dims)
        }
        if not variables:
            raise DataError(
                f"no dimension of X is left for the samples: leave one of {tuple(X.dims)} out of "
                "feature_dims"
            )
        grid = X.drop_dims(set(X.dims).difference(feature_dims)).coords.to_dataset()
        dtype = np.result_type(*(X[name].dtype for name in variables))
        float_type = np.dtype(np.float32 if dtype == np.float32 else np.float64)
        # `Dataset.to_dict` fails on pandas' dtypes, such as intervals.
        coords = {
            name: {"dims": each.dims, "attrs": dict(each.attrs), "data": each.values}
            for name, each in compute(grid)[0].coords.items()
        }
        return cls(variables, {"coords": coords, "data_vars": {}}, float_type, target_units)

    @property
    def sizes(self) -> dict[Hashable, int]:
        """The size of each feature dimension."""
        return {dim: size for own in self.variables.values() for dim, size in own.items()}

    @property
    def widths(self) -> list[int]:
        """The number of features of each variable."""
        return [math.prod(own.values()) for own in self.variables.values()]

    def name_features(self) -> list[str]:
        """Return a name for each value of a row, such as "nir" or "nir, time=2020-01-01"."""
        import xarray as xr

        grid = xr.Dataset.from_dict(self.grid)
        band_names = bands.name_variables(grid, list(self.variables))
        names: list[str] = []
        for name, own in self.variables.items():
            parts = [] if name == ARRAY else [[band_names.get(name, str(name))]]
            for dim, size in own.items():
                labels = bands.list_band_names(grid, [name], dim) or grid.indexes.get(
                    dim, range(size)
                )
                if size > 1 or not parts:
                    parts.append([_name_coordinate(dim, label) for label in labels])
            names += map(", ".join, itertools.product(*parts))
        if len(set(names)) < len(names):
            return [f"{name} ({position})" for position, name in enumerate(names)]
        return [name or "value" for name in names]

    def with_plain_coordinates(self) -> Layout:
        """Turn the coordinates that cannot be saved, such as intervals, into text."""
        coords = {}
        for name, coordinate in self.grid["coords"].items():
            values = np.asarray(coordinate["data"])
            if values.size and get_library(values.flat[0]) in ("pandas", "cftime"):
                values = np.vectorize(str, otypes=[object])(values)
            coords[name] = coordinate | {"data": values}
        return replace(self, grid=self.grid | {"coords": coords})

    def select(self, X: xr.Dataset) -> xr.Dataset:
        """Return these variables and feature coordinates of X, in this order."""
        import xarray as xr

        grid = xr.Dataset.from_dict(self.grid)
        given = bands.name_variables(X, list(X))
        if given and (wanted := bands.name_variables(grid, list(self.variables))):
            order = bands.locate_names(list(given.values()), list(wanted.values()))
            sources = [list(given)[position] for position in order]
            X = bands.rename_variables(X, dict(zip(wanted, sources, strict=True)))
        for name, own in self.variables.items():
            if name not in X or own.keys() != self.sizes.keys() & X[name].dims:
                dims = {other: array.dims for other, array in X.items()}
                raise DataError(
                    f"the model needs {name!r} with the feature dimensions {tuple(own)}, but X has "
                    f"{dims}: pass the same variables as to fit, for example with X.rename(...)"
                )
        X = X[list(self.variables)]
        for dim in self.sizes:
            positions = self._locate_features(X, grid, dim)
            if positions is None:
                continue
            if (positions < 0).any():
                raise DataError(
                    f"X lacks the features {grid[dim].values[positions < 0]} along {dim!r}: add or "
                    f"rename them, or pass X.drop_vars({dim!r}) to match features by position"
                )
            X = X.isel({dim: positions})
        for name in self.variables:
            given_units, fitted_units = (bands.get_note(each, name, "units") for each in (X, grid))
            bands.check_units(given_units, fitted_units, name_variable(name))
        return X

    def _locate_features(self, X: xr.Dataset, grid: xr.Dataset, dim: Hashable) -> Positions | None:
        """Like `locate`, but match numbered bands by name if both sides have names."""
        given, wanted = (bands.list_band_names(each, self.variables, dim) for each in (X, grid))
        numbers = [each[dim].values for each in (X, grid) if bands.is_numbered(each, dim)]
        if not (given and wanted and numbers):
            return locate(X, grid, dim, self.sizes[dim], "X")
        positions = np.array(bands.locate_names(given, wanted))
        are_renumbered = len(numbers) == 2 and (numbers[0][positions] != numbers[1]).any()
        if are_renumbered and any((each[1:] < each[:-1]).any() for each in numbers):
            raise DataError(
                "the bands of X have other numbers than in the fit, and were reordered, so it is "
                f"unclear which order long_name has: name them with X.assign_coords({dim}=[...]), "
                f"using {wanted}"
            )
        return positions

    def unstack(self, rows: NDArray[Any], dims: tuple[str, ...]) -> xr.Dataset:
        """Give rows the shapes and coordinates of the features. ``dims`` names the leading axes."""
        import xarray as xr

        parts = np.split(rows, np.cumsum(self.widths[:-1], dtype=int), axis=-1)
        maps = bands.drop_notes(xr.Dataset.from_dict(self.grid))
        for (name, own), part in zip(self.variables.items(), parts, strict=True):
            maps[name] = (*dims, *own), part.reshape((*rows.shape[:-1], *own.values()))
        return maps


def _name_coordinate(dim: Hashable, label: object) -> str:
    return str(label) if isinstance(label, str) else f"{dim}={format_label(label)}"


def name_variable(name: Hashable) -> str:
    """Return the code for a variable of X, for an error message."""
    return "X" if name == ARRAY else f"X[{name!r}]"


def as_dataset(X: Any) -> xr.Dataset:
    """Return a cube as a Dataset, without the variables that only describe its grid."""
    if get_library(X) != "xarray":
        raise DataError(
            f"Gridded needs an xarray DataArray or Dataset as X, got {type(X).__name__}: pass "
            "plain rows to the estimator itself"
        )
    dataset: xr.Dataset = X.to_dataset(name=ARRAY) if is_data_array(X) else X
    bounds = [coordinate.attrs.get("bounds") for coordinate in dataset.coords.values()]
    # A scalar is typically a projection.
    grid_names = [name for name, array in dataset.items() if name in bounds or array.ndim == 0]
    return bands.take_notes(dataset.set_coords(grid_names))


class Cube:
    """The features of a Dataset as a Dask array, whose last axis has the row of each sample."""

    def __init__(self, X: xr.Dataset, layout: Layout) -> None:
        self.X = X
        self.dims = tuple(dim for dim in X.dims if dim not in layout.sizes)
        self.chunks = self._choose_chunks(sum(layout.widths) * layout.dtype.itemsize)
        arguments: list[object] = []
        for name, own in layout.variables.items():
            if X[name].dtype.kind not in "biuf":
                raise DataError(
                    f"{name!r} in X has the dtype {X[name].dtype}, but features must be numbers: "
                    "convert it, or leave it out with X.drop_vars(...)"
                )
            values = self._read(X[name].variable, name_variable(name))
            scales, offsets = (bands.get_note(X, name, key) for key in ("scales", "offsets"))
            if scales is not None and offsets is not None:
                values = values * scales + offsets
            arguments += [self._to_dask(values, *own), (*self.dims, *own)]
        self.features: da.Array = da.blockwise(
            _join_variables,
            (*self.dims, ARRAY),
            *arguments,
            new_axes={ARRAY: sum(layout.widths)},
            concatenate=True,
            meta=np.empty(0, layout.dtype),
            n_dims=len(self.dims),
            float_type=layout.dtype,
        )

    def _choose_chunks(self, row_bytes: int) -> dict[Hashable, Any]:
        """Follow the chunks of the largest variable, unless they would make too many rows."""
        given: dict[Hashable, Any] = {}
        for array in sorted(self.X.values(), key=np.size):
            given |= array.variable.chunksizes or array.encoding.get("preferred_chunks", {})
        shape = tuple(self.X.sizes[dim] for dim in self.dims)
        chunks = normalize_chunks(tuple(given.get(dim, -1) for dim in self.dims), shape)
        max_rows = max(_MAX_CHUNK_BYTES // row_bytes, 1)
        if math.prod(map(max, chunks)) > max_rows:
            chunks = normalize_chunks("auto", shape, max_rows, np.uint8, previous_chunks=chunks)
        return dict(zip(self.dims, chunks, strict=True))

    def _read(self, variable: xr.Variable, argument: str) -> xr.Variable:
        """Return a variable lazily, in the cube's chunks, and decoded."""
        if variable.dtype.kind not in "biuf":
            refuse_undecoded(variable, argument)
        chunked = variable.chunk({dim: self.chunks.get(dim, -1) for dim in variable.dims})
        decoder = Decoder.of(variable, argument)
        return chunked if decoder is None else chunked.copy(data=decoder.apply(chunked.data))

    def _to_dask(self, variable: xr.Variable, *feature_dims: Hashable) -> da.Array:
        """Return the array of a lazy variable. Dimensions that it lacks get the length 1."""
        array: da.Array = variable.set_dims((*self.dims, *feature_dims)).data
        return array

    def to_rows(self, columns: Mapping[str, xr.Variable]) -> list[da.Array]:
        """Return the samples that have a feature and all aligned ``columns``, and then the columns.

        One task gives a chunk of all of these. A chunk of the grid without labels is never read.
        """
        arrays = [self._to_dask(self._read(column, name)) for name, column in columns.items()]
        samples = da.blockwise(
            _select_samples,
            self.dims,
            self.features,
            (*self.dims, ARRAY),
            *(item for array in arrays for item in (array, self.dims)),
            concatenate=True,
            meta=np.empty(0, object),
        )
        parts = samples.to_delayed()
        is_needed = np.ones(parts.shape, bool)
        for argument, array in zip(columns, arrays, strict=True):
            has_values = array.map_blocks(_has_values, chunks=(1,) * array.ndim, dtype=bool)
            is_needed &= compute(has_values)[0]
            if not is_needed.any():
                raise DataError(
                    f"{argument} is missing for every sample of X along {self.dims}: give values "
                    "for some, and NaN for the others"
                )
        parts = list(parts[is_needed])
        heights = (np.nan,) * len(parts)
        chunks = (heights, self.features.chunks[-1])
        rows = [join_chunks(parts, operator.itemgetter(0), chunks, self.features._meta)]
        for number, array in enumerate(arrays, start=1):
            pick = operator.itemgetter(number)
            column = join_chunks(parts, pick, (heights,), np.empty(0, array.dtype))
            # scikit-learn does not take the strings of Zarr.
            rows.append(column.astype(object) if array.dtype.kind == "T" else column)
        return rows

    def map(
        self, function: Callable[[Any], Any], keep: RowFilter, example: Any, dim: str
    ) -> xr.DataArray:
        """Lazily apply a function to the rows that are kept, and give the others NaN.

        ``example`` is a result of the function. Its second axis, if any, becomes ``dim``.
        """
        import xarray as xr

        example = np.asarray(as_dense(example))
        is_text = example.dtype.kind in "OSTU"
        dtype = np.dtype(object) if is_text else np.result_type(example.dtype, np.float32)
        new_axes = dict(zip([dim], example.shape[1:], strict=False))
        apply = partial(_map_chunk, function, keep, example.astype(dtype))
        mapped = da.blockwise(
            operator.call,
            (*self.dims, *new_axes),
            snapshot_function(apply),
            None,
            self.features,
            (*self.dims, ARRAY),
            new_axes=new_axes,
            concatenate=True,
            token="map-cube",
            meta=np.empty(0, dtype),
        )
        coords = bands.drop_notes(self.X.drop_dims(set(self.X.dims).difference(self.dims))).coords
        # Zarr needs chunks of one size, which a slice of a cube does not have.
        result = xr.DataArray(mapped.rechunk(mapped.chunksize), coords, (*self.dims, *new_axes))
        for array in self.X.values():
            if projection := (array.encoding | array.attrs).get("grid_mapping"):
                result.attrs["grid_mapping"] = projection
        if is_text:  # Otherwise `to_zarr` would load the whole map to find its type.
            result.encoding = {"dtype": np.dtypes.StringDType(), "missing_value": ""}
        else:  # rioxarray writes this as the nodata value of a GeoTIFF.
            result.encoding = {"_FillValue": np.nan}
        return result


@dataclass(frozen=True)
class RowFilter:
    """Decides which features and samples an estimator gets, both in a fit and afterwards."""

    is_feature: NDArray[np.bool_]
    takes_missing: bool

    def accepts(self, rows: NDArray[Any]) -> Any:
        """Whether the estimator can take each row."""
        has_value = ~np.isnan(rows)[:, self.is_feature]
        return has_value.any(axis=1) if self.takes_missing else has_value.all(axis=1)

    def select_features(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Return the columns that the estimator gets."""
        return rows.compress(self.is_feature, axis=1)

    def apply(self, rows: da.Array, *columns: da.Array) -> list[da.Array]:
        """Lazily filter the result of `Cube.to_rows`."""
        is_kept = map_row_blocks(self.accepts, rows, bool)
        shape = (int(self.is_feature.sum()),)
        features = map_row_blocks(self.select_features, rows[is_kept], rows.dtype, shape)
        return [features, *(column[is_kept] for column in columns)]


def _join_variables(*chunks: NDArray[Any], n_dims: int, float_type: np.dtype[Any]) -> NDArray[Any]:
    """Put the features of all variables side by side. Infinite values count as missing."""
    shape = np.broadcast_shapes(*(chunk.shape[:n_dims] for chunk in chunks))
    flat = [chunk.reshape((*chunk.shape[:n_dims], -1)) for chunk in chunks]
    parts = [np.broadcast_to(part, (*shape, part.shape[-1])) for part in flat]
    features = np.concatenate(parts, axis=-1, dtype=float_type)
    features[np.isinf(features)] = np.nan
    return features


def _is_given(values: NDArray[Any]) -> NDArray[np.bool_]:
    """Whether each value is neither NaN, None nor empty text."""
    import pandas as pd

    is_given: NDArray[np.bool_] = pd.notna(values) & (values != "")
    return is_given


def _has_values(values: NDArray[Any]) -> Any:
    return _is_given(values).any(keepdims=True)


def _select_samples(features: NDArray[Any], *columns: NDArray[Any]) -> list[NDArray[Any]]:
    is_kept = ~np.isnan(features).all(axis=-1)
    for column in columns:
        is_kept &= _is_given(column)
    kept_columns = [np.broadcast_to(column, is_kept.shape)[is_kept] for column in columns]
    return [features[is_kept], *kept_columns]


def _map_chunk(
    function: Callable[[Any], Any], keep: RowFilter, example: NDArray[Any], features: NDArray[Any]
) -> NDArray[Any]:
    rows = features.reshape(-1, features.shape[-1])
    is_kept = keep.accepts(rows)
    result = np.full((len(rows), *example.shape[1:]), np.nan, example.dtype)
    if is_kept.any():
        result[is_kept] = as_dense(function(keep.select_features(rows[is_kept])))
    return result.reshape(features.shape[:-1] + example.shape[1:])
