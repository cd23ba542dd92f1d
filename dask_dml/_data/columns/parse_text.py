"""Numbers and times in text: the form in which a column writes them, and their values.

The form is decided from the patterns of all values. In a pattern each digit is a 9, except for a
first zero before more digits: "1,234.50" has the pattern "9,999.99", "01067" has "09999", and
"0.5" has "0.9". A column of a million amounts has a dozen patterns, so each row costs little.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

Times = NDArray[np.datetime64]

# Texts that stand for a missing value among numbers and times: those of pandas, and some that
# statisticians write. Among other text they are levels: "NA" may be Namibia.
MISSING_MARKS = frozenset((
    "", "#N/A", "#N/A N/A", "#NA", "-NaN", "-nan", "<NA>", "N/A", "NA", "NULL", "NaN", "None",
    "n/a", "nan", "null", "?", "-", "--", ".",
))  # fmt: skip
TRUE, FALSE = ["true", "True", "TRUE"], ["false", "False", "FALSE"]
BOOLEANS = dict.fromkeys(TRUE, True) | dict.fromkeys(FALSE, False)
# Other letters beside digits make a code of them, such as the seat "12A".
UNITS = frozenset("€$£¥₹%") | {"", "EUR", "USD", "GBP", "CHF", "JPY", "INR", "kg", "km"}
# Patterns of a column that are counted; free text has more.
_COUNTED_PATTERNS = 1_000
# Longer text, in bytes, is no number and no time. Its pattern is an ellipsis.
LONGEST, _LONG = 40, "\N{HORIZONTAL ELLIPSIS}"
# The pattern of each byte.
_PATTERN_OF = np.arange(256, dtype=np.uint8)
_PATTERN_OF[ord("0") : ord("9")] = ord("9")
_MINUS = "\N{MINUS SIGN}"
# Characters that make a difference after a first zero, and bytes of signs and units before it.
_AFTER_ZERO = np.isin(np.arange(256), [*b"9.,"])
_BYTES_BEFORE_DIGITS = 5
# Numbers by their decimal mark. Digits may be in groups of three. A first zero makes a code, except
# for two digits such as those of hours.
_NUMBERS = {
    mark: re.compile(
        rf"0[0-9]|[-+]?(inf|Infinity)|[-+]?(?=\{mark}?[0-9])"
        rf"(0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?P<group>[{other}'’\s])[0-9]{{3}}((?P=group)[0-9]{{3}})*)?"
        rf"(\{mark}[0-9]*)?([eE][-+]?[0-9]+)?"
    )
    for mark, other in (".,", ",.")
}
_PLAIN_NUMBER = re.compile(r"[-+]?([\d.]*([eE][-+]?\d+)?|inf|Infinity)")
_BESIDE_UNITS = re.compile(rf"[\d\s.,'’+{_MINUS}-]")
# Characters of numbers, besides the decimal mark, in Arrow and Python.
_KEPT = "-0-9eEinftyI"
_AFTER_SIGN = re.compile(r"^([-+])\s+")
_ISO_TIME = re.compile(
    r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d+)?)?( ?(Z|UTC|[+-]\d\d(:?\d\d)?))?)?",
    re.ASCII,
)
_OFFSET = re.compile(r":\d\d.*(Z|UTC|[+-]\d)")
# Durations as pandas, Python and ISO 8601 write them. In ISO 8601, "P1M" is a month.
_DURATION = re.compile(
    r"-?\d+ days?(,? \+?\d+:\d\d:\d\d(\.\d+)?)?|-?P(\d+D)?T([\d.]+[HMS])+", re.ASCII
)
# Further forms, for a column that is known to hold durations: "1:30:00", "P2D", "1h 30min".
_LOOSE_DURATION = re.compile(
    r"-?(\d+:\d\d:\d\d(\.\d+)?|P\d+[DW]|(\d+(\.\d+)? ?(d|days?|h|hours?|m|min|minutes?|s|sec"
    r"|seconds?|ms) ?)+)",
    re.ASCII,
)
# Forms of dates besides ISO 8601, and of the time of day after them.
_DATES = (
    "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y", "%Y/%m/%d", "%Y.%m.%d",
    "%d %b %Y", "%d-%b-%Y", "%b %d, %Y",
)  # fmt: skip
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")
_SWAP_DAY_AND_MONTH = str.maketrans("dm", "md")
_DIGITS = {"%Y": r"\d{4}", "%p": "[AaPp][Mm]", "%b": "[A-Za-z]{3}"}
ISO = "ISO8601"


@cache
def _time_patterns() -> dict[str, re.Pattern[str]]:
    forms = {
        date + clock: re.sub(
            r"%\w", lambda part: _DIGITS.get(part[0], r"\d{1,2}"), re.escape(date + clock)
        )
        for date, clock in product(_DATES, _CLOCKS)
    }
    return {ISO: _ISO_TIME} | {form: re.compile(p, re.ASCII) for form, p in forms.items()}


@dataclass(frozen=True)
class NumberForm:
    """How a column writes numbers: the decimal mark, and a unit such as "€"."""

    decimal: str = "."
    unit: str = ""


# The form of durations, which are read as seconds.
DURATION = NumberForm("", "duration")


@dataclass
class TextSummary:
    """Rows of each pattern of text, without white space around it, and an example of each.

    ``n_uncounted`` rows have other patterns. ``times`` has the rows that each form of time reads,
    such as "%d.%m.%Y" or "ISO8601", and ``ends`` the first and the last of these times, in
    microseconds and as text. ``+`` adds the rows after these.
    """

    patterns: Counter[str] = field(default_factory=Counter)
    examples: dict[str, str] = field(default_factory=dict)
    n_uncounted: int = 0
    times: Counter[str] = field(default_factory=Counter)
    ends: dict[str, list[tuple[int, str]]] = field(default_factory=dict)

    @property
    def known(self) -> Counter[str]:
        """Rows of each pattern that is no mark of a missing value."""
        return Counter({p: n for p, n in self.patterns.items() if p not in MISSING_MARKS})

    @property
    def n_known(self) -> int:
        """Rows with other text than marks of missing values."""
        return self.known.total() + self.n_uncounted

    def __add__(self, other: TextSummary) -> TextSummary:
        patterns = self.patterns + other.patterns
        # The most frequent ones are kept.
        kept = sorted(patterns, key=lambda each: (-patterns[each], each))[:_COUNTED_PATTERNS]
        counted = Counter({pattern: patterns[pattern] for pattern in kept})
        examples = other.examples | self.examples
        ends = {f: self.ends.get(f, []) + other.ends.get(f, []) for f in self.ends | other.ends}
        return TextSummary(
            counted,
            {pattern: examples[pattern] for pattern in counted},
            self.n_uncounted + other.n_uncounted + patterns.total() - counted.total(),
            self.times + other.times,
            {form: [min(own), max(own)] for form, own in ends.items()},
        )


def summarise_text(text: Any, rows: NDArray[np.int64] | None = None) -> TextSummary:
    """Summarise an Arrow array of strings; null values are left out.

    ``rows`` counts the rows of each value, if these are distinct.
    """
    codes, patterns = _encode_patterns(text)
    if rows is not None:
        codes = np.where(rows > 0, codes, -1)  # categories may have no rows
    counts = np.bincount(codes + 1, rows, len(patterns) + 1)[1:].astype(np.int64)
    # Rows without a value have the number -1, which is that of the last entry.
    first = np.zeros(len(patterns) + 1, np.intp)
    first[codes[::-1]] = np.arange(len(codes))[::-1]
    # Free text may have as many patterns as rows.
    counted = np.argsort(-counts, kind="stable")[:_COUNTED_PATTERNS]
    found: Counter[str] = Counter()
    examples: dict[str, str] = {}
    for at in counted[counts[counted] > 0].tolist():
        pattern = patterns[at].strip()
        found[pattern] += int(counts[at])
        examples.setdefault(pattern, text[int(first[at])].as_py()[:LONGEST].strip())
    times, ends = Counter[str](), {}
    for form, regex in _time_patterns().items():
        if any(map(regex.fullmatch, found)):
            read = read_times(text, form)
            known = np.flatnonzero(~np.isnat(read) & (codes >= 0))
            times[form] = len(known) if rows is None else int(rows[known].sum())
            if len(known):
                extremes = known[[read[known].argmin(), read[known].argmax()]].tolist()
                ends[form] = [(int(read[at].astype(np.int64)), text[at].as_py()) for at in extremes]
    return TextSummary(found, examples, int(counts.sum()) - found.total(), times, ends)


def find_number_form(
    summary: TextSummary,
    share: float = 1.0,
    decimals: Collection[str] = ".,",
) -> NumberForm | None:
    """Find the form of the numbers in a column, or return None if too few values are numbers.

    ``share`` is the least share of numbers among the values without marks of missing ones. The
    numbers have one of the marks ``decimals``. The mark in the form is "" if all points and commas
    may be decimal marks or may separate thousands, as in "1,234".
    """
    known = summary.known
    units: Counter[str] = Counter()
    for pattern, n in known.items():  # a unit is what is beside the digits
        units["" if _PLAIN_NUMBER.fullmatch(pattern) else _BESIDE_UNITS.sub("", pattern)] += n
    unit = max(units, key=lambda each: (units[each], each), default="")
    if unit not in UNITS:
        return None
    fitting = Counter(dict.fromkeys(decimals, 0))
    numbers = []
    for pattern, n in known.items():
        possible = [mark for mark in _decimals_of(pattern, unit) if mark in decimals]
        fitting.update(dict.fromkeys(possible, n))
        numbers += [pattern] if possible else []
    most = max(fitting, key=fitting.__getitem__)
    if fitting[most] < max(1, share * summary.n_known):
        return None
    if len({*fitting.values()}) == len(fitting):  # one mark fits best
        return NumberForm(most, unit)
    if len(numbers) == 1 and re.search(r"\d[\s']\d", numbers[0]):
        return None  # a code in two parts, such as "110 001"
    is_doubtful = any(re.search(r"\d[.,]\d", pattern) for pattern in numbers)
    return NumberForm("" if is_doubtful else ".", unit)


def find_probable_form(summary: TextSummary) -> NumberForm | None:
    """Find the form of most values, if these are numbers and no codes such as "01067".

    Where three digits follow each point and comma, commas separate thousands, and so do points if
    some numbers have none. "$1.234" alone may be either, and "1,2" may be two answers.
    """
    if 2 * sum(n for p, n in summary.patterns.items() if _DURATION.fullmatch(p)) > summary.n_known:
        return DURATION
    form = find_number_form(summary, share=0.5)
    if form is None:
        return None
    numbers = [pattern for pattern in summary.patterns if _decimals_of(pattern, form.unit)]
    marked = [pattern for pattern in numbers if "." in pattern or "," in pattern]
    others = [pattern for pattern in numbers if pattern not in marked]
    is_code = not marked and any(re.match("0[09]{2}", pattern) for pattern in summary.patterns)
    is_list = form == NumberForm(",") and not re.search("[09]{2}", " ".join(numbers))
    if is_code or is_list:
        return None
    if form.decimal:
        return form
    if all(len(_decimals_of(pattern, form.unit)) == 1 for pattern in marked):
        return NumberForm(".", form.unit)  # "1.5" and "2,5" cannot be mistaken
    n_points = sum("." in pattern for pattern in marked)
    if n_points and (n_points < len(marked) or (form.unit and not others)):
        return None
    is_grouped = n_points and others and not re.search("[09]{4}", " ".join(others))
    return NumberForm("," if is_grouped else ".", form.unit)


def count_numbers(summary: TextSummary, form: NumberForm) -> int:
    """Count the rows with a finite number in this form."""
    if form == DURATION:
        return sum(n for pattern, n in summary.patterns.items() if _is_duration(pattern))
    return sum(
        n
        for pattern, n in summary.patterns.items()
        if re.search("[09]", pattern) and _decimal_of(pattern, form)
    )


def find_time_form(summary: TextSummary, share: float = 1.0) -> str | None:
    """Find the form of the times in a column, such as "%d.%m.%Y" or "ISO8601".

    Returns None if too few values are times, and "" if several forms fit: then day and month may be
    either way round. `find_number_form` explains the arguments.
    """
    most = max(summary.times.values(), default=0)
    if most < max(1, share * summary.n_known):
        return None
    best = [form for form, n in summary.times.items() if n == most]
    return best[0] if len(best) == 1 else ""


def read_numbers(text: Any, form: NumberForm, is_strict: bool = False) -> NDArray[np.float64]:
    """Read an Arrow array of strings as numbers, with NaN for what is none.

    "0.5" is read also in a column with decimal commas, unless ``is_strict``, since it cannot be
    mistaken. "1,234" is not read if the form has no decimal mark.
    """
    if form == DURATION:
        return _read_durations(text)
    codes, patterns = _encode_patterns(text)
    decimals = np.array([_decimal_of(pattern, form, is_strict) for pattern in patterns] + [""])
    found = np.full(len(codes), np.nan)
    for decimal in sorted({*decimals.tolist()} - {""}):
        is_read = (decimals == decimal)[codes]
        its_patterns = [p for p, its in zip(patterns, decimals, strict=False) if its == decimal]
        part = text if is_read.all() else text.filter(is_read)
        found[is_read] = _parse(part, its_patterns, decimal, form.unit)
    return found


def _is_duration(text: str) -> bool:
    return bool(_DURATION.fullmatch(text) or _LOOSE_DURATION.fullmatch(text))


def _read_durations(text: Any) -> NDArray[np.float64]:
    codes, values = _factorise(text)
    seconds = np.array([*(read_number(value, DURATION) for value in values), math.nan])
    return seconds[codes]


def _parse(text: Any, patterns: list[str], decimal: str, unit: str) -> NDArray[np.float64]:
    """Read text with these patterns, all of which are numbers."""
    import pyarrow as pa
    from pyarrow import compute

    if unit:
        text = compute.replace_substring(text, unit, "")
        patterns = [pattern.replace(unit, "") for pattern in patterns]
    characters = {*"".join(patterns)}
    for mark in sorted(characters - {*_KEPT, decimal, _MINUS}):
        text = compute.replace_substring(text, mark, "")
    for mark, plain in ((_MINUS, "-"), (decimal, ".")):
        if mark in characters and mark != plain:
            text = compute.replace_substring(text, mark, plain)
    found: NDArray[np.float64] = text.cast(pa.float64()).to_numpy(zero_copy_only=False)
    return found


def read_number(text: str, form: NumberForm) -> float:
    """Read one text like `read_numbers`, which takes longer for few."""
    text = text.strip()
    if form == DURATION and _is_duration(text):
        import pandas as pd

        with suppress(ValueError, OverflowError):
            return pd.Timedelta(re.sub("d(?![a-z])", "D", text)).total_seconds()
    decimal = "" if len(text.encode()) > LONGEST else _decimal_of(text, form)
    if not decimal:
        return math.nan
    plain = text.replace(form.unit, "").replace(_MINUS, "-")
    return float(re.sub(rf"[^{_KEPT}{decimal}]", "", plain).replace(decimal, "."))


def has_offset(text: str) -> bool:
    """Whether a time in text, or its pattern, names its offset from UTC."""
    return _OFFSET.search(text) is not None


def list_patterns(text: Any) -> list[str]:
    """Return the distinct patterns of an Arrow array of strings."""
    return _encode_patterns(text)[1]


def read_times(text: Any, form: str, zone: str | None = None) -> Times:
    """Read an Arrow array of strings as times in microseconds, with NaT for what is none.

    Times with an offset become those of the zone, by default of UTC.
    """
    import pandas as pd
    import pyarrow as pa
    from pyarrow import compute

    regex = _time_patterns()[form]
    codes, patterns = _encode_patterns(text)
    fitting = [pattern if regex.fullmatch(pattern.strip()) else "" for pattern in patterns]
    fits = np.array([*map(bool, fitting), False])[codes]  # the last entry is that of null values
    if not fits.all():
        text = compute.if_else(pa.array(fits), text, None)
    if form == ISO and not any(map(has_offset, fitting)):
        with suppress(pa.ArrowInvalid):  # such as 2024-02-30
            quick: Times = text.cast(pa.timestamp("us")).to_numpy(zero_copy_only=False)
            return quick
    codes, values = _factorise(text)
    texts = pd.Series([value.strip() for value in values], dtype=object)
    times = pd.to_datetime(texts, format=form, errors="coerce", utc=True)
    local = times.dt.tz_localize(None)
    if zone is not None:
        is_absolute = np.array([*map(has_offset, values)], bool)
        local = local.mask(is_absolute, times.dt.tz_convert(zone).dt.tz_localize(None))
    found: Times = np.append(local.to_numpy("M8[us]"), np.datetime64("NaT", "us"))
    return found[codes]


def read_time(text: str, form: str) -> datetime | None:
    """Read one time in ISO 8601, in this form, or in the only other one that reads it."""
    text = text.strip()
    found = {
        each: _parse_time(text, each)
        for each, regex in _time_patterns().items()
        if regex.fullmatch(text)
    }
    if known := found.get(ISO) or found.get(form):
        return known
    # "08/13/2024" contradicts a column with dates like "13/08/2024".
    contradicting = form.partition(" ")[0].translate(_SWAP_DAY_AND_MONTH)
    others = {time for each, time in found.items() if each.partition(" ")[0] != contradicting}
    others.discard(None)
    return others.pop() if len(others) == 1 else None


def _parse_time(text: str, form: str) -> datetime | None:
    with suppress(ValueError):  # such as 2024-02-30
        if form != ISO:
            return datetime.strptime(text, form)
        return datetime.fromisoformat(text.replace(" UTC", "Z").replace(" Z", "Z"))
    return None


def _factorise(text: Any) -> tuple[NDArray[np.intp], list[str]]:
    """Return the number of each row's value, -1 where it is null, and the distinct values."""
    encoded = text.dictionary_encode()
    if hasattr(encoded, "combine_chunks"):
        encoded = encoded.combine_chunks()
    codes = encoded.indices.fill_null(-1).to_numpy(zero_copy_only=False)
    return codes.astype(np.intp), encoded.dictionary.to_pylist()


