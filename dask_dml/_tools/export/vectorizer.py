"""`TableVectorizer` as expressions. Each function mirrors an ``encode`` method in `encoders`."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator

from dask_dml._data.collections.raw_columns import NAN_CODE
from dask_dml._data.encoding import encoders
from dask_dml._data.encoding.category_table import CategoryTable
from dask_dml._data.encoding.encoders import (
    CategoryEncoder,
    CoarseColumn,
    FrameEncoder,
    HighCardinalityEncoder,
    NumberEncoder,
    Pair,
    TableEncoder,
    TimeEncoder,
)
from dask_dml._data.encoding.high_cardinality import MAX_EXPORTED_CATEGORIES, PackedNames
from dask_dml._data.encoding.schema import ColumnSchema
from dask_dml._data.encoding.stored_encoding import make_encoder
from dask_dml._data.inputs.raw_input import get_raw_columns
from dask_dml._data.values import dates
from dask_dml._data.values.category_names import plain_name
from dask_dml._data.values.dtypes import R_MISSING_INTEGER
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.parse_text import DURATION, ISO
from dask_dml._math.matrix.categorical import NO_CATEGORY
from dask_dml._tools.export.expressions import (
    Expression,
    absolute,
    asinh,
    clip,
    constant,
    equals,
    fill,
    finite,
    float32,
    floor,
    has_zone,
    if_equal,
    if_less,
    if_missing,
    lookup,
    step_function,
)
from dask_dml._tools.export.features import (
    UNSEEN,
    CannotExportError,
    Categorical,
    Feature,
    StepFeatures,
    as_number,
    map_categories,
)
from dask_dml._tools.export.spellings import list_spellings
from dask_dml._utils.objects import index_by_value
from dask_dml.ensemble._base import TreeEstimator
from dask_dml.preprocessing import TableVectorizer

# An exported model knows the UTC offsets of a time zone between these dates.
_ZONE_RANGE = "1900-01-01", "2100-01-01"
_DAY_S = 86_400
_DAY_US = 86_400e6
_HOUR_US = 3_600e6
_BYTES = re.compile("b'.*'|b\".*\"")
_TEXT_TYPES = ("text", "mixed")
# The number of days from 1 March of the year 0 to 1 January 1970.
_EPOCH_DAYS = 719_468
# The calendar repeats after 400 years. From March on, the lengths of the months repeat after 5.
_400_YEARS_DAYS = 146_097
_4_YEARS_DAYS = 1_461
_5_MONTHS_DAYS = 153


class _EncodedColumn(NamedTuple):
    numbers: list[Expression]
    codes: list[Expression]


class _Date(NamedTuple):
    year: Expression
    month: Expression
    day: Expression


def translate_vectorizer(vectorizer: TableVectorizer, features: StepFeatures) -> StepFeatures:
    """Return the output of a fitted `TableVectorizer`."""
    column_names = (choice.column for choice in vectorizer._choices)
    columns = dict(zip(column_names, features.columns, strict=True))
    schema = vectorizer._schema
    table_encoder = vectorizer._encoder
    category_names = {choice.column: choice.parts[-1].table_names for choice in vectorizer._choices}
    for encoder in table_encoder.encoders:
        if isinstance(encoder, encoders.WordMeansEncoder):
            raise CannotExportError(
                f"column {encoder.column!r} has the target means of its words, which only Python "
                "can look up: fit TableVectorizer(text='drop'), without the kind 'words' in "
                "encodings, or use --text drop"
            )
    times = {
        name: _read_time(encoder, columns[name], schema[name])
        for name, encoder in table_encoder.times.items()
    }

    numbers: list[Expression] = []
    codes: list[Expression] = []
    for encoder in table_encoder.encoders:
        name = encoder.column
        if isinstance(encoder, NumberEncoder):
            encoded = _encode_number(encoder, _read_number(encoder, columns[name], schema[name]))
        elif isinstance(encoder, CategoryEncoder):
            _refuse_bytes(name, encoder.categories, schema[name])
            encoded = _EncodedColumn(numbers=[], codes=[_encode_category(encoder, columns[name])])
        elif isinstance(encoder, HighCardinalityEncoder):
            first = table_encoder.columns[name]
            if isinstance(first, NumberEncoder):
                x = _read_number(first, columns[name], schema[name])
                encoded = _encode_numbered_id(encoder, category_names[name], x)
            else:
                encoded = _encode_high_cardinality(
                    encoder, category_names[name], columns[name], schema[name]
                )
        elif isinstance(encoder, TimeEncoder):
            encoded = _encode_time(encoder, times[name])
            if interval := encoder.interval:
                days = times[name] / _DAY_US - times[interval.start] / _DAY_US
                encoded.numbers.append(fill((days - interval.center) / interval.scale, 0.0))
        elif isinstance(encoder, encoders.VectorEncoder):
            raise CannotExportError(
                f"column {name!r} holds {encoder.expected}, and an export takes single values: "
                "give each number a column of its own, or leave that column out"
            )
        else:
            raise CannotExportError(
                f"the words of column {name!r} are hashed, which only Python can do: fit "
                "TableVectorizer(text='drop'), or leave that column out"
            )
        numbers += map(float32, encoded.numbers)
        codes += encoded.codes
    if table_encoder.holdout:
        numbers.append(constant(0.0))  # Our trees never split on it.
    codes += [_encode_pair(pair, codes) for pair in table_encoder.pairs]
    return StepFeatures(
        features.table, [*numbers, *_expand_codes(table_encoder, codes)], is_float32=True
    )


def translate_raw_columns(step: BaseEstimator, features: StepFeatures) -> StepFeatures:
    """Encode the input of a step that was fitted on a store, as `ingest` does."""
    raw = get_raw_columns(step)
    if raw is None or not (raw.encoded or raw.dtype == "float32"):
        return features
    table = make_encoder(raw, FrameEncoder if isinstance(step, TreeEstimator) else TableEncoder)
    is_float32 = raw.dtype == "float32"
    numbers = []
    codes = []
    for encoder, column in zip(table.encoders, features.columns, strict=True):
        if not isinstance(encoder, CategoryEncoder):
            numbers.append(float32(as_number(column)) if is_float32 else as_number(column))
        elif encoder.is_dense:
            code = _encode_category(encoder, column)
            one_hot = [equals(code, k) for k in range(len(encoder.categories))]
            if raw.has_nan_blanks:
                one_hot = [if_equal(code, NAN_CODE, np.nan, each) for each in one_hot]
            numbers += one_hot
        else:
            codes.append(_encode_category(encoder, column))
    return StepFeatures(features.table, [*numbers, *_expand_codes(table, codes)], is_float32)


def _expand_codes(table: TableEncoder, codes: Sequence[Expression]) -> list[Feature]:
    """Turn each column of codes into a pandas categorical, or into one-hot features."""
    if isinstance(table, FrameEncoder):
        return [
            Categorical(code, dtype.categories.tolist())
            for code, dtype in zip(codes, table._types, strict=True)
        ]
    one_hot: list[Feature] = []
    for code, size in zip(codes, table.sizes, strict=True):
        one_hot += [equals(code, k) for k in range(size)]
    return one_hot


def _refuse_bytes(column: str, categories: Sequence[str], schema: ColumnSchema) -> None:
    if schema.type != "text" and categories and all(map(_BYTES.fullmatch, categories)):
        raise CannotExportError(
            f"column {column!r} holds bytes, which other programs would spell differently: "
            "convert it to text, and fit again"
        )


def _encode_category(encoder: CategoryEncoder, feature: Feature) -> Expression:
    spellings = list_spellings(encoder._codes_by_spelling)
    return map_categories(feature, spellings, encoder.read)


def _encode_high_cardinality(
    encoder: HighCardinalityEncoder,
    packed: PackedNames | None,
    feature: Feature,
    schema: ColumnSchema,
) -> _EncodedColumn:
    """Look up a column's categories in the encoder's table of numeric features.

    ``packed`` has the categories' names, or is None if there were too many to keep.
    """
    table = encoder.table
    if packed is None:
        raise CannotExportError(
            f"column {encoder.column!r} has a {encoder.kind} for {len(table.keys):,} categories, "
            f"and a table of more than {MAX_EXPORTED_CATEGORIES:,} is too large to export: leave "
            "that column out, or serve the model with dask_dml.save and dask_dml.load_model"
        )
    names = packed.unpack()
    _refuse_bytes(encoder.column, names, schema)
    spellings = list_spellings(dict.fromkeys([*names, *map(plain_name, names)]))
    numbers = [
        map_categories(feature, spellings, partial(_get_values, table, j))
        for j in range(len(table.features))
    ]
    codes = [_encode_category(encoder.frequent, feature)] if encoder.frequent else []
    return _EncodedColumn(numbers, codes)


def _encode_numbered_id(
    encoder: HighCardinalityEncoder, packed: PackedNames | None, x: Expression
) -> _EncodedColumn:
    """Look up the target means of a column that is also read as a number."""
    names = [] if packed is None else packed.unpack()
    ids = list(map(float, names))
    if packed is None or max(map(abs, ids), default=0.0) >= 2**53:
        raise CannotExportError(
            f"column {encoder.column!r} has target means for its ids, and an export can look up at "
            f"most {MAX_EXPORTED_CATEGORIES:,} numbers, all below 2**53: fit "
            f"TableVectorizer(encodings={{{encoder.column!r}: 'number'}})"
        )
    numbers = []
    for j in range(len(encoder.numbers)):
        *means, other, missing = _get_values(encoder.table, j, [*names, UNSEEN, None])
        numbers.append(lookup(x, dict(zip(ids, means, strict=True)), other, missing))
    return _EncodedColumn(numbers, codes=[])


def _get_values(table: CategoryTable, feature_index: int, categories: list[Any]) -> list[float]:
    positions = table.locate_rows(FactorizedColumn.of(pd.Series(categories, dtype=object)))
    values = table.values[0]  # Only the table for the training rows has more than this one fold.
    return [float(value) for value in values[positions, feature_index]]


def _encode_pair(pair: Pair, codes: Sequence[Expression]) -> Expression:
    """Return the code of two columns' combined categories, given the ``codes`` of all columns."""
    first = _coarsen(pair.first, codes)
    second = _coarsen(pair.second, codes)
    n_second_codes = len(pair.second.names) + 1  # One code is for all other values.
    cell = first * n_second_codes + second
    return _locate(cell, pair.cells)


