"""Columns that give the target away are named."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline

from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_partitions", [0, 3])
def test_a_feature_that_leaks_the_target_is_named(n_partitions):
    rng = np.random.default_rng(0)
    returned = rng.random(3_000) < 0.3
    table = pd.DataFrame(
        {
            "amount": rng.normal(size=3_000) + returned,
            "refund": np.where(returned, rng.choice(["card", "cash"], 3_000), "none"),
            "refunded": np.where(returned, rng.uniform(1.0, 9.0, 3_000), 0.0),
        }
    )
    y = pd.Series(returned)
    if n_partitions:
        table, y = (dd.from_pandas(each, npartitions=n_partitions) for each in (table, y))
    model = make_pipeline(TableVectorizer(), LogisticRegression(C=100.0))
    with pytest.warns(UserWarning, match="'refunded', 'refund' alone can separate the classes"):
        model.fit(table, y)
    model.fit(table[["amount"]], y)