def _encode_patterns(text: Any) -> tuple[NDArray[np.intp], list[str]]:
    """Return the number of each row's pattern, -1 where the text is null, and the patterns."""
    import pyarrow as pa
    from pyarrow import compute

    if isinstance(text, pa.ChunkedArray):
        text = text.combine_chunks()
    text = text.cast(pa.large_string())
    is_long = compute.greater(compute.binary_length(text), LONGEST)
    if compute.any(is_long).as_py():
        text = compute.if_else(is_long, _LONG, text)
    valid, offsets, data = text.buffers()
    starts = np.frombuffer(offsets, np.int64)[text.offset : text.offset + len(text) + 1]
    characters = np.frombuffer(data or b"", np.uint8)
    patterns = _PATTERN_OF[characters]
    _keep_leading_zeros(patterns, characters, starts)
    changed = pa.LargeStringArray.from_buffers(
        len(text), offsets, pa.py_buffer(patterns), valid, text.null_count, text.offset
    )
    return _factorise(changed)


def _keep_leading_zeros(
    patterns: NDArray[np.uint8], characters: NDArray[np.uint8], starts: NDArray[np.int64]
) -> None:
    """Write the first zero of "01067", "-0.5" and "$0.5" as it is."""
    at, ends = starts[:-1], starts[1:]
    for _ in range(_BYTES_BEFORE_DIGITS + 1):
        goes_on = at + 1 < ends
        at, ends = at[goes_on], ends[goes_on]
        first = characters[at]
        zeros = at[first == ord("0")]
        patterns[zeros[_AFTER_ZERO[patterns[zeros + 1]]]] = ord("0")
        is_before = _PATTERN_OF[first] != ord("9")
        at, ends = at[is_before] + 1, ends[is_before]


def _decimal_of(pattern: str, form: NumberForm, is_strict: bool = False) -> str:
    """Return the decimal mark with which a pattern, or text itself, is read, or "" if it is not."""
    decimals = _decimals_of(pattern, form.unit)
    if form.decimal in decimals or (is_strict and form.decimal):
        return form.decimal if form.decimal in decimals else ""
    is_certain = len(decimals) == 1 or "," not in pattern
    return decimals[0] if decimals and is_certain else ""


def _decimals_of(pattern: str, unit: str) -> list[str]:
    """Return the decimal marks with which a pattern, or text itself, is a number."""
    if unit:
        before, _, after = pattern.partition(unit)
        if before.strip(f" +-{_MINUS}") and after.strip():
            return []
        pattern = before + after
    pattern = _AFTER_SIGN.sub(r"\1", pattern.replace(_MINUS, "-").strip())
    return [mark for mark, form in _NUMBERS.items() if form.fullmatch(pattern)]
