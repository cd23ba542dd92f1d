"""Validate new data against the schema of the training data.

A batch consists of all rows passed to one call. Each partition is inspected while it is encoded,
but the findings are evaluated together, since a column may well be empty in a single partition of
sorted data.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from numbers import Real
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import numpy as np

from dask_dml._data.encoding.encoders import (
    Encoder,
    NumberEncoder,
    RowMask,
    TableEncoder,
    TimeEncoder,
)
from dask_dml._data.encoding.schema import (
    ColumnSchema,
    has_bare_numbers,
    may_be_time,
    pick_representatives,
)
from dask_dml._data.values import dates, parse_text
from dask_dml._data.values.dtypes import NEARLY_ALL, Column, is_missing_value
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.notation import Notation
from dask_dml._data.values.parse_text import MISSING_MARKS
from dask_dml._data.values.parse_warnings import (
    MIN_NAMED_ROWS,
    describe_columns,
    describe_unparsed,
)
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.objects import shorten_text
from dask_dml.errors import DataError

if TYPE_CHECKING:
    pass

# A column that has no usable value in a whole batch is reported, unless this could happen by chance
# with a probability above `_UNLIKELY`. The probability is computed from the frequencies of missing
# values and rare categories in the training data. Frequencies below `_RAREST` are raised to
# `_RAREST`, so a batch of fewer than five rows is never reported.
_UNLIKELY = 1e-3
_RAREST = 0.25
# Each partition reports at most this many distinct invalid values per column.
_MAX_VALUES = 1_000
_MARKS = {".": "a decimal point", ",": "a decimal comma"}
_NEW_TIME_ZONE = (
    "times with a time zone are converted to UTC, but those in training had none: give local times "
    "without an offset"
)
_POINTS_IN_INTEGERS = (
    "training had whole numbers, so the point in values like 1.234 may separate thousands: use "
    "read_frame(..., decimal=',') if it does, and otherwise decimal='.'"
)
# The number of rows of a partition, and the fields of a `_ColumnFinding` for some of its columns.
Inspected: TypeAlias = tuple[int, Mapping[str, Any]]


class _ColumnFinding(NamedTuple):
    """The problems that were found in one column of one partition.

    - ``n_unusable``: the number of rows without a usable value, including blanks.
    - ``n_odd``: the number of rows with an unparsable value or an unseen category.
    - ``values``: the counts of the most frequent values in those ``n_odd`` rows.
    - ``expected``: a description of valid input for use in messages, such as "numbers like 4.50".
    - ``hint``: a message that the unit or time zone has changed since training, or "" if not.
    - ``caveat``: a warning about valid values, which never becomes an error, or "".
    """

    n_rows: int
    n_unusable: int
    n_odd: int
    values: Mapping[str, int]
    expected: str
    hint: str
    caveat: str


@dataclass(frozen=True)
class BatchCheck:
    """Validates new data against the schema of the training data.

    - ``on_mismatch``: which mismatches raise DataError; see `TableVectorizer`. The others warn.
    - ``is_partial``: whether the rows are only a part of a batch, so that it means nothing if a
      column is unusable in all of them.
    - ``misread``: messages about the columns whose mismatch is known before any row is read, such
      as a different decimal separator; see `reconcile`.
    """

    schema: Mapping[str, ColumnSchema]
    on_mismatch: Literal["auto", "raise", "warn"]
    is_partial: bool = False
    remedy: str = "Correct it, fit again, or accept it with TableVectorizer(on_mismatch='warn')"
    misread: Mapping[str, str] = field(default_factory=dict)

    def inspect(
        self, findings: dict[str, Any], encoder: Encoder, values: Column, unusable: RowMask
    ) -> None:
        """Record the anomalies of one column of a partition in ``findings``.

        ``unusable`` marks the rows that the encoder could not use, such as unparsable numbers or
        unseen categories.
        """
        n_unusable = int(np.count_nonzero(unusable))
        is_all_unusable = n_unusable > 0 and n_unusable == len(unusable)
        # A few unseen categories are normal, but unparsable numbers or times are not. Only the
        # encoders of numbers and times describe what is `expected`.
        reports_values = is_all_unusable or (n_unusable and encoder.expected)
        odd_counts, n_rare = _count_values(values, unusable) if reports_values else (Counter(), 0)
        schema = self.schema[encoder.column]
        hint = _describe_unit_change(encoder, schema, values)
        if odd_counts and isinstance(encoder, TimeEncoder):
            hint = hint or _describe_swapped_dates(encoder, values, unusable)
        caveat = (
            _describe_utc(schema, values)
            or _describe_far_times(encoder, values)
            or _describe_later_ids(schema, values)
        )
        if n_unusable or hint or caveat:
            finding = _ColumnFinding(
                n_rows=len(unusable),
                n_unusable=n_unusable,
                n_odd=odd_counts.total() + n_rare,
                values=dict(odd_counts.most_common(_MAX_VALUES)),
                expected=encoder.expected,
                hint=hint,
                caveat=caveat,
            )
            findings[encoder.column] = tuple(finding)  # workers send only built-in types

    def judge(self, parts: Sequence[Inspected]) -> dict[str, str]:
        """Combine the results of `inspect` into one message for each column that has a mismatch.

        Raises DataError instead if ``on_mismatch`` says so. Caveats never do, nor do stray
        unparsable values in a column that had some in training too.
        """
        n_rows = sum(n for n, _ in parts)
        is_strict = self.on_mismatch == "raise"
        # Whoever sends a few rows, or has asked for errors, needs the value to correct it.
        min_named_rows = 1 if is_strict or n_rows < MIN_NAMED_ROWS else MIN_NAMED_ROWS
        messages = dict(self.misread)
        is_error = bool(self.misread)
        for name, findings in _group_by_column(parts).items():
            schema = self.schema[name]
            is_lost = (
                not self.is_partial and _estimate_chance(findings, n_rows, schema) <= _UNLIKELY
            )
            values_message = _describe_unparsed_values(findings, n_rows, min_named_rows)
            is_newly_unparsed = values_message and not schema.has_unread
            if is_lost and not values_message:
                values_message = _describe_unusable(findings, n_rows, schema, min_named_rows)
            # `max` picks a non-empty message, and the same one for any order of the partitions.
            hint = max(finding.hint for finding in findings)
            caveat = max(finding.caveat for finding in findings)
            is_refused = is_lost and (is_strict or not _is_usually_blank(findings, schema))
            if hint or is_refused or (is_strict and is_newly_unparsed):
                is_error = True
            problems = [self.misread.get(name), hint, values_message, caveat]
            if message := "; ".join(filter(None, problems)):
                messages[name] = message
        if is_error and self.on_mismatch != "warn":
            title = f"X does not match the training data. {self.remedy}."
            raise DataError(describe_columns(messages, title))
        return messages

    def is_suspect(self, parts: Sequence[Inspected]) -> bool:
        """Whether a batch that has these rows among others may have an unusable column."""
        n_rows = sum(n for n, _ in parts)
        for name, findings in _group_by_column(parts).items():
            if _is_usually_blank(findings, self.schema[name]):
                continue
            is_part_unparsed = any(
                each.expected and 2 * each.n_odd > each.n_rows for each in findings
            )
            if is_part_unparsed or _estimate_chance(findings, n_rows, self.schema[name]) < 1.0:
                return True
        return not n_rows


def is_partial(step: object) -> bool:
    """Whether a fitted step sees only a partition, or a fold, which may hold out whole groups."""
    from dask_dml._utils.compat.sklearn import is_cross_validating  # Workers do without its 70 MB.

    return "_sees_parts" in vars(step) or is_cross_validating()


def _group_by_column(parts: Sequence[Inspected]) -> dict[str, list[_ColumnFinding]]:
    """Collect each column's findings from the (number of rows, findings) of the partitions."""
    by_column: dict[str, list[_ColumnFinding]] = {}
    for _, findings in parts:
        for name, fields in findings.items():
            by_column.setdefault(name, []).append(_ColumnFinding(*fields))
    return by_column


