"""Models compared on a cluster, whose workers keep the rows."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.dummy import DummyClassifier
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer


@pytest.mark.slow
def test_a_comparison_is_the_same_as_in_one_process(client):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"amount": rng.normal(size=2_000), "shop": rng.choice([*"ab"], 2_000)})
    late = pd.Series(table["amount"] + rng.logistic(size=2_000) > 0.0, name="late")
    models = {
        "linear": make_pipeline(TableVectorizer(), LogisticRegression()),
        "constant": DummyClassifier(),
    }
    local = dml.compare_models(models, table, late, cv=2)
    table, late = (dd.from_pandas(each, npartitions=4) for each in (table, late))
    found = dml.compare_models(models, table, late, cv=2)
    pd.testing.assert_frame_equal(found.drop(columns="fit_s"), local.drop(columns="fit_s"))
