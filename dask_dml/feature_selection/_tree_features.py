"""Scores the features for trees, which may be categorical or have missing values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._data.inputs.rows import Rows
from dask_dml._utils.typing import Array
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import OneHotEncoder


def score_columns(
    rows: Rows, score: Callable[[Any], tuple[Array, ...]], fills_blanks: bool = False
) -> tuple[Array, ...]:
    """Return ``score(X)``, whose first array has the scores.

    A categorical column of `TableVectorizer` counts as its best one-hot feature. With
    ``fills_blanks``, its missing numbers count as their column's mean.
    """
    table = rows.container.table
    if table is None or not rows.feature_origins:
        return score(rows.X)
    is_category = np.array([isinstance(each, pd.CategoricalDtype) for each in table.values.dtypes])
    numeric = np.flatnonzero(~is_category)
    categorical = np.flatnonzero(is_category)
    scores = []
    owners = [numeric]
    if len(numeric):
        numbers = table.take_columns(numeric)
        imputer = SimpleImputer(keep_empty_features=True)
        scores.append(score(imputer.fit_transform(numbers) if fills_blanks else numbers))
    if len(categorical):
        encoder = OneHotEncoder()
        scores.append(score(encoder.fit_transform(table.take_columns(categorical))))
        owners.append(categorical.repeat(list(map(len, encoder.categories_))))
    by_feature = np.hstack(scores)
    order = np.argsort(-by_feature[0])  # NaN comes last.
    _, best = np.unique(np.concatenate(owners)[order], return_index=True)
    return tuple(by_feature[:, order[best]])