def _count_values(values: Column, unusable: RowMask) -> tuple[Counter[str], int]:
    """Count the distinct values in the ``unusable`` rows, excluding missing-value markers.

    Of many strings, only the most frequent are listed. The rows of the others are returned too.
    """
    rows = np.flatnonzero(unusable)
    n_rare = 0
    counted: Iterable[tuple[object, int]]
    if isinstance(values, list):
        counted = ((values[row], 1) for row in rows)
    elif values.dtype == "str":
        column = FactorizedColumn.of(values.iloc[rows])
        frequent = np.sort(locate_largest(column.counts, _MAX_VALUES + len(MISSING_MARKS)))
        counts = column.counts[frequent]
        counted = zip(column.names.take(frequent).to_pylist(), counts.tolist(), strict=True)
        n_rare = int(column.counts.sum() - counts.sum())
    else:
        counted = ((value, 1) for value in values.iloc[rows].dropna().tolist())
    odd_counts = Counter[str]()
    for value, n_rows in counted:
        if not (is_missing_value(value) or str(value).strip() in MISSING_MARKS):
            odd_counts[repr(value) if isinstance(value, str) else f"{value!s:.80}"] += n_rows
    return odd_counts, n_rare


def _most_frequent(findings: Sequence[_ColumnFinding], min_rows: int) -> tuple[str, int]:
    """Return the most frequent invalid value and the number of distinct invalid values.

    The value is "" if fewer than ``min_rows`` rows have it. The number is 0 if there were too many
    distinct values to count.
    """
    counts: Counter[str] = Counter()
    for finding in findings:
        counts.update(finding.values)
    is_complete = max(len(finding.values) for finding in findings) < _MAX_VALUES
    most_frequent = max(counts, key=lambda value: (counts[value], value))
    example = most_frequent if counts[most_frequent] >= min_rows else ""
    return example, len(counts) if is_complete else 0


