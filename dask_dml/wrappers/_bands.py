"""What the attributes of a raster say about its bands: their names, units and scales.

rioxarray puts these into tuples, which xarray leaves as they are when it selects bands. We turn
them into coordinates, called notes here, which follow their bands and are saved with a model.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from dask_dml._data.values.cf_encoding import ENCODING_ATTRIBUTES
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import xarray as xr

BAND = "band"
_NOTE_PREFIX = "dask_dml:"
# For each attribute with a value for each band, the one for all bands, and its default.
_PACKING = {"scales": ("scale_factor", 1.0), "offsets": ("add_offset", 0.0)}
# `band_as_variable` names the variables "band_1" and so on, and `to_dataset("band")` 1.
_NUMBERED_VARIABLE = re.compile(r"(?:band_)?(\d+)")
_UNIT_SPELLINGS = {
    "K": r"(deg(rees?)?_?)?k(elvins?)?",
    "degC": r"(deg(rees?)?_?|°)c(elsius)?|celsius",
    "degF": r"(deg(rees?)?_?|°)f(ahrenheit)?|fahrenheit",
    "degree": r"deg(rees?)?|°",
    "m": r"met(er|re)s?",
    "mm": r"millimet(er|re)s?",
    "s": r"sec(ond)?s?",
    "day": r"d(ays?)?",
    "hPa": r"mb(ar)?|millibars?",
    "%": r"percent",
    "": r"unitless|dimensionless|none|fraction",
}


def take_notes(X: xr.Dataset) -> xr.Dataset:
    """Return X with a note for each variable's units, and for the names and scales of its bands."""
    X = X.copy()
    first_dtype = next((array.dtype for array in X.values()), None)
    for name in list(X):
        variable = X.variables[name]
        # `to_dataset("band")` leaves the attributes of all bands with the Dataset.
        if not variable.attrs and variable.dtype == first_dtype:
            variable.attrs = {key: X.attrs[key] for key in ENCODING_ATTRIBUTES if key in X.attrs}
        is_numbered = _NUMBERED_VARIABLE.fullmatch(str(name))
        described = (X.attrs if is_numbered else {}) | variable.attrs
        notes = {key: described[key] for key in ("long_name", "units") if key in described}
        if described.keys() & _PACKING.keys():
            for key, (common, default) in _PACKING.items():
                notes[key] = described.get(key, variable.attrs.pop(common, default))
        for key, value in notes.items():
            if (note := _make_note(X[name], key, value)) is not None:
                X.coords[_name_note(name, key)] = note
    return X


def _make_note(array: xr.DataArray, key: str, value: Any) -> xr.Variable | None:
    """Return an attribute's value for each band that the array has now, if that can be told."""
    import xarray as xr

    numbered = _NUMBERED_VARIABLE.fullmatch(str(array.name))
    if np.ndim(value) == 0:
        is_description = key == "long_name" and not numbered
        return None if is_description else xr.Variable((), value if key in _PACKING else str(value))
    values = np.array(value if key in _PACKING else [str(each or "") for each in value])
    dim = BAND if BAND in array.coords or BAND in array.dims else array.dims[0]
    numbers = xr.Variable((), int(numbered[1])) if numbered else array[dim].variable
    if np.isin(numbers, np.arange(1, len(values) + 1)).all():
        return xr.Variable(numbers.dims, values[numbers.values.astype(int) - 1])
    if numbers.size == len(values):
        return xr.Variable(numbers.dims, values.reshape(numbers.shape))
    if key in _PACKING:
        raise DataError(
            f"X has {len(values)} {key}, but {numbers.size} bands that are not numbered: open it "
            "with mask_and_scale=True"
        )
    return None


def _name_note(name: Hashable, key: str) -> str:
    return f"{_NOTE_PREFIX}{name}:{key}"


def get_note(X: xr.Dataset, name: Hashable, key: str) -> xr.Variable | None:
    """Return the note that was made of the attribute ``key`` of a variable, if any."""
    return X.variables.get(_name_note(name, key))


