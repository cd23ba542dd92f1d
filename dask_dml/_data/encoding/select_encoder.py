"""Selection of an encoder for each column, based on the column's summary statistics."""

from __future__ import annotations

import math
import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from typing import Any, Literal

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from dask_dml._data.encoding import encoders, high_cardinality
from dask_dml._data.encoding.category_counts import CategoryCounts
from dask_dml._data.encoding.encoders import MISSING, OTHER, Encoder, NumberEncoder, TimeEncoder
from dask_dml._data.encoding.high_cardinality import PackedNames, TargetMeans
from dask_dml._data.encoding.summaries import (
    FEW_NUMBERS,
    Calendar,
    ColumnSummary,
    TableSummary,
)
from dask_dml._data.values import dates, parse_text
from dask_dml._data.values.category_names import as_text, category_name
from dask_dml._data.values.dates import DAY_OF_MONTH, DAYS, STEADY_TREND, TrainingPeriod
from dask_dml._data.values.dtypes import (
    ANY_FORM,
    INEXACT_INTEGER,
    NEARLY_ALL,
    TEMPORAL,
    TEMPORAL_ADVICE,
)
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.nested import NestedSummary
from dask_dml._data.values.parse_text import ISO, MISSING_MARKS, NumberFormat
from dask_dml._data.values.parse_warnings import (
    MIN_NAMED_ROWS,
    describe_columns,
    describe_unparsed,
)
from dask_dml._math.matrix.statistics import ColumnStatistics
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import DataError

# A column that averages at least this many words per value is free text rather than categorical.
_FREE_TEXT_WORDS = 3.0
# If a column's absolute skewness exceeds this, a log-transformed copy is added as a second feature.
# For comparison, the skewness of an exponential distribution is 2.
_SKEWNESS = 2.0
# The distinct numbers in a text column are counted only if it has at most this many distinct
# strings. Counting requires parsing, since strings such as "1" and "1.0" denote the same number.
_FEW_TEXTS = 100
_TYPO_FRACTION = 0.01  # of the distinct values
_HASHED_WIDTH = 128
_SAMPLED_NAMES = 1_000
_SECOND = 1 / 86_400  # in days
# With ``splines=True``, a numeric column is split into at most `_MAX_BINS` bins, and a datetime
# column into at most `_MAX_PERIODS` time intervals. There are fewer if a bin or interval would
# otherwise hold less than ``_BIN_ROWS_FACTOR * min_frequency`` rows on average.
_MAX_BINS = 10
_MAX_PERIODS = 32
_BIN_ROWS_FACTOR = 10
# The feature of a steady trend is enlarged by up to this factor, so that regularization leaves
# little of the trend to the one-hot years and months, which do not extrapolate it.
_TREND_EMPHASIS = 3.0
# At most this many numeric columns get a missing-value indicator. Without the limit, wide tables
# would take twice the memory.
_MAX_MISSING_INDICATORS = 100
# One-hot features are of no use if their categories cover less than this fraction of the values.
_MIN_COVERAGE = 0.05
# Values are ids if there are at least this many distinct ones for each row.
_NEARLY_UNIQUE = 0.95
# A column has high cardinality if it has more categories than fit in a byte, or if at least
# `_MANY_RARE` rare ones make up `_RARE_FRACTION` of its values.
MANY_CATEGORIES = 255
_MANY_RARE = 50
_RARE_FRACTION = 0.5
# In such a column, a category with this fraction of the rows gets its own feature in any case.
_DOMINANT_FRACTION = 0.01
# Trees need a larger one, since they can single out a frequent category by its target mean.
_DOMINANT_FRACTION_FOR_TREES = 0.1
# A categorical column counts as free text if its rare values are mostly distinct, have several
# words, and make up at least this fraction of the non-missing rows. Depending on the ``text``
# option, such a column is either hashed or reported in a warning.
_FREE_TEXT_FRACTION = 0.2
# Values are "mostly distinct" if there are at least this many distinct ones for each row.
_MOSTLY_DISTINCT = 0.8
# Distinct integers are row numbers if there are at least this many, with at most this mean step.
_MIN_ROW_NUMBERS = 1_000
_MAX_ROW_NUMBER_STEP = 10
# From this magnitude on, float32 cannot tell neighboring integers apart.
_INEXACT_IN_FLOAT32 = 2**24
# Trees get such numbers as differences from the smallest, if that makes them this much more exact.
_MIN_OFFSET_GAIN = 256
# Whole numbers are ids if rounding leaves at most this fraction of their distinct values.
_MERGED_FRACTION = 0.9
# The nanoseconds since 1970 of the years 2001 to 2039.
_NANOSECONDS = (1e18, 2.2e18)
# Unique strings are no ids if they are like "(1,234.50)" or "2.5 lbs", or have a year and a clock.
_AMOUNT = r"^[^\pL\d]{0,4}(\d+(,\d{3})*\.\d+|\d+(\.\d{3})*,\d+)\D{0,8}$"
_TIMESTAMP = r"^.{0,20}\b(19|20)\d\d\b.{0,9}[ T]\d\d?:\d\d.{0,20}$"

_CONSTANT = "every row has the same value"
_AMBIGUOUS_DATES = (
    "its dates have mixed or unknown formats, or the order of day and month is ambiguous; convert "
    "them with pandas.to_datetime(..., format=...), or write them like 2024-12-31"
)
_AMBIGUOUS_CENTURY = (
    "its years have two digits, and do not show their century; write them like 1950-03-14, or "
    "convert them with pandas.to_datetime(..., format=...) and subtract "
    "pandas.DateOffset(years=100) from those that come out too late"
)
_AMBIGUOUS_NUMBERS = (
    "its numbers have mixed formats or unknown units, or the decimal mark is ambiguous; write them "
    "like 1234.5, or remove all other characters and convert them with pandas.to_numeric"
)
_ROUNDED_IDS = "floats cannot tell its integers apart; convert them with astype(str)"

