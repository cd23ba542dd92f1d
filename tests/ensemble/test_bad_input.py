"""Difficult tables for trees: they are fitted as by scikit-learn, or refused with a remedy."""

from __future__ import annotations

from functools import partial

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from support.tiers import soak

from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)
from dask_dml.errors import DataError

Y = pd.Series(["yes", "no", "no"] * 100)
NUMBERS = np.random.default_rng(0).normal(size=len(Y))
X = pd.DataFrame({"x": NUMBERS, "kind": pd.Categorical(["new", "old", "old"] * 100)})
BOOSTING = partial(HistGradientBoostingClassifier, max_iter=5)
FOREST = partial(RandomForestClassifier, 5)


@pytest.fixture(params=[BOOSTING, FOREST], ids=["boosting", "forest"])
def make(request):
    return request.param


@pytest.fixture(params=["pandas", "dask"])
def convert(request):
    """Return a frame or column as it is, or in two partitions if it has the rows for them."""
    if request.param == "pandas":
        return lambda values: values
    return lambda values: dd.from_pandas(values, npartitions=min(2, len(values)))


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (np.nan, 2 / 3),
        (7.0, 2 / 3),
        (pd.Categorical([None] * len(Y), ["new"]), 2 / 3),
        (np.where(Y == "yes", np.inf, -np.inf), 1.0),
        (np.where(Y == "yes", np.inf, np.nan), 1.0),
    ],
    ids=["missing", "equal", "no level", "infinite", "infinite or missing"],
)
def test_a_table_of_one_odd_column(make, convert, column, expected):
    odd = pd.DataFrame({"odd": column}, index=Y.index)
    assert make().fit(convert(odd), convert(Y)).score(odd, Y) == pytest.approx(expected)


@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("n_rows", [1, 300])
def test_a_single_class_is_predicted(make, convert, n_rows):
    rows = X[:n_rows]
    model = make().fit(convert(rows), convert(Y[:n_rows].where(Y == "no", "no")))
    assert set(model.predict(rows)) == {"no"}
    np.testing.assert_array_equal(model.predict_proba(rows), np.ones((n_rows, 1)))


@pytest.mark.slow(quick_cases=2)
def test_classes_without_weight_are_not_predicted(make, convert):
    weight = (Y == "yes").astype(float)
    model = make().fit(convert(X), convert(Y), convert(weight))
    np.testing.assert_allclose(model.predict_proba(X), [[0.0, 1.0]] * len(Y), atol=1e-9)
    with pytest.raises(DataError, match="zero in every row: give some rows a positive weight"):
        model.fit(convert(X), convert(Y), convert(0.0 * weight))


@pytest.mark.slow(quick_cases=3)
def test_other_columns_at_prediction_are_named(make, convert):
    model = make().fit(convert(X), convert(Y))
    for other, name in ((X.assign(more=1.0), "more"), (X[["x"]], "kind")):
        with pytest.raises(DataError, match=f"(?s)- {name}\n.*Give .* the columns it was fitted"):
            model.predict(convert(other))


@pytest.mark.slow
@pytest.mark.parametrize("n_levels", [70_000, soak(1_000_000)])
def test_too_many_categories_are_refused(make, convert, n_levels):
    frame = pd.DataFrame({"id": pd.Categorical(np.arange(n_levels).astype(str))})
    with pytest.raises(
        DataError, match=f"'id' has {n_levels:,} categories.*: merge rare categories"
    ):
        make().fit(convert(frame), convert(pd.Series(np.arange(n_levels) % 2)))


@pytest.mark.parametrize("make_regressor", [HistGradientBoostingRegressor, RandomForestRegressor])
def test_a_regressor_refuses_a_target_of_text(make_regressor, convert):
    with pytest.raises(DataError, match=r"y .*and numbers are needed.*use a classifier"):
        make_regressor().fit(convert(X), convert(Y))


@pytest.mark.slow(quick_cases=1)
def test_classes_and_categories_only_in_the_validation_set(convert):
    model = BOOSTING(early_stopping=True)
    other = X[:20].assign(kind=pd.Categorical(["unseen"] * 20))
    labels = Y[:20]
    given = {"X_val": convert(other), "y_val": convert(labels)}
    model.fit(convert(X), convert(Y), **given)
    missing = model.predict_proba(other.assign(kind=None))
    np.testing.assert_array_equal(model.predict_proba(other), missing)
    with pytest.raises(DataError, match=r"y_val has the classes \['maybe'\]"):
        model.fit(
            convert(X), convert(Y), **given | {"y_val": convert(labels.replace("no", "maybe"))}
        )
    # Nine of ten rows are held out, and so is the only one of the third class.
    rare = Y.where(Y.index != 7, "rare")
    model.set_params(validation_fraction=0.9).fit(convert(X), convert(rare))
    assert model.classes_.tolist() == ["no", "rare", "yes"]
    assert np.isfinite(model.validation_score_).all()
    assert model.predict_proba(X)[:, 1].max() < 0.01


@pytest.mark.slow(quick_cases=1)
def test_a_missing_target_in_the_validation_set_is_not_blamed_on_y(convert):
    with pytest.raises(DataError, match=r"in the validation set \(X_val, y_val"):
        BOOSTING().fit(X, Y, X_val=convert(X), y_val=convert(Y.where(Y.index != 7)))
