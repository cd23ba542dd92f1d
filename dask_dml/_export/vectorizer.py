"""`TableVectorizer` as expressions. Each function mirrors an ``encode`` method in `encoders`."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._data.columns import dates, encoders
from dask_dml._data.columns.category_table import CategoryTable
from dask_dml._data.columns.encoders import (
    CategoryEncoder,
    FrameEncoder,
    HighCardinalityEncoder,
    NumberEncoder,
    Pair,
    TimeEncoder,
)
from dask_dml._data.columns.high_cardinality import MAX_EXPORTED_CATEGORIES, PackedNames
from dask_dml._data.columns.parse_text import DURATION, ISO
from dask_dml._data.columns.schema import ColumnSchema
from dask_dml._data.dtypes import R_MISSING_INTEGER, plain_name
from dask_dml._export.expressions import (
    Expression,
    absolute,
    asinh,
    clip,
    equals,
    fill,
    finite,
    float32,
    floor,
    has_zone,
    if_less,
    if_missing,
    lookup,
    step_function,
)
from dask_dml._export.features import (
    CannotExportError,
    Categorical,
    Feature,
    StepFeatures,
    as_number,
    map_categories,
)
from dask_dml._export.spellings import list_spellings
from dask_dml._matrix.categorical import NO_CATEGORY

# The numeric features and the category codes of one column.
_Encoded = tuple[list[Expression], list[Expression]]

# An exported model knows the UTC offsets of a time zone between these dates.
_ZONE_RANGE = "1900-01-01", "2100-01-01"
_DAY_S = 86_400
_DAY_US = 86_400e6
_HOUR_US = 3_600e6
_BYTES = re.compile("b'.*'|b\".*\"")
_TEXT_TYPES = ("text", "mixed")
# The number of days from 1 March of the year 0 to 1 January 1970.
_EPOCH_DAYS = 719_468


def translate_vectorizer(vectorizer: Any, features: StepFeatures) -> StepFeatures:
    """Return the output of a fitted `TableVectorizer`."""
    names = (each.column for each in vectorizer._choices)
    columns = dict(zip(names, features.columns, strict=True))
    schema = vectorizer._schema
    table = vectorizer._encoder
    table_names = {each.column: each.table_names for each in vectorizer._choices}
    times = {name: _read_time(e, columns[name], schema[name]) for name, e in table.times.items()}
    numbers = list[Expression]()
    codes = list[Expression]()
    for encoder in table.encoders:
        name = encoder.column
        if isinstance(encoder, NumberEncoder):
            encoded = _encode_number(encoder, _read_number(encoder, columns[name], schema[name]))
        elif isinstance(encoder, CategoryEncoder):
            _refuse_bytes(name, encoder.categories, schema[name])
            encoded = [], [_encode_category(encoder, columns[name])]
        elif isinstance(encoder, HighCardinalityEncoder):
            encoded = _encode_high_cardinality(
                encoder, table_names[name], columns[name], schema[name]
            )
        elif isinstance(encoder, TimeEncoder):
            encoded = _encode_time(encoder, times[name])
            if interval := encoder.interval:
                days = times[name] / _DAY_US - times[interval.start] / _DAY_US
                encoded[0].append(fill((days - interval.center) / interval.scale, 0.0))
        else:
            raise CannotExportError(
                f"the words of column {name!r} are hashed, which only Python can do: fit "
                "TableVectorizer(text='drop'), or leave that column out"
            )
        numbers += map(float32, encoded[0])
        codes += encoded[1]
    codes += [_encode_pair(pair, codes) for pair in table.pairs]
    categorical: list[Feature] = []
    if isinstance(table, FrameEncoder):
        categorical += map(Categorical, codes, (t.categories.tolist() for t in table._types))
    else:
        categorical += (
            equals(x, k) for x, n in zip(codes, table.sizes, strict=True) for k in range(n)
        )
    return StepFeatures(features.table, [*numbers, *categorical], is_float32=True)


def _refuse_bytes(column: str, categories: Sequence[str], schema: ColumnSchema) -> None:
    if schema.type != "text" and categories and all(map(_BYTES.fullmatch, categories)):
        raise CannotExportError(
            f"column {column!r} holds bytes, which other programs would spell differently: "
            "convert it to text, and fit again"
        )


def _encode_category(encoder: CategoryEncoder, feature: Feature) -> Expression:
    known = list_spellings(encoder._codes_by_spelling)
    return map_categories(feature, known, partial(_get_codes, encoder))


def _encode_high_cardinality(
    encoder: HighCardinalityEncoder,
    packed: PackedNames | None,
    feature: Feature,
    schema: ColumnSchema,
) -> _Encoded:
    table = encoder.table
    if packed is None:
        raise CannotExportError(
            f"column {encoder.column!r} has a {encoder.kind} for {len(table.keys):,} categories, "
            f"and a table of more than {MAX_EXPORTED_CATEGORIES:,} is too large to export: leave "
            "that column out, or serve the model with dask_dml.save and dask_dml.load_model"
        )
    names = packed.unpack()
    _refuse_bytes(encoder.column, names, schema)
    known = list_spellings(dict.fromkeys([*names, *map(plain_name, names)]))
    numbers = [
        map_categories(feature, known, partial(_get_values, table, j))
        for j in range(len(table.features))
    ]
    return numbers, [_encode_category(encoder.frequent, feature)] if encoder.frequent else []


def _get_values(table: CategoryTable, feature: int, values: list[Any]) -> list[float]:
    return [*map(float, table.values[0, [*map(table.locate_value, values)], feature])]


def _get_codes(encoder: CategoryEncoder, values: list[Any]) -> list[float]:
    codes = np.empty((len(values), 1), np.int32)
    encoder.encode(values, np.empty(0), codes)
    return [*map(float, codes[:, 0])]


def _encode_pair(pair: Pair, codes: Sequence[Expression]) -> Expression:
    first, second = (
        lookup(codes[side.column], dict(enumerate(side.coarse_codes)), *[side.coarse_codes[-1]] * 2)
        for side in (pair.first, pair.second)
    )
    return _find(first * (len(pair.second.names) + 1) + second, pair.cells)


def _find(x: Expression, values: Sequence[float]) -> Expression:
    return lookup(x, {value: code for code, value in enumerate(values)}, NO_CATEGORY, NO_CATEGORY)


# -- numbers --------------------------------------------------------------------------------------


def _read_number(encoder: NumberEncoder, feature: Feature, schema: ColumnSchema) -> Expression:
    is_duration = encoder.form == DURATION
    if schema.type in _TEXT_TYPES:
        raise CannotExportError(
            f"column {encoder.column!r} holds {encoder.expected} as text, which other programs "
            f"would parse differently: convert it with pandas.to_"
            f"{'timedelta' if is_duration else 'numeric'} and fit again"
        )
    x = as_number(feature, "duration" if is_duration else "number")
    if schema.type in ("integer", "float"):  # Integers became floats if any was missing.
        return if_less(0.0, equals(x, R_MISSING_INTEGER), math.nan, x)
    return x


def _encode_number(encoder: NumberEncoder, x: Expression) -> _Encoded:
    if encoder.is_plain:
        return [x], []
    x = finite(x)
    numbers = [(x - encoder.center) / encoder.scale]
    if encoder.logarithm or encoder.categories:
        numbers = [clip(numbers[0], -encoders.CLIP_STDS, encoders.CLIP_STDS)]
    if log := encoder.logarithm:
        numbers.append((asinh((x - log.origin) / log.spread) - log.center) / log.scale)
    numbers = [fill(each, 0.0) for each in numbers]
    if not encoder.groups:
        return numbers, []
    missing = len(encoder.groups[0]) - 1 if encoder.has_missing else NO_CATEGORY
    if encoder.edges:
        edges = np.array(encoder.edges, np.float32).tolist()
        return numbers, [fill(step_function(float32(x), edges, range(len(edges) + 1)), missing)]
    known = dict(zip(*(each.tolist() for each in encoder._codes), strict=True))
    if encoder.form == DURATION:  # Programs round a fraction of a second in different ways.
        known = {math.floor(s * 1e6 + 0.5): code for code, s in enumerate(encoder.categories)}
        x = floor(x * 1e6 + 0.5)
    return numbers, [lookup(x, known, NO_CATEGORY, missing)]


# -- times ----------------------------------------------------------------------------------------


def _read_time(encoder: TimeEncoder, feature: Feature, schema: ColumnSchema) -> Expression:
    """Return the local time, in whole microseconds since 1970."""
    if schema.type in _TEXT_TYPES and encoder.form != ISO:
        raise CannotExportError(
            f"column {encoder.column!r} holds {encoder.expected} as text, which other programs "
            f"would parse differently: convert it with pandas.to_datetime(..., format="
            f"{encoder.form!r}) and fit again"
        )
    seconds = as_number(feature, "instant" if encoder.zone or schema.has_offset else "time")
    microseconds = floor(seconds * 1e6 + 0.5)
    if encoder.zone is None:
        return microseconds
    offset_s = step_function(seconds, *_list_offsets(encoder.zone))
    return microseconds + offset_s * has_zone(seconds) * 1e6


def _list_offsets(zone: str) -> tuple[list[float], list[float]]:
    """Return the instants at which a zone's UTC offset changes, and all its offsets, in seconds."""

    def get_offsets(seconds: Any) -> Any:
        instants = pd.DatetimeIndex(seconds.astype("M8[s]"), tz="UTC")
        return instants.tz_convert(zone).tz_localize(None).to_numpy().astype(np.int64) - seconds

    days = np.arange(*_ZONE_RANGE, dtype="M8[D]").astype(np.int64) * _DAY_S
    offsets = get_offsets(days)
    changes = np.flatnonzero(np.diff(offsets))
    before = days[changes]
    after = days[changes + 1]
    while (after - before > 1).any():  # a bisection to the second
        middle = (before + after) // 2
        is_before = get_offsets(middle) == offsets[changes]
        before = np.where(is_before, middle, before)
        after = np.where(is_before, after, middle)
    return after.tolist(), offsets[[0, *(changes + 1)]].tolist()


