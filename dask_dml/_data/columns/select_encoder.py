"""The choice of an encoder for each column, from the summary of its values."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.columns import encoders, parse_text
from dask_dml._data.columns.dates import DAY_OF_MONTH, TrainingPeriod
from dask_dml._data.columns.encoders import MISSING, OTHER, Encoder, NumberEncoder, TimeEncoder
from dask_dml._data.columns.parse_text import ISO, MISSING_MARKS, NumberForm
from dask_dml._data.columns.summaries import Calendar, ColumnSummary, TableSummary
from dask_dml._data.dtypes import ANY_FORM, NEARLY_ALL, as_text, read_floats
from dask_dml._data.parse_warnings import say_unread
from dask_dml._matrix.statistics import ColumnStatistics

# Average words of a text, from which on it is free text and no name of a category.
_WORDS = 3.0
# Numbers with a skewness above this are transformed; that of an exponential distribution is 2.
_SKEWNESS = 2.0
# Up to this many distinct numbers become levels too, since their effect is seldom proportional; two
# are as good as a number.
_FEW_NUMBERS = 10
# Distinct texts of which some may be the same number, such as "1" and "1.0".
_FEW_TEXTS = 100
_HASHED_WIDTH = 128
_SECOND = 1 / 86_400  # in days
# Ranges of a number and periods of a time that have a feature of their own, if asked for; each has
# at least so many times the rows that a level needs.
_RANGES, _PERIODS, _RANGE_ROWS = 10, 32, 10
# Above this rank correlation, two time columns advance together, like order and delivery dates.
_TOGETHER = 0.5
# Number columns whose missing values have a feature of their own. Beyond that, wide tables would
# take twice the memory.
_MARKED_COLUMNS = 100
# A column is left out if levels with a code of their own have less than this share of its rows.
_COVERED = 0.05
# A categorical column also counts as free text if at least this fraction of its values are.
_FREE_TEXT = 0.2


@dataclass(frozen=True)
class Rules:
    """The arguments of `TableVectorizer` that affect the choice."""

    min_frequency: int
    max_categories: int
    text: Literal["drop", "hash"]
    for_trees: bool
    splines: bool = False
    interactions: bool = False


@dataclass(frozen=True)
class Choice:
    """The encoder of a column, or None if it is left out, and the reason in words.

    ``unread`` says which values of the fit are not used, such as those that cannot be read.
    """

    column: str
    encoder: Encoder | None
    reason: str
    unread: str = ""

    def as_json(self) -> dict[str, Any]:
        """Convert to what JSON can hold."""
        encoder = self.encoder and {"kind": self.encoder.kind} | asdict(self.encoder)
        return {"column": self.column, "encoder": encoder, "reason": self.reason}

    @classmethod
    def from_json(cls, saved: Mapping[str, Any]) -> Choice:
        """Convert back from `as_json`."""
        encoder = None if saved["encoder"] is None else encoders.encoder_from_json(saved["encoder"])
        return cls(saved["column"], encoder, saved["reason"])


def choose_encoders(table: TableSummary, rules: Rules) -> list[Choice]:
    """Choose an encoder for each column of a table.

    Missing numbers have a feature only in the columns that have most of them.
    """
    choices = _relate_times([_choose(name, table, rules) for name in table.columns], table)
    marked = {
        each.column: table.numbers(each.column, each.encoder.form).n_finite
        for each in choices
        if isinstance(each.encoder, NumberEncoder)
        if each.encoder.has_missing and not (each.encoder.levels or each.encoder.edges)
    }
    unmarked = sorted(marked, key=marked.__getitem__)[_MARKED_COLUMNS:]
    limited = []
    for each in choices:
        if each.column in unmarked and isinstance(each.encoder, NumberEncoder):
            encoder = replace(each.encoder, has_missing=False)
            each = Choice(each.column, encoder, f"{each.reason}, which have no feature")
        limited.append(each)
    return limited


def _choose(name: str, table: TableSummary, rules: Rules) -> Choice:
    column = table.columns[name]
    n_known = table.n_rows - column.n_missing
    if n_known == column.n_infinite:
        return Choice(name, None, f"no row has a {'finite ' if n_known else ''}value")
    n_marks = sum(column.text.patterns[mark] for mark in MISSING_MARKS)
    n_given = n_known - n_marks - column.n_infinite
    time_form = _find_time_form(column)
    times = table.times(name, time_form)
    unread = _find_unread(column, table.n_rows, n_given, times.days.n_finite, time_form)
    if unread is not None:
        return _choose_time(name, column, table.n_rows, times, time_form, unread, rules)
    if len(column.levels) > _FEW_NUMBERS and 2 * column.text.times.total() > n_given:
        dates = (x for x in column.text.examples.values() if parse_text.read_time(x, ISO) is None)
        example = next(dates, next(iter(column.levels)))
        reason = (
            f"dates like {example!r} have several forms, or day and month may be either way round; "
            "make dates of them with pandas.to_datetime(..., format=...)"
        )
        return Choice(name, None, reason)
    form = parse_text.find_probable_form(column.text) or ANY_FORM
    form = parse_text.DURATION if column.type == "durations" else form
    numbers = table.numbers(name, form)
    unread = _find_unread(column, table.n_rows, n_given, numbers.n_finite, form)
    if unread is not None and numbers.minimum < numbers.maximum:
        return _choose_number(name, table, numbers, form, unread, rules)
    return _choose_levels(name, column, table.n_rows, rules)


def _find_time_form(column: ColumnSummary) -> str:
    """Find the form that reads most times; ISO 8601 also stands for other types than text.

    So it does if several forms read them, since day and month may be either way round.
    """
    times = column.text.times
    counts = {form: sum(times[each] for each in {form, ISO}) for form, n in times.items() if n}
    most = max(counts.values(), default=0)
    best = [form for form, n in counts.items() if n == most]
    return best[0] if len(best) == 1 else ISO


def _find_unread(
    column: ColumnSummary, n_rows: int, n_given: int, n_read: int, form: str | NumberForm
) -> str | None:
    """Say which values cannot be read in a form, or return None if these are too many.

    They are few if nearly all rows can be read, or most rows and nearly all distinct values.
    """
    if n_read == 0 or 2 * n_read <= n_given:
        return None
    if n_read >= n_given:
        return ""
    names = [name for name in column.levels if name.strip() not in MISSING_MARKS]
    text = as_text(names)
    if isinstance(form, NumberForm):
        is_unread = ~np.isfinite(parse_text.read_numbers(text, form))
    else:
        is_unread = np.isnat(parse_text.read_times(text, form))
    unread = text.filter(is_unread).to_pylist()
    # Distinct numbers are not counted if they are many and no text.
    n_distinct = len(names) if column.levels.total() >= n_read else _FEW_TEXTS + len(names)
    if n_read < NEARLY_ALL * n_given and len(unread) > (1.0 - NEARLY_ALL) * n_distinct:
        return None
    example = max(unread, key=column.levels.__getitem__, default="")
    n_values = 0 if column.n_uncounted else len(unread)
    return say_unread(n_given - n_read, n_rows, n_values, repr(example))


def _reason(first: str, others: Mapping[str, int]) -> str:
    """Say a reason, and then how many rows are what else."""
    return "; ".join([first, *(f"{n:,} {what}" for what, n in others.items() if n)])


def _choose_time(
    name: str,
    column: ColumnSummary,
    n_rows: int,
    times: Calendar,
    form: str,
    unread: str,
    rules: Rules,
) -> Choice:
    days, is_plain = times.days, rules.for_trees
    n_missing = n_rows - days.n_finite
    first = str(np.datetime64(int(np.floor(days.minimum)), "D"))
    if days.minimum == days.maximum:
        return Choice(name, None, f"always {first}")
    parts = {part: sorted(values) for part, values in times.parts.items() if len(values) > 1}
    center = np.floor(days.minimum) if is_plain else days.mean
    periods = _find_periods(days, rules) if rules.splines else []
    training = TrainingPeriod.of_rows(days.minimum, days.maximum, days.n_finite)
    encoder = TimeEncoder(
        name,
        column.zone,
        first,
        center,
        days.deviation or days.maximum - days.minimum,  # a sample may have one time only
        {part: values for part, values in parts.items() if part != DAY_OF_MONTH},
        n_missing > 0,
        form,
        is_plain,
        periods,
        slopes=training.choose_slopes(parts, bool(periods)),
        training=None if is_plain else training,
    )
    last = np.datetime64(int(np.floor(days.maximum)), "D")
    reason = f"times from {first} to {last}"
    if periods:
        reason += f", in {len(periods)} periods of {periods[1]} days"
    if not (is_plain or training.repeats("month")):
        reason += "; too short to extrapolate seasons or a trend"
    return Choice(name, encoder, _reason(reason, {"missing": n_missing}), unread)


def _relate_times(choices: list[Choice], table: TableSummary) -> list[Choice]:
    """Encode a time column that is correlated with another as the interval between the two.

    Its own calendar features would be nearly collinear with the other's, with a different training
    period. The column with the fewest missing values keeps them; ties go to the shortest period.
    """
    by_column = {each.column: each for each in choices}
    times = [
        (table.columns[each.column].n_missing, own.training.n_days, j, own, own.training)
        for j, each in enumerate(choices)
        if isinstance(own := each.encoder, TimeEncoder) and own.training
    ]
    if len(times) < 2:
        return choices
    starts: dict[str, NDArray[np.float64]] = {}
    for *_, encoder, training in sorted(times):
        name, days = encoder.column, table.sampled_days(encoder.column, encoder.form)
        start = next((each for each in starts if _advance_together(starts[each], days)), None)
        if start is None:
            starts[name] = days
            continue
        lengths = days - starts[start]
        center, scale = float(np.nanmean(lengths)), float(np.nanstd(lengths))
        encoder = replace(
            encoder,
            parts=training.choose_cycles(encoder.parts),
            periods=(),
            slopes=(),
            interval=encoders.Interval(start, center, scale if scale > _SECOND else 1.0),
        )
        reason = f"times that advance with {start!r}, {center:.3g} days after it on average"
        by_column[name] = replace(by_column[name], encoder=encoder, reason=reason)
    return [*by_column.values()]


def _advance_together(first: NDArray[np.float64], second: NDArray[np.float64]) -> bool:
    """Whether two samples of days are rank-correlated; ranks are robust to placeholder dates."""
    both = pd.DataFrame({"first": first, "second": second}).dropna()
    return bool(both.corr("spearman", min_periods=_FEW_NUMBERS).to_numpy()[0, 1] > _TOGETHER)


def _find_periods(days: ColumnStatistics, rules: Rules) -> list[int]:
    """Cut a time into periods of the same number of days; return the first day of each."""
    n_days = int(np.floor(days.maximum) - np.floor(days.minimum)) + 1
    most = min(_PERIODS, days.n_finite // (_RANGE_ROWS * rules.min_frequency))
    periods = range(0, n_days, math.ceil(n_days / max(most, 1)))
    return [*periods] if len(periods) > 1 else []


def _choose_number(
    name: str,
    table: TableSummary,
    numbers: ColumnStatistics,
    form: NumberForm,
    unread: str,
    rules: Rules,
) -> Choice:
    column, sample = table.columns[name], table.sampled(name, form)
    sample = sample[np.isfinite(sample)]
    span = numbers.maximum - numbers.minimum
    is_dense = numbers.n_finite <= span + 1 <= 10 * numbers.n_finite
    if (
        column.is_numbered
        and is_dense
        and numbers.n_finite >= 1000
        and len(np.unique(sample)) == len(sample)
        and np.all(sample == np.rint(sample))
    ):
        reason = f"an id: every row has its own integer, such as {numbers.minimum:.0f}"
        return Choice(name, None, reason)
    n_missing = table.n_rows - numbers.n_finite
    n_text = n_missing - column.n_missing - column.n_infinite
    reason = f"numbers from {numbers.minimum:g} to {numbers.maximum:g}"
    others = {
        "missing": column.n_missing,
        f"infinite{'' if rules.for_trees else ' count as missing'}": column.n_infinite,
        "that are no numbers count as missing": n_text,
    }
    if rules.for_trees:
        plain = NumberEncoder(name, numbers.mean, numbers.deviation, form=form, is_plain=True)
        return Choice(name, plain, _reason(reason, others), unread)
    counts = _count_numbers(column, numbers.n_finite, form)
    common = [x for x, n in sorted(counts.items()) if n >= rules.min_frequency]
    levels = common if len(counts) > 2 or rules.interactions else []
    edges = _find_edges(sample, rules) if rules.splines and not levels else []
    is_skewed = not counts and abs(_skewness(sample)) > _SKEWNESS
    logarithm = _logarithm(sample) if is_skewed else None
    encoder = NumberEncoder(
        name, numbers.mean, numbers.deviation, logarithm, n_missing > 0, levels, form, edges=edges
    )
    if levels:
        reason += f"; {len(levels)} of them are levels too"
    if edges:
        reason += f", in {len(edges) + 1} ranges"
    if logarithm is not None:
        reason += "; very skewed, so their logarithm is a second feature"
    return Choice(name, encoder, _reason(reason, others), unread)


def spread_levels(counts: NDArray[Any], n_ranges: int) -> NDArray[np.intp]:
    """Put ordered levels into ranges with about as many rows each; return the range of each."""
    middles = np.cumsum(counts) - counts / 2
    places = np.floor(middles * (n_ranges / counts.sum()))
    return np.unique(places, return_inverse=True)[1]


def _find_edges(sample: NDArray[np.float64], rules: Rules) -> list[float]:
    """Find the edges of ranges with about as many rows each, rounded to a 100th of their span."""
    values, counts = np.unique(sample, return_counts=True)
    most = min(_RANGES, len(sample) // (_RANGE_ROWS * rules.min_frequency))
    places = spread_levels(counts, max(most, 1))
    edges = values[1:][np.diff(places) > 0]
    if len(edges) > 1:
        edges = np.unique(np.round(edges, 2 - math.floor(math.log10(edges[-1] - edges[0]))))
    return [float(edge) for edge in edges if edge > values[0]]


def _count_numbers(column: ColumnSummary, n_numbers: int, form: NumberForm) -> dict[float, int]:
    """Count the rows of each number, or return nothing if there are many."""
    counts: dict[float, int] = {}
    if len(column.levels) <= _FEW_TEXTS and column.levels.total() >= n_numbers:
        numbers = read_floats([*column.levels], form).tolist()
        for number, n in zip(numbers, column.levels.values(), strict=True):
            if math.isfinite(number):
                counts[number] = counts.get(number, 0) + n
    return counts if len(counts) <= _FEW_NUMBERS else {}


def _logarithm(sample: NDArray[np.float64]) -> encoders.Logarithm:
    """Choose a logarithm for a sample that is not constant."""
    origin = float(np.median(sample))
    spread = float(np.median(np.abs(sample[sample != origin] - origin)))
    changed = encoders.Logarithm(origin, spread)(sample)
    return encoders.Logarithm(origin, spread, float(changed.mean()), float(changed.std()))


def _skewness(sample: NDArray[np.float64]) -> float:
    """Return the skewness of a sample; 0 if all values are the same."""
    with np.errstate(over="ignore"):
        spread = sample.std() if len(sample) else 0.0
    return float(np.mean(((sample - sample.mean()) / spread) ** 3)) if spread else 0.0


def _rank(level: str) -> tuple[bool, float, str]:
    """Sort key by which numbers come first, in their order."""
    number = float(read_floats([level])[0])
    return (True, 0.0, level) if math.isnan(number) else (False, number, level)


def _choose_levels(name: str, column: ColumnSummary, n_rows: int, rules: Rules) -> Choice:
    n_missing = column.n_missing
    n_known = n_rows - n_missing
    levels = column.levels
    if len(levels) == 1 and not n_missing and not column.n_uncounted:
        return Choice(name, None, f"always {next(iter(levels))!r}")
    ordered = sorted(levels.items(), key=lambda level: (-level[1], level[0]))
    # Levels that are named like the two categories of the encoder belong to these.
    kept = [
        each
        for each, n in ordered[: rules.max_categories]
        if n >= rules.min_frequency and each not in (OTHER, MISSING)
    ]
    n_other = n_known - sum(levels[each] for each in kept)
    # Stock phrases such as "none" are short, and say nothing about the other values.
    n_rare = n_other - column.n_uncounted
    n_rare_words = column.n_words - sum(levels[each] * len(each.split()) for each in kept)
    has_words = n_rare_words >= _WORDS * max(n_rare, 1)
    are_distinct = len(levels) - len(kept) >= 0.8 * n_rare
    has_free_text = has_words and are_distinct and n_other >= _FREE_TEXT * n_known
    if rules.text == "hash" and (has_free_text or (has_words and 2 * n_other > n_known)):
        return Choice(name, encoders.WordEncoder(name, _HASHED_WIDTH), "free text, as hashed words")
    if n_known - n_other < _COVERED * n_known:
        id_reason = f"an id: nearly every row has its own value, such as {ordered[0][0]!r}"
        text_reason = "free text; text='hash' makes features of its words"
        return Choice(name, None, text_reason if has_words else id_reason)
    encoder = encoders.LevelEncoder(name, sorted(kept, key=_rank), n_other > 0, n_missing > 0)
    reason = f"{len(kept):,} levels"
    if n_other:
        reason += f"; {len(levels) - len(kept):,} rare ones, with {n_other:,} rows, are 'other'"
    unread = f"{n_other:,} of {n_rows:,} rows have free text, whose words are not used"
    unread = f"{unread}; text='hash' makes features of them" if has_free_text else ""
    return Choice(name, encoder, _reason(reason, {"missing": n_missing}), unread)