def _describe_unparsed_values(
    findings: Sequence[_ColumnFinding], n_rows: int, min_named_rows: int
) -> str:
    """Return a message about a column's unparsable numbers or times, or "" if it has none."""
    n_unparsed = sum(finding.n_odd for finding in findings)
    expected = findings[0].expected  # such as "numbers like 4.50"; empty for categories
    if not (n_unparsed and expected):
        return ""
    example, n_values = _most_frequent(findings, min_named_rows)
    return f"{describe_unparsed(n_unparsed, n_rows, n_values, example)}; give {expected}"


def _is_usually_blank(findings: Sequence[_ColumnFinding], schema: ColumnSchema) -> bool:
    """Whether a column's only unusable values are blanks, which most training rows had too."""
    return schema.missing > 0.5 and not any(finding.n_odd for finding in findings)


def _estimate_chance(
    findings: Sequence[_ColumnFinding], n_rows: int, schema: ColumnSchema
) -> float:
    """Return how likely a column is as unusable as this in rows like those of training.

    That is 1 unless no row is usable, or most values cannot be parsed. The floor on the frequencies
    keeps a batch of very few rows from being reported.
    """
    n_usable = n_rows - sum(finding.n_unusable for finding in findings)
    n_odd = sum(finding.n_odd for finding in findings)
    is_categorical = not findings[0].expected  # Only numbers and times have an expected format.
    were_many_unparsed = schema.has_unread and schema.missing > _RAREST
    is_mostly_unparsed = not is_categorical and n_odd > n_usable and not were_many_unparsed
    chance_of_unparsed = _RAREST**n_odd if is_mostly_unparsed else 1.0
    if n_usable:
        return chance_of_unparsed
    n_unseen = n_odd if is_categorical else 0
    chance = max(schema.missing, _RAREST) ** (n_rows - n_unseen)
    if n_unseen:
        # If nearly all training rows were rare or missing, any mix of the two is plausible.
        chance_of_any_mix = min(schema.missing + schema.rare, 1.0) ** n_rows
        chance = max(chance * max(schema.rare, _RAREST) ** n_unseen, chance_of_any_mix)
    return min(chance, chance_of_unparsed)


