"""Matches the samples of a cube with those of its labels or weights, by their coordinates."""

from __future__ import annotations

import re
from collections.abc import Collection, Hashable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dask_dml.errors import DataError

if TYPE_CHECKING:
    import xarray as xr

Positions = NDArray[np.intp]

# Floats are the same coordinate if they are this many cells apart, as after a cast to float32.
_TOLERANCE_CELLS = 0.01
# The radius in which we advise to look for a label: its own cell, with room for rounding.
_RADIUS_CELLS = 0.5001
# The last authority in the text of a projection is that of the whole.
_EPSG_CODE = re.compile(r'"EPSG", *"?(\d+)"?\]\s*\]\s*$')


def align(
    X: xr.Dataset, feature_dims: Collection[Hashable], columns: Mapping[str, xr.DataArray]
) -> tuple[xr.Dataset, dict[str, xr.Variable]]:
    """Crop X to the samples that all ``columns``, such as y, have, and put these in its order."""
    sample_dims = [dim for dim in X.dims if dim not in feature_dims]
    located = {name: _match(X, sample_dims, column, name) for name, column in columns.items()}
    shared = {}
    for dim in sample_dims:
        if has_partner := [own[dim] >= 0 for own in located.values() if dim in own]:
            shared[dim] = np.flatnonzero(np.all(has_partner, axis=0))
            if not len(shared[dim]):
                raise DataError(
                    f"{' and '.join(columns)} cover different parts of X along {dim!r}: give "
                    "them for the same samples"
                )
    aligned = {}
    for name, column in columns.items():
        own = located[name]
        indexers = {dim: own[dim][kept] if dim in own else kept for dim, kept in shared.items()}
        aligned[name] = column.variable.isel(indexers, missing_dims="ignore")
    return X.isel(shared), aligned


def _match(
    X: xr.Dataset, sample_dims: list[Hashable], column: xr.DataArray, argument: str
) -> dict[Hashable, Positions]:
    """Return where ``column`` has the samples of X, along the dimensions in which they differ."""
    _check_projections(X, column, argument)
    located = {}
    for dim in column.dims:
        if dim not in sample_dims:
            raise DataError(
                f"{argument} has the dimension {dim!r}, but the samples of X have only "
                f"{tuple(sample_dims)}: rename it, or select one value with {argument}.sel(...)"
            )
        if (positions := locate(column, X, dim, X.sizes[dim], argument)) is not None:
            located[dim] = positions
    n_shared = {dim: len(np.unique(own[own >= 0])) for dim, own in located.items()}
    # A period and an area are judged apart: labels of a whole country may exist for a few dates.
    periods = [dim for dim in located if X[dim].dtype.kind in "MO"]
    for dims in (periods, [dim for dim in located if dim not in periods]):
        covers_X = all((located[dim] >= 0).all() for dim in dims)
        is_inside_X = all(n_shared[dim] == column.sizes[dim] for dim in dims)
        if not (covers_X or is_inside_X):
            raise _mismatch_error(X, column, argument, n_shared)
    return located


def locate(
    values: xr.Dataset | xr.DataArray, grid: xr.Dataset, dim: Hashable, size: int, argument: str
) -> Positions | None:
    """Return the position of each coordinate of ``grid``, or -1; or None if nothing needs to move.

    If either side has no coordinates, the values are matched by position.
    """
    given = values.indexes.get(dim)
    wanted = grid.indexes.get(dim)
    if given is None or wanted is None:
        if values.sizes[dim] != size:
            raise DataError(
                f"{argument} has {values.sizes[dim]} values along {dim!r} instead of {size}: give "
                "this dimension the same length or coordinates everywhere"
            )
        return None
    if given.equals(wanted):
        return None
    if not given.is_unique:
        raise DataError(f"{argument} repeats coordinates along {dim!r}: use drop_duplicates")
    if not _are_numbers(given, wanted):
        if wanted.inferred_type == "string":  # A saved model has intervals, for example, as text.
            given = given.map(str)
        return np.asarray(given.get_indexer(wanted))
    ordered, order = given.astype(float).sort_values(return_indexer=True)
    tolerance = _TOLERANCE_CELLS * _measure_cell(given, wanted)
    positions = np.full(len(wanted), -1)
    is_cyclic = _is_longitude(values, dim) or _is_longitude(grid, dim)
    for turn in (-360.0, 360.0, 0.0) if is_cyclic else (0.0,):
        nearest = ordered.get_indexer(wanted.astype(float) + turn, "nearest", tolerance=tolerance)
        positions[nearest >= 0] = order[nearest[nearest >= 0]]
    return positions


