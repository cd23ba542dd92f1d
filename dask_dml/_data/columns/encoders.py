"""Encoders: each turns a column of a table into numbers, codes of categories, or both.

An encoder is plain data, which JSON can hold. Its features are ``numbers``, by their names, and
``groups``: for each column of codes, the names of its categories. ``expected`` says what later rows
should have, such as "numbers like 4.50".

``encode(values, numbers, codes)`` fills the encoder's columns of the numbers, which hold 0, and of
the codes, which hold `NO_CATEGORY`. It returns a mask of the rows whose value is missing,
unreadable, or a category without a feature. A `TableEncoder` has an encoder for each column of a
table.
"""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias, get_args

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.columns import dates
from dask_dml._data.columns.dates import DAY_OF_MONTH, DAYS, TREND, TrainingPeriod
from dask_dml._data.columns.parse_text import DURATION, ISO, MISSING_MARKS, NumberForm
from dask_dml._data.dtypes import (
    ANY_FORM,
    Column,
    level_name,
    plain_name,
    read_codes,
    read_floats,
    read_times,
)
from dask_dml._matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import pandas as pd

# Arrays of shape (n, m) and (n, c), and of n rows.
Numbers: TypeAlias = NDArray[Any]
Codes: TypeAlias = NDArray[np.int32]
Rows: TypeAlias = NDArray[np.bool_]

# Very skewed numbers are cut at this many deviations from their mean. Their logarithm goes on, and
# Newton's method would need many steps with larger numbers.
LARGEST = 5.0
MISSING, OTHER = "missing", "other"
# Up to this many rows, lists of Python values are read sooner than pandas columns.
FEW_ROWS = 16
# Mean and deviation of the day of the month.
_MEAN_DAY, _DAY_DEVIATION = 15.7, 8.8
WEEKDAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")