def _split_date(days: Expression) -> tuple[Expression, Expression, Expression]:
    """Return the year, month and day of the month (Neri and Schneider, 2023).

    The calculation uses years that start in March, so that a leap day is the last of its year.
    """
    quarters = (floor(days) + _EPOCH_DAYS) * 4 + 3
    in_century = quarters % 146_097 // 4 * 4 + 3
    fifths = in_century % 1_461 // 4 * 5 + 2
    after_march = fifths // 153
    year = quarters // 146_097 * 100 + in_century // 1_461 + after_march // 10
    return year, (after_march + 2) % 12 + 1, fifths % 153 // 5 + 1


def _join_date(year: Expression, month: Expression, day: Expression) -> Expression:
    """Invert `_split_date`. 29 February of an ordinary year is 1 March."""
    after_march = (month + 9) % 12
    year = year - after_march // 10
    leap_days = year // 4 - year // 100 + year // 400
    return year * 365 + leap_days + (after_march * 153 + 2) // 5 + day - (_EPOCH_DAYS + 1)


def _map_into_period(
    period: dates.TrainingPeriod, days: Expression, date: Sequence[Expression]
) -> Expression:
    """Mirror `TrainingPeriod.counterparts`."""
    nearest = clip(days, period.first, period.last)
    if period.has_short_trend:
        return nearest
    distance = absolute(days - nearest)
    if not period.repeats("month"):
        return if_less(period.margin, distance, math.nan, nearest)
    # This is the negated number of years to move by, since -ceil(x) is floor(-x).
    years = clip(floor((distance - dates.LEAP_SHIFT_DAYS) / -dates.YEAR_DAYS), -math.inf, -1.0)
    year = if_less(days, nearest, date[0] - years, date[0] + years)
    moved = _join_date(year, *date[1:]) + days % 1.0
    return if_less(period.margin, distance, clip(moved, period.first, period.last), nearest)