def _describe_unusable(
    findings: Sequence[_ColumnFinding], n_rows: int, schema: ColumnSchema, min_named_rows: int
) -> str:
    """Describe a column that has only blanks and unseen categories."""
    if not any(finding.n_odd for finding in findings):
        percent = math.ceil(100 * (1 - schema.missing))
        return f"empty in all {n_rows:,} rows, but {percent} % of the training rows had a value"
    example, _ = _most_frequent(findings, min_named_rows)
    such_as = f", such as {shorten_text(example)}," if example else ""
    return f"only unseen categories{such_as} in {n_rows:,} rows; write them as in the training data"


def _describe_swapped_dates(encoder: TimeEncoder, values: Column, unusable: RowMask) -> str:
    """Return a message if too many dates for typos fit only the other order of day and month."""
    swapped = replace(encoder, form=parse_text.swap_day_and_month(encoder.form))
    if swapped == encoder:
        return ""
    n_swapped = np.count_nonzero(unusable & ~np.isnat(swapped.read(values)))
    if n_swapped <= max((1.0 - NEARLY_ALL) * len(unusable), 1):
        return ""
    return f"dates like {swapped.form}, but training had {encoder.form}: write them in that order"


def _describe_far_times(encoder: Encoder, values: Column) -> str:
    """Return a warning about times too far out to extrapolate the trend to, and otherwise ""."""
    if not (isinstance(encoder, TimeEncoder) and dates.STEADY_TREND in encoder.slopes):
        return ""
    assert encoder.training is not None
    horizon = np.floor(encoder.training.horizon)
    first_day, last_day = horizon
    days = np.floor(dates.as_days(encoder.read(values)))
    if not np.any((days < first_day) | (days > last_day)):
        return ""
    start, end = horizon.astype("M8[D]")
    return (
        f"the target's trend is extrapolated only from {start} to {end}, so predictions for other "
        "dates may be far off: fit again on a longer or more recent period"
    )


def _describe_later_ids(schema: ColumnSchema, values: Column) -> str:
    """Return a warning if numbered ids seem to count time, and otherwise ""."""
    if schema.largest_id is None or _RAREST ** len(values) > _UNLIKELY:
        return ""
    numbers = read_floats(values)
    # A split by time may leave its last day on both sides.
    if np.any(numbers < schema.largest_id) or not np.any(numbers > schema.largest_id):
        return ""
    return (
        "its values act as ids, but these all follow those of training, so they have no target "
        "means. If they count time, fit again with the kind 'number' in encodings"
    )


def _describe_unit_change(encoder: Encoder, schema: ColumnSchema, values: Column) -> str:
    """Return a message if a column's unit or time zone may differ from training.

    Examples are durations instead of plain numbers, and times that have gained or lost a UTC
    offset. Returns "" if there is no such difference.
    """
    if schema.has_exact_ids and _has_rounded_integers(values):
        return "ids are too long for floats, which have rounded them: give integers or text"
    if isinstance(encoder, NumberEncoder) and schema.is_duration is not None:
        if schema.is_duration and _has_numbers(values):
            return "numbers count as seconds, but training had durations: use pandas.to_timedelta"
        if not schema.is_duration and _has_durations(values):
            return f"durations count as seconds, but training had {encoder.expected}: convert them"
    elif schema.has_offset is not None:
        times = pick_representatives(values, include_patterns=True)
        if schema.has_offset and any(map(_is_text_without_offset, times)):
            return "times without an offset count as UTC, but those in training had one: add it"
        zoned = [time for time in times if _has_time_zone(time) and not _is_in_utc(time)]
        if zoned and not schema.has_offset:
            return _NEW_TIME_ZONE
    return ""


def _has_rounded_integers(values: Column) -> bool:
    floats = (
        value for value in pick_representatives(values) if isinstance(value, float | np.floating)
    )
    if next(floats, None) is None:
        return False
    dtype = np.float32 if getattr(values, "dtype", None) == np.float32 else np.float64
    sizes = np.abs(read_floats(values))
    return bool(np.any(sizes[np.isfinite(sizes)] > 2 / np.finfo(dtype).eps))