CATEGORY_KINDS = ("category", "one-hot", "target", "frequency")
DATE_KINDS = ("date", "calendar", "trend", "interval")
NUMBERED_ID = "number+target"
KINDS = ("number", NUMBERED_ID, *CATEGORY_KINDS, *DATE_KINDS, "words", "text", "vector", "drop")


@dataclass(frozen=True)
class EncoderOptions:
    """The parameters of `TableVectorizer` that affect the choice of encoders.

    ``adapts_frequency`` says that the user has left ``min_frequency`` to us. ``time`` is the column
    along which predictions are for later rows.
    """

    min_frequency: int
    max_categories: int
    text: Literal["words", "drop", "hash"]
    for_trees: bool
    splines: bool = False
    interactions: bool = False
    adapts_frequency: bool = False
    encodings: Mapping[str, str] = field(default_factory=dict)
    high_cardinality: str = "target"
    time: str | None = None


@dataclass(frozen=True)
class EncoderChoice:
    """The encoder chosen for a column (None if it is dropped), with a human-readable reason.

    The reason is saved and logged, so it never quotes a column that is dropped.

    ``unread`` is a warning message about training values that the encoder ignores, for example
    because they cannot be parsed. It is "" if there are none.

    ``encoding`` is the entry of ``encodings`` that repeats this choice, or "" for the encoder's own
    kind. It is "drop" only if the user has asked for that.

    ``is_undecided`` says that the column has information, but we cannot tell how to read it.

    ``has_many_strings`` says that one-hot features cannot cover the values. ``added`` is a second
    encoder of the column; see `added_means`.

    The last two fields belong to a `HighCardinalityEncoder`, and are kept apart because workers
    need neither. ``table_names`` names the categories of its table, unless they are too many to
    export. ``target_means`` serves for cross fitting.
    """

    column: str
    encoder: Encoder | None
    reason: str
    unread: str = ""
    encoding: str = ""
    is_undecided: bool = False
    has_many_strings: bool = False
    added: EncoderChoice | None = None
    table_names: PackedNames | None = None
    target_means: TargetMeans | None = None

    @property
    def parts(self) -> list[EncoderChoice]:
        """The choice itself, and the one that is added to it, if any."""
        return [self] if self.added is None else [self, self.added]

    def for_model(self) -> EncoderChoice:
        """Return a copy without ``target_means`` and ``unread``, which only `fit` needs."""
        added = self.added and self.added.for_model()
        return replace(self, target_means=None, unread="", added=added)

    def without_quotes(self) -> EncoderChoice:
        """Remove the value that versions up to 0.3 quoted in the reason for dropping a column."""
        if self.encoder is not None:
            return self
        if self.reason.startswith("always "):
            return replace(self, reason=_CONSTANT)
        if self.reason.startswith("dates like "):
            return replace(self, reason=_AMBIGUOUS_DATES)
        return replace(self, reason=self.reason.partition(", such as ")[0])


def choose_encoders(table: TableSummary, options: EncoderOptions) -> list[EncoderChoice]:
    """Choose an encoder for each column of a table. Raises DataError if one would be misread."""
    choices = [choose_encoder(name, table, options) for name in table.columns]
    if undecided := {choice.column: choice.reason for choice in choices if choice.is_undecided}:
        title = (
            "TableVectorizer cannot tell how to read some columns. Correct them, or give them the "
            f"kind 'category' or 'drop', as in encodings={ {next(iter(undecided)): 'drop'} }. "
            "If most values have one clear format, 'date' or 'number' counts the rest as missing."
        )
        raise DataError(describe_columns(undecided, title))
    choices = _measure_intervals(choices, table, options)
    return _limit_missing_indicators(choices, table)


def _limit_missing_indicators(
    choices: list[EncoderChoice], table: TableSummary
) -> list[EncoderChoice]:
    """Leave a missing-value indicator only to the numeric columns with the most missing values."""
    # A column with categories or bins has codes anyway, so its indicator costs nothing.
    candidates = []
    for choice in choices:
        encoder = choice.encoder
        if not isinstance(encoder, NumberEncoder):
            continue
        if encoder.has_missing and not (encoder.categories or encoder.edges):
            candidates.append(encoder)
    candidates.sort(key=lambda encoder: table.numbers(encoder.column, encoder.form).n_finite)

    by_column = {choice.column: choice for choice in choices}
    for encoder in candidates[_MAX_MISSING_INDICATORS:]:
        name = encoder.column
        # This continues a reason such as "numbers from 0 to 9; 12 missing".
        reason = f"{by_column[name].reason}, which have no feature"
        without_indicator = replace(encoder, has_missing=False)
        by_column[name] = replace(by_column[name], encoder=without_indicator, reason=reason)
    return list(by_column.values())


def _leave_out(name: str, reason: str) -> EncoderChoice:
    return EncoderChoice(name, encoder=None, reason=reason)


def _leave_undecided(name: str, reason: str) -> EncoderChoice:
    return EncoderChoice(name, encoder=None, reason=reason, is_undecided=True)


def _drop_on_request(name: str) -> EncoderChoice:
    return EncoderChoice(name, encoder=None, reason="as requested", encoding="drop")


