"""Models compared on the same held-out rows."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
from sklearn.compose import make_column_transformer
from sklearn.ensemble import AdaBoostClassifier
from sklearn.exceptions import FitFailedWarning
from sklearn.model_selection import GroupKFold, StratifiedKFold, cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import LinearSVC, LogisticRegression, Ridge
from dask_dml.metrics import plot_comparison
from dask_dml.model_selection import TimeSeriesSplit
from dask_dml.preprocessing import TableVectorizer


@pytest.fixture(scope="module")
def orders():
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"amount": rng.normal(size=1500), "shop": rng.choice(["a", "b"], 1500)})
    score = 2.0 * table["amount"] + (table["shop"] == "a") + rng.logistic(size=1500)
    return table.assign(returned=np.where(score > 0.0, "yes", "no"), total=score)


def encoded(model):
    columns = (StandardScaler(), ["amount"]), (OneHotEncoder(), ["shop"])
    return make_pipeline(make_column_transformer(*columns), model)


@pytest.mark.slow
@pytest.mark.parametrize("is_lazy", [False, True])
def test_models_of_both_packages_have_the_scores_of_scikit_learn(orders, is_lazy):
    rows = dd.from_pandas(orders, npartitions=4) if is_lazy else orders
    theirs = encoded(sklearn.linear_model.LogisticRegression())
    models = {
        "ours": make_pipeline(TableVectorizer(), LogisticRegression()),
        "theirs": theirs,
        "without probabilities": make_pipeline(TableVectorizer(), LinearSVC()),
    }
    found = dml.compare_models(
        models, rows[["amount", "shop"]], rows["returned"], cv=3, pos_label="yes"
    )
    assert [*found.index] == [*models]
    for name, scoring in {"log_loss": "neg_log_loss", "roc_auc": "roc_auc"}.items():
        scores = cross_val_score(
            theirs, orders[["amount", "shop"]], orders["returned"], cv=3, scoring=scoring
        )
        assert found.loc["theirs", name] == pytest.approx(abs(scores.mean()), rel=1e-6)
        error = scores.std(ddof=1) * np.sqrt(1 / 3 + 1 / 2)
        assert found.loc["theirs", f"{name}_se"] == pytest.approx(error, rel=1e-6)
        assert found.loc["ours", name] == pytest.approx(abs(scores.mean()), rel=0.01)
    assert np.isnan(found.loc["without probabilities", "log_loss"])
    assert found.loc["without probabilities", "accuracy"] > 0.7
    assert (found["fit_s"] > 0.0).all()


@pytest.mark.slow
def test_paired_differences_have_smaller_standard_errors_than_scores(orders):
    X = orders[["amount"]].to_numpy()
    models = {"linear": Ridge(), "weak": Ridge(alpha=200.0), "constant": Ridge(alpha=1e12)}
    found = dml.compare_models(models, X, orders["total"])
    assert found["rmse_behind"]["linear"] == found["rmse_behind_se"]["linear"] == 0.0
    behind = found["rmse"] - found["rmse"]["linear"]
    np.testing.assert_allclose(found["rmse_behind"], behind, atol=1e-12)
    assert found["rmse_behind_se"]["weak"] < 0.5 * found["rmse_se"]["weak"]


def test_decision_scores_are_not_mistaken_for_log_odds(orders):
    X = orders[["amount"]]
    y = orders["returned"]
    splits = [*StratifiedKFold(2).split(X, y)]
    model = AdaBoostClassifier(n_estimators=5, random_state=0)
    found = dml.compare_models({"boosted": model}, X, y, cv=splits, pos_label="yes")
    scores = cross_val_score(model, X, y, cv=splits, scoring="neg_log_loss")
    assert found.loc["boosted", "log_loss"] == pytest.approx(-scores.mean())


@pytest.mark.slow
def test_datasets_are_split_by_time(orders, tmp_path):
    place = tmp_path / "orders.zarr"
    dml.write_dataset(place, orders[["amount"]], orders["total"], chunks=400)
    models = {"ours": Ridge(), "theirs": sklearn.linear_model.Ridge()}
    found = dml.compare_models(models, place, cv=TimeSeriesSplit(3))
    scores = cross_val_score(Ridge(), orders[["amount"]], orders["total"], cv=TimeSeriesSplit(3))
    np.testing.assert_allclose(found["r2"], scores.mean())


def test_a_model_that_fails_has_an_empty_row(orders):
    X = orders[["amount", "shop"]]
    y = orders["returned"]
    models = {
        "text": sklearn.linear_model.LogisticRegression(),
        "vectorized": make_pipeline(TableVectorizer(), LogisticRegression()),
    }
    with pytest.warns(FitFailedWarning, match="'text' failed.*could not convert string to float"):
        found = dml.compare_models(models, X, y, cv=2, pos_label="yes")
    assert found.loc["text"].isna().all()
    assert found.loc["vectorized"].notna().all()
    with pytest.raises(ValueError, match="could not convert string to float"):
        dml.compare_models({"text": models["text"]}, X, y, cv=2, pos_label="yes")


@pytest.mark.parametrize(
    ("models", "error", "words"),
    [
        ([Ridge()], TypeError, "takes a dict of names and estimators"),
        ({"linear": Ridge}, TypeError, "'linear' must be an estimator"),
        ({"scaler": StandardScaler()}, IncompatibleError, "neither a classifier nor a regressor"),
        (
            {"a": Ridge(), "b": LogisticRegression()},
            IncompatibleError,
            "'a' is a regressor, 'b' is a classifier",
        ),
    ],
)
def test_what_cannot_be_compared_is_refused_before_rows_are_read(models, error, words):
    with pytest.raises(error, match=words):
        dml.compare_models(models, "nowhere.zarr")


def test_a_comparison_is_drawn(orders):
    models = {"strong": Ridge(1e4), "weak": Ridge()}
    found = dml.compare_models(models, orders[["amount"]], orders["total"], cv=3)
    ax = plot_comparison(found)
    (drawn,) = ax.containers
    np.testing.assert_allclose(drawn.lines[0].get_xdata().astype(float), found["r2"])
    assert ax.get_xlabel() == "r2 (higher is better)"
    assert [text.get_text().split("\n")[0] for text in ax.get_yticklabels()] == ["strong", "weak"]
    assert plot_comparison(found, "rmse_behind").get_xlabel() == "rmse behind (lower is better)"


@pytest.mark.filterwarnings("ignore:The least populated class")
def test_a_class_of_one_row_does_not_count():
    X = np.arange(100.0)[:, None] % 10
    y = np.where(X[:, 0] > 4, "high", "low").astype(object)
    y[0] = "odd"
    with pytest.warns(UserWarning, match=r"are ignored: 1 of \['odd'\]"):
        found = dml.compare_models({"linear": LogisticRegression()}, X, y)
    assert found["accuracy"]["linear"] == 1.0


def test_folds_may_be_masks_and_the_target_a_name():
    table = pd.DataFrame({"x": np.arange(100.0), "y": np.arange(100.0) ** 2})
    is_early = table["x"].to_numpy() < 30
    models = {"linear": Ridge()}
    found = dml.compare_models(models, table, "y", cv=[(is_early, ~is_early)])
    numbers = [(np.arange(30), np.arange(30, 100))]
    expected = dml.compare_models(models, table[["x"]], table["y"], cv=numbers)
    assert found["rmse"]["linear"] == expected["rmse"]["linear"]


@pytest.mark.slow
@pytest.mark.parametrize("cv", [3, GroupKFold(3)], ids=["number", "splitter"])
def test_folds_keep_the_rows_of_a_group_together(cv):
    patient = np.tile(np.arange(9), 10)
    table = pd.DataFrame({"patient": patient, "y": np.sin(patient)})
    expected = cross_val_score(
        Ridge(), table[["patient"]], table["y"], groups=patient, cv=GroupKFold(3)
    )
    rows, groups = (
        (dd.from_pandas(table, npartitions=2), "patient") if cv == 3 else (table, patient)
    )
    compared = dml.compare_models({"linear": Ridge()}, rows, "y", cv=cv, groups=groups)
    assert compared["r2"]["linear"] == pytest.approx(expected.mean())


def test_no_classifier_needs_to_have_probabilities(orders):
    models = {"weak": LinearSVC(C=0.01), "strong": LinearSVC()}
    found = dml.compare_models(models, orders[["amount"]], orders["returned"] == "yes", cv=2)
    assert found["log_loss"].isna().all()
    assert (found["accuracy"] > 0.7).all()