def _coarsen(side: CoarseColumn, codes: Sequence[Expression]) -> Expression:
    """Map the codes of one column of a pair to the coarser codes that the pair uses."""
    coarse_codes = dict(enumerate(side.coarse_codes))
    fallback = side.coarse_codes[-1]  # The last entry is for rows with `NO_CATEGORY`.
    return lookup(codes[side.column], coarse_codes, other=fallback, missing=fallback)


def _locate(x: Expression, values: Sequence[float]) -> Expression:
    """Return the index of x in ``values``, or `NO_CATEGORY`."""
    return lookup(x, index_by_value(values), other=NO_CATEGORY, missing=NO_CATEGORY)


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
    # R marks a missing integer with a special value. Float columns may have it too, since integers
    # become floats if any is missing.
    if schema.type in ("integer", "float"):
        return if_equal(x, R_MISSING_INTEGER, then=math.nan, otherwise=x)
    return x


def _encode_number(encoder: NumberEncoder, x: Expression) -> _EncodedColumn:
    if encoder.is_plain:
        return _EncodedColumn(numbers=[x - encoder.offset if encoder.offset else x], codes=[])
    x = finite(x)
    if encoder.bounds:
        x = clip(x, *encoder.bounds)
    standardized = (x - encoder.center) / encoder.scale
    if encoder.logarithm or encoder.categories:
        standardized = clip(standardized, -encoders.CLIP_STDS, encoders.CLIP_STDS)
    numbers = [standardized]
    if log := encoder.logarithm:
        numbers.append((asinh((x - log.origin) / log.spread) - log.center) / log.scale)
    codes = [_compute_number_code(encoder, x)] if encoder.groups else []
    return _EncodedColumn([fill(number, 0.0) for number in numbers], codes)