def choose_encoder(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice:
    """Encode a column as the user asks, or else as dates, as numbers, or at last as categories."""
    column = table.columns[name]
    kind = options.encodings.get(name)
    if name == options.time:
        return _choose_order(name, table, options)
    if kind == "drop":
        return _drop_on_request(name)
    n_not_null = table.n_rows - column.n_missing
    if n_not_null == column.n_infinite:
        return _leave_out(name, "no row has a finite value" if n_not_null else "no row has a value")

    choice = None
    if column.nested is not None:
        if kind in (None, "vector"):
            choice = _choose_vector(name, column.nested, column.n_missing, options)
    elif kind is None:
        choice = (
            _try_times(name, table, options)
            or _try_numbers(name, table, options)
            or _try_categories(name, table, options)
        )
    elif kind in DATE_KINDS:
        choice = _try_times(name, table, options)
        if choice is None and _has_mostly_dates(column, table.n_rows):
            raise cannot_encode(name, kind, _AMBIGUOUS_DATES)
    elif kind in ("number", NUMBERED_ID):
        choice = _try_numbers(name, table, options)
    elif kind in CATEGORY_KINDS:
        if column.type in TEMPORAL:
            problem = f"it has {column.type}, which would not match their text in JSON or CSV"
            raise cannot_encode(name, kind, f"{problem}: {TEMPORAL_ADVICE}")
        choice = _choose_categories(name, table, options)
    elif kind == "words" and len(column.name_counts):
        automatic = replace(options, encodings={}, text="words")
        choice = _choose_categories(name, table, automatic)
    elif kind == "text" and len(column.name_counts):
        choice = _hash_words(name)
    if choice is None:
        examples = join_reprs(column.name_counts.most_common(3))
        values = f"values such as {examples}" if examples else f"values of the type {column.type}"
        raise cannot_encode(name, kind, f"it has {values}: convert them, or choose another kind")
    return choice


def _choose_order(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice:
    """Encode the column of ``time`` as dates or numbers, even if they look like ids."""
    as_number = replace(options, encodings={name: "number"})
    choice = _try_times(name, table, options) or _try_numbers(name, table, as_number)
    if choice is None or not isinstance(choice.encoder, TimeEncoder | NumberEncoder):
        problem = "it has no dates or numbers" if choice is None else choice.reason
        raise DataError(
            f"time={name!r} must put the rows in order, but {problem}: convert it with "
            "pandas.to_datetime(..., format=...), name another column, or leave out time"
        )
    return choice


def cannot_encode(name: str, kind: str | None, problem: str) -> DataError:
    return DataError(f"encodings asks for {kind!r} in column {name!r}, but {problem}")


def _count_given(column: ColumnSummary, n_rows: int) -> int:
    """Count the rows that have a finite value, other than text such as "NA"."""
    n_marked_missing = column.text.patterns.total() - column.text.known.total()
    return n_rows - column.n_missing - n_marked_missing - column.n_infinite


def detect_times(name: str, table: TableSummary) -> tuple[str, Calendar] | None:
    """Return the format and the statistics of a column's times, if most of its values are times."""
    column = table.columns[name]
    form = _select_time_format(name, table)
    n_times = column.times.days.n_finite + column.text.count_times(form)
    are_most_times = 2 * n_times > _count_given(column, table.n_rows)
    return (form, table.times(name, form)) if are_most_times else None


def _try_times(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice | None:
    detected = detect_times(name, table)
    if detected is None:
        return None
    column = table.columns[name]
    form, times = detected
    unread = _describe_unparsed(name, table, options, form=form, n_read=times.days.n_finite)
    if unread is None or (unread and _has_both_orders(column, form)):
        return None
    is_constant = times.days.minimum == times.days.maximum
    if column.text.infer_first_year(form) is None and not is_constant:
        return _leave_undecided(name, _AMBIGUOUS_CENTURY)
    return _choose_time(name, table, options, times=times, form=form, unread=unread)


def _has_both_orders(column: ColumnSummary, form: str) -> bool:
    """Whether too many dates for typos have day and month swapped, so that others may have too."""
    swapped = parse_text.swap_day_and_month(form)
    if swapped == form or not column.text.times[swapped]:
        return False
    names = column.name_counts.names
    unread = names.filter(np.isnat(parse_text.parse_times(names, form)))
    n_swapped = np.count_nonzero(~np.isnat(parse_text.parse_times(unread, swapped)))
    return bool(n_swapped > max(_TYPO_FRACTION * len(names), 1))


def _has_mostly_dates(column: ColumnSummary, n_rows: int) -> bool:
    """Whether most of a column's values are dates in some format or other."""
    times = column.text.times
    if any(re.fullmatch(r"\d+\.\d+\.\d", pattern) for pattern in column.text.patterns):
        return False  # These are versions, such as 2.5.7 and 2.5.17.
    # Many dates fit both orders of day and month, and must not count twice.
    by_pair = {
        frozenset((form, parse_text.swap_day_and_month(form))): n_parsed
        for form, n_parsed in reversed(times.most_common())
    }
    return 2 * sum(by_pair.values()) > _count_given(column, n_rows)


def _try_categories(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice:
    """Encode a column as categories, unless it holds dates or amounts that we cannot read."""
    column = table.columns[name]
    choice = _choose_categories(name, table, options)
    is_taken_for_id = choice.encoder is None and choice.has_many_strings
    # A few distinct values lose little as categories.
    if not is_taken_for_id and len(column.categories) <= FEW_NUMBERS:
        return choice

    def is_mostly(pattern: str) -> bool:
        names = column.name_counts.names[:_SAMPLED_NAMES]
        return bool(2 * compute.match_substring_regex(names, pattern).true_count > len(names))

    if _has_mostly_dates(column, table.n_rows) or (is_taken_for_id and is_mostly(_TIMESTAMP)):
        return _leave_undecided(name, _AMBIGUOUS_DATES)
    has_padded_codes = any(re.match("0[09]", pattern) for pattern in column.text.patterns)
    has_unread_amounts = is_taken_for_id and is_mostly(_AMOUNT) and not has_padded_codes
    if has_unread_amounts or parse_text.has_ambiguous_decimal(column.text):
        return _leave_undecided(name, _AMBIGUOUS_NUMBERS)
    return choice


def _try_numbers(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice | None:
    column = table.columns[name]
    is_requested = name in options.encodings
    if column.type == "durations":
        form = parse_text.DURATION
    else:
        form = parse_text.guess_number_format(column.text) or ANY_FORM
    numbers = table.numbers(name, form, n_padded=_count_padded(column) if is_requested else 0)
    unread = _describe_unparsed(name, table, options, form=form, n_read=numbers.n_finite)
    if unread is None:
        return None
    has_long_ids = _has_long_digits(column) and not _resembles_nanoseconds(column, numbers)
    if not is_requested and (has_long_ids or (unread and _has_lettered_codes(column))):
        return None
    if not numbers.minimum < numbers.maximum:
        return _choose_categories(name, table, replace(options, encodings={}))
    # A missing value makes pandas store integer ids as floats.
    may_be_integers = column.type not in ("float", "single") or column.n_missing > 0
    if may_be_integers and not is_requested and resembles_row_numbers(name, form, table):
        return _leave_out(name, "an id: every row has its own integer")
    if not is_requested and _are_ids_merged(name, table, options, numbers=numbers, form=form):
        if column.whole_numbers and not column.has_all_whole_numbers:
            return _leave_undecided(name, _ROUNDED_IDS)
        choice = _choose_categories(name, table, options)
        if choice.encoder is not None or choice.encoding == "drop":
            return choice
    return _choose_number(name, table, options, numbers=numbers, form=form, unread=unread)


def _compute_magnitude(numbers: ColumnStatistics) -> float:
    return float(max(numbers.maximum, -numbers.minimum))


def _choose_offset(numbers: ColumnStatistics) -> float:
    """Return what to subtract from numbers that are too close together for their size."""
    magnitude = _compute_magnitude(numbers)
    is_narrow = _MIN_OFFSET_GAIN * float(numbers.maximum - numbers.minimum) < magnitude
    return float(numbers.minimum) if is_narrow and magnitude >= _INEXACT_IN_FLOAT32 else 0.0


def _are_ids_merged(
    name: str,
    table: TableSummary,
    options: EncoderOptions,
    *,
    numbers: ColumnStatistics,
    form: NumberFormat,
) -> bool:
    """Whether rounding merges many of a column's whole numbers, and leaves only a few values.

    Times and amounts keep more values than trees have bins. Ids that do so can get target means.
    """

    def count_rounded(values: NDArray[np.float64]) -> int:
        if options.for_trees:
            with np.errstate(over="ignore"):
                values = (values - _choose_offset(numbers)).astype(np.float32)
        return len(np.unique(values))

    magnitude = _compute_magnitude(numbers)
    if (
        magnitude < _INEXACT_IN_FLOAT32
        or count_rounded(table.sampled(name, form)) > MANY_CATEGORIES
    ):
        return False
    column = table.columns[name]
    names = (column.whole_numbers or column.categories).names
    values = read_floats(names.to_pandas(), form)
    values = values[np.isfinite(values)]
    # Several names may spell one number, but beyond this size only the names are exact.
    n_distinct = len(values) if magnitude >= INEXACT_INTEGER else len(np.unique(values))
    are_whole = not np.any(values % 1.0)
    return are_whole and 0 < count_rounded(values) <= _MERGED_FRACTION * n_distinct


def _choose_vector(
    name: str, nested: NestedSummary, n_missing: int, options: EncoderOptions
) -> EncoderChoice:
    if not nested.length:
        return _leave_out(
            name, "nested or binary values that are no lists of numbers of one length"
        )
    items = nested.items.split()
    encoder = encoders.VectorEncoder(
        name,
        centers=[item.mean for item in items],
        scales=[item.deviation or 1.0 for item in items],
        is_plain=options.for_trees,
    )
    return EncoderChoice(name, encoder, _reason(encoder.expected, {"missing": n_missing}))


def resembles_row_numbers(name: str, form: NumberFormat, table: TableSummary) -> bool:
    """Whether a column holds many distinct whole numbers, with few gaps between them."""
    if not table.columns[name].is_id_like:
        return False
    numbers = table.numbers(name, form)
    sample = table.sampled(name, form)
    sample = sample[np.isfinite(sample)]
    n_possible = numbers.maximum - numbers.minimum + 1
    is_dense = numbers.n_finite <= n_possible <= _MAX_ROW_NUMBER_STEP * numbers.n_finite
    are_distinct = len(np.unique(sample)) == len(sample)
    are_whole = np.all(sample == np.rint(sample))
    return bool(numbers.n_finite >= _MIN_ROW_NUMBERS and is_dense and are_distinct and are_whole)


def _count_padded(column: ColumnSummary) -> int:
    """Count the rows with text such as "01067", which is a number only on request."""
    return sum(n for text, n in column.text.patterns.items() if re.fullmatch("0[09]{2,}", text))


def _has_long_digits(column: ColumnSummary) -> bool:
    """Whether most of a column's text is integers that a float would round, and so are ids."""
    n_long = 0
    for pattern, n_rows in column.text.patterns.items():
        digits = pattern.removeprefix("-")
        if digits.isdecimal() and len(digits) > sys.float_info.dig:
            n_long += n_rows
    return n_long > 0 and 2 * n_long > column.text.n_known


def _resembles_nanoseconds(column: ColumnSummary, numbers: ColumnStatistics) -> bool:
    """Whether distinct numbers may be times, which `read_frame` keeps as text for their size."""
    earliest, latest = _NANOSECONDS
    spans_a_second = numbers.maximum - numbers.minimum > 1e9
    are_recent = earliest <= numbers.minimum and numbers.maximum <= latest
    return bool(column.is_id_like and spans_a_second and are_recent)


def _has_lettered_codes(column: ColumnSummary) -> bool:
    """Whether too many of a column's values are like 85123A or C536379 for them to be typos."""
    names = column.name_counts.names
    n_codes = compute.match_substring_regex(names, r"^(\d{3,}[A-Z]+|[A-Z]+\d{3,})$").true_count
    return bool(n_codes > max(_TYPO_FRACTION * len(names), 1) and not column.numbers.n_finite)


def _select_time_format(name: str, table: TableSummary) -> str:
    """Return the datetime format that parses the most rows.

    If several tie, the order of day and month is ambiguous, unless one gives the first days of
    months. The result is ISO 8601 if the order remains so, or if the column is not text.
    """
    text = table.columns[name].text
    counts = {form: text.count_times(form) for form, n_rows in text.times.items() if n_rows}
    most = max(counts.values(), default=0)
    best = [form for form, n in counts.items() if n == most]
    if len(best) == 1:
        return best[0]
    # Both orders pass only if all dates are 1 January, on which they agree.
    monthly = (form for form in best if dates.are_month_starts(table.sampled_days(name, form)))
    return min(monthly, default=ISO)


def _describe_unparsed(
    name: str,
    table: TableSummary,
    options: EncoderOptions,
    *,
    form: str | NumberFormat,
    n_read: int,
) -> str | None:
    """Return a warning message about the values that cannot be parsed in the format ``form``.

    The result is "" if all values parse. It is None if so many fail that the format should not be
    used. Failures are tolerated if nearly all rows parse, or if most rows and nearly all distinct
    values parse. Most rows are enough if the user has named the kind. ``n_read`` rows parse.
    """
    column = table.columns[name]
    n_given = _count_given(column, table.n_rows)
    if n_read == 0 or 2 * n_read <= n_given:
        return None
    if n_read >= n_given:
        return ""

    # Find the distinct values that do not parse.
    categories = column.categories
    stripped = compute.utf8_trim_whitespace(categories.names)
    is_given = ~np.asarray(compute.is_in(stripped, as_text(list(MISSING_MARKS))))
    given_values = categories.names.filter(is_given)
    if isinstance(form, NumberFormat):
        is_unread = ~np.isfinite(parse_text.parse_numbers(given_values, form))
    else:
        is_unread = np.isnat(parse_text.parse_times(given_values, form))
    unread_values = given_values.filter(is_unread)

    # `categories` omits numbers if there are many distinct ones. So if it covers fewer rows
    # than were parsed, we assume that the other rows have `_FEW_TEXTS` distinct values.
    n_distinct = len(given_values)
    if categories.n_counted < n_read:
        n_distinct += _FEW_TEXTS
    do_many_rows_fail = n_read < NEARLY_ALL * n_given
    do_many_values_fail = len(unread_values) > (1.0 - NEARLY_ALL) * n_distinct
    # Among numbers that repeat, a single word may be one more category, such as "5+".
    is_one_stray = len(unread_values) == 1 and (isinstance(form, str) or column.is_id_like)
    is_tolerated = is_one_stray or name in options.encodings
    if do_many_rows_fail and do_many_values_fail and not is_tolerated:
        return None

    counts = categories.counts[is_given][is_unread]
    most_frequent = unread_values.filter(counts == counts.max(initial=MIN_NAMED_ROWS))
    example = repr(compute.min(most_frequent).as_py()) if len(most_frequent) else ""
    n_values = 0 if categories.n_uncounted else len(unread_values)  # 0 means unknown.
    return describe_unparsed(n_given - n_read, table.n_rows, n_values, example)


def _reason(first: str, others: Mapping[str, int]) -> str:
    """Join ``first`` and the non-zero counts in ``others``, as in "5 categories; 12 missing"."""
    counts = [f"{count:,} {what}" for what, count in others.items() if count]
    return "; ".join([first, *counts])


def _choose_time(
    name: str,
    table: TableSummary,
    options: EncoderOptions,
    *,
    times: Calendar,
    form: str,
    unread: str,
) -> EncoderChoice:
    """Choose the features of a datetime column, or drop it if it is constant."""
    days = times.days
    for_trees = options.for_trees
    n_missing = table.n_rows - days.n_finite
    first_date = str(np.datetime64(int(np.floor(days.minimum)), "D"))
    if days.minimum == days.maximum:
        return _leave_out(name, _CONSTANT)

    periods = _split_into_periods(days, options) if options.splines else []
    training = TrainingPeriod.of_rows(days.minimum, days.maximum, days.n_finite)
    date_parts = times.varying_parts
    slopes = training.choose_slopes(date_parts, has_periods=bool(periods))
    kind = options.encodings.get(name)
    # Until the same dates have come round again, trees would use these to memorize single days.
    is_forecast = for_trees and options.time is not None
    has_days = kind == "calendar" or (for_trees and training.compares_years)
    if not has_days:
        date_parts.pop(DAY_OF_MONTH, None)
    first_year = table.columns[name].text.infer_first_year(form)
    if "%y" not in form:  # Later rows may still have years of two digits.
        earliest, latest = dates.years_of(np.array([days.minimum, days.maximum])).tolist()
        first_year = dates.surround_years(earliest, latest)
    encoder = TimeEncoder(
        column=name,
        zone=table.columns[name].zone,
        first=first_date,
        center=np.floor(days.minimum) if for_trees else days.mean,
        scale=days.deviation or days.maximum - days.minimum,  # a subsample can have zero deviation
        parts=date_parts,
        has_missing=n_missing > 0,
        form=form,
        is_plain=for_trees,
        periods=periods,
        slopes=slopes,
        training=None if for_trees else training,
        # In a few weeks, months cannot show a trend.
        counts_days=name == options.time if is_forecast else has_days or DAYS in slopes,
        first_year=first_year,
    )

    last_date = np.datetime64(int(np.floor(days.maximum)), "D")
    reason = f"times from {first_date} to {last_date}"
    if periods:
        period_days = periods[1]  # These are the starts of the periods, and the first is 0.
        reason += f", in {len(periods)} periods of {period_days} days"
    if not (for_trees or training.repeats("month")):
        reason += "; too short to extrapolate seasons"
    if kind == "trend":
        encoder = _with_trend(encoder, training)
        reason += "; a steady trend is extrapolated"
    reason = _reason(reason, {"missing": n_missing})
    return EncoderChoice(name, encoder, reason, unread, encoding=kind or "")


def _with_trend(encoder: TimeEncoder, training: TrainingPeriod) -> TimeEncoder:
    """Return an encoder that extrapolates a steady trend, however short the training period."""
    return replace(
        encoder,
        training=replace(training, has_short_trend=not training.repeats("month")),
        slopes=[STEADY_TREND, DAY_OF_MONTH] if DAY_OF_MONTH in encoder.slopes else [STEADY_TREND],
        # Round numbers keep the trend exact in float32. Without a penalty, a model would otherwise
        # fit the rounding errors, which are all that tells it from the one-hot features.
        center=float(round(encoder.center)),
        scale=2.0 ** math.ceil(math.log2(encoder.scale / _TREND_EMPHASIS)),
    )


def _measure_intervals(
    choices: list[EncoderChoice], table: TableSummary, options: EncoderOptions
) -> list[EncoderChoice]:
    """Encode each column of the kind "interval" by the days since the first other date column."""
    by_column = {choice.column: choice for choice in choices}
    times = [choice.encoder for choice in choices if isinstance(choice.encoder, TimeEncoder)]
    ends = [date for date in times if options.encodings.get(date.column) == "interval"]
    start = next((date for date in times if date not in ends), None)
    for end in ends:
        name = end.column
        if start is None:
            raise cannot_encode(name, "interval", "X has no other dates to count from: use 'date'")
        gaps = table.sampled_days(name, end.form) - table.sampled_days(start.column, start.form)
        if np.isnan(gaps).all():
            raise cannot_encode(name, "interval", f"its rows lack {start.column!r}: use 'date'")
        center = float(np.nanmean(gaps))
        deviation = float(np.nanstd(gaps))
        assert end.training is not None
        # The column `start` already has the features for long-term change, so only cycles stay.
        encoder = replace(
            end,
            parts=end.training.choose_cycles(end.parts),
            periods=(),
            slopes=(),
            interval=encoders.Interval(
                start.column, center, scale=deviation if deviation > _SECOND else 1.0
            ),
        )
        reason = f"times that are {center:.3g} days after {start.column!r} on average"
        by_column[name] = replace(by_column[name], encoder=encoder, reason=reason)
    return list(by_column.values())


def _split_into_periods(days: ColumnStatistics, options: EncoderOptions) -> list[int]:
    """Split a column's date range into intervals of equal length.

    Returns the start of each interval, in days after the earliest date. The list is empty if there
    would be only one interval.
    """
    n_days = int(np.floor(days.maximum) - np.floor(days.minimum)) + 1
    max_periods = min(_MAX_PERIODS, days.n_finite // (_BIN_ROWS_FACTOR * options.min_frequency))
    period_days = math.ceil(n_days / max(max_periods, 1))
    starts = range(0, n_days, period_days)
    return list(starts) if len(starts) > 1 else []


def _choose_number(
    name: str,
    table: TableSummary,
    options: EncoderOptions,
    *,
    numbers: ColumnStatistics,
    form: NumberFormat,
    unread: str,
) -> EncoderChoice:
    """Choose the features of a numeric column; see `NumberEncoder`."""
    column = table.columns[name]
    n_not_finite = table.n_rows - numbers.n_finite
    n_non_numeric = n_not_finite - column.n_missing - column.n_infinite
    reason = f"numbers from {numbers.minimum:g} to {numbers.maximum:g}"
    infinite_label = "infinite" if options.for_trees else "infinite count as missing"
    special_counts = {
        "missing": column.n_missing,
        infinite_label: column.n_infinite,
        "non-numeric values count as missing": n_non_numeric,
    }
    if options.for_trees:
        offset = _choose_offset(numbers)
        plain = NumberEncoder(
            name, numbers.mean, numbers.deviation, form=form, is_plain=True, offset=offset
        )
        if offset:
            reason += f", minus {offset:.0f}, since float32 would round them"
        return EncoderChoice(name, plain, _reason(reason, special_counts), unread)

    value_counts = _count_numbers(column, numbers.n_finite, form)  # empty if there are many
    categories = []
    # A line fits two values exactly, so only interactions gain from making them categories.
    if len(value_counts) > 2 or options.interactions:
        categories = [
            value for value in sorted(value_counts) if value_counts[value] >= options.min_frequency
        ]
    sample = table.sampled(name, form)
    sample = sample[np.isfinite(sample)]
    edges = _compute_quantile_edges(sample, options) if options.splines and not categories else []
    has_many_values = not value_counts
    needs_logarithm = has_many_values and abs(_skewness(sample)) > _SKEWNESS
    logarithm = _logarithm(sample) if needs_logarithm else None
    encoder = NumberEncoder(
        column=name,
        center=numbers.mean,
        scale=numbers.deviation,
        logarithm=logarithm,
        has_missing=n_not_finite > 0,
        categories=categories,
        form=form,
        edges=edges,
    )

    if categories:
        reason += f"; {len(categories)} values are also one-hot encoded"
    if edges:
        reason += f", in {len(edges) + 1} bins"
    if logarithm is not None:
        reason += "; very skewed, so their logarithm is a second feature"
    return EncoderChoice(name, encoder, _reason(reason, special_counts), unread)


def assign_to_bins(counts: NDArray[Any], n_bins: int) -> NDArray[np.intp]:
    """Return a bin index for each ordered category, so that the bins have similar total counts."""
    # A category goes to the bin of its middle row. Bins that stay empty are then left out.
    middles = np.cumsum(counts) - counts / 2
    bins = np.floor(middles * (n_bins / counts.sum()))
    _, consecutive_bins = np.unique(bins, return_inverse=True)
    return consecutive_bins


def _compute_quantile_edges(sample: NDArray[np.float64], options: EncoderOptions) -> list[float]:
    """Compute quantile bin edges, rounded to about 1 % of the distance between the outer edges."""
    values, counts = np.unique(sample, return_counts=True)
    n_bins = min(_MAX_BINS, len(sample) // (_BIN_ROWS_FACTOR * options.min_frequency))
    bins = assign_to_bins(counts, max(n_bins, 1))
    edges = values[1:][np.diff(bins) > 0]  # the lowest value of each bin but the first
    if len(edges) > 1:
        n_decimals = 2 - math.floor(math.log10(edges[-1] - edges[0]))
        edges = np.unique(np.round(edges, n_decimals))
    # An edge that was rounded down to the minimum would leave the first bin empty.
    return [float(edge) for edge in edges if edge > values[0]]


def _count_numbers(
    column: ColumnSummary, n_numeric_rows: int, form: NumberFormat
) -> dict[float, int]:
    """Count the rows per distinct number; the result is empty if there are too many numbers."""
    text_counts = column.name_counts
    is_complete = text_counts.n_counted + sum(column.number_counts.values()) >= n_numeric_rows
    if not is_complete or len(text_counts) + len(column.number_counts) > _FEW_TEXTS:
        return {}
    counts: Counter[float] = Counter()
    for number, n in column.number_counts.items():
        # Going by the name gives the float32 and float64 versions of 0.1 the same key.
        counts[float(category_name(number))] += n
    parsed = read_floats(text_counts.names.to_pylist(), form)
    for number, n in zip(parsed, text_counts.counts, strict=True):
        if math.isfinite(number):
            counts[float(number)] += int(n)
    return counts if len(counts) <= FEW_NUMBERS else {}


def _logarithm(sample: NDArray[np.float64]) -> encoders.Logarithm:
    """Fit a `Logarithm` transform to a sample, which must not be constant."""
    origin = float(np.median(sample))
    # Leaving out the values at the median keeps the spread positive.
    spread = float(np.median(np.abs(sample[sample != origin] - origin)))
    # A first, unscaled transform gives the mean and deviation that standardize the final one.
    transformed = encoders.Logarithm(origin, spread)(sample)
    return encoders.Logarithm(origin, spread, float(transformed.mean()), float(transformed.std()))


def _skewness(sample: NDArray[np.float64]) -> float:
    """Return the skewness of a sample; 0 if all values are the same."""
    with np.errstate(over="ignore"):
        spread = sample.std() if len(sample) else 0.0
    if not spread:
        return 0.0
    scores = (sample - sample.mean()) / spread
    return float(np.mean(scores * scores * scores))  # `** 3` takes 30 times as long.


def _sort_categories(names: list[str]) -> list[str]:
    """Put numeric categories first, in numeric order, and then text."""
    text = pa.array(names, pa.large_string())
    candidates = text.filter(parse_text.may_parse(text)).to_pylist()
    parsed = zip(read_floats(candidates).tolist(), candidates, strict=True)
    by_value = sorted((value, name) for value, name in parsed if not math.isnan(value))
    numeric = [name for _, name in by_value]
    return numeric + sorted(set(names).difference(numeric))


def _hash_words(name: str) -> EncoderChoice:
    return EncoderChoice(
        name, encoders.WordEncoder(name, _HASHED_WIDTH), "free text, as hashed words"
    )


@dataclass(frozen=True)
class _Cardinality:
    """How the ``n_known`` rows that have a value divide into frequent and rare categories."""

    n_known: int
    n_frequent: int
    n_rare: int
    n_rare_rows: int

    @property
    def do_rare_repeat(self) -> bool:
        return self.n_rare < _NEARLY_UNIQUE * self.n_rare_rows

    @property
    def lacks_frequent(self) -> bool:
        return self.n_known - self.n_rare_rows < _MIN_COVERAGE * self.n_known

    @property
    def is_nearly_unique(self) -> bool:
        """Whether the values repeat too little to learn from."""
        return self.lacks_frequent and not self.do_rare_repeat

    @property
    def is_often_unique(self) -> bool:
        """Whether enough rows have a value of their own for the column to be free text."""
        are_rare_distinct = self.n_rare >= _MOSTLY_DISTINCT * self.n_rare_rows
        return are_rare_distinct and self.n_rare_rows >= _FREE_TEXT_FRACTION * self.n_known

    @property
    def is_high(self) -> bool:
        """Whether one-hot features would be too many, or would cover too few rows."""
        n_repeating = self.n_rare if self.do_rare_repeat else 0
        exceeds_byte = self.n_frequent + n_repeating > MANY_CATEGORIES
        is_mostly_rare = self.n_rare_rows >= _RARE_FRACTION * self.n_known
        return exceeds_byte or self.lacks_frequent or (is_mostly_rare and n_repeating >= _MANY_RARE)


def _choose_categories(name: str, table: TableSummary, options: EncoderOptions) -> EncoderChoice:
    """Encode a column as words, as one-hot features or by target means, or else drop it."""
    column = table.columns[name]
    kind = options.encodings.get(name)
    n_rows = table.n_rows
    n_missing = column.n_missing
    n_known = n_rows - n_missing
    counts = column.categories
    if counts.n_distinct == 1 and not n_missing:
        return _leave_out(name, _CONSTANT)

    top_counts = counts.most_common(options.max_categories)
    frequent = _select_frequent(top_counts, options.min_frequency)
    n_rare_rows = n_known - sum(frequent.values())
    cardinality = _Cardinality(
        n_known=n_known,
        n_frequent=len(frequent),
        n_rare=counts.n_distinct - len(frequent),
        n_rare_rows=n_rare_rows,
    )

    # Unless the user has named a kind, free text and ids are no categories.
    has_words = kind is None and _count_rare_words(counts, list(frequent)) >= _FREE_TEXT_WORDS
    has_free_text = has_words and cardinality.is_often_unique
    is_mostly_words = has_words and 2 * n_rare_rows > n_known
    if options.text == "hash" and (has_free_text or is_mostly_words):
        return _hash_words(name)
    if kind is None and cardinality.is_nearly_unique and not column.is_categorical:
        reason = "an id: nearly every row has its own value"
        if has_words:
            reason = "free text; text='hash' turns its words into features"
        return EncoderChoice(name, encoder=None, reason=reason, has_many_strings=True)

    has_many = cardinality.is_high
    if kind in (None, "category"):
        kind = options.high_cardinality if has_many else "one-hot"
    elif kind == "one-hot" and has_many and counts.n_distinct > options.max_categories:
        raise cannot_encode(
            name,
            kind,
            f"it has {counts.n_distinct:,} categories: use 'target', or raise max_categories from "
            f"{options.max_categories:,}. high_cardinality='one-hot' keeps only the most frequent",
        )
    if kind == "drop":
        return _drop_on_request(name)
    if kind == "one-hot":
        has_few = counts.n_distinct < MANY_CATEGORIES and not has_free_text
        # On real tables, pooling rare categories harms more fits than it helps.
        if options.adapts_frequency and (has_few or has_many):
            frequent = _select_frequent(top_counts, min_rows=1)
        choice = _choose_one_hot(name, column, n_known, frequent)
    else:
        choice = _choose_statistic(name, table, options, kind, frequent if has_many else {})

    reason = _reason(choice.reason, {"missing": n_missing})
    if counts.n_uncounted:
        reason += f"; counts are estimates, since only {len(counts):,} categories were tracked"
    warning = ""
    if has_free_text:
        warning = (
            f"{n_rare_rows:,} of {n_rows:,} rows have free text, whose words are not used; "
            "text='hash' turns them into features"
        )
    has_many_strings = has_many or cardinality.is_often_unique
    return replace(choice, reason=reason, unread=warning, has_many_strings=has_many_strings)


def _select_frequent(counts: Mapping[str, int], min_rows: int) -> dict[str, int]:
    # Values that are literally "other" or "missing" get no category of their own. They share the
    # categories of those names that the encoder uses for rare and for missing values.
    return {
        category: count
        for category, count in counts.items()
        if count >= min_rows and category not in (OTHER, MISSING)
    }


def _make_one_hot(
    name: str, column: ColumnSummary, n_known: int, frequent: Mapping[str, int]
) -> encoders.CategoryEncoder:
    """Build the encoder for the ``frequent`` categories; ``n_known`` rows are not missing."""
    return encoders.CategoryEncoder(
        column=name,
        categories=_sort_categories(list(frequent)),
        has_other=sum(frequent.values()) < n_known,
        has_missing=column.n_missing > 0,
    )


def _choose_one_hot(
    name: str, column: ColumnSummary, n_known: int, frequent: Mapping[str, int]
) -> EncoderChoice:
    """One-hot encode a column. ``frequent`` maps the categories to keep to their row counts."""
    reason = format_count(len(frequent), "category")
    if n_other := n_known - sum(frequent.values()):
        n_rare = column.categories.n_distinct - len(frequent)
        reason += f"; 'other' has {n_rare:,} more, in {n_other:,} of the rows"
    return EncoderChoice(name, _make_one_hot(name, column, n_known, frequent), reason)


def _choose_statistic(
    name: str, table: TableSummary, options: EncoderOptions, kind: str, frequent: Mapping[str, int]
) -> EncoderChoice:
    """Encode a column by its target means or frequencies, and its frequent categories as codes.

    If the frequent categories cover all rows, plain one-hot encoding is used instead.
    """
    column = table.columns[name]
    counts = column.categories
    n_known = table.n_rows - column.n_missing
    has_target = kind == "target" and counts.target is not None and counts.target.matrix.nnz > 0
    if kind == "frequency":
        frequent = {}
    # If some classes have no target mean, only a category's name can predict them.
    elif (
        has_target
        and options.adapts_frequency
        and not high_cardinality.has_unencoded_classes(counts)
    ):
        frequent = _select_dominant(counts, frequent, options.for_trees)
    if sum(frequent.values()) == n_known:
        return _choose_one_hot(name, column, n_known, frequent)

    # In a linear model, a frequent category has its own coefficient. It gets no target mean, which
    # would add nothing but the noise between the folds.
    excluded = [] if options.for_trees else list(frequent)
    means = None
    if has_target:
        means, table_names = high_cardinality.fit_target_means(
            name, counts, excluded, options.for_trees, table.options
        )
        lookup = means.tabulate(folds=[None])  # from all rows, with no fold held out
    else:
        lookup, table_names = high_cardinality.fit_frequencies(
            name, counts, excluded, options.for_trees
        )
    needs_codes = bool(frequent) or (column.n_missing > 0 and not options.for_trees)
    encoder = encoders.HighCardinalityEncoder(
        column=name,
        kind="target mean" if has_target else "frequency",
        table=lookup,
        frequent=_make_one_hot(name, column, n_known, frequent) if needs_codes else None,
    )

    about = "about " if counts.n_uncounted else ""
    reason = f"{about}{counts.n_distinct:,} categories, encoded by their {encoder.kind}"
    # `fit_target_means` may leave the table empty if the means differ only by chance.
    are_means_equal = has_target and len(lookup.keys) == 0
    if are_means_equal:
        reason += ", which is the same for all, since they differ by no more than chance"
    if has_target:
        reason += f"; {table.options.folds}"
    reason = _reason(reason, {"frequent ones keep their names": len(frequent)})
    # The kind "frequency" would lose the names, and "target" needs a y.
    encoding = "category" if frequent and not has_target else ""
    return EncoderChoice(
        name, encoder, reason, encoding=encoding, table_names=table_names, target_means=means
    )


def _select_dominant(
    counts: CategoryCounts, frequent: Mapping[str, int], for_trees: bool
) -> dict[str, int]:
    """Select the ``frequent`` categories that get their own feature besides the target mean."""
    assert counts.target is not None
    weights = counts.target.compute_weights()[:-1]  # The last is that of the missing values.
    fraction = _DOMINANT_FRACTION_FOR_TREES if for_trees else _DOMINANT_FRACTION
    is_dominant = weights[counts.locate(frequent)] >= fraction * weights.sum()
    return dict(compress(frequent.items(), is_dominant))


def _count_rare_words(counts: CategoryCounts, frequent: Sequence[str]) -> float:
    """Estimate the mean number of words in the rows whose value is not ``frequent``.

    Frequent values, such as "none", tend to be short even in a column of free text.
    """
    if len(frequent) == len(counts):
        return 0.0
    # The categories are in the order of their hashes, so the first ones are a random sample.
    rare = counts.locate_others(frequent)
    sampled = rare[:_SAMPLED_NAMES]
    n_words = [len(name.split()) for name in counts.names.take(sampled).to_pylist()]
    return float(np.average(n_words, weights=counts.counts[sampled]))
