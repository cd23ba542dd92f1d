"""Target statistics per category of a column, from which `TargetEncoder` is fitted.

The statistics, called "sums", are a DataFrame with one row per combination of three keys:

- ``level``: the category, or NA for missing values of the column.
- ``group``: a number below `N_GROUPS`, assigned to each sample at random for cross fitting.
- ``label``: the class, or NA if the target is continuous.

Each row holds the count ``n``, the ``mean`` and the ``scatter`` (sum of squared deviations) of the
target.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.conversion import refuse_missing
from dask_dml._data.dtypes import as_text, factorise, plain_values
from dask_dml._matrix.statistics import Moments
from dask_dml.errors import DataError

# For cross fitting, each sample is assigned at random to one of this many groups. Each fold is then
# a union of groups.
N_GROUPS = 10
# Name of the temporary column that holds each training sample's group for cross fitting.
GROUP_COLUMN = "\0group"
# A numeric target with more distinct values than this, or with non-integer values, is continuous.
MAX_TARGET_CLASSES = 100
# Placeholder for all categories that are too rare to be counted individually.
_OTHERS = "\0"
_KEYS = ["level", "group", "label"]


def get_moments(sums: pd.DataFrame) -> Moments:
    """Return the target's count, mean and sum of squared deviations for each row of ``sums``."""
    return Moments(*(sums[name].to_numpy() for name in ("n", "mean", "scatter")))


def group_rows(part: pd.DataFrame, y: Any, number: int) -> NDArray[np.int64]:
    """Assign each row of partition ``number`` at random to one of `N_GROUPS` groups.

    The groups are stratified by the target, and later combined into folds for cross fitting. The
    assignment ignores the index, which may be correlated with the categories. It also ignores the
    row order, which after a shuffle may differ each time the partition is computed.
    """
    labels = pd.factorize(plain_values(y, "y").ravel(), sort=True)[0]
    if len(labels) != len(part):
        raise DataError(
            f"partition {number} has inconsistent numbers of samples: X has {len(part)}, y has "
            f"{len(labels)}; take both from one frame, or partition them alike"
        )
    # Sort by target, then by a hash of the row. Only identical rows tie, so ties do not matter.
    order = np.lexsort((pd.util.hash_pandas_object(part, index=False).to_numpy(), labels))
    random = np.random.default_rng(number)
    order = order[random.permutation(len(order))]
    order = order[np.argsort(labels[order], kind="stable")]
    groups = np.empty(len(order), np.int64)
    groups[order] = (np.arange(len(order)) + random.integers(N_GROUPS)) % N_GROUPS
    return groups


def describe_target(y: NDArray[Any], groups: NDArray[np.int64]) -> pd.DataFrame:
    """Return a table with one row of target statistics per sample, ready to be aggregated.

    Each row has the sample's ``group`` and class ``label``, a count ``n`` of 1, a ``mean`` equal to
    its target value, and a ``scatter`` (sum of squared deviations) of 0.
    """
    refuse_missing(y, "y")
    is_number = y.dtype.kind in "biuf"
    is_continuous = is_number and (np.any(y % 1.0) or len(pd.unique(y)) > MAX_TARGET_CLASSES)
    columns = {
        "group": groups,
        "label": None if is_continuous else pd.Categorical(y),
        "n": 1.0,
        "mean": y.astype(np.float64) if is_number else np.nan,
        "scatter": 0.0,
    }
    return pd.DataFrame(columns, range(len(y)))


def sum_by_category(
    column: pd.Series[Any], target: pd.DataFrame, counted: Collection[str]
) -> pd.DataFrame:
    """Aggregate per-sample target statistics (see `describe_target`) by a column's categories."""
    codes, categories = factorise(column)
    sums = _add_up(target.assign(level=codes))
    names = pd.Series([*as_text(categories).to_pylist(), None], dtype="str")
    sums["level"] = names.take(sums["level"].to_numpy()).array
    return add_sums([sums.astype({"label": object})], counted)


def add_sums(parts: Sequence[pd.DataFrame], counted: Collection[str]) -> pd.DataFrame:
    """Merge the target statistics of several partitions.

    All categories that are not in ``counted`` are combined into one placeholder category.
    """
    sums = pd.concat(parts, ignore_index=True)
    is_other = sums["level"].notna() & ~sums["level"].isin([*counted])
    sums["level"] = sums["level"].mask(is_other, _OTHERS)
    is_number = sums["mean"].notna().all()
    if is_number and (sums["label"].isna().any() or sums["label"].nunique() > MAX_TARGET_CLASSES):
        sums["label"] = None
    return _add_up(sums)


def _add_up(sums: pd.DataFrame) -> pd.DataFrame:
    """Merge the rows that have the same category, group and label."""
    at = sums.groupby(_KEYS, dropna=False, observed=True).ngroup().to_numpy()
    _, first = np.unique(at, return_index=True)
    keys = sums[_KEYS].iloc[first].reset_index(drop=True)
    pooled = get_moments(sums).pool(at, len(first))
    return keys.assign(n=pooled.weight, mean=pooled.mean, scatter=pooled.scatter)


def index_categories(sums: pd.DataFrame, counted: Collection[str], n_values: int) -> pd.DataFrame:
    """Replace the category names in ``sums["level"]`` by their positions in ``counted``.

    Categories that are not in ``counted`` get -1, and missing values get ``n_values - 1``.
    """
    positions = pd.Series(range(len(counted)), pd.Index([*counted], dtype="str"))
    indices = sums["level"].map(positions).fillna(-1)
    return sums.assign(level=indices.mask(sums["level"].isna(), n_values - 1).astype(np.intp))
