"""Profiles of datasets, blocks that differ from the rest, and differences between two datasets."""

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
    indicators,
)
from dask_dml._utils.display import Printed
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError

LEVELS = np.array(["none", "small", "moderate", "large"], dtype=object)
# Thresholds of these levels for standardised differences of means and for Cohen's h (Cohen 1988,
# who calls the second level medium).
COHEN = (0.2, 0.5, 0.8)
# Thresholds for the population stability index (Siddiqi 2006), which has no small level.
STABILITY = (0.1, 0.1, 0.25)
# Probability of one or more false findings in a whole profile or comparison.
SIGNIFICANCE = 0.01
# Means that differ by less than this, relative to their size, are equal but for rounding.
_ROUNDING = 4.0 * np.finfo(np.float64).eps
_QUANTILES = [f"{100 * rank:g}%" for rank in RANKS[SHOWN_RANKS]]


class Profile(Printed):
    """Statistics of a dataset, returned by `profile`.

    Attributes
    ----------
    source : str
        Place of the data.
    n_rows : int
    columns : DataFrame
        One row for each column of X, with the number of rows that are not missing (``count``),
        ``missing`` (NaN) and ``infinite``; ``mean``, ``variance``, ``std``, ``min`` and ``max`` of
        the finite values; and quantiles from ``1%`` to ``99%`` of the values that are not missing.
    blocks : DataFrame
        The statistics of `columns` for each row of blocks, with index (block number, column name).
    class_counts : DataFrame or None
        Number of rows of each class (columns) in each row of blocks. None if y holds neither labels
        nor at most 1,000 integers.
    class_shares : DataFrame or None
        Share of each class in ``"all"`` rows and in each row of blocks.
    target : DataFrame or None
        Statistics of a numeric y, in ``"all"`` rows and in each row of blocks.
    outliers : DataFrame
        One row for each difference between a row of blocks and the rest of the data, the largest
        effect first. Columns: number of the ``block``; ``what`` differs ("mean", "missing" or
        "class"); ``name`` of the column or class; its ``value`` in the block and in the ``rest``;
        ``effect`` and ``p_value``, see Notes; and a sentence in ``words``.
    features : Columns
        Statistics of X that `compare` needs.
    response : Columns or None
        Statistics of a numeric y that `compare` needs.

    Notes
    -----
    A difference is listed if its effect is at least 0.2 (small, by Cohen 1988) and if it is
    significant at a level of 1 % for all comparisons together (Bonferroni). The effect of a mean is
    block minus rest, divided by the square root of the mean of both variances, and that of a share
    is Cohen's h. The rest are all blocks without the same outlier; at most half of the blocks can
    be outliers. p-values are upper bounds by Bernstein's inequality, which holds for any
    distribution.

    From 65,536 rows on, and 8,192 in a block, quantiles are those of a random sample of the rows,
    which is the same for any blocks. Quantiles of ``columns`` then have a rank error below 0.6 %
    with 99 % probability, and those of ``blocks``, or of thousands of columns, below 1.5 %.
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
        self.class_counts, self.class_shares = class_counts, None
        if class_counts is not None:
            counts = np.vstack([class_counts.sum(), class_counts])
            shares = counts / np.maximum(counts.sum(axis=1, keepdims=True), 1)
            self.class_shares = pd.DataFrame(shares, all_and_each, class_counts.columns)
        self.outliers = _find_outliers(features, response, class_counts)

    def _parts(self) -> list[str | pd.DataFrame]:
        head = (
            f"{self.source}: {self.n_rows:,} rows x {len(self.features.names):,} columns "
            f"in {len(self.features.blocks):,} rows of blocks"
        )
        tables = (self.columns, self.class_shares, self.target)
        words = self.outliers["words"][: self._most_rows].tolist()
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
        A dataset in any layout, or its place; or an array or frame of features. Values may be
        missing (NaN) or infinite. Sample weights are ignored.

    Returns
    -------
    Profile

    Raises
    ------
    DataError
        If an array or frame is not 2-D, is empty or not numeric, or has two columns of one name.
    IncompatibleError
        If the dataset is joined from stores of several owners.
    StoreError
        If there is no dataset at the given place.

    Notes
    -----
    Each block is read once, by the workers of the current client or by threads; threads of this
    process measure data in its memory. Blocks are never joined. A dask array or frame with unknown
    chunk sizes is computed twice.

    Indicator columns of a dataset with categories are measured from their codes. A row without a
    category counts as missing in all of them.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> found = dml.profile(np.array([[1.0, 5.0], [2.0, np.nan], [6.0, 7.0]]))
    >>> found.columns[["count", "missing", "mean"]]
            count  missing  mean
    column
    x0          3        0   3.0
    x1          2        1   6.0
    """
    rows = open_rows(data, argument="data")
    dataset = rows.dataset
    if dataset is None and np.ndim(rows.X) == 0:
        dataset = open_dataset(data)  # refuses it, and says what can be opened
    if dataset is None:
        given = read_rows(data, "data")
        columns = summarise(given.X, given.names, given.is_local)
        return Profile(type(data).__name__, columns)
    owners = getattr(dataset, "owners", ())
    if hasattr(dataset, "parts") or any(owner.is_pinned for owner in owners):
        raise IncompatibleError(
            "a profile holds values of single rows, which are not to leave their owners: profile "
            f"the store of each of {', '.join(repr(owner.name) for owner in owners)} where "
            "it is, profile(owner.dataset)"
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
    """Return a table with one row for each column of each summary."""
    statistics, quantiles = Summary.concatenate(summaries)
    has_finite = statistics.n_finite > 0
    return pd.DataFrame(
        {
            "count": statistics.count,
            "missing": statistics.missing,
            "infinite": statistics.infinite,
            "mean": np.where(has_finite, statistics.mean, np.nan),
            "variance": statistics.variance,
            "std": np.sqrt(statistics.variance),
            "min": np.where(has_finite, statistics.minimum, np.nan),
            **dict(zip(_QUANTILES, quantiles, strict=True)),
            "max": np.where(has_finite, statistics.maximum, np.nan),
        },
        index=index,
    )


def _find_outliers(
    features: Columns, response: Columns | None, class_counts: pd.DataFrame | None
) -> pd.DataFrame:
    """Find the blocks that differ from the rest of the data; see `Profile.outliers`."""
    labels: list[tuple[str, Any]] = []
    parts: list[list[ColumnStatistics]] = []
    for part in [features] if response is None else [features, response]:
        statistics = [block.statistics for block in part.blocks]
        labels += [(what, name) for what in ("mean", "missing") for name in part.names]
        parts += [statistics, [each.missing_shares for each in statistics]]
    if class_counts is not None:
        labels += [("class", label) for label in class_counts]
        rows = class_counts.to_numpy()
        parts.append([indicators(row, np.full(len(row), row.sum())) for row in rows])
    blocks = [ColumnStatistics.concatenate(each) for each in zip(*parts, strict=True)]
    is_mean = np.array([what == "mean" for what, _ in labels])

    def compare(others: ColumnStatistics) -> Effect:
        found = [(mean_difference(others, own), share_difference(others, own)) for own in blocks]
        sizes = [np.where(is_mean, mean.size, share.size) for mean, share in found]
        return Effect(np.array(sizes), np.array([mean.p_value for mean, _ in found]))

    is_core = _find_core(blocks)
    level = compare(_add_up(blocks, is_core)).levels(COHEN, is_core.size)
    is_outlier = (level > 0) & ~is_core
    rest = _add_up(blocks, ~is_outlier)
    effect = compare(rest)
    at = np.nonzero(is_outlier)
    found = pd.DataFrame([labels[j] for j in at[1]], columns=["what", "name"], dtype=object)
    found.insert(0, "block", at[0])
    found["value"] = np.array([own.mean for own in blocks])[at]
    found["rest"] = rest.mean[at[1]]
    found["effect"], found["p_value"] = effect.size[at], effect.p_value[at]
    found["words"] = [_describe(row) for row in found.itertuples()]
    if class_counts is not None and class_counts.shape[1] == 2:
        # The share of the first of two classes follows from that of the second.
        found = found[(found["what"] != "class") | (found["name"] != class_counts.columns[0])]
    return found.sort_values(
        "effect", key=np.abs, ascending=False, kind="stable", ignore_index=True
    )


def _find_core(blocks: Sequence[ColumnStatistics]) -> NDArray[np.bool_]:
    """Find the half of the blocks whose means are nearest to the median, for each column (p).

    They have no outliers. The result has shape (R, p).
    """
    is_known = np.array([own.n_finite > 0 for own in blocks])
    means = np.where(is_known, [own.mean for own in blocks], np.nan)
    means[:, ~is_known.any(axis=0)] = 0.0
    distances = np.abs(means - np.nanmedian(means, axis=0))
    # If two blocks are equally far from the median, the first one may be an outlier.
    order = len(blocks) - 1 - np.argsort(distances[::-1], axis=0, kind="stable")
    is_core: NDArray[np.bool_] = np.argsort(order, axis=0) < -(-is_known.sum(axis=0) // 2)
    return is_core


def _add_up(blocks: Sequence[ColumnStatistics], is_chosen: NDArray[np.bool_]) -> ColumnStatistics:
    """Add the statistics of the blocks that are chosen for each column."""
    first, *others = (own.without(~each) for own, each in zip(blocks, is_chosen, strict=True))
    return sum(others, first)


def _describe(row: Any) -> str:
    """Say a difference in a sentence."""
    if row.what == "missing":
        found = f"{row.value:.1%} of {row.name} is missing, and {row.rest:.1%} in the rest"
    elif row.what == "class":
        found = f"{row.value:.1%} of the rows are {row.name}, and {row.rest:.1%} in the rest"
    else:
        side = "above" if row.effect > 0.0 else "below"
        found = (
            f"the mean of {row.name} is {row.value:.4g}, {abs(row.effect):.2g} standard deviations "
            f"{side} the {row.rest:.4g} of the rest"
        )
    return f"block {row.block}: {found}"


@dataclass(frozen=True, eq=False, repr=False)
class Drift(Printed):
    """Differences between an old and a new dataset, returned by `compare`.

    Attributes
    ----------
    old, new : str
        Places of the data.
    columns : DataFrame
        One row for each column, the largest differences first. ``mean_difference`` is new minus
        old, divided by the square root of the mean of both variances; ``variance_ratio`` is new
        over old; ``missing_change`` is the new minus the old share of missing rows, and
        ``missing_effect`` Cohen's h of the two shares; for ``stability_index`` and ``verdict`` see
        Notes. Columns of only one dataset come first, as "only in old" or "only in new".
    target : DataFrame or None
        For labels, one row for each class with its ``old`` and ``new`` share, ``effect`` (Cohen's
        h) and ``verdict``. For numbers, one row with the statistics of `columns`. None if a dataset
        has no target, or if one has labels and the other numbers.

    Notes
    -----
    The verdict of a column is the most serious of three. Two are about the difference of the means
    and Cohen's h: "small" from 0.2, "moderate" from 0.5 and "large" from 0.8 (Cohen 1988, who calls
    the second medium). The third is about the population stability index: "moderate" from 0.1 and
    "large" from 0.25 (Siddiqi 2006). Differences that are not significant, as in `Profile`, count
    as "none".

    The index compares the shares of rows in ten bins, whose borders are the old deciles. Shares
    come from the quantiles of the profiles, and have their errors.
    """

    old: str
    new: str
    columns: pd.DataFrame
    target: pd.DataFrame | None

    def _parts(self) -> list[str | pd.DataFrame]:
        counts = self.columns["verdict"].value_counts()
        verdicts = ", ".join(f"{n:,} {verdict}" for verdict, n in counts.items())
        head = f"{self.new} beside {self.old}: drift of columns {verdicts}"
        target: list[str | pd.DataFrame] = [] if self.target is None else ["target", self.target]
        return [head, self.columns, *target]


def compare(old: Any, new: Any) -> Drift:
    """Compare the columns and the target of a new dataset with those of an old one.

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
        If they have no column in common, or one of them cannot be profiled.
    StoreError
        If there is no dataset at a given place.

    See Also
    --------
    dask_dml.compare_models : Compares models.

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
        # Compared whatever their names are.
        return _drift(old.response, new.response)
    if old.class_counts is None or new.class_counts is None:
        return None
    pair = [old.class_counts.sum(), new.class_counts.sum()]
    counts = pd.concat(pair, axis=1, keys=["old", "new"]).fillna(0).astype(np.int64)
    shares = [indicators(k.to_numpy(), np.full(len(k), k.sum())) for _, k in counts.items()]
    effect = share_difference(*shares)
    table = pd.DataFrame(
        {
            "old": shares[0].mean,
            "new": shares[1].mean,
            "effect": effect.size,
            "verdict": LEVELS[effect.levels(COHEN, len(counts))],
        },
        index=counts.index.rename("class"),
    )
    return table.sort_values("effect", key=np.abs, ascending=False)


def _drift(old: Columns, new: Columns) -> pd.DataFrame:
    """Compare two datasets with the same columns."""
    before, after = old.statistics, new.statistics
    missing_before, missing_after = before.missing_shares, after.missing_shares
    mean = mean_difference(before, after)
    missing = share_difference(missing_before, missing_after)
    index = _measure_stability(old.quantiles, new.quantiles)
    n_comparisons = 3 * len(old.names)
    level = np.max(
        [
            effect.levels(thresholds, n_comparisons)
            for effect, thresholds in ((mean, COHEN), (missing, COHEN), (index, STABILITY))
        ],
        axis=0,
    )
    with np.errstate(divide="ignore", invalid="ignore"):
        ratio = after.variance / before.variance
    table = pd.DataFrame(
        {
            "mean_difference": mean.size,
            "variance_ratio": ratio,
            "missing_change": missing_after.mean - missing_before.mean,
            "missing_effect": missing.size,
            "stability_index": index.size,
            "verdict": LEVELS[level],
        },
        index=pd.Index(old.names, name="column"),
    )
    sizes = np.abs(np.nan_to_num([mean.size, missing.size, index.size], nan=0.0)).max(axis=0)
    return table.iloc[np.lexsort((-sizes, -level))]


def _measure_stability(old: Quantiles, new: Quantiles) -> Effect:
    """Return the stability index of each column, for the bins between its old deciles."""
    found = []
    for j, deciles in enumerate(old.values[20:-1:20].T):
        edges = np.append(np.unique(deciles), np.inf)
        bins = [
            np.diff(np.searchsorted(each.values[1:, j], edges, side="right"), prepend=0)
            * (each.n_values[j] / (len(each.values) - 1))
            for each in (old, new)
        ]
        found.append(stability_index(*bins))
    return Effect(*np.transpose(found))


class Effect(NamedTuple):
    """Sizes of differences, and bounds on their p-values, in arrays of the same shape."""

    size: Array
    p_value: Array

    def levels(self, thresholds: tuple[float, ...], n_comparisons: int) -> NDArray[np.intp]:
        """Return the index in `LEVELS` of each effect; 0 if it is not significant (Bonferroni)."""
        level = np.digitize(np.abs(np.nan_to_num(self.size, nan=0.0)), thresholds)
        return np.where(self.p_value * n_comparisons <= SIGNIFICANCE, level, 0)


def mean_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return the standardised difference of the means of columns: ``other`` minus ``one``.

    Its unit is the square root of the mean of both variances (Austin 2009).
    """
    difference, p_value = _compare_means(one, other)
    variances = np.array([one.variance, other.variance])
    counted = ~np.isnan(variances)
    with np.errstate(divide="ignore", invalid="ignore"):
        spread = np.sqrt(np.where(counted, variances, 0.0).sum(axis=0) / counted.sum(axis=0))
        return Effect(np.where(difference == 0.0, 0.0, difference / spread), p_value)


def share_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return Cohen's h of two shares: the difference of 2 arcsin sqrt(share), other minus one.

    Shares are the means of `indicators`.
    """
    difference, p_value = _compare_means(one, other)
    with np.errstate(invalid="ignore"):  # means that are no shares
        angles = 2.0 * (np.arcsin(np.sqrt(other.mean)) - np.arcsin(np.sqrt(one.mean)))
    return Effect(np.where(difference == 0.0, 0.0, angles), p_value)


def stability_index(k_one: Array, k_other: Array) -> tuple[float, float]:
    """Return the population stability index of two histograms with the same bins, and its p-value.

    The index is the sum of (b - a) ln(b / a) over the shares a and b of the bins (Siddiqi 2006); an
    empty bin counts as half a row. Without drift, the index divided by 1 / n_one + 1 / n_other has
    approximately a chi-squared distribution with (bins - 1) degrees of freedom (Yurdakul 2018). If
    a histogram has no rows, the index is nan and the p-value 1.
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
    """Return the difference of the means of two samples, and a bound of its p-value.

    Bernstein's inequality (Boucheron, Lugosi & Massart 2013, section 2.8) holds for every
    distribution with this variance and this greatest distance (``reach``) from its mean. Student's
    t-test would find false differences in small samples of rare indicators or long tails.
    """
    both = one + other
    has_values = (one.n_finite > 0) & (other.n_finite > 0)
    noise = _ROUNDING * np.maximum(np.abs(one.mean), np.abs(other.mean))
    difference = other.mean - one.mean
    difference = np.where(has_values & (np.abs(difference) > noise), difference, 0.0)
    variance = both.scatter / np.maximum(both.n_finite, 1)
    reach = np.maximum(both.maximum - both.mean, both.mean - both.minimum)
    with np.errstate(divide="ignore", invalid="ignore"):
        spread = variance * (1.0 / one.n_finite + 1.0 / other.n_finite)
        step = reach / np.minimum(one.n_finite, other.n_finite)
        exponent = difference**2 / (2.0 * (spread + step * np.abs(difference) / 3.0))
    return difference, np.where(difference == 0.0, 1.0, np.minimum(2.0 * np.exp(-exponent), 1.0))