@dataclass(frozen=True)
class Logarithm:
    """asinh((x - origin) / spread), scaled to mean 0 and deviation 1.

    It is nearly linear close to the origin and logarithmic far from it, on both sides. ``center``
    and ``scale`` are the mean and the deviation before scaling.
    """

    origin: float
    spread: float
    center: float = 0.0
    scale: float = 1.0

    def __call__(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Transform finite numbers; others stay NaN or infinite."""
        found = np.arcsinh((values - self.origin) / self.spread)
        return (found - self.center) / self.scale


def _find_sorted(known: NDArray[Any], values: NDArray[Any]) -> NDArray[np.intp]:
    """Return the places of values among sorted ones, and `NO_CATEGORY` for others."""
    at = np.minimum(np.searchsorted(known, values), len(known) - 1)
    return np.where(known[at] == values, at, NO_CATEGORY)


def name_ranges(label: str, edges: Sequence[str]) -> list[str]:
    """Name the ranges between edges, such as x<3, x=[3, 7) and x>=7."""
    between = [f"{label}=[{low}, {high})" for low, high in pairwise(edges)]
    return [f"{label}<{edges[0]}", *between, f"{label}>={edges[-1]}"]


@dataclass(frozen=True)
class NumberEncoder:
    """A number with mean 0 and deviation 1, where missing values become 0, the mean.

    With ``logarithm``, that of the number is a second feature, and the first is cut. With
    ``has_missing``, a category marks missing values. Numbers of which there are few have a category
    for each of the ``levels``, too, and others may have one for each range between ``edges``.
    ``form`` is that of numbers in text. If the encoder ``is_plain``, numbers stay as they are, and
    missing ones are NaN.
    """

    column: str
    center: float
    scale: float
    logarithm: Logarithm | None = None
    has_missing: bool = False
    levels: Sequence[float] = ()
    form: NumberForm = ANY_FORM
    is_plain: bool = False
    edges: Sequence[float] = ()

    kind: ClassVar[str] = "number"

    @cached_property
    def numbers(self) -> Sequence[str]:
        return (self.column, *([f"{self.column}: logarithm"] if self.logarithm else ()))

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        names = [f"{self.column}={level_name(level)}" for level in self.levels]
        if self.edges:
            names = name_ranges(self.column, [*map(level_name, self.edges)])
        if self.has_missing:
            names.append(f"{self.column}={MISSING}")
        return [names] if names else []

    @property
    def orders(self) -> Sequence[tuple[str, Sequence[str]]]:
        """For each column of codes, its label and the lowest value of each code, in order."""
        return [(self.column, [*map(level_name, self.levels or [-np.inf, *self.edges])])]

    @cached_property
    def _codes(self) -> tuple[NDArray[np.float64], NDArray[np.int32]]:
        """The levels in double and in single precision, in order, and their codes."""
        single = {float(np.float32(x)): code for code, x in enumerate(self.levels) if x % 1.0}
        codes = single | {x: code for code, x in enumerate(self.levels)}
        known = sorted(codes)
        return np.array(known), np.array([codes[x] for x in known], np.int32)

    @property
    def expected(self) -> str:
        if self.form == DURATION:
            return "durations like '0 days 01:30:00' or '90min'"
        return f"numbers like {self.center:.2f}"

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> Rows:
        found = read_floats(values, self.form)
        if self.is_plain:
            numbers[:, 0] = found
            return np.isnan(found)
        is_missing = ~np.isfinite(found)
        has_missing = bool(is_missing.any())
        if self.edges:  # in single precision, which later rows may have
            edges = np.array(self.edges, np.float32)
            at = np.searchsorted(edges, found.astype(np.float32), side="right")
            codes[:, 0] = np.where(is_missing, NO_CATEGORY, at)
        if has_missing and self.has_missing:
            codes[is_missing, 0] = len(self.groups[0]) - 1
        if self.levels:
            known, codes_of_known = self._codes
            at = _find_sorted(known, found)
            codes[:, 0] = np.where(at >= 0, codes_of_known[at], codes[:, 0])
        scaled = [(found - self.center) / self.scale]
        if self.logarithm is not None or self.levels:
            np.clip(scaled[0], -LARGEST, LARGEST, out=scaled[0])
        if self.logarithm is not None:
            scaled.append(self.logarithm(found))
        for j, column in enumerate(scaled):
            if has_missing:
                column[is_missing] = 0.0
            numbers[:, j] = column
        return is_missing & ~np.isinf(found)


@dataclass(frozen=True)
class LevelEncoder:
    """Codes of the levels, and of "other" and "missing" if rows of the fit had them.

    A new level counts as "other". A missing value does so too, if none was missing in the fit. If
    the encoder ``is_dense``, each level is a number, 1 in its rows, and NaN where it is missing.
    """

    column: str
    levels: Sequence[str]
    has_other: bool = False
    has_missing: bool = False
    is_dense: bool = False

    kind: ClassVar[str] = "levels"
    expected: ClassVar[str] = ""

    @cached_property
    def numbers(self) -> Sequence[str]:
        return [f"{self.column}={name}" for name in self._codes] if self.is_dense else ()

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        return () if self.is_dense else ([f"{self.column}={name}" for name in self._codes],)

    @cached_property
    def _codes(self) -> dict[str, int]:
        extra = [OTHER] * self.has_other + [MISSING] * self.has_missing
        return {name: code for code, name in enumerate([*self.levels, *extra])}

    @cached_property
    def _codes_read(self) -> dict[str, int]:
        """Codes by what later rows may have: 1067 for "01067", or "" for a missing value."""
        plain = [plain_name(name) for name in self.levels]
        counts = Counter(plain)
        of_plain = {name: code for code, name in enumerate(plain) if counts[name] == 1}
        missing = self._codes.get(MISSING, self._codes.get(OTHER, NO_CATEGORY))
        # Summaries count booleans as numbers.
        flags = {str(bool(n)): of_plain[str(n)] for n in (0, 1) if str(n) in of_plain}
        return dict.fromkeys(MISSING_MARKS, missing) | flags | of_plain | self._codes

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> Rows:
        other = self._codes.get(OTHER, NO_CATEGORY)
        missing = self._codes.get(MISSING, other)
        found = read_codes(values, self._codes_read, other, missing)
        if self.is_dense:
            numbers[:] = found[:, None] == np.arange(len(self.levels))
            numbers[found == NO_CATEGORY] = np.nan
        else:
            codes[:, 0] = found
        return (found < 0) | (found >= len(self.levels))


@dataclass(frozen=True)
class Interval:
    """The days since the time in the column ``start``, scaled to mean 0 and deviation 1."""

    start: str
    center: float
    scale: float

    def __call__(self, start: dates.Times, end: dates.Times) -> NDArray[np.float64]:
        """Return the scaled days between times; 0 if one is missing."""
        return np.nan_to_num((dates.as_days(end) - dates.as_days(start) - self.center) / self.scale)


@dataclass(frozen=True)
class TimeEncoder:
    """One-hot codes of the parts of a time, and the numeric features in ``slopes``; see `dates`.

    ``parts`` has the years, months, weekdays and hours that have a category, and ``form`` is that
    of text. Each of the ``periods``, which begin so many days after the first and are equally long,
    may have one, too. Outside the ``training`` period, only features that it can identify have a
    value; without one, all do. ``center`` and ``scale`` are the mean and deviation of the days. If
    the encoder ``is_plain``, the parts are numbers, days are not scaled, and missing times are NaN.
    """

    column: str
    zone: str | None
    first: str
    center: float
    scale: float
    parts: Mapping[str, Sequence[int]]
    has_missing: bool = False
    form: str = ISO
    is_plain: bool = False
    periods: Sequence[int] = ()
    slopes: Sequence[str] = (DAYS,)
    training: TrainingPeriod | None = None
    interval: Interval | None = None

    kind: ClassVar[str] = "time"

    @cached_property
    def numbers(self) -> Sequence[str]:
        if self.is_plain:  # LightGBM refuses names with a colon
            return [f"{self.column}.{part}" for part in (*self.parts, "days")]
        names = [f"days since {self.first}" if each == DAYS else each for each in self.slopes]
        names += [f"days after {self.interval.start}"] if self.interval else []
        return [f"{self.column}: {name}" for name in names]

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        if self.is_plain:
            return ()
        orders = self.orders
        found = [
            [f"{label}={name}" for name in names] for label, names in orders[: len(self.parts)]
        ]
        found += [name_ranges(label, days[1:]) for label, days in orders[len(self.parts) :]]
        return [*found, [f"{self.column}={MISSING}"]] if self.has_missing else found

    @property
    def orders(self) -> Sequence[tuple[str, Sequence[str]]]:
        """For each column of codes, its label and the names of the codes, in order."""
        found = [
            (f"{self.column}: {part}", [WEEKDAYS[x] if part == "weekday" else str(x) for x in own])
            for part, own in self.parts.items()
        ]
        if self.periods:
            starts = np.datetime64(self.first, "D") + np.array(self.periods)
            found.append((self.column, starts.astype(str).tolist()))
        return found

    @property
    def expected(self) -> str:
        first = np.datetime64(self.first, "D").item()
        return f"times like {first.strftime('%Y-%m-%d' if self.form == ISO else self.form)}"

    def read(self, values: Column) -> dates.Times:
        """Parse values as local times; unreadable ones become NaT."""
        return read_times(values, self.zone, self.form)

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> Rows:
        times = self.read(values)
        missing, days = np.isnat(times), dates.as_days(times)
        parts = dates.time_parts(np.where(missing, np.datetime64(0, "us"), times))
        if self.is_plain:
            for j, part in enumerate(self.parts):
                numbers[:, j] = parts[part]
            numbers[:, -1] = days - self.center
            numbers[missing] = np.nan
            return missing
        inside = days if self.training is None else self.training.counterparts(days)
        is_unknown = np.isnan(inside)
        for j, slope in enumerate(self.slopes):
            if slope == DAYS:
                scaled = (inside - self.center) / self.scale
            elif slope == TREND:
                # A penalty shares the trend between this number and the categories of the years.
                # With a deviation of 2, the number gets about nine tenths of it.
                years = parts["year"] + 0.5 - 1970 - self.center / dates.YEAR_DAYS
                scaled = years * (2.0 * dates.YEAR_DAYS / self.scale)
            else:
                scaled = (parts[DAY_OF_MONTH] - _MEAN_DAY) / _DAY_DEVIATION
            numbers[:, j] = np.where(is_unknown if slope == DAYS else missing, 0.0, scaled)
        cycles = self.parts if self.training is None else self.training.choose_cycles(self.parts)
        for group, (part, values_of_fit) in enumerate(self.parts.items()):
            own = dates.years_of(np.nan_to_num(inside)) if part == "year" else parts[part]
            at = _find_sorted(np.array(values_of_fit), own)
            codes[:, group] = np.where(missing if part in cycles else is_unknown, NO_CATEGORY, at)
        if self.periods:
            at = (inside - np.datetime64(self.first, "D").astype(int)) // self.periods[1]
            is_known = (at >= 0) & (at < len(self.periods))
            codes[:, len(self.parts)] = np.where(is_known, at, NO_CATEGORY)
        if self.has_missing:
            codes[missing, -1] = 0
        return missing


@dataclass(frozen=True)
class WordEncoder:
    """Counts of hashed words in ``width`` numbers, scaled to length 1 for each row."""

    column: str
    width: int

    kind: ClassVar[str] = "words"
    groups: ClassVar[Sequence[Sequence[str]]] = ()
    expected: ClassVar[str] = ""

    @property
    def numbers(self) -> Sequence[str]:
        return [f"{self.column}: words {j}" for j in range(self.width)]

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> Rows:
        from sklearn.feature_extraction.text import HashingVectorizer

        hashing = HashingVectorizer(n_features=self.width, dtype=np.float32)
        texts = [value if isinstance(value, str) else "" for value in values]
        if texts:  # scikit-learn refuses an empty list
            numbers[:] = hashing.transform(texts).toarray()
        return np.array([not text for text in texts], bool)


Encoder: TypeAlias = NumberEncoder | LevelEncoder | TimeEncoder | WordEncoder
# A callback that receives each encoded column and the mask of its rows without a usable value.
Inspector: TypeAlias = Callable[[Encoder, Column, Rows], None]


def encoder_from_json(saved: Mapping[str, Any]) -> Encoder:
    """Make an encoder of its kind and its fields, as JSON holds them."""
    fields = dict(saved)
    kinds: dict[str, Any] = {cls.kind: cls for cls in get_args(Encoder)}
    cls = kinds[fields.pop("kind")]
    if cls is NumberEncoder:
        fields["form"] = NumberForm(**fields["form"])
        fields["logarithm"] = fields["logarithm"] and Logarithm(**fields["logarithm"])
    for name, part in (("training", TrainingPeriod), ("interval", Interval)):
        if fields.get(name):
            fields[name] = part(**fields[name])
    encoder: Encoder = cls(**fields)
    return encoder


@dataclass(frozen=True, eq=False)
class NamedBlock(CategoricalBlock):
    """Encoded rows with the names of their columns; NumPy and scikit-learn see an array."""

    columns: pd.Index[str]

    @property
    def plain(self) -> CategoricalBlock | NDArray[Any]:
        """The rows without names; an array if all columns are numbers."""
        if not self.sizes:
            return self.numbers
        return CategoricalBlock(self.numbers, self.codes, self.sizes)

    def __mul__(self, factor: Any) -> NDArray[Any]:
        """Scale the features, as ``transformer_weights`` of scikit-learn does."""
        scaled: NDArray[Any] = self.toarray() * factor
        return scaled

    def __getitem__(self, key: Any) -> Any:
        """Select rows, which keep their names, or values; scikit-learn gives ``rows, ...``."""
        if isinstance(key, tuple) and len(key) == 2 and key[1] is Ellipsis:
            key = key[0]
        found = super().__getitem__(key)
        if isinstance(found, CategoricalBlock):
            return NamedBlock(found.numbers, found.codes, found.sizes, self.columns)
        return found


@dataclass(frozen=True)
class Side:
    """Coarse levels of a column of codes, one of two in a pair.

    ``places`` has the coarse level of each code, and at last that of rows without a category. It is
    the number of ``names`` for codes that have none.
    """

    column: int
    label: str
    names: Sequence[str]
    places: Sequence[int]


@dataclass(frozen=True)
class Pair:
    """Categories for combinations of the coarse levels of two columns of codes.

    ``cells`` are the combinations that have one, counted row by row in the table of all.
    """

    first: Side
    second: Side
    cells: Sequence[int]

    @cached_property
    def names(self) -> Sequence[str]:
        """Names of the categories."""
        first, second = self.first.names, self.second.names
        places = (divmod(cell, len(second) + 1) for cell in self.cells)
        return [f"{first[i]} & {second[j]}" for i, j in places]

    @cached_property
    def _codes(self) -> Codes:
        """The category for each code of the first column and each of the second."""
        shape = len(self.first.names) + 1, len(self.second.names) + 1
        found = np.full(shape, NO_CATEGORY, np.int32)
        found.flat[self.cells] = np.arange(len(self.cells))
        return found[np.ix_(self.first.places, self.second.places)]

    def encode(self, codes: Codes) -> Codes:
        """Return the category of each row, from the codes of the table's columns."""
        # `NO_CATEGORY` takes the last place.
        return self._codes[codes[:, self.first.column], codes[:, self.second.column]]

    @classmethod
    def from_json(cls, saved: Mapping[str, Any]) -> Pair:
        """Make a pair of its fields, as JSON holds them."""
        return cls(Side(**saved["first"]), Side(**saved["second"]), saved["cells"])


@dataclass(frozen=True)
class TableEncoder:
    """Turns tables into blocks, column by column, with numbers of type ``dtype``.

    Categories of ``pairs`` of columns come last.
    """

    encoders: Sequence[Encoder]
    dtype: Any = np.float32
    pairs: Sequence[Pair] = ()

    @cached_property
    def columns(self) -> dict[str, None]:
        """Names of the columns that are encoded, in order."""
        return dict.fromkeys(encoder.column for encoder in self.encoders)

    @cached_property
    def times(self) -> dict[str, TimeEncoder]:
        """The encoders of times, by their columns."""
        return {each.column: each for each in self.encoders if isinstance(each, TimeEncoder)}

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """Categories of each column of codes."""
        return tuple(map(len, self._groups))

    @cached_property
    def _groups(self) -> Sequence[Sequence[str]]:
        groups = [group for encoder in self.encoders for group in encoder.groups]
        return [*groups, *(pair.names for pair in self.pairs)]

    @cached_property
    def n_numbers(self) -> int:
        """Number of features that are no categories."""
        return sum(len(encoder.numbers) for encoder in self.encoders)

    @cached_property
    def names(self) -> pd.Index[str]:
        """Names of the features: first the numbers, then the categories."""
        import pandas as pd

        numbers = [name for encoder in self.encoders for name in encoder.numbers]
        categories = [name for group in self._groups for name in group]
        return pd.Index([*numbers, *categories], dtype=object)

    def encode(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> NamedBlock | pd.DataFrame:
        """Encode the rows of a table in this process; see `encode_block`."""
        return self.encode_block(table, inspect)

    def encode_block(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> NamedBlock:
        """Encode the rows of a DataFrame, or of lists of values by the names of their columns.

        The table may have more columns, in any order. DataError names those that it lacks.
        """
        self.check_columns(table if isinstance(table, Mapping) else table.columns)
        columns: Mapping[str, Any]
        if isinstance(table, Mapping):
            columns, n_rows = table, len(next(iter(table.values())))
        else:
            names, n_rows = map(str, table.columns), len(table)
            if n_rows <= FEW_ROWS:
                columns = dict(zip(names, table.to_numpy(dtype=object).T.tolist(), strict=True))
            else:
                columns = {
                    name: table.iloc[:, j] for j, name in enumerate(names) if name in self.columns
                }
        numbers = np.zeros((n_rows, self.n_numbers), self.dtype)
        codes = np.full((n_rows, len(self.sizes)), NO_CATEGORY, np.int32)
        j = k = 0
        for encoder in self.encoders:
            after_j, after_k = j + len(encoder.numbers), k + len(encoder.groups)
            values = columns[encoder.column]
            unusable = encoder.encode(values, numbers[:, j:after_j], codes[:, k:after_k])
            if inspect is not None:
                inspect(encoder, values, unusable)
            if isinstance(encoder, TimeEncoder) and (interval := encoder.interval):
                start = self.times[interval.start].read(columns[interval.start])
                numbers[:, after_j - 1] = interval(start, encoder.read(values))
            j, k = after_j, after_k
        for group, pair in enumerate(self.pairs, start=k):
            codes[:, group] = pair.encode(codes)
        return NamedBlock(numbers, codes, self.sizes, self.names)

    def check_columns(self, found: Iterable[Any]) -> None:
        """Refuse a table that lacks columns, and say which similar one it has."""
        names = set(map(str, found))
        absent = [name for name in self.columns if name not in names]
        if not absent:
            return
        others = names.difference(self.columns)
        near = [(name, difflib.get_close_matches(name, others, n=1)) for name in absent]
        hints = [f"; did you rename {name!r} to {found[0]!r}?" for name, found in near if found]
        raise DataError(
            f"X lacks {len(absent)} of the {len(self.columns)} columns that are used since the "
            f"fit: {', '.join(map(repr, absent))}{''.join(hints[:1])}"
        )


@dataclass(frozen=True)
class FrameEncoder(TableEncoder):
    """Turns tables into DataFrames: first the numbers, then the levels as columns of categories."""

    @cached_property
    def names(self) -> pd.Index[str]:
        import pandas as pd

        numbers = [name for encoder in self.encoders for name in encoder.numbers]
        return pd.Index([*numbers, *(e.column for e in self.encoders if e.groups)], dtype=object)

    @cached_property
    def _types(self) -> list[pd.CategoricalDtype]:
        """Types of the columns of categories, whose levels have no column in their names."""
        import pandas as pd

        return [
            pd.CategoricalDtype([name[len(encoder.column) + 1 :] for name in group])
            for encoder in self.encoders
            for group in encoder.groups
        ]

    def encode(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> pd.DataFrame:
        import pandas as pd

        block, n_numbers = self.encode_block(table, inspect), self.n_numbers
        index = None if isinstance(table, Mapping) else table.index
        numbers = pd.DataFrame(block.numbers, index, self.names[:n_numbers])
        pairs = zip(block.codes.T, self._types, strict=True)
        columns = [pd.Categorical.from_codes(codes, dtype=dtype) for codes, dtype in pairs]
        levels = pd.DataFrame(dict(enumerate(columns)), index)
        levels.columns = self.names[n_numbers:]
        return pd.concat([numbers, levels], axis=1)