def _has_time_zone(value: object) -> bool:
    if isinstance(value, str):
        return parse_text.has_offset(value)
    return bool(getattr(value, "tzinfo", None))


def _is_in_utc(value: object) -> bool:
    return str(getattr(value, "tzinfo", None)) == "UTC"


def _describe_utc(schema: ColumnSchema, values: Column) -> str:
    """Return a warning if times are in UTC, which is what training's may have meant, or else ""."""
    if schema.has_offset is not False or not any(map(_is_in_utc, pick_representatives(values))):
        return ""
    return "times in UTC count as they are, so those of training must have been in UTC too"


def _is_text_without_offset(value: object) -> bool:
    return isinstance(value, str) and not parse_text.has_offset(value) and may_be_time(value)


def _has_durations(values: Column) -> bool:
    if _are_plain_numbers(values):
        return False
    return any(
        isinstance(value, timedelta | np.timedelta64) for value in pick_representatives(values)
    )


def _has_numbers(values: Column) -> bool:
    # NumPy registers its durations as real numbers.
    types = {type(value) for value in pick_representatives(values)} - {np.timedelta64}
    return any(issubclass(kind, Real) for kind in types) or has_bare_numbers(values)


def _are_plain_numbers(values: Column) -> bool:
    if isinstance(values, list):
        return set(map(type, values)) <= {float, int, bool}
    return bool(values.dtype.kind in "biuf")


def reconcile(
    table: Any, notations: Mapping[str, Notation], encoder: TableEncoder, check: BatchCheck
) -> tuple[Any, BatchCheck]:
    """Correct the columns that `read_frame` parsed in a different format than in training.

    Numbers are rescaled if the reader guessed another decimal separator, and times that had a UTC
    offset get their zone back. Returns the corrected table and a copy of ``check``. The copy's
    ``misread`` field has a message for each column that cannot be corrected.
    """
    corrected = {}
    misread = {}
    for column_encoder in encoder.encoders:
        name = column_encoder.column
        notation = notations.get(name, Notation())
        if notation == Notation() or name not in table.columns:
            continue
        dtype = table[name].dtype
        if isinstance(column_encoder, TimeEncoder) and notation.has_offset:
            if isinstance(dtype, np.dtype) and dtype.kind == "M":
                # The reader converted these times to UTC, and then dropped the zone.
                corrected[name] = table[name].dt.tz_localize("UTC")
            if check.schema[name].has_offset is False:
                misread[name] = _NEW_TIME_ZONE
        elif isinstance(column_encoder, NumberEncoder) and dtype.kind in "iuf":
            training_mark = column_encoder.form.decimal
            are_marks_swapped = {training_mark, notation.decimal} == {".", ","}
            had_integers = not training_mark and check.schema[name].type == "integer"
            if had_integers and notation.is_guess and notation.decimal == ".":
                misread[name] = _POINTS_IN_INTEGERS
            if not are_marks_swapped:
                continue
            if notation.is_guess and notation.factor is not None:
                # The factor is 1000 or 0.001, so further decimals are rounding errors.
                corrected[name] = (table[name] * notation.factor).round(3)
            elif notation.is_guess or check.schema[name].is_guess:
                misread[name] = _describe_swapped_marks(notation, training_mark)
    if corrected:
        table = table.assign(**corrected)
    return table, replace(check, misread=misread)


def _describe_swapped_marks(notation: Notation, training_mark: str) -> str:
    """Say that the decimal separator differs from training, and how to correct the guessed one."""
    message = f"read with {_MARKS[notation.decimal]}, but training had {_MARKS[training_mark]}"
    if notation.is_guess:
        remedy = f"give the model the files, or use read_frame(..., decimal={training_mark!r})"
    else:
        message += ", which was a guess"
        remedy = f"fit again on read_frame(..., decimal={notation.decimal!r})"
    return f"{message}; {remedy}"
