"""Encoders that turn one column of a table into numeric features, integer category codes, or both.

An encoder is a dataclass of plain values, with these attributes:

- ``numbers``: the names of its numeric features.
- ``groups``: one list of feature names per column of codes. A column of codes is a compact form of
  a one-hot encoding: code k means that the k-th feature in its list is 1.
- ``expected``: a description of valid input for use in messages, such as "numbers like 4.50".

``encode(values, numbers, codes)`` writes into the encoder's columns of ``numbers`` (initially 0)
and ``codes`` (initially `NO_CATEGORY`). It returns a mask of the rows whose value is missing,
cannot be parsed, or is a category without its own feature. A `TableEncoder` combines the encoders
of all columns of a table.
"""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

import numpy as np
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.collections.raw_columns import as_one_hot
from dask_dml._data.encoding.category_table import CategoryTable
from dask_dml._data.encoding.folds import ByGroup, ByPeriod, read_holdout_levels
from dask_dml._data.encoding.words import name_scores, score_texts
from dask_dml._data.values import dates
from dask_dml._data.values.category_keys import locate_keys
from dask_dml._data.values.category_names import (
    category_name,
    plain_name,
    read_codes,
    with_float_aliases,
)
from dask_dml._data.values.dates import (
    DAY_OF_MONTH,
    DAYS,
    STEADY_TREND,
    TREND,
    TrainingPeriod,
)
from dask_dml._data.values.dtypes import ANY_FORM, Column
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.nested import BATCH_ROWS, read_vectors
from dask_dml._data.values.origins import attach_record, get_record
from dask_dml._data.values.parse_text import DURATION, ISO, MISSING_MARKS, NumberFormat
from dask_dml._data.values.plain_values import as_list
from dask_dml._data.values.times import read_times
from dask_dml._math.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.objects import index_by_value, join_reprs
from dask_dml._utils.serialization import get_fields
from dask_dml._utils.spelling import match_spellings
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import pandas as pd

# The arrays that an encoder produces. `Numbers` holds numeric features, shape (n_rows, n_numbers).
# `Codes` holds category codes, shape (n_rows, n_groups). `RowMask` has one boolean per row.
Numbers: TypeAlias = NDArray[Any]
Codes: TypeAlias = NDArray[np.int32]
RowMask: TypeAlias = NDArray[np.bool_]
# What the encoders of categories and words take. A list has few rows.
Categories: TypeAlias = FactorizedColumn | list[Any]

# Highly skewed columns are clipped at this many standard deviations from the mean, since larger
# values slow down Newton's method. Such a column also gets an unclipped log-transformed feature,
# which preserves the extreme values.
CLIP_STDS = 5.0
MISSING = "missing"
OTHER = "other"
# The name of the temporary column with each training row's random group for cross fitting.
GROUP_COLUMN = "\0group"
# Up to this many rows, Python lists are faster to encode than pandas Series.
FEW_ROWS = 16
# Mean and standard deviation of the day of the month.
MEAN_DAY = 15.7
DAY_DEVIATION = 8.8
# A trend is collinear with the one-hot years, so regularization divides its effect between them.
# Scaled to this standard deviation, the trend's feature takes about 90 % of it.
TREND_DEVIATION = 2.0
WEEKDAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")