def drop_notes(X: xr.Dataset) -> xr.Dataset:
    """Return X with only its own coordinates."""
    return X.drop_vars([name for name in X.coords if str(name).startswith(_NOTE_PREFIX)])


def is_numbered(X: xr.Dataset, dim: Hashable) -> bool:
    """Whether the coordinates along a dimension are numbers, or it has none."""
    return dim in X.dims and X[dim].dtype.kind in "iuf"


def list_band_names(X: xr.Dataset, variables: Iterable[Hashable], dim: Hashable) -> list[str]:
    """Return distinct names for the bands along a dimension, or an empty list.

    They are the coordinates if these are text, and otherwise the ``long_name`` of a variable.
    """
    notes = (get_note(X, name, "long_name") for name in variables)
    note = next((each for each in notes if each is not None and each.dims == (dim,)), None)
    names = []
    if dim in X.indexes and X.indexes[dim].inferred_type == "string":
        names = X.indexes[dim].tolist()
    elif note is not None and is_numbered(X, dim):
        pairs = zip(note.values, X[dim].values, strict=True)
        names = [str(name or number) for name, number in pairs]
    return names if len(set(names)) == len(names) else []


def name_variables(X: xr.Dataset, variables: list[Hashable]) -> dict[Hashable, str]:
    """Return the names of the bands that are numbered variables, unless a name is repeated."""
    notes = {name: get_note(X, name, "long_name") for name in variables}
    names = {
        name: note.values.item()
        for name, note in notes.items()
        if note is not None and not note.dims
    }
    return names if len(set(names.values())) == len(names) else {}


def rename_variables(X: xr.Dataset, sources: dict[Hashable, Hashable]) -> xr.Dataset:
    """Give each key of ``sources`` the variable that its value names, with that one's notes."""
    renamed = X.drop_vars(list(sources), errors="ignore")
    for name, source in sources.items():
        renamed[name] = X.variables[source]
        for key in ("units", *_PACKING):
            renamed = renamed.drop_vars(_name_note(name, key), errors="ignore")
            if (note := get_note(X, source, key)) is not None:
                renamed.coords[_name_note(name, key)] = note
    return renamed


def locate_names(given: list[str], wanted: list[str]) -> list[int]:
    """Return the position of each band of a model among the ``given`` ones."""
    if lacking := [name for name in wanted if name not in given]:
        raise DataError(
            f"the model needs the bands {lacking}, but X has {given}: pass those bands, or put "
            "the model's names into long_name"
        )
    return [given.index(name) for name in wanted]


def check_units(given: Any, fitted: Any, argument: str) -> None:
    """Raise DataError if two units, or those of each band, are both known and differ."""
    if given is None or fitted is None:
        return
    for own, expected in np.broadcast(given, fitted):
        if own and expected and _parse_units(str(own)) != _parse_units(str(expected)):
            raise DataError(
                f"{argument} has units={str(own)!r}, but the model was fitted on "
                f"{str(expected)!r}: convert the values if these differ, and set the attribute, as "
                f"with .assign_attrs(units={str(expected)!r})"
            )


def _parse_units(text: str) -> dict[str, int]:
    """Return the power of each factor, so that "m/s", "m s-1" and "meters s**-1" are the same."""
    powers: Counter[str] = Counter()
    text = re.sub(r"(?i)\b(deg\w*) ", r"\1_", text.replace(" per ", "/"))
    factors = re.findall(r"(/?) *([^\W\d]+|°\w*|%|\d[\d.e-]*)(?:\^|\*\*)?(-?\d+)?", text)
    for slash, unit, power in factors:
        matches = (key for key, each in _UNIT_SPELLINGS.items() if re.fullmatch(each, unit.lower()))
        powers[next(matches, unit)] += int(power or 1) * (-1 if slash else 1)
    return {unit: power for unit, power in powers.items() if power and unit not in ("", "1")}