def _compute_number_code(encoder: NumberEncoder, x: Expression) -> Expression:
    """Return the code of a number's bin or category, as `NumberEncoder._write_codes` does."""
    # If the fit saw missing values, they have the last code.
    missing_code = len(encoder.groups[0]) - 1 if encoder.has_missing else NO_CATEGORY
    if encoder.edges:
        edges = np.array(encoder.edges, np.float32).tolist()
        return fill(step_function(float32(x), edges, range(len(edges) + 1)), missing_code)
    if encoder.form == DURATION:  # Programs round a fraction of a second in different ways.
        by_microseconds = {
            math.floor(seconds * 1e6 + 0.5): code for code, seconds in enumerate(encoder.categories)
        }
        return lookup(_round_to_microseconds(x), by_microseconds, NO_CATEGORY, missing_code)
    values, codes = encoder._codes
    by_value = dict(zip(values.tolist(), codes.tolist(), strict=True))
    return lookup(x, by_value, NO_CATEGORY, missing_code)


def _round_to_microseconds(seconds: Expression) -> Expression:
    return floor(seconds * 1e6 + 0.5)


# -- times ----------------------------------------------------------------------------------------


def _read_time(encoder: TimeEncoder, feature: Feature, schema: ColumnSchema) -> Expression:
    """Return the local time, in whole microseconds since 1970."""
    if schema.type in _TEXT_TYPES and encoder.form != ISO:
        raise CannotExportError(
            f"column {encoder.column!r} holds {encoder.expected} as text, which other programs "
            f"would parse differently: convert it with pandas.to_datetime(..., format="
            f"{'mixed' if '%b' in encoder.form else encoder.form!r}) and fit again"
        )
    seconds = as_number(feature, "instant" if encoder.zone or schema.has_offset else "time")
    microseconds = _round_to_microseconds(seconds)
    if encoder.zone is None:
        return microseconds
    # Add the UTC offset at that time. `has_zone` is 0 for times that are local already, else 1.
    changes_s, offsets_s = _list_offsets(encoder.zone)
    offset_s = step_function(seconds, changes_s, offsets_s)
    return microseconds + offset_s * has_zone(seconds) * 1e6


