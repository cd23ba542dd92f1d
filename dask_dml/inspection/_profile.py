"""Dataset profiles, detection of outlier blocks, and drift between two datasets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import chdtrc

from dask_dml._data.block_statistics import (
    RANKS,
    SHOWN_RANKS,
    Columns,
    Summary,
    count_classes,
    summarise,
)
from dask_dml._data.dataset import open_dataset
from dask_dml._data.inputs import open_rows
from dask_dml._data.io.file_schema import shorten_list
from dask_dml._data.io.write_dataset import read_rows
from dask_dml._matrix.statistics import (
    ColumnStatistics,
    Quantiles,
    indicator_statistics,
)
from dask_dml._utils.display import Printed
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError

SEVERITIES = np.array(["none", "small", "moderate", "large"], dtype=object)
# The effect sizes from which a difference is rated "small", "moderate" and "large". They apply to
# standardised mean differences and to Cohen's h (Cohen 1988, where "moderate" is called "medium").
COHEN = (0.2, 0.5, 0.8)
# The values from which a population stability index is rated "small", "moderate" and "large"
# (Siddiqi 2006). The first two are equal because this index is never rated "small".
STABILITY = (0.1, 0.1, 0.25)
# This is the family-wise error rate: the probability of any false positive in a whole profile or
# comparison.
SIGNIFICANCE = 0.01
# A relative difference between two means below this value is treated as rounding error.
_ROUNDING = 4.0 * np.finfo(np.float64).eps
_QUANTILES = [f"{100 * rank:g}%" for rank in RANKS[SHOWN_RANKS]]


class Profile(Printed):
    """Summary statistics of a dataset, as returned by `profile`.

    Attributes
    ----------
    source : str
        Location of the data.
    n_rows : int
    columns : DataFrame
        One row per column of X. ``count``, ``missing`` and ``infinite`` are the numbers of
        non-missing, NaN and infinite values. ``mean``, ``variance``, ``std``, ``min`` and ``max``
        describe the finite values, and the quantiles ``1%`` to ``99%`` the non-missing values.
    blocks : DataFrame
        The same statistics for each row block, indexed by (block number, column name).
    class_counts : DataFrame or None
        Number of samples of each class, with one row per row block and one column per class. It is
        None unless y holds labels or at most 1,000 distinct integers.
    class_fractions : DataFrame or None
        Proportion of each class, overall (``"all"``) and in each row block.
    target : DataFrame or None
        Statistics of a numeric y, overall (``"all"``) and in each row block.
    outliers : DataFrame
        One row per difference between a row block and the rest of the data, largest effect first.
        It has these columns:

        - ``block``: the block number.
        - ``what``: the statistic that differs, which is "mean", "missing" or "class".
        - ``name``: the name of the column or class.
        - ``value``, ``rest``: the statistic in the block, and in the rest of the data.
        - ``effect``, ``p_value``: see Notes.
        - ``words``: the difference, described in a sentence.
    features : Columns
        Statistics of X, for use by `compare`.
    response : Columns or None
        Statistics of a numeric y, for use by `compare`.

    Notes
    -----
    ``outliers`` lists a difference if its effect size is at least 0.2 ("small" in Cohen 1988) and
    it is significant at the 1 % level after Bonferroni correction. For a mean, the effect size is
    the block's mean minus the mean of the rest, divided by the square root of the average of their
    variances. For a proportion, it is Cohen's h. "The rest" means all blocks that are not outliers
    in that statistic. At most half of the blocks can be outliers. The p-values are upper bounds
    from Bernstein's inequality, which holds for any distribution.

    Quantiles are estimated from a random sample if the data has at least 65,536 rows. The same goes
    for the quantiles of a block with at least 8,192 rows. The sample does not depend on the
    chunking. With 99 % probability, the rank error is below 0.6 % in the ``columns`` table, or
    1.5 % if the data has thousands of columns. In the ``blocks`` table it is below 1.5 %.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> result = dml.profile(np.array([[1.0, 5.0], [2.0, np.nan], [6.0, 7.0]]))
    >>> result.n_rows
    3
    >>> result.columns["missing"].tolist()
    [0, 1]
    """

    def __init__(
        self,
        source: str,
        features: Columns,
        response: Columns | None = None,
        class_counts: pd.DataFrame | None = None,
    ) -> None:
        self.source, self.features, self.response = source, features, response
        self.n_rows = int((features.statistics.count + features.statistics.missing)[0])
        n_blocks = len(features.blocks)
        all_and_each = pd.Index(["all", *range(n_blocks)], name="block", dtype=object)
        each = pd.MultiIndex.from_product(
            [range(n_blocks), features.names], names=["block", "column"]
        )
        self.columns = _table([features.summary], pd.Index(features.names, name="column"))
        self.blocks = _table(features.blocks, each)
        self.target: pd.DataFrame | None = None
        if response is not None:
            self.target = _table([response.summary, *response.blocks], all_and_each)
        self.class_counts, self.class_fractions = class_counts, None
        if class_counts is not None:
            counts = np.vstack([class_counts.sum(), class_counts])
            shares = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
            self.class_fractions = pd.DataFrame(shares, all_and_each, class_counts.columns)
        self.outliers = _detect_outliers(features, response, class_counts)

    def _parts(self) -> list[str | pd.DataFrame]:
        head = (
            f"{self.source}: {self.n_rows:,} rows x {len(self.features.names):,} columns "
            f"in {len(self.features.blocks):,} row blocks"
        )
        tables = (self.columns, self.class_fractions, self.target)
        words = self.outliers["words"][: self._max_rows].tolist()
        if len(words) < len(self.outliers):
            words.append(f"... and {len(self.outliers) - len(words):,} more in .outliers")
        return [
            head,
            *(table for table in tables if table is not None),
            "\n".join(words) or "No block differs from the rest.",
        ]


def profile(data: Any) -> Profile:
    """Compute statistics of a dataset in one pass over it.

    Parameters
    ----------
    data : Dataset, str, Path, zarr store, ndarray, sparse matrix, dask array or DataFrame
        A dataset in any layout, the location of one, or an array or DataFrame of features. Values
        may be missing (NaN) or infinite. Sample weights are ignored.

    Returns
    -------
    Profile

    Raises
    ------
    DataError
        If an array or DataFrame is not 2-D, is empty, is not numeric or has duplicate column names.
    IncompatibleError
        If the dataset is federated, that is, joined from the stores of several parties.
    StoreError
        If there is no dataset at the given location.

    Notes
    -----
    Each block is read once, by the workers of the current client or, without one, by threads.
    In-memory data is always processed by threads in this process. Blocks are never concatenated. A
    dask array or DataFrame with unknown chunk sizes is computed twice.

    The statistics of one-hot encoded columns are computed directly from the category codes. A row
    with a missing category counts as missing in all the one-hot columns of that feature.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> result = dml.profile(np.array([[1.0, 5.0], [2.0, np.nan], [6.0, 7.0]]))
    >>> result.columns[["count", "missing", "mean"]]
            count  missing  mean
    column
    x0          3        0   3.0
    x1          2        1   6.0
    """
    rows = open_rows(data, argument="data")
    dataset = rows.dataset
    if dataset is None and np.ndim(rows.X) == 0:
        dataset = open_dataset(data)  # raises an error that lists the supported inputs
    if dataset is None:
        given = read_rows(data, "data")
        columns = summarise(given.X, given.names, given.is_local)
        return Profile(type(data).__name__, columns)
    owners = getattr(dataset, "owners", ())
    if hasattr(dataset, "parts") or any(owner.is_pinned for owner in owners):
        raise IncompatibleError(
            "a profile contains values of individual rows, which must not leave their party: "
            f"profile the store of each of {', '.join(repr(owner.name) for owner in owners)} "
            "locally, with profile(owner.dataset)"
        )
    features = summarise(dataset.X, dataset.feature_names)
    response = counts = None
    y, classes = dataset.y, dataset.classes
    if y is not None and classes is not None:
        labels = pd.Index(classes, name="class")
        counts = pd.DataFrame(count_classes(y, classes.tolist()), columns=labels)
        counts = counts.rename_axis("block")
    elif y is not None:
        response = summarise(y[:, None], [dataset.target or "y"])
    return Profile(dataset.url, features, response, counts)


def _table(summaries: Sequence[Summary], index: pd.Index) -> pd.DataFrame:
    """Return a table of statistics. Each summary adds one row per data column that it describes."""
    statistics, quantiles = Summary.concatenate(summaries)
    has_finite = statistics.n_finite > 0
    return pd.DataFrame(
        {
            "count": statistics.count,
            "missing": statistics.missing,
            "infinite": statistics.infinite,
            "mean": np.where(has_finite, statistics.mean, np.nan),
            "variance": statistics.sample_variance,
            "std": np.sqrt(statistics.sample_variance),
            "min": np.where(has_finite, statistics.minimum, np.nan),
            **dict(zip(_QUANTILES, quantiles, strict=True)),
            "max": np.where(has_finite, statistics.maximum, np.nan),
        },
        index=index,
    )


def _detect_outliers(
    features: Columns, response: Columns | None, class_counts: pd.DataFrame | None
) -> pd.DataFrame:
    """Detect the blocks that differ from the rest of the data; see `Profile.outliers`."""
    labels: list[tuple[str, Any]] = []
    parts: list[list[ColumnStatistics]] = []
    for part in [features] if response is None else [features, response]:
        statistics = [block.statistics for block in part.blocks]
        labels += [(what, name) for what in ("mean", "missing") for name in part.names]
        parts += [statistics, [each.missingness for each in statistics]]
    if class_counts is not None:
        labels += [("class", label) for label in class_counts]
        rows = class_counts.to_numpy()
        parts.append([indicator_statistics(row, np.full(len(row), row.sum())) for row in rows])
    blocks = [ColumnStatistics.concatenate(each) for each in zip(*parts, strict=True)]
    is_mean = np.array([what == "mean" for what, _ in labels])

    def compare(others: ColumnStatistics) -> Effect:
        differences = [
            (mean_difference(others, own), proportion_difference(others, own)) for own in blocks
        ]
        sizes = [np.where(is_mean, mean.size, proportion.size) for mean, proportion in differences]
        return Effect(np.array(sizes), np.array([mean.p_value for mean, _ in differences]))

    is_core = _select_core_blocks(blocks)
    severity = compare(_merge_selected(blocks, is_core)).severities(COHEN, is_core.size)
    is_outlier = (severity > 0) & ~is_core
    rest = _merge_selected(blocks, ~is_outlier)
    effect = compare(rest)
    at = np.nonzero(is_outlier)
    outliers = pd.DataFrame([labels[j] for j in at[1]], columns=["what", "name"], dtype=object)
    outliers.insert(0, "block", at[0])
    outliers["value"] = np.array([own.mean for own in blocks])[at]
    outliers["rest"] = rest.mean[at[1]]
    outliers["effect"], outliers["p_value"] = effect.size[at], effect.p_value[at]
    outliers["words"] = [_describe(row) for row in outliers.itertuples()]
    if class_counts is not None and class_counts.shape[1] == 2:
        # The proportions of two classes sum to 1, so only the second class is reported.
        outliers = outliers[
            (outliers["what"] != "class") | (outliers["name"] != class_counts.columns[0])
        ]
    return outliers.sort_values(
        "effect", key=np.abs, ascending=False, kind="stable", ignore_index=True
    )


def _select_core_blocks(blocks: Sequence[ColumnStatistics]) -> NDArray[np.bool_]:
    """For each column, select the half of the row blocks with the most typical means.

    These are the blocks whose means are closest to the median of all block means, and they are
    assumed not to be outliers. The result is a mask of shape (blocks, columns).
    """
    is_known = np.array([own.n_finite > 0 for own in blocks])
    means = np.where(is_known, [own.mean for own in blocks], np.nan)
    means[:, ~is_known.any(axis=0)] = 0.0
    distances = np.abs(means - np.nanmedian(means, axis=0))
    # Sorting the reversed array breaks ties in favour of the later block. So of two blocks equally
    # far from the median, it is the earlier one that may be flagged as an outlier.
    order = len(blocks) - 1 - np.argsort(distances[::-1], axis=0, kind="stable")
    is_core: NDArray[np.bool_] = np.argsort(order, axis=0) < -(-is_known.sum(axis=0) // 2)
    return is_core


def _merge_selected(
    blocks: Sequence[ColumnStatistics], is_chosen: NDArray[np.bool_]
) -> ColumnStatistics:
    """Merge the statistics of the blocks that ``is_chosen`` selects for each column."""
    first, *others = (own.without(~each) for own, each in zip(blocks, is_chosen, strict=True))
    return sum(others, first)


def _describe(row: Any) -> str:
    """Describe one outlier in a sentence."""
    if row.what == "missing":
        description = f"{row.value:.1%} of {row.name} is missing, versus {row.rest:.1%} in the rest"
    elif row.what == "class":
        description = (
            f"{row.value:.1%} of the rows are {row.name}, versus {row.rest:.1%} in the rest"
        )
    else:
        side = "above" if row.effect > 0.0 else "below"
        description = (
            f"the mean of {row.name} is {row.value:.4g}, {abs(row.effect):.2g} standard deviations "
            f"{side} the {row.rest:.4g} of the rest"
        )
    return f"block {row.block}: {description}"


@dataclass(frozen=True, eq=False, repr=False)
class Drift(Printed):
    """The differences between an old and a new dataset, as returned by `compare`.

    Attributes
    ----------
    old, new : str
        Locations of the data.
    columns : DataFrame
        One row per column of the data, largest drift first. Columns present in only one dataset
        come first, marked "only in old" or "only in new". The statistics are:

        - ``mean_difference``: new mean minus old mean, divided by the square root of the average of
          the two variances.
        - ``variance_ratio``: new variance divided by old variance.
        - ``missing_change``: new minus old fraction of missing values.
        - ``missing_effect``: Cohen's h of those two fractions.
        - ``stability_index``, ``verdict``: see Notes.
    target : DataFrame or None
        For class labels, one row per class with its ``old`` and ``new`` proportion, ``effect``
        (Cohen's h) and ``verdict``. For a numeric target, one row with the same statistics as
        `columns`. None if either dataset has no target, or if only one target is numeric.

    Notes
    -----
    A column's verdict is the most severe rating of these three statistics:

    - ``mean_difference`` and ``missing_effect`` are "small" from an absolute value of 0.2,
      "moderate" from 0.5 and "large" from 0.8 (Cohen 1988, where "moderate" is called "medium").
    - ``stability_index``, the population stability index, is "moderate" from 0.1 and "large" from
      0.25 (Siddiqi 2006).

    A difference that is not significant at the 1 % level after Bonferroni correction is rated
    "none".

    The stability index compares the fractions of rows in ten bins, whose edges are the deciles of
    the old data. These fractions are derived from the quantiles in the profiles, and inherit their
    approximation error.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> old = np.random.default_rng(0).normal(size=(1000, 2))
    >>> drift = dml.compare(old, old + [0.0, 1.0])
    >>> round(float(drift.columns.loc["x1", "mean_difference"]), 1)
    1.0
    """

    old: str
    new: str
    columns: pd.DataFrame
    target: pd.DataFrame | None

    def _parts(self) -> list[str | pd.DataFrame]:
        counts = self.columns["verdict"].value_counts()
        verdicts = ", ".join(f"{n:,} {verdict}" for verdict, n in counts.items())
        head = f"{self.new} compared with {self.old}, column drift: {verdicts}"
        target: list[str | pd.DataFrame] = [] if self.target is None else ["target", self.target]
        return [head, self.columns, *target]


def compare(old: Any, new: Any) -> Drift:
    """Measure how the columns and the target have drifted from an old dataset to a new one.

    Parameters
    ----------
    old, new : Profile, or anything that `profile` takes
        Columns are matched by name, in any order.

    Returns
    -------
    Drift

    Raises
    ------
    DataError
        If the datasets have no column in common, or one of them cannot be profiled.
    StoreError
        If there is no dataset at a given location.

    See Also
    --------
    dask_dml.compare_models : Compare models by cross-validation.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> old = np.random.default_rng(0).normal(size=(1000, 2))
    >>> dml.compare(old, old + [0.0, 1.0]).columns["verdict"].to_dict()
    {'x1': 'large', 'x0': 'none'}
    """
    before, after = (each if isinstance(each, Profile) else profile(each) for each in (old, new))
    return Drift(
        before.source,
        after.source,
        _column_drift(before.features, after.features),
        _target_drift(before, after),
    )


def _column_drift(old: Columns, new: Columns) -> pd.DataFrame:
    shared = {*old.names} & {*new.names}
    common = [name for name in old.names if name in shared]
    if not common:
        raise DataError(
            f"old and new have no column in common: old has {shorten_list(old.names)}, new has "
            f"{shorten_list(new.names)}"
        )
    table = _drift(old.select(common), new.select(common))
    only = {name: "only in old" for name in old.names if name not in shared}
    only |= {name: "only in new" for name in new.names if name not in shared}
    alone = pd.DataFrame({"verdict": only.values()}, index=pd.Index(only, dtype=object))
    return pd.concat([alone, table])[table.columns].rename_axis("column") if only else table


def _target_drift(old: Profile, new: Profile) -> pd.DataFrame | None:
    if old.response is not None and new.response is not None:
        # The two targets are compared even if their names differ.
        return _drift(old.response, new.response)
    if old.class_counts is None or new.class_counts is None:
        return None
    pair = [old.class_counts.sum(), new.class_counts.sum()]
    counts = pd.concat(pair, axis=1, keys=["old", "new"]).fillna(0).astype(np.int64)
    proportions = [
        indicator_statistics(k.to_numpy(), np.full(len(k), k.sum())) for _, k in counts.items()
    ]
    effect = proportion_difference(*proportions)
    table = pd.DataFrame(
        {
            "old": proportions[0].mean,
            "new": proportions[1].mean,
            "effect": effect.size,
            "verdict": SEVERITIES[effect.severities(COHEN, len(counts))],
        },
        index=counts.index.rename("class"),
    )
    return table.sort_values("effect", key=np.abs, ascending=False)


def _drift(old: Columns, new: Columns) -> pd.DataFrame:
    """Return the `Drift.columns` table for two datasets that have the same columns."""
    before, after = old.statistics, new.statistics
    missing_before, missing_after = before.missingness, after.missingness
    mean = mean_difference(before, after)
    missing = proportion_difference(missing_before, missing_after)
    index = _measure_stability(old.quantiles, new.quantiles)
    n_comparisons = 3 * len(old.names)
    severity = np.max(
        [
            effect.severities(thresholds, n_comparisons)
            for effect, thresholds in ((mean, COHEN), (missing, COHEN), (index, STABILITY))
        ],
        axis=0,
    )
    with np.errstate(divide="ignore", invalid="ignore"):
        ratio = after.sample_variance / before.sample_variance
    table = pd.DataFrame(
        {
            "mean_difference": mean.size,
            "variance_ratio": ratio,
            "missing_change": missing_after.mean - missing_before.mean,
            "missing_effect": missing.size,
            "stability_index": index.size,
            "verdict": SEVERITIES[severity],
        },
        index=pd.Index(old.names, name="column"),
    )
    sizes = np.abs(np.nan_to_num([mean.size, missing.size, index.size], nan=0.0)).max(axis=0)
    return table.iloc[np.lexsort((-sizes, -severity))]


def _measure_stability(old: Quantiles, new: Quantiles) -> Effect:
    """Return each column's population stability index, binned by the deciles of the old data."""
    indices = []
    for j, deciles in enumerate(old.values[20:-1:20].T):
        edges = np.append(np.unique(deciles), np.inf)
        bins = [
            np.diff(np.searchsorted(each.values[1:, j], edges, side="right"), prepend=0)
            * (each.n_values[j] / (len(each.values) - 1))
            for each in (old, new)
        ]
        indices.append(stability_index(*bins))
    return Effect(*np.transpose(indices))


class Effect(NamedTuple):
    """Effect sizes and upper bounds on their p-values, as arrays of the same shape."""

    size: Array
    p_value: Array

    def severities(self, thresholds: tuple[float, ...], n_comparisons: int) -> NDArray[np.intp]:
        """Rate each effect from 0 ("none") to 3 ("large"), as an index into `SEVERITIES`.

        An effect that is not significant after Bonferroni correction is rated 0.
        """
        severity = np.digitize(np.abs(np.nan_to_num(self.size, nan=0.0)), thresholds)
        return np.where(self.p_value * n_comparisons <= SIGNIFICANCE, severity, 0)


def mean_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return each column's standardised mean difference, ``other`` minus ``one``, and its p-value.

    The difference is divided by the square root of the average of the two variances (Austin 2009).
    """
    difference, p_value = _compare_means(one, other)
    variances = np.array([one.sample_variance, other.sample_variance])
    counted = ~np.isnan(variances)
    with np.errstate(divide="ignore", invalid="ignore"):
        spread = np.sqrt(np.where(counted, variances, 0.0).sum(axis=0) / counted.sum(axis=0))
        return Effect(np.where(difference == 0.0, 0.0, difference / spread), p_value)


def proportion_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return Cohen's h of each column, 2 arcsin(sqrt(q)) - 2 arcsin(sqrt(p)), and its p-value.

    p is the mean of a 0/1 column in ``one``, and q is the mean of the same column in ``other``.
    """
    difference, p_value = _compare_means(one, other)
    # A mean outside [0, 1] is not a proportion, and gives NaN here.
    with np.errstate(invalid="ignore"):
        angles = 2.0 * (np.arcsin(np.sqrt(other.mean)) - np.arcsin(np.sqrt(one.mean)))
    return Effect(np.where(difference == 0.0, 0.0, angles), p_value)


def stability_index(k_one: Array, k_other: Array) -> tuple[float, float]:
    """Return the population stability index of two histograms with the same bins, and its p-value.

    The index is the sum over the bins of (b - a) ln(b / a), where a and b are the fractions of rows
    in the bin (Siddiqi 2006). An empty bin counts as half a row. Without drift, the index divided
    by 1 / n_one + 1 / n_other is approximately chi-squared distributed with (bins - 1) degrees of
    freedom (Yurdakul 2018). If either histogram is empty, the index is NaN and the p-value is 1.
    """
    n_one, n_other = k_one.sum(), k_other.sum()
    if not (n_one and n_other):
        return float("nan"), 1.0
    a, b = np.maximum(k_one, 0.5) / n_one, np.maximum(k_other, 0.5) / n_other
    index = float(np.sum((b - a) * np.log(b / a)))
    if len(k_one) < 2:
        return index, 1.0
    return index, float(chdtrc(len(k_one) - 1, index / (1.0 / n_one + 1.0 / n_other)))


def _compare_means(one: ColumnStatistics, other: ColumnStatistics) -> tuple[Array, Array]:
    """Return the difference between the means of two samples, and an upper bound on its p-value.

    The bound is Bernstein's inequality (Boucheron, Lugosi & Massart 2013, section 2.8). It assumes
    no particular distribution, and uses only the observed variance and the largest deviation from
    the mean (``reach``). Student's t-test would give false positives on small samples of rare
    binary features or of heavy-tailed data.
    """
    both = one + other
    has_values = (one.n_finite > 0) & (other.n_finite > 0)
    noise = _ROUNDING * np.maximum(np.abs(one.mean), np.abs(other.mean))
    difference = other.mean - one.mean
    difference = np.where(has_values & (np.abs(difference) > noise), difference, 0.0)
    reach = np.maximum(both.maximum - both.mean, both.mean - both.minimum)
    with np.errstate(divide="ignore", invalid="ignore"):
        spread = both.variance * (1.0 / one.n_finite + 1.0 / other.n_finite)
        step = reach / np.minimum(one.n_finite, other.n_finite)
        exponent = difference**2 / (2.0 * (spread + step * np.abs(difference) / 3.0))
    return difference, np.where(difference == 0.0, 1.0, np.minimum(2.0 * np.exp(-exponent), 1.0))