def _encode_time(encoder: TimeEncoder, microseconds: Expression) -> _Encoded:
    days = microseconds / _DAY_US
    period = encoder.training
    year, month, day = date = _split_date(days)
    weekday = (floor(days) + 3) % 7
    hour = microseconds // _HOUR_US % 24
    parts = {
        "year": year,
        "month": month,
        "weekday": weekday,
        "hour": hour,
        dates.DAY_OF_MONTH: day,
    }
    if encoder.is_plain:
        return [*(parts[part] for part in encoder.parts), days - encoder.center], []
    inside = days if period is None else _map_into_period(period, days, date)
    years = year + 0.5 - 1970 - encoder.center / dates.YEAR_DAYS
    slopes = {
        dates.DAYS: (inside - encoder.center) / encoder.scale,
        dates.TREND: years * (2.0 * dates.YEAR_DAYS / encoder.scale),
        dates.DAY_OF_MONTH: (day - encoders.MEAN_DAY) / encoders.DAY_DEVIATION,
    }
    if period is not None and period.has_short_trend:
        parts["month"] = _split_date(inside)[1]
    if period is not None and dates.STEADY_TREND in encoder.slopes:
        reached = clip(days, *period.horizon)
        if period.repeats(dates.DAY_OF_MONTH):
            year, month, _ = _split_date(reached)
            reached = ((year - 1970) * 12 + month - 0.5) * dates.MONTH_DAYS
        slopes[dates.STEADY_TREND] = (reached - encoder.center) * (2.0 / encoder.scale)
    cycles = encoder.parts if period is None else period.choose_cycles(encoder.parts)
    parts["year"] = _split_date(inside)[0]
    codes = []
    for part, values in encoder.parts.items():
        known = parts[part] if part in cycles else if_missing(inside, math.nan, parts[part])
        codes.append(_find(known, values))
    if encoder.periods:
        first = int(np.datetime64(encoder.first, "D").astype(int))
        n_periods = len(encoder.periods)
        codes.append(_find((inside - first) // encoder.periods[1], range(n_periods)))
    if encoder.has_missing:
        codes.append(if_missing(days, 0.0, NO_CATEGORY))
    return [fill(slopes[slope], 0.0) for slope in encoder.slopes], codes
