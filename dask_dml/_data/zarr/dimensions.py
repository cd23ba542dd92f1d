"""The names of the dimensions of a dataset's arrays, without which xarray does not open them."""

from __future__ import annotations

# The last dimension of each array of features. All other arrays have a value for each row.
_LAST_DIMENSIONS = {
    "X": "feature",
    "X/numbers": "number",
    "X/codes": "categorical",
    "X/data": "value",
    "X/indices": "value",
    "X/indptr": "offset",
}
_SPARSE = ("X/data", "X/indices", "X/indptr")


def name_dimensions(path: str, ndim: int) -> list[str]:
    """Return the names for the array at this path in a dataset."""
    name = path.removeprefix("sample/")
    names = ["block" if name in _SPARSE else "row"]
    if name in _LAST_DIMENSIONS:
        names.append(_LAST_DIMENSIONS[name])
    # In xarray's trees, a group shares the lengths of its parent's dimensions.
    prefix = "" if name == path else "sample_"
    return [prefix + each for each in names[-ndim:]]