@dataclass(frozen=True)
class Logarithm:
    """The transform asinh((x - origin) / spread), standardized to zero mean and unit variance.

    It is nearly linear close to the origin and logarithmic far from it, on both sides. ``center``
    and ``scale`` are the mean and standard deviation before standardization.
    """

    origin: float
    spread: float
    center: float = 0.0
    scale: float = 1.0

    def __call__(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Transform the values; NaN and infinity pass through."""
        transformed = np.arcsinh((values - self.origin) / self.spread)
        return (transformed - self.center) / self.scale


def name_bins(label: str, edges: Sequence[str]) -> list[str]:
    """Return feature names for the bins between ``edges``, such as x<3, x=[3, 7) and x>=7."""
    between = [f"{label}=[{low}, {high})" for low, high in pairwise(edges)]
    return [f"{label}<{edges[0]}", *between, f"{label}>={edges[-1]}"]


@dataclass(frozen=True)
class NumberEncoder:
    """Standardizes a numeric column. Missing values become 0, which corresponds to the mean.

    - ``logarithm``: if set, the log-transformed value is added as a second feature, and the
      standardized value is clipped.
    - ``has_missing``: whether to add a one-hot feature that marks missing values.
    - ``categories``: the values that get a one-hot feature, if the column has few distinct values.
    - ``form``: the number format used to parse text.
    - ``is_plain``: whether to pass values through unscaled, with NaN for missing ones.
    - ``edges``: bin edges, used if there are no ``categories``. Each bin gets a one-hot feature.
    - ``bounds``: if set, the lowest and the highest value, to which all others are clipped.
    - ``offset``: what is subtracted from plain values, so that float32 can tell them apart.
    """

    column: str
    center: float
    scale: float
    logarithm: Logarithm | None = None
    has_missing: bool = False
    categories: Sequence[float] = ()
    form: NumberFormat = ANY_FORM
    is_plain: bool = False
    edges: Sequence[float] = ()
    bounds: Sequence[float] = ()
    offset: float = 0.0

    kind: ClassVar[str] = "number"

    @cached_property
    def numbers(self) -> Sequence[str]:
        if self.logarithm is None:
            return (self.column,)
        return (self.column, f"{self.column}: logarithm")

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        """The one-hot feature names, in at most one group: bins or categories, then "missing"."""
        if self.edges:
            names = name_bins(self.column, list(map(category_name, self.edges)))
        else:
            names = [f"{self.column}={category_name(category)}" for category in self.categories]
        if self.has_missing:
            names.append(f"{self.column}={MISSING}")
        return [names] if names else []

    @property
    def ordered_groups(self) -> Sequence[tuple[str, Sequence[str]]]:
        """Describe the ordered one-hot features, so that adjacent ones can be merged.

        Returns ``[(column name, values)]``. ``values`` lists the categories, or the lower edges of
        the bins, as text.
        """
        values = self.categories or [-np.inf, *self.edges]
        return [(self.column, [category_name(value) for value in values])]

    @cached_property
    def _codes(self) -> tuple[NDArray[np.float64], NDArray[np.int32]]:
        """The category values in sorted order, and the code of each, as two arrays.

        A non-integer category is also listed by its aliases; see `list_float_aliases`.
        """
        codes = with_float_aliases(index_by_value(self.categories))
        values = sorted(codes)
        return np.array(values), np.array([codes[x] for x in values], np.int32)

    @property
    def expected(self) -> str:
        if self.form == DURATION:
            return "durations like '0 days 01:30:00' or '90min'"
        return "numbers like 4.50 or 12"

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> RowMask:
        parsed = read_floats(values, self.form)
        if self.is_plain:
            numbers[:, 0] = parsed - self.offset if self.offset else parsed
            return np.isnan(parsed)
        # Infinity is encoded like a missing value, but is not reported as unusable.
        is_missing = ~np.isfinite(parsed)
        if self.bounds:
            parsed = np.clip(parsed, self.bounds[0], self.bounds[1])
        self._write_codes(parsed, is_missing, codes)
        self._write_numbers(parsed, is_missing, numbers)
        return np.isnan(parsed)

    def _write_codes(self, values: NDArray[np.float64], is_missing: RowMask, codes: Codes) -> None:
        """Write the code of each value's bin or category into ``codes``.

        Missing values get the last code, if ``has_missing``. Values that match nothing keep
        `NO_CATEGORY`, with which ``codes`` is filled beforehand.
        """
        if self.edges:  # compare in float32, since the input to transform may be float32
            edges = np.array(self.edges, np.float32)
            bins = np.searchsorted(edges, values.astype(np.float32), side="right")
            codes[:, 0] = np.where(is_missing, NO_CATEGORY, bins)
        if self.has_missing and is_missing.any():
            missing_code = len(self.groups[0]) - 1
            codes[is_missing, 0] = missing_code
        if self.categories:
            sorted_values, category_codes = self._codes
            positions = locate_keys(sorted_values, values)
            is_known = positions >= 0
            codes[:, 0] = np.where(is_known, category_codes[positions], codes[:, 0])

    def _write_numbers(
        self, values: NDArray[np.float64], is_missing: RowMask, numbers: Numbers
    ) -> None:
        """Write the standardized values, and their logarithms if wanted, into ``numbers``."""
        standardized = (values - self.center) / self.scale
        if self.logarithm is not None or self.categories:
            # Outliers slow down the solver, and here other features can tell them apart.
            np.clip(standardized, -CLIP_STDS, CLIP_STDS, out=standardized)
        features = [standardized]
        if self.logarithm is not None:
            features.append(self.logarithm(values))
        for j, feature in enumerate(features):
            feature[is_missing] = 0.0
            numbers[:, j] = feature


@dataclass(frozen=True)
class CategoryEncoder:
    """Encodes categories as integer codes, with optional extra codes for "other" and "missing".

    Unseen categories map to "other". Missing values also map to "other" if there is no "missing"
    category. If ``is_dense`` is set, the output is a dense one-hot encoding instead of codes.
    """

    column: str
    categories: Sequence[str]
    has_other: bool = False
    has_missing: bool = False
    is_dense: bool = False

    kind: ClassVar[str] = "one-hot"
    expected: ClassVar[str] = ""

    @cached_property
    def numbers(self) -> Sequence[str]:
        return self._feature_names if self.is_dense else ()

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        return () if self.is_dense else (self._feature_names,)

    @property
    def _feature_names(self) -> Sequence[str]:
        return [f"{self.column}={name}" for name in self._codes]

    @cached_property
    def _codes(self) -> dict[str, int]:
        names = list(self.categories)
        if self.has_other:
            names.append(OTHER)
        if self.has_missing:
            names.append(MISSING)
        return index_by_value(names)

    @cached_property
    def _codes_by_spelling(self) -> dict[str, int]:
        """The code of each accepted spelling; for example, "1067" matches the category "01067"."""
        plain_names = [plain_name(name) for name in self.categories]
        n_spellings = Counter(plain_names)
        plain_codes = {
            name: code for code, name in enumerate(plain_names) if n_spellings[name] == 1
        }
        # Boolean columns are recorded as the categories "0" and "1" during `fit`, so the spellings
        # "False" and "True" must get the same codes.
        boolean_codes = {
            spelling: plain_codes[name]
            for name, spelling in (("0", "False"), ("1", "True"))
            if name in plain_codes
        }
        missing_codes = dict.fromkeys(sorted(MISSING_MARKS), self._missing_code)
        # Later entries win, so a category named "NA" does not count as missing.
        return missing_codes | boolean_codes | plain_codes | self._codes

    @property
    def _other_code(self) -> int:
        return self._codes.get(OTHER, NO_CATEGORY)

    @property
    def _missing_code(self) -> int:
        return self._codes.get(MISSING, self._other_code)

    def read(self, values: Categories) -> Codes:
        """Return the code of each value."""
        read = partial(read_codes, values) if isinstance(values, list) else values.read_codes
        return read(self._codes_by_spelling, self._other_code, self._missing_code)

    def encode(self, values: Categories, numbers: Numbers, codes: Codes) -> RowMask:
        row_codes = self.read(values)
        if self.is_dense:
            numbers[:] = as_one_hot(row_codes, len(self.categories))
        else:
            codes[:, 0] = row_codes
        return (row_codes < 0) | (row_codes >= len(self.categories))


@dataclass(frozen=True)
class HighCardinalityEncoder:
    """Looks up numeric features for a column's categories, and encodes the ``frequent`` as codes.

    ``kind`` says what the features are: "target mean" or "frequency".
    """

    column: str
    kind: str
    table: CategoryTable
    frequent: CategoryEncoder | None

    expected: ClassVar[str] = ""

    @property
    def numbers(self) -> Sequence[str]:
        return self.table.features

    @property
    def groups(self) -> Sequence[Sequence[str]]:
        return () if self.frequent is None else self.frequent.groups

    def encode(
        self,
        values: Categories,
        numbers: Numbers,
        codes: Codes,
        row_folds: NDArray[np.int64] | None = None,
    ) -> RowMask:
        """Write the features, and return which rows are missing or have an unknown category.

        ``numbers`` gets the values from the table, and ``codes`` those of the frequent categories.
        A table with several folds needs ``row_folds``, each row's fold for cross fitting.
        """
        if isinstance(values, list):  # A few rows are looked up one by one.
            positions = np.array(list(map(self.table.locate_value, values)), np.intp)
        else:
            positions = self.table.locate_rows(values)
        numbers[:] = self.table.get_values(positions, row_folds)
        is_absent = positions < 0  # `ABSENT` or `MISSING_POSITION`
        if self.frequent is None:
            return is_absent
        return is_absent & self.frequent.encode(values, numbers, codes)


@dataclass(frozen=True)
class Interval:
    """A feature for the standardized number of days between two datetime columns.

    ``start`` is the name of the column from which the days are counted.
    """

    start: str
    center: float
    scale: float

    def __call__(self, start: dates.Times, end: dates.Times) -> NDArray[np.float64]:
        """Return the standardized days from ``start`` to ``end``, or 0 if either is missing."""
        return np.nan_to_num((dates.as_days(end) - dates.as_days(start) - self.center) / self.scale)


@dataclass(frozen=True)
class TimeEncoder:
    """Encodes a datetime column as one-hot date parts and numeric features; see `dates`.

    - ``first``: the earliest training date.
    - ``center``, ``scale``: the mean and standard deviation of the times, in days. A steady trend
      of the target makes the scale smaller.
    - ``parts``: for each date part (year, month, weekday, hour), the values that get a one-hot
      feature.
    - ``form``: the format used to parse text.
    - ``is_plain``: if True, date parts are numeric instead of one-hot and may include the day of
      the month, the day count is not scaled, and missing times become NaN.
    - ``periods``: the starts of equally long time bins, in days after ``first``. Each bin gets a
      one-hot feature.
    - ``slopes``: the numeric features to produce, among `DAYS` (a running day count), `TREND` (the
      year as a number), `STEADY_TREND` (a count of months that goes on after training, or of days
      if training was too short for the day of the month) and `DAY_OF_MONTH`.
    - ``training``: the time span of the training data. Times outside it get only the features that
      can be extrapolated. If it is None, all times get all features.
    - ``interval``: if set, adds a feature for the number of days since the time in another column.
    - ``counts_days``: with ``is_plain``, whether the day count follows the date parts.
    - ``first_year``: the first year that two digits stand for, or None if they are ambiguous.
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
    counts_days: bool = True
    first_year: int | None = dates.POSIX_FIRST_YEAR

    @property
    def kind(self) -> str:
        if self.interval:
            return "interval"
        return "trend" if STEADY_TREND in self.slopes else "date"

    @cached_property
    def numbers(self) -> Sequence[str]:
        """The names of the numeric features."""
        if self.is_plain:  # LightGBM rejects feature names that contain a colon, and alters spaces
            parts = [*self.parts, DAYS] if self.counts_days else self.parts
            return [f"{self.column}.{part.replace(' ', '_')}" for part in parts]
        names = [f"days since {self.first}" if slope == DAYS else slope for slope in self.slopes]
        if self.interval:
            names.append(f"days after {self.interval.start}")
        return [f"{self.column}: {name}" for name in names]

    @cached_property
    def groups(self) -> Sequence[Sequence[str]]:
        """The one-hot feature names: a group per date part, then time bins, then "missing"."""
        if self.is_plain:
            return ()
        ordered = self.ordered_groups
        date_parts = ordered[: len(self.parts)]
        groups = [[f"{label}={name}" for name in names] for label, names in date_parts]
        if self.periods:
            label, starts = ordered[-1]
            groups.append(name_bins(label, edges=starts[1:]))
        if self.has_missing:
            groups.append([f"{self.column}={MISSING}"])
        return groups

    @property
    def ordered_groups(self) -> Sequence[tuple[str, Sequence[str]]]:
        """Describe the ordered one-hot features as (label, values) pairs.

        There is one pair per date part, such as ``("date: month", ["1", "2", ...])``. If the column
        is also split into time bins, a last pair holds the column name and the bins' start dates.
        """
        groups = []
        for part, values in self.parts.items():
            names = [WEEKDAYS[value] if part == "weekday" else str(value) for value in values]
            groups.append((f"{self.column}: {part}", names))
        if self.periods:
            starts = np.datetime64(self.first, "D") + np.array(self.periods, "timedelta64[D]")
            groups.append((self.column, starts.astype(str).tolist()))
        return groups

    @property
    def expected(self) -> str:
        """A description of valid values, for messages about invalid ones."""
        first = np.datetime64(self.first, "D").item()
        form = "%Y-%m-%d" if self.form == ISO else self.form
        return f"times like {first.strftime(form)}"

    def read(self, values: Column) -> dates.Times:
        """Parse values as local times; values that cannot be parsed become NaT."""
        return read_times(values, self.zone, self.form, self.first_year)

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> RowMask:
        """Write the features into ``numbers`` and ``codes``, and return which times are missing."""
        times = self.read(values)
        is_missing = np.isnat(times)
        days = dates.as_days(times)
        part_values = dates.time_parts(np.where(is_missing, np.datetime64(0, "us"), times))
        if self.is_plain:
            for j, part in enumerate(self.parts):
                numbers[:, j] = part_values[part]
            if self.counts_days:
                numbers[:, -1] = days - self.center
            numbers[is_missing] = np.nan
            return is_missing

        # A time outside the training period takes some features from a comparable time within it.
        counterparts = days if self.training is None else self.training.counterparts(days)
        self._write_slopes(part_values, days, counterparts, numbers)
        self._write_parts(part_values, counterparts, is_missing, codes)
        if self.periods:
            codes[:, len(self.parts)] = self._locate_periods(counterparts)
        if self.has_missing:
            codes[is_missing, -1] = 0  # "missing" is the only category of the last group.
        return is_missing

    def _write_slopes(
        self,
        part_values: Mapping[str, NDArray[np.int64]],
        days: dates.Days,
        counterparts: dates.Days,
        numbers: Numbers,
    ) -> None:
        """Write a column of ``numbers`` for each slope, with 0 where its day is unknown."""
        for j, slope in enumerate(self.slopes):
            # The day count stays within the training period, whereas trends go on beyond it.
            slope_days = counterparts if slope == DAYS else days
            feature = self._compute_slope(slope, slope_days, part_values)
            numbers[:, j] = np.where(np.isnan(slope_days), 0.0, feature)

    def _compute_slope(
        self, slope: str, days: dates.Days, parts: Mapping[str, NDArray[np.int64]]
    ) -> Numbers:
        """Compute the centered and scaled numeric feature that ``slope`` names.

        Trends advance in steps: adding 0.5 puts every time in the middle of its month or year.
        """
        if slope == DAYS:
            return (days - self.center) / self.scale
        if slope == STEADY_TREND:
            assert self.training is not None
            trend_days: Numbers = np.clip(np.nan_to_num(days), *self.training.horizon)
            # The trend is monthly if training was long enough for the day of the month to be a
            # feature, and otherwise daily.
            if self.training.repeats(DAY_OF_MONTH):
                trend_days = (dates.count_months(trend_days) + 0.5) * dates.MONTH_DAYS
            return (trend_days - self.center) * (TREND_DEVIATION / self.scale)
        if slope == TREND:
            # `center` is in days since 1970.
            centered_years = parts["year"] + 0.5 - 1970 - self.center / dates.YEAR_DAYS
            return centered_years * (TREND_DEVIATION * dates.YEAR_DAYS / self.scale)
        return (parts[DAY_OF_MONTH] - MEAN_DAY) / DAY_DEVIATION

    def _write_parts(
        self,
        part_values: Mapping[str, NDArray[np.int64]],
        counterparts: dates.Days,
        is_missing: RowMask,
        codes: Codes,
    ) -> None:
        """Write a column of ``codes`` for each date part, such as the month or the weekday.

        ``counterparts`` has a comparable day within the training period for each time, or NaN. A
        time without one gets only the parts that can be extrapolated.
        """
        extrapolated_parts = (
            self.parts if self.training is None else self.training.choose_cycles(self.parts)
        )
        has_short_trend = self.training is not None and self.training.has_short_trend
        lacks_counterpart = np.isnan(counterparts)  # also true for missing times
        for group, (part, training_values) in enumerate(self.parts.items()):
            # A new year has no feature, so the counterpart's is used. The same goes for the month
            # after less than a year of training with a steady trend.
            if part == "year":
                values = dates.years_of(np.nan_to_num(counterparts))
            elif part == "month" and has_short_trend:
                values = dates.count_months(np.nan_to_num(counterparts)) % 12 + 1
            else:
                values = part_values[part]
            # An unseen value is `ABSENT`, which equals `NO_CATEGORY`.
            part_codes = locate_keys(np.array(training_values), values)
            has_no_code = is_missing if part in extrapolated_parts else lacks_counterpart
            codes[:, group] = np.where(has_no_code, NO_CATEGORY, part_codes)

    def _locate_periods(self, days: dates.Days) -> NDArray[np.float64]:
        """Return the index of each time's bin, or `NO_CATEGORY`."""
        first_day = np.datetime64(self.first, "D").astype(int)
        period_days = self.periods[1]  # All are equally long, and the first starts at 0.
        indices = (days - first_day) // period_days
        is_inside = (indices >= 0) & (indices < len(self.periods))
        return np.where(is_inside, indices, NO_CATEGORY)


@dataclass(frozen=True)
class WordEncoder:
    """Encodes free text as ``width`` hashed word counts, with each row scaled to unit L2 norm."""

    column: str
    width: int

    kind: ClassVar[str] = "text"
    groups: ClassVar[Sequence[Sequence[str]]] = ()
    expected: ClassVar[str] = ""

    @property
    def numbers(self) -> Sequence[str]:
        return [f"{self.column}: words {j}" for j in range(self.width)]

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> RowMask:
        """Write hashed word frequencies into ``numbers``, and return which rows have no text."""
        from sklearn.feature_extraction.text import HashingVectorizer

        hashing = HashingVectorizer(n_features=self.width, dtype=np.float32)
        texts = [value if isinstance(value, str) else "" for value in values]
        if texts:  # scikit-learn rejects an empty list
            numbers[:] = hashing.transform(texts).toarray()
        return np.array([not text for text in texts], bool)


@dataclass(frozen=True)
class WordMeansEncoder:
    """Encodes text by the target means of its words, which ``table`` holds; see `score_texts`."""

    column: str
    table: CategoryTable
    for_trees: bool

    kind: ClassVar[str] = "words"
    groups: ClassVar[Sequence[Sequence[str]]] = ()
    expected: ClassVar[str] = ""

    @cached_property
    def numbers(self) -> Sequence[str]:
        return name_scores(self.table, self.for_trees)

    def encode(
        self,
        values: Categories,
        numbers: Numbers,
        codes: Codes,
        row_folds: NDArray[np.int64] | None = None,
    ) -> RowMask:
        """Write the features, and return which rows are missing. See `HighCardinalityEncoder`."""
        import pandas as pd

        if isinstance(values, list):
            values = FactorizedColumn.of(pd.Series(values, dtype=object))
        text_of_row = values.codes
        has_text = text_of_row >= 0
        # A text is scored once for each fold that it occurs in.
        n_folds = len(self.table.values)
        fold_of_row = 0 if row_folds is None else row_folds[has_text]
        pair_of_row, pairs = pd.factorize(text_of_row[has_text] * np.int64(n_folds) + fold_of_row)
        positions, folds = np.divmod(pairs, n_folds)
        texts = values.names.take(positions)
        numbers[has_text] = score_texts(self.table, texts, folds)[pair_of_row]
        return ~has_text


@dataclass(frozen=True)
class VectorEncoder:
    """Makes a standardized feature of each position in a list of numbers; missing ones become 0.

    With ``is_plain``, the numbers pass through unscaled, with NaN for missing ones.
    """

    column: str
    centers: Sequence[float]
    scales: Sequence[float]
    is_plain: bool

    kind: ClassVar[str] = "vector"
    groups: ClassVar[Sequence[Sequence[str]]] = ()

    @cached_property
    def numbers(self) -> Sequence[str]:
        return [f"{self.column} #{j}" for j in range(len(self.centers))]

    @property
    def expected(self) -> str:
        return f"lists of {len(self.centers):,} numbers"

    def encode(self, values: Column, numbers: Numbers, codes: Codes) -> RowMask:
        is_unusable = np.empty(len(values), bool)
        for rows in batch_slices(len(values), BATCH_ROWS):
            vectors = read_vectors(values[rows], len(self.centers))
            is_unusable[rows] = np.isnan(vectors).all(axis=1)
            if not self.is_plain:
                vectors = np.where(
                    np.isfinite(vectors), (vectors - self.centers) / self.scales, 0.0
                )
            numbers[rows] = vectors
        return is_unusable


Encoder: TypeAlias = (
    NumberEncoder
    | CategoryEncoder
    | HighCardinalityEncoder
    | TimeEncoder
    | WordEncoder
    | WordMeansEncoder
    | VectorEncoder
)
CrossFitted: TypeAlias = HighCardinalityEncoder | WordMeansEncoder
# A callback that is called after each column is encoded. It receives the encoder, the raw values,
# and a mask of the rows whose value was missing, unparsable or an unknown category.
Inspector: TypeAlias = Callable[[Encoder, Column, RowMask], None]
# This gives the fold of each row of a training partition. It shares the factorized columns.
FoldReader: TypeAlias = "Callable[[pd.DataFrame, dict[str, FactorizedColumn]], NDArray[np.int64]]"


@dataclass(frozen=True, eq=False)
class NamedBlock(CategoricalBlock):
    """A `CategoricalBlock` with feature names. NumPy and scikit-learn can use it as an array."""

    columns: pd.Index[str]

    @classmethod
    def of_block(cls, block: CategoricalBlock, columns: pd.Index[str]) -> NamedBlock:
        """Name the features of a block, without copying it."""
        return cls(block.numbers, block.codes, block.sizes, columns)

    @property
    def plain(self) -> CategoricalBlock | NDArray[Any]:
        """The block without feature names, or a plain array if all features are numeric."""
        if not self.sizes:
            return self.numbers
        return CategoricalBlock(self.numbers, self.codes, self.sizes)

    def __getitem__(self, key: Any) -> Any:
        """Index the block; a selection of rows keeps the feature names."""
        # scikit-learn selects rows with ``X[rows, ...]``.
        if isinstance(key, tuple) and len(key) == 2 and key[1] is Ellipsis:
            key = key[0]
        selection = super().__getitem__(key)
        if isinstance(selection, CategoricalBlock):
            selection = NamedBlock.of_block(selection, self.columns)
            attach_record(selection, get_record(self))
        return selection


@dataclass(frozen=True)
class CoarseColumn:
    """One of the two columns of an interaction, with its categories merged into coarser ones.

    ``names`` lists the merged categories. ``coarse_codes[code]`` is the index in ``names`` for an
    original category code, or ``len(names)`` if that category was dropped. The last entry of
    ``coarse_codes`` applies to rows that have no category (`NO_CATEGORY`).
    """

    column: int
    label: str
    names: Sequence[str]
    coarse_codes: Sequence[int]


@dataclass(frozen=True)
class Pair:
    """An interaction between two columns, with one-hot features for combinations of categories.

    ``cells`` lists the combinations that get a feature, as flat (row-major) indices into the
    contingency table of the two columns.
    """

    first: CoarseColumn
    second: CoarseColumn
    cells: Sequence[int]

    @cached_property
    def names(self) -> Sequence[str]:
        """Names of the one-hot features."""
        first = self.first.names
        second = self.second.names
        n_table_columns = len(second) + 1  # The last one is for the dropped categories.
        indices = (divmod(cell, n_table_columns) for cell in self.cells)
        return [f"{first[i]} & {second[j]}" for i, j in indices]

    @cached_property
    def _codes(self) -> Codes:
        """Lookup table from the codes of the two columns to the code of their combination."""
        # A cell is a pair of merged categories. The extra row and column are for dropped ones.
        shape = len(self.first.names) + 1, len(self.second.names) + 1
        code_of_cell = np.full(shape, NO_CATEGORY, np.int32)
        code_of_cell.flat[self.cells] = np.arange(len(self.cells))
        # Expand the table so that it is indexed by the original codes, before merging.
        return code_of_cell[np.ix_(self.first.coarse_codes, self.second.coarse_codes)]

    def encode(self, codes: Codes) -> Codes:
        """Return the interaction's code for each row, given the codes of all columns."""
        # `NO_CATEGORY` is -1, so it selects the last row or column of the lookup table.
        return self._codes[codes[:, self.first.column], codes[:, self.second.column]]


@dataclass(frozen=True)
class TableEncoder:
    """Encodes a whole table by applying encoders to its columns.

    ``dtype`` is the dtype of the numeric features. ``pairs`` lists the interactions between two
    columns, whose features come last. While the training rows are encoded, ``fold_columns`` reads
    the folds for each table of target means, by its first feature. Otherwise it is empty.

    The groups of ``holdout`` get a last numeric feature, by which early stopping keeps them whole.
    It is 0 if a table lacks their column. ``origins`` is the record that the features carry.
    """

    encoders: Sequence[Encoder]
    dtype: DTypeLike = np.float32
    pairs: Sequence[Pair] = ()
    fold_columns: Mapping[str, FoldReader] = field(default_factory=dict)
    holdout: ByGroup | ByPeriod | None = None
    origins: str = field(default="", repr=False)

    def __getstate__(self) -> dict[str, Any]:
        # The cached properties are left out, since skops rejects their pandas objects.
        return get_fields(self) or {}

    @cached_property
    def columns(self) -> dict[str, Encoder]:
        """The first encoder of each column, in order. A second one only adds target means."""
        first: dict[str, Encoder] = {}
        for encoder in self.encoders:
            first.setdefault(encoder.column, encoder)
        return first

    @cached_property
    def _last_encoders(self) -> dict[str, Encoder]:
        return {encoder.column: encoder for encoder in self.encoders}

    @cached_property
    def times(self) -> dict[str, TimeEncoder]:
        """The datetime encoders, keyed by column name."""
        return {
            encoder.column: encoder for encoder in self.encoders if isinstance(encoder, TimeEncoder)
        }

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """Number of categories in each categorical column of the output."""
        return tuple(map(len, self._groups))

    @cached_property
    def _groups(self) -> Sequence[Sequence[str]]:
        groups = [group for encoder in self.encoders for group in encoder.groups]
        return [*groups, *(pair.names for pair in self.pairs)]

    @cached_property
    def n_numbers(self) -> int:
        """Number of numeric features."""
        return len(self._numbers)

    @property
    def _numbers(self) -> list[str]:
        names = [name for encoder in self.encoders for name in encoder.numbers]
        return [*names, f"{self.holdout.column}.holdout"] if self.holdout else names

    @cached_property
    def names(self) -> pd.Index[str]:
        """Feature names: first the numeric features, then the one-hot features."""
        import pandas as pd

        categories = [name for group in self._groups for name in group]
        return pd.Index([*self._numbers, *categories], dtype=object)

    @property
    def sources(self) -> list[tuple[str, ...]]:
        """For each feature, the columns that it is computed from."""
        of_numbers: list[tuple[str, ...]] = []
        for encoder in self.encoders:
            of_numbers += [(encoder.column,)] * len(encoder.numbers)
            if isinstance(encoder, TimeEncoder) and encoder.interval:
                of_numbers[-1] = (encoder.column, encoder.interval.start)
        if self.holdout:
            of_numbers.append(())  # SHAP values must not need its column.
        coded = [encoder.column for encoder in self.encoders for _ in encoder.groups]
        of_pairs = [(coded[pair.first.column], coded[pair.second.column]) for pair in self.pairs]
        of_groups = zip([*zip(coded), *of_pairs], self._group_widths, strict=True)
        return of_numbers + [columns for columns, width in of_groups for _ in range(width)]

    @property
    def _group_widths(self) -> Sequence[int]:
        """The number of features that each categorical column of the output has."""
        return self.sizes

    def encode(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> NamedBlock | pd.DataFrame:
        """Encode an in-memory table; see `encode_block`."""
        block = self.encode_block(table, inspect)
        attach_record(block, self.origins)
        return block

    def encode_partition(
        self, part: pd.DataFrame, inspect: Inspector | None
    ) -> BlockMatrix | pd.DataFrame:
        """Like `encode`, but a block does not repeat the names, which its Dask array has."""
        return self.encode_block(part, inspect).plain

    def encode_block(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> NamedBlock:
        """Encode a DataFrame, or a mapping from column names to lists of values.

        Extra columns are ignored, and the order of the columns does not matter. Raises DataError if
        a required column is missing.
        """
        columns: Mapping[str, Column]
        folds: dict[FoldReader, NDArray[np.int64]] = {}
        factorized: dict[str, FactorizedColumn] = {}
        if isinstance(table, Mapping):
            self.check_columns(table)
            columns = table
            n_rows = len(next(iter(table.values())))
        else:
            columns = self._read_columns(table)
            n_rows = len(table)
            folds = {read: read(table, factorized) for read in set(self.fold_columns.values())}

        def read_categories(name: str) -> Categories:
            values = columns[name]
            if isinstance(values, list):
                return values
            if name not in factorized:
                factorized[name] = FactorizedColumn.of(values)
            return factorized[name]

        # The encoders write column by column, which is several times faster in Fortran order.
        numbers = np.zeros((n_rows, self.n_numbers), self.dtype, order="F")
        codes = np.full((n_rows, len(self.sizes)), NO_CATEGORY, np.int32, order="F")
        for encoder, numbers_out, codes_out in self._iter_output_views(numbers, codes):
            name = encoder.column
            values = columns[name]
            if isinstance(encoder, CrossFitted) and encoder.table.name in self.fold_columns:
                row_folds = folds[self.fold_columns[encoder.table.name]]
                unusable = encoder.encode(read_categories(name), numbers_out, codes_out, row_folds)
            elif isinstance(encoder, CrossFitted | CategoryEncoder):
                unusable = encoder.encode(read_categories(name), numbers_out, codes_out)
            else:
                unusable = encoder.encode(values, numbers_out, codes_out)
            if encoder is self._last_encoders[name]:
                factorized.pop(name, None)
            if inspect is not None and encoder is self.columns[name]:
                inspect(encoder, values, unusable)
            if isinstance(encoder, TimeEncoder) and encoder.interval:
                # Its last feature, the days since another column's time, needs both columns.
                start_column = encoder.interval.start
                start_times = self.times[start_column].read(columns[start_column])
                numbers_out[:, -1] = encoder.interval(start_times, encoder.read(values))

        if self.holdout:
            numbers[:, -1] = self._read_holdout(table)

        first_pair_column = len(self.sizes) - len(self.pairs)
        for code_column, pair in enumerate(self.pairs, start=first_pair_column):
            codes[:, code_column] = pair.encode(codes)
        return NamedBlock(
            np.ascontiguousarray(numbers), np.ascontiguousarray(codes), self.sizes, self.names
        )

    def _read_holdout(self, table: pd.DataFrame | Mapping[str, list[Any]]) -> Numbers | int:
        import pandas as pd

        assert self.holdout is not None
        labels: dict[str, Any] = {str(label): label for label in table}
        if self.holdout.column not in labels:
            return 0
        return read_holdout_levels(self.holdout, pd.Series(table[labels[self.holdout.column]]))

    def _iter_output_views(
        self, numbers: Numbers, codes: Codes
    ) -> Iterator[tuple[Encoder, Numbers, Codes]]:
        """Yield each encoder with views of the columns that it fills in the two arrays."""
        number_start = 0
        code_start = 0
        for encoder in self.encoders:
            number_stop = number_start + len(encoder.numbers)
            code_stop = code_start + len(encoder.groups)
            yield encoder, numbers[:, number_start:number_stop], codes[:, code_start:code_stop]
            number_start = number_stop
            code_start = code_stop

    def _read_columns(self, frame: pd.DataFrame) -> dict[str, Column]:
        """Return the columns that are needed: as lists if they are short, and else as Series."""
        names = [str(name) for name in frame.columns.tolist()]
        self.check_columns(names)
        needed = [j for j, name in enumerate(names) if name in self.columns]
        if len(frame) > FEW_ROWS:
            return {names[j]: frame.iloc[:, j] for j in needed}
        arrays = column_arrays(frame)
        return {names[j]: as_list(arrays[j]) for j in needed}

    def respell(self, table: Any, notations: Mapping[str, Any]) -> tuple[Any, Mapping[str, Any]]:
        """Give the columns of a frame or dict, and their notations, their names in fit."""
        names = match_spellings(getattr(table, "columns", table), self.columns)
        if not names:
            return table, notations

        def rename(values: Mapping[str, Any]) -> dict[str, Any]:
            return {names.get(name, name): value for name, value in values.items()}

        renamed = rename(table) if isinstance(table, dict) else table.rename(columns=names)
        return renamed, rename(notations)

    def check_columns(self, columns: Iterable[object]) -> None:
        """Raise DataError if required columns are missing, and suggest a close match."""
        names = set(map(str, columns))
        absent = [name for name in self.columns if name not in names]
        if not absent:
            return
        unused = names.difference(self.columns)
        hint = ""
        for name in absent:
            if matches := difflib.get_close_matches(name, unused, n=1):
                hint = f"; did you rename {name!r} to {matches[0]!r}?"
                break
        raise DataError(
            f"X lacks {len(absent)} of the {len(self.columns)} columns that were used in "
            f"fit: {join_reprs(absent)}{hint}"
        )


@dataclass(frozen=True)
class FrameEncoder(TableEncoder):
    """Encodes a table as a DataFrame, with numeric columns followed by categorical columns."""

    @cached_property
    def names(self) -> pd.Index[str]:
        import pandas as pd

        categorical = [encoder.column for encoder in self.encoders if encoder.groups]
        return pd.Index([*self._numbers, *categorical], dtype=object)

    @property
    def _group_widths(self) -> Sequence[int]:
        return [1] * len(self.sizes)

    @cached_property
    def _types(self) -> list[pd.CategoricalDtype]:
        """The dtype of each categorical column, with "column=" stripped from the category names."""
        import pandas as pd

        return [
            pd.CategoricalDtype([name.removeprefix(f"{encoder.column}=") for name in group])
            for encoder in self.encoders
            for group in encoder.groups
        ]

    def encode_partition(self, part: pd.DataFrame, inspect: Inspector | None) -> pd.DataFrame:
        return self.encode(part, inspect)

    def encode(
        self, table: pd.DataFrame | Mapping[str, list[Any]], inspect: Inspector | None
    ) -> pd.DataFrame:
        import pandas as pd
        from pandas.api.internals import create_dataframe_from_blocks

        encoded = self.encode_block(table, inspect)
        n_numbers = self.n_numbers
        index = pd.RangeIndex(len(encoded)) if isinstance(table, Mapping) else table.index
        # The ordinary constructors of pandas would take a millisecond, even for a single row.
        pandas_blocks: list[tuple[object, NDArray[np.intp]]] = []  # (values, column positions)
        if n_numbers:
            pandas_blocks.append((encoded.numbers.T, np.arange(n_numbers)))
        for j, dtype in enumerate(self._types):
            column = pd.Categorical.from_codes(encoded.codes[:, j], dtype=dtype, validate=False)
            pandas_blocks.append((column, np.array([n_numbers + j])))
        frame: pd.DataFrame = create_dataframe_from_blocks(
            pandas_blocks, index.view(), self.names.view()
        )
        attach_record(frame, self.origins)
        return frame
