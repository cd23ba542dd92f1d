"""Sums of a target by the levels of a column, from which `TargetEncoder` learns.

They are a DataFrame with a row for each ``level``, ``group`` of rows and ``label``, and with the
number ``n``, the ``mean`` and the ``scatter`` of the target in these rows. The level is missing
where the column's value is. A label is a value of the target, and missing if there are too many.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.dask_collections import refuse_missing
from dask_dml._data.dtypes import as_text, factorise, plain_values
from dask_dml.errors import DataError

# Random groups of rows, of which cross fitting makes its folds.
N_GROUPS = 10
# The name of the column that has the group of each training row.
GROUP_COLUMN = "\0group"
# Targets with more values, or with fractions, are continuous.
MOST_LABELS = 100
# Stands for all levels that are not counted.
_OTHERS = "\0"
_KEYS, _MOMENTS = ["level", "group", "label"], ["n", "mean", "scatter"]


def add_moments(sums: pd.DataFrame, at: NDArray[Any], size: int) -> list[NDArray[Any]]:
    """Add n, mean and scatter of rows with the same number ``at``. The mean of none is NaN."""
    n, mean, scatter = (sums[name].to_numpy() for name in _MOMENTS)
    total = np.bincount(at, n, size)
    with np.errstate(invalid="ignore"):
        means = np.bincount(at, n * mean, size) / total
    return [total, means, np.bincount(at, scatter + n * (mean - means[at]) ** 2, size)]


def group_rows(part: pd.DataFrame, y: Any, number: int) -> NDArray[np.int64]:
    """Assign the rows of a partition to random groups, stratified by the target.

    Neither the index nor the order of the rows matters: an index may follow the categories, and
    after a shuffle the order may differ each time that the partition is computed.
    """
    labels = pd.factorize(plain_values(y, "y").ravel(), sort=True)[0]
    if len(labels) != len(part):
        raise DataError(
            f"partition {number} has inconsistent numbers of samples: X has {len(part)}, y has "
            f"{len(labels)}; take both from one frame, or partition them alike"
        )
    # Rows that tie in this order are equal, so it does not matter which of them gets which group.
    order = np.lexsort((pd.util.hash_pandas_object(part, index=False).to_numpy(), labels))
    random = np.random.default_rng(number)
    order = order[random.permutation(len(order))]
    order = order[np.argsort(labels[order], kind="stable")]
    groups = np.empty(len(order), np.int64)
    groups[order] = (np.arange(len(order)) + random.integers(N_GROUPS)) % N_GROUPS
    return groups


def describe_target(y: NDArray[Any], groups: NDArray[np.int64]) -> pd.DataFrame:
    """Return the group, label and moments of each row of a target."""
    refuse_missing(y, "y")
    is_number = y.dtype.kind in "biuf"
    is_continuous = is_number and (np.any(y % 1.0) or len(pd.unique(y)) > MOST_LABELS)
    columns = {
        "group": groups,
        "label": None if is_continuous else pd.Categorical(y),
        "n": 1.0,
        "mean": y.astype(np.float64) if is_number else np.nan,
        "scatter": 0.0,
    }
    return pd.DataFrame(columns, range(len(y)))


def sum_by_level(
    column: pd.Series[Any], target: pd.DataFrame, counted: Collection[str]
) -> pd.DataFrame:
    """Sum a target, as `describe_target` returns it, by the levels of a column."""
    codes, levels = factorise(column)
    sums = _add_up(target.assign(level=codes))
    names = pd.Series([*as_text(levels).to_pylist(), None], dtype="str")
    sums["level"] = names.take(sums["level"].to_numpy()).array
    return add_sums([sums.astype({"label": object})], counted)


def add_sums(parts: Sequence[pd.DataFrame], counted: Collection[str]) -> pd.DataFrame:
    """Add the sums of several parts of the rows, and put levels that are not counted together."""
    sums = pd.concat(parts, ignore_index=True)
    is_other = sums["level"].notna() & ~sums["level"].isin([*counted])
    sums["level"] = sums["level"].mask(is_other, _OTHERS)
    is_number = sums["mean"].notna().all()
    if is_number and (sums["label"].isna().any() or sums["label"].nunique() > MOST_LABELS):
        sums["label"] = None
    return _add_up(sums)


def _add_up(sums: pd.DataFrame) -> pd.DataFrame:
    """Add the rows that have the same level, group and label."""
    at = sums.groupby(_KEYS, dropna=False, observed=True).ngroup().to_numpy()
    _, first = np.unique(at, return_index=True)
    total = dict(zip(_MOMENTS, add_moments(sums, at, len(first)), strict=True))
    return sums[_KEYS].iloc[first].reset_index(drop=True).assign(**total)


def place_levels(sums: pd.DataFrame, counted: Collection[str], n_values: int) -> pd.DataFrame:
    """Replace levels by their positions among so many values, of which a missing one is last."""
    places = pd.Series(range(len(counted)), pd.Index([*counted], dtype="str"))
    found = sums["level"].map(places).fillna(-1)
    return sums.assign(level=found.mask(sums["level"].isna(), n_values - 1).astype(np.intp))