def _list_offsets(zone: str) -> tuple[list[float], list[float]]:
    """Return the instants at which a zone's UTC offset changes, and all its offsets, in seconds."""

    def get_offsets(seconds: NDArray[np.int64]) -> NDArray[np.int64]:
        instants = pd.DatetimeIndex(seconds.astype("M8[s]"), tz="UTC")
        local_times = instants.tz_convert(zone).tz_localize(None).to_numpy()
        return np.asarray(local_times, np.int64) - seconds

    # Find the days on which the offset changes, and then bisect each down to the second.
    midnights = np.arange(*_ZONE_RANGE, dtype="M8[D]").astype(np.int64) * _DAY_S
    offsets = get_offsets(midnights)
    changes = np.flatnonzero(np.diff(offsets))
    before = midnights[changes]
    after = midnights[changes + 1]
    while (after - before > 1).any():
        middle = (before + after) // 2
        is_before = get_offsets(middle) == offsets[changes]
        before = np.where(is_before, middle, before)
        after = np.where(is_before, after, middle)
    first_days = [0, *(changes + 1)]  # of each stretch with a constant offset
    return after.tolist(), offsets[first_days].tolist()


def _split_date(days: Expression) -> _Date:
    """Return the year, month and day of the month (Neri and Schneider, 2023).

    The calculation uses years that start in March, so that a leap day is the last of its year.
    Counting in quarters and fifths of a day makes the mean length of a century, a year and a month
    a whole number.
    """
    quarters = (floor(days) + _EPOCH_DAYS) * 4 + 3
    century = quarters // _400_YEARS_DAYS
    day_of_century = quarters % _400_YEARS_DAYS // 4

    quarters_of_century = day_of_century * 4 + 3
    year_of_century = quarters_of_century // _4_YEARS_DAYS
    day_of_year = quarters_of_century % _4_YEARS_DAYS // 4

    fifths = day_of_year * 5 + 2
    months_after_march = fifths // _5_MONTHS_DAYS
    return _Date(
        # January and February belong to the next calendar year.
        year=century * 100 + year_of_century + months_after_march // 10,
        month=(months_after_march + 2) % 12 + 1,
        day=fifths % _5_MONTHS_DAYS // 5 + 1,
    )


def _join_date(year: Expression, month: Expression, day: Expression) -> Expression:
    """Return a date as days since 1970. 29 February of an ordinary year counts as 1 March."""
    months_after_march = (month + 9) % 12
    # In years that start in March, January and February belong to the previous one.
    march_year = year - months_after_march // 10
    leap_days = march_year // 4 - march_year // 100 + march_year // 400
    days_before_month = (months_after_march * _5_MONTHS_DAYS + 2) // 5
    return march_year * 365 + leap_days + days_before_month + day - (_EPOCH_DAYS + 1)


def _map_into_period(period: dates.TrainingPeriod, days: Expression, date: _Date) -> Expression:
    """Map each time to a comparable one in the training period; see `period.counterparts`.

    Times up to `period.margin` days outside are clipped. Those further out move by whole years, or
    become missing if the period is shorter than a year. With a short trend, all are clipped.
    """
    nearest = clip(days, period.first, period.last)
    if period.has_short_trend:
        return nearest
    distance = absolute(days - nearest)
    if not period.repeats("month"):
        return if_less(period.margin, distance, then=math.nan, otherwise=nearest)
    moved_year = _move_year(date.year, days, nearest, distance)
    time_of_day = days % 1.0
    moved = clip(
        _join_date(moved_year, date.month, date.day) + time_of_day, period.first, period.last
    )
    return if_less(period.margin, distance, then=moved, otherwise=nearest)


