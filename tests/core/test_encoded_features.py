"""Models behind target means refuse the results that these would make wrong."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.pipeline import make_pipeline

from dask_dml.compose import make_column_transformer
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LinearRegression
from dask_dml.preprocessing import OneHotEncoder, TableVectorizer, TargetEncoder

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
WARD = RNG.integers(300, size=3_000)
SEVERITY = RNG.normal(size=300)[WARD]
DOSE = SEVERITY + 0.5 * RNG.normal(size=len(WARD))
DOSE /= DOSE.std()
DAYS = 3 * SEVERITY - DOSE + RNG.normal(size=len(WARD))
STAYS = pd.DataFrame({"ward": [f"w{ward}" for ward in WARD], "dose": DOSE})


def encode_ward(encoder):
    return make_column_transformer(
        (encoder, ["ward"]), remainder="passthrough", verbose_feature_names_out=False
    )


@pytest.mark.parametrize(
    "steps",
    [
        [TableVectorizer()],
        [TableVectorizer(), sklearn.preprocessing.StandardScaler(with_mean=False)],
        [encode_ward(TargetEncoder())],
        [encode_ward(sklearn.preprocessing.TargetEncoder())],
    ],
    ids=["vectorizer", "without names", "our encoder", "scikit-learn's encoder"],
)
def test_summary_is_refused_beside_target_means(steps):
    model = make_pipeline(*steps, LinearRegression()).fit(STAYS, DAYS)
    with pytest.raises(IncompatibleError, match="target means of 'ward'"):
        model[-1].summary()
    assert np.isfinite(model[-1].fit(STAYS[["dose"]], DAYS).summary().aic)


@pytest.mark.parametrize(
    "encoder",
    [TableVectorizer(high_cardinality="one-hot", max_categories=300), encode_ward(OneHotEncoder())],
    ids=["vectorizer", "encoder"],
)
def test_one_hot_features_give_an_interval_around_the_true_effect(encoder):
    model = make_pipeline(encoder, LinearRegression()).fit(STAYS, DAYS)
    position = list(model[0].get_feature_names_out()).index("dose")
    dose = model[-1].summary(level=0.999).coefficients.iloc[1 + position]
    assert -1.3 < dose["lower"] < -1.0 < dose["upper"] < -0.7
