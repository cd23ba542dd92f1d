"""Boosted trees in scores, searches, pipelines, histories and reports."""

from __future__ import annotations

import json

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.model_selection
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
)
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.model_selection import (
    GridSearchCV,
    KFold,
    RandomizedSearchCV,
    cross_val_predict,
    cross_val_score,
    train_test_split,
)
from dask_dml.preprocessing import TableVectorizer

NAMES = list("abcd")
KINDS = ["numpy", "pandas", "dask array", "dask frame", "dataset"]


def make_trees(**settings):
    return HistGradientBoostingClassifier(max_iter=5, max_leaf_nodes=8, **settings)


@pytest.fixture(scope="module")
def table():
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(600, 4)), columns=NAMES)
    score = np.maximum(X["a"], X["b"]) + 0.3 * rng.normal(size=600)
    return X, pd.Series(np.where(score > 0.5, "yes", "no"), name="bought")


@pytest.fixture
def rows(request, table, tmp_path):
    """The table in the container that a test names."""
    X, y = table
    if request.param == "numpy":
        return X.to_numpy(), y.to_numpy()
    if request.param == "dask array":
        return da.from_array(X.to_numpy(), chunks=(200, -1)), da.from_array(y.to_numpy(), 200)
    if request.param == "dask frame":
        frame = dd.from_pandas(X.assign(bought=y), npartitions=3)
        return frame[NAMES], frame["bought"]
    if request.param == "dataset":
        return dml.write_dataset(tmp_path / "rows.zarr", X, y, chunks=200), None
    return X, y


@pytest.mark.slow
@pytest.mark.parametrize("rows", KINDS, indirect=True)
def test_trees_score_search_and_cross_validate_all_kinds_of_rows(rows, table):
    expected = make_trees().fit(*table)
    assert expected.score(*rows) == expected.score(*table)
    folds = KFold(2)
    scores = cross_val_score(make_trees(), *rows, cv=folds)
    assert scores.tolist() == cross_val_score(make_trees(), *table, cv=folds).tolist()
    search = GridSearchCV(make_trees(), {"learning_rate": [1e-6, 0.3]}, cv=folds).fit(*rows)
    assert search.best_params_ == {"learning_rate": 0.3}


@pytest.mark.slow
@pytest.mark.parametrize("rows", ["pandas", "dask frame", "dataset"], indirect=True)
def test_each_row_is_predicted_by_trees_that_have_not_seen_it(rows, table):
    given = {"cv": KFold(3, shuffle=True, random_state=0), "method": "predict_proba"}
    expected = sklearn.model_selection.cross_val_predict(make_trees(), *table, **given)
    np.testing.assert_allclose(cross_val_predict(make_trees(), *rows, **given), expected)


def test_cross_val_predict_needs_each_row_in_one_test_set(table):
    with pytest.raises(ValueError, match=r"cross_val_predict\(cv=\.\.\.\) must put each sample"):
        cross_val_predict(make_trees(), *table, cv=sklearn.model_selection.ShuffleSplit(2))


@pytest.mark.slow
def test_raw_tables_are_split_and_searched_in_a_pipeline(table):
    X, y = table
    kind = pd.Series(np.where(X["c"] > 0, "new", "old"), dtype="category")
    frame = dd.from_pandas(X.assign(kind=kind, bought=y), npartitions=3)
    train, test = train_test_split(frame, random_state=0)
    model = make_pipeline(TableVectorizer(), make_trees())
    choices = {"histgradientboostingclassifier__learning_rate": [1e-6, 0.3]}
    search = RandomizedSearchCV(model, choices, n_iter=2, cv=2, random_state=0)
    search.fit(train.drop(columns="bought"), train["bought"])
    assert search.score(test.drop(columns="bought"), test["bought"]) > 0.8


def test_a_regressor_scores_weighted_rows_of_a_dataset_by_r2(table, tmp_path):
    X = table[0]
    weight = np.arange(600.0)
    y = np.maximum(X["a"], X["b"])
    rows = dml.write_dataset(tmp_path / "rows.zarr", X, y, sample_weight=weight)
    model = HistGradientBoostingRegressor(max_iter=5).fit(rows)
    expected = sklearn.metrics.r2_score(y, model.predict(X), sample_weight=weight)
    assert model.score(rows) == pytest.approx(expected)


def test_the_history_has_the_losses_of_the_training_and_validation_sets(table):
    model = make_trees(early_stopping=True).fit(*table)
    history = model.history_
    np.testing.assert_array_equal(history["objective"], -model.train_score_[1:])
    np.testing.assert_array_equal(history["validation_loss"], -model.validation_score_[1:])
    assert "validation_loss" not in make_trees(early_stopping=False).fit(*table).history_


def test_raw_rows_for_the_last_step_of_a_pipeline_are_refused_with_the_remedy(table):
    X = table[0].assign(kind=["new", "old"] * 300)
    y = table[1]
    model = make_pipeline(TableVectorizer(), make_trees(early_stopping=True)).fit(X, y)
    for use in (model[-1].shap_values, lambda X: model[-1].report("unused.html", X, y)):
        with pytest.raises(DataError, match=r"(?s)unseen.*- kind\n.*takes model\[:-1\]\.transform"):
            use(X)
    held_out = {"X_val": X, "y_val": y}
    model.set_params(transform_input=None)  # scikit-learn 1.10 transforms X_val by default
    with pytest.raises(DataError, match=r"(?s)validation set.*X_val.*fit it in two steps"):
        model.fit(X, y, **{f"histgradientboostingclassifier__{k}": v for k, v in held_out.items()})
    with sklearn.config_context(enable_metadata_routing=True):
        trees = make_trees(early_stopping=True).set_fit_request(X_val=True, y_val=True)
        model = make_pipeline(TableVectorizer(), trees, transform_input=["X_val"])
        assert len(model.fit(X, y, **held_out)[-1].validation_score_) > 1


def test_a_fit_without_trouble_has_no_findings(table):
    assert not make_trees().fit(*table).diagnose()


@pytest.mark.parametrize(
    "choice",
    [{"topology": "peer-to-peer"}, {"consistency": "async"}],
)
def test_other_ways_to_train_are_refused_with_the_one_that_works(table, choice):
    runtime = dml.Runtime(**choice)
    with pytest.raises(IncompatibleError, match=r"HistGrad.*use the default topology"):
        make_trees(runtime=runtime).fit(*table)


@pytest.mark.slow
def test_the_report_has_metrics_both_curves_and_the_columns_by_importance(table, tmp_path):
    model = make_trees(early_stopping=True).fit(*table)
    model.report(tmp_path / "fit.html", *table)
    page = (tmp_path / "fit.html").read_text("utf-8")
    first = NAMES[model.feature_importances_.argmax()]
    largest = json.dumps([first, float(model.feature_importances_.max())])
    assert f'"kind": "importance", "values": [{largest}' in page
    assert '"AUC"' in page
    assert f'"validation_loss": [{model.history_["validation_loss"].iloc[0]}' in page