def _are_numbers(*indexes: Any) -> bool:
    return all(index.dtype.kind in "iuf" for index in indexes)


def _measure_cell(*indexes: Any) -> float:
    """Return the smallest step within any of the indexes, or 0 if each has a single value."""
    steps = np.concatenate([np.diff(np.unique(index.astype(float))) for index in indexes])
    return float(steps.min()) if len(steps) else 0.0


def _list_attribute(values: xr.Dataset | xr.DataArray, key: str) -> list[str]:
    """Return an attribute of the scalar coordinates, which is where a projection is described."""
    scalars = [each for each in values.coords.values() if each.ndim == 0]
    return [str(each.attrs[key]) for each in scalars if key in each.attrs]


def _is_longitude(values: xr.Dataset | xr.DataArray, dim: Hashable) -> bool:
    attributes = values[dim].attrs
    words = {str(each).lower() for each in (dim, *map(attributes.get, ("standard_name", "units")))}
    is_geographic = "latitude_longitude" in _list_attribute(values, "grid_mapping_name")
    is_named = not words.isdisjoint({"lon", "long", "longitude", "degrees_east", "degree_east"})
    return is_named or (dim == "x" and is_geographic)


def _check_projections(X: xr.Dataset, column: xr.DataArray, argument: str) -> None:
    """Refuse grids on which equal coordinates are other places, as in two zones of UTM."""
    own, other = (
        {code for text in _list_attribute(each, "crs_wkt") for code in _EPSG_CODE.findall(text)}
        for each in (X, column)
    )
    if own and other and own.isdisjoint(other):
        raise DataError(
            f"X has the projection EPSG:{min(own)}, but {argument} has EPSG:{min(other)}: with "
            f"rioxarray, pass {argument}.rio.reproject_match(X)"
        )


def _mismatch_error(
    X: xr.Dataset, column: xr.DataArray, argument: str, n_shared: dict[Hashable, int]
) -> DataError:
    """Create the error for grids of which neither lies inside the other."""
    dim = min(n_shared, key=lambda each: n_shared[each] / max(column.sizes[each], 1))
    spans = [f"{each[dim].values[0]} to {each[dim].values[-1]}" for each in (X, column)]
    amount = f"only {n_shared[dim]} coordinates" if n_shared[dim] else "no coordinate"
    if n_shared[dim] or _are_numbers(X[dim], column[dim]):
        steps = "".join(_advise_reindexing(X, column, argument, each) for each in n_shared)
        remedy = f"To use only the samples that lie in both, pass {argument}{steps}"
    elif column.sizes[dim] == 1:
        remedy = f"If it holds for all of X, pass {argument}.squeeze({dim!r})"
    else:
        remedy = f"Give {argument} the coordinates of X, as with assign_coords or resample"
    return DataError(
        f"X and {argument} have {amount} in common along {dim!r}, where they run from {spans[0]} "
        f"and from {spans[1]}, but one grid must lie inside the other. {remedy}"
    )


def _advise_reindexing(X: xr.Dataset, column: xr.DataArray, argument: str, dim: Hashable) -> str:
    """Return calls that move values onto X along a dimension, but never out of their cells."""
    given = column.indexes[dim]
    wanted = X.indexes[dim]
    target = f"{{{dim!r}: X[{dim!r}]}}"
    if not _are_numbers(given, wanted):
        return f".reindex({target})"
    steps = ""
    if _is_longitude(X, dim) or _is_longitude(column, dim):
        west = (wanted.min() + wanted.max()) / 2 - 180
        wrapped = f"({argument}[{dim!r}] - {west:g}) % 360 + {west:g}"
        steps = f".assign_coords({{{dim!r}: {wrapped}}}).drop_duplicates({dim!r})"
    if steps or not (given.is_monotonic_increasing or given.is_monotonic_decreasing):
        steps += f".sortby({dim!r})"
    radius = _RADIUS_CELLS * _measure_cell(given, wanted)
    return f"{steps}.reindex({target}, method='nearest', tolerance={radius:g})"
