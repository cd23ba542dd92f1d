"""Results are float32 where scikit-learn's are, and lazy ones have the dtype that they claim."""

from __future__ import annotations

from importlib import import_module

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest

X = np.random.default_rng(0).normal(size=(60, 3)).astype(np.float32)
Y = np.arange(60) % 2
FORMS = {
    "array": np.asarray,
    "dask array": lambda X: da.from_array(X, chunks=(20, 3)),
    "dask frame": lambda X: dd.from_pandas(pd.DataFrame(X, columns=[*"abc"]), npartitions=2),
}
MODELS = {
    "cluster.KMeans": {"n_clusters": 2},
    "decomposition.PCA": {"n_components": 2, "whiten": True},
    "decomposition.IncrementalPCA": {"n_components": 2},
    "decomposition.TruncatedSVD": {},
    "impute.SimpleImputer": {},
    "naive_bayes.GaussianNB": {},
    "preprocessing.MinMaxScaler": {},
    "preprocessing.PolynomialFeatures": {},
    "preprocessing.QuantileTransformer": {"n_quantiles": 10},
    "preprocessing.RobustScaler": {},
    "preprocessing.SplineTransformer": {},
    "preprocessing.StandardScaler": {},
}


def dtypes(values):
    return set(values.dtypes) if hasattr(values, "dtypes") else {values.dtype}


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", MODELS)
def test_float32_stays_where_scikit_learn_keeps_it(name, form):
    module, _, kind = name.partition(".")
    ours, theirs = (
        getattr(import_module(f"{package}.{module}"), kind)(**MODELS[name])
        for package in ("dask_dml", "sklearn")
    )
    rows = FORMS[form](X)
    ours.fit(rows, Y)
    theirs.fit(X, Y)
    pairs = {
        method: (getattr(ours, method)(rows), getattr(theirs, method)(X))
        for method in ("transform", "predict_proba", "score_samples")
        if hasattr(theirs, method)
    }
    if hasattr(theirs, "inverse_transform") and module != "impute":
        own, expected = pairs["transform"]
        pairs["inverse"] = ours.inverse_transform(own), theirs.inverse_transform(expected)
    for method, (result, expected) in pairs.items():
        computed = result if form == "array" else result.compute()
        assert dtypes(result) == dtypes(computed) == {expected.dtype}, method
    for attribute in {"cluster_centers_", "components_", "theta_"} & vars(theirs).keys():
        assert getattr(ours, attribute).dtype == getattr(theirs, attribute).dtype