def _move_year(
    year: Expression, days: Expression, nearest: Expression, distance: Expression
) -> Expression:
    """Move the ``year`` of ``days`` toward ``nearest``, by their ``distance`` in whole years."""
    # The number is rounded up, to at least 1. Expressions have no ceil, but -ceil(x) is floor(-x).
    minus_distance_years = (distance - dates.LEAP_SHIFT_DAYS) / -dates.YEAR_DAYS
    minus_n_years = clip(floor(minus_distance_years), -math.inf, -1.0)
    later_year = year - minus_n_years
    earlier_year = year + minus_n_years
    return if_less(days, nearest, then=later_year, otherwise=earlier_year)


def _encode_time(encoder: TimeEncoder, microseconds: Expression) -> _EncodedColumn:
    days = microseconds / _DAY_US
    date = _split_date(days)
    part_values = {
        "year": date.year,
        "month": date.month,
        "weekday": (floor(days) + 3) % 7,  # day 0 was a Thursday
        "hour": microseconds // _HOUR_US % 24,
        dates.DAY_OF_MONTH: date.day,
    }
    if encoder.is_plain:
        numbers = [part_values[part] for part in encoder.parts]
        if encoder.counts_days:
            numbers.append(days - encoder.center)
        return _EncodedColumn(numbers, codes=[])

    # A time outside the training period is replaced by a comparable one inside it.
    training = encoder.training
    days_in_period = days if training is None else _map_into_period(training, days, date)
    numbers = []
    for slope in encoder.slopes:
        slope_days = days_in_period if slope == dates.DAYS else days
        numbers.append(fill(_compute_slope(encoder, slope, slope_days, date), 0.0))
    codes = _encode_parts(encoder, part_values, days_in_period)
    if encoder.periods:
        first_day = int(np.datetime64(encoder.first, "D").astype(int))
        period_days = encoder.periods[1]  # The first period starts at 0.
        period_index = (days_in_period - first_day) // period_days
        codes.append(_locate(period_index, range(len(encoder.periods))))
    if encoder.has_missing:
        # The missing indicator is a group with one category, whose code is 0.
        codes.append(if_missing(days, then=0.0, otherwise=NO_CATEGORY))
    return _EncodedColumn(numbers, codes)


def _compute_slope(encoder: TimeEncoder, slope: str, days: Expression, date: _Date) -> Expression:
    """Return one numeric calendar feature, as `TimeEncoder._compute_slope` does.

    ``slope`` names the feature, and ``days`` counts from 1970. The trends replace a time by the
    middle of its month or year, hence the 0.5.
    """
    if slope == dates.DAYS:
        return (days - encoder.center) / encoder.scale
    if slope == dates.STEADY_TREND:
        assert encoder.training is not None
        trend_days = clip(days, *encoder.training.horizon)
        if encoder.training.repeats(dates.DAY_OF_MONTH):
            year, month, _ = _split_date(trend_days)
            trend_days = ((year - 1970) * 12 + month - 0.5) * dates.MONTH_DAYS
        return (trend_days - encoder.center) * (encoders.TREND_DEVIATION / encoder.scale)
    if slope == dates.TREND:
        centered_years = date.year + 0.5 - 1970 - encoder.center / dates.YEAR_DAYS
        return centered_years * (encoders.TREND_DEVIATION * dates.YEAR_DAYS / encoder.scale)
    # The remaining feature is the day of the month.
    return (date.day - encoders.MEAN_DAY) / encoders.DAY_DEVIATION


def _encode_parts(
    encoder: TimeEncoder, part_values: dict[str, Expression], days_in_period: Expression
) -> list[Expression]:
    """Return the code of each date part, such as the month, as `TimeEncoder._write_parts` does.

    ``days_in_period`` has each time mapped into the training period. Where that is missing, only
    the parts that can be extrapolated get a code.
    """
    training = encoder.training
    extrapolated_parts = (
        encoder.parts if training is None else training.choose_cycles(encoder.parts)
    )
    has_short_trend = training is not None and training.has_short_trend
    codes = []
    for part, training_values in encoder.parts.items():
        if part == "year":
            value = _split_date(days_in_period).year
        elif part == "month" and has_short_trend:
            value = _split_date(days_in_period).month
        else:
            value = part_values[part]
        if part not in extrapolated_parts:
            value = if_missing(days_in_period, then=math.nan, otherwise=value)
        codes.append(_locate(value, training_values))
    return codes
