"""Metrics of lazy predictions are those of scikit-learn on all rows."""

from __future__ import annotations

from functools import partial

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.metrics
from sklearn.base import clone
from sklearn.ensemble import AdaBoostClassifier
from sklearn.model_selection import FixedThresholdClassifier
from sklearn.naive_bayes import GaussianNB
from support.tables import count_reads

import dask_dml as dml
from dask_dml import metrics
from dask_dml.cluster import KMeans
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, PoissonRegressor, Ridge, SGDClassifier
from dask_dml.model_selection import GridSearchCV
from dask_dml.wrappers import ParallelPostFit

CLASSIFIERS = [
    "accuracy_score", "balanced_accuracy_score", "confusion_matrix", "f1_score",
    "precision_score", "recall_score",
]  # fmt: skip
PROBABILITIES = ["average_precision_score", "brier_score_loss", "log_loss", "roc_auc_score"]
REGRESSORS = [
    "mean_absolute_error", "mean_absolute_percentage_error", "mean_gamma_deviance",
    "mean_poisson_deviance", "mean_squared_error", "r2_score", "root_mean_squared_error",
]  # fmt: skip


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(500, 3)), columns=["a", "b", "c"])
    X["late"] = np.where(X["a"] + rng.logistic(size=500) > 0.0, 1, 0)
    X["weight"] = rng.uniform(0.5, 2.0, 500)
    return X


@pytest.mark.slow(quick_cases=10)
@pytest.mark.parametrize("name", [*CLASSIFIERS, *PROBABILITIES, *REGRESSORS])
def test_lazy_rows_have_the_metrics_of_scikit_learn(rows, name):
    rng = np.random.default_rng(1)
    y = rows["late"].to_numpy()
    found = rng.random(500)
    if name in REGRESSORS:
        y = rows["weight"].to_numpy()
    elif name in CLASSIFIERS:
        found = (found > 0.5).astype(int)
    weight = rows["weight"].to_numpy()
    expected = getattr(sklearn.metrics, name)(y, found, sample_weight=weight)
    frame = dd.from_pandas(pd.DataFrame({"y": y, "weight": weight}), npartitions=3)
    lazy = da.from_array(found, chunks=170)
    compute = getattr(metrics, name)
    np.testing.assert_allclose(compute(frame["y"], lazy, sample_weight=frame["weight"]), expected)
    np.testing.assert_allclose(compute(y, found, sample_weight=weight), expected)


def test_metrics_are_lazy_if_asked_for():
    y, found = np.random.default_rng(0).uniform(0.5, 2.0, (2, 200, 3))
    lazy = da.from_array(y, chunks=(90, 3)), da.from_array(found, chunks=(90, 3))
    for multioutput, shape in {"raw_values": (3,), "uniform_average": ()}.items():
        value = metrics.mean_squared_log_error(*lazy, multioutput=multioutput, compute=False)
        assert isinstance(value, da.Array)
        assert value.shape == shape
        expected = sklearn.metrics.mean_squared_log_error(y, found, multioutput=multioutput)
        np.testing.assert_allclose(value, expected)


def test_scorers_take_lazy_rows(rows):
    X = rows[["a", "b", "c"]]
    y = rows["late"]
    lazy = dd.from_pandas(X, npartitions=3), dd.from_pandas(y, npartitions=3)
    model = LogisticRegression().fit(X, y)
    for name in ("accuracy", "neg_log_loss", "roc_auc"):
        expected = sklearn.metrics.get_scorer(name)(model, X, y)
        assert metrics.get_scorer(name)(model, *lazy) == pytest.approx(expected)
        assert metrics.SCORERS[name](model, X, y) == pytest.approx(expected)
        assert metrics.check_scoring(model, name)(model, *lazy) == pytest.approx(expected)
    with pytest.raises(ValueError, match="metric function rather than a scorer"):
        metrics.check_scoring(model, metrics.accuracy_score)


def test_a_model_is_evaluated_in_one_pass(rows, tmp_path):
    X = rows[["a", "b", "c"]]
    y = rows["late"]
    weight = rows["weight"]
    model = LogisticRegression().fit(X, y)
    p = model.predict_proba(X)[:, 1]
    found = model.predict(X)
    expected = {
        "n_rows": 500,
        "accuracy": sklearn.metrics.accuracy_score(y, found, sample_weight=weight),
        "average_precision": sklearn.metrics.average_precision_score(y, p, sample_weight=weight),
        "balanced_accuracy": sklearn.metrics.balanced_accuracy_score(
            y, found, sample_weight=weight
        ),
        "brier": sklearn.metrics.brier_score_loss(y, p, sample_weight=weight),
        "f1": sklearn.metrics.f1_score(y, found, sample_weight=weight),
        "log_loss": sklearn.metrics.log_loss(y, p, sample_weight=weight),
        "precision": sklearn.metrics.precision_score(y, found, sample_weight=weight),
        "recall": sklearn.metrics.recall_score(y, found, sample_weight=weight),
        "roc_auc": sklearn.metrics.roc_auc_score(y, p, sample_weight=weight),
    }
    frame, reads = count_reads(rows, n_partitions=3)
    lazy = frame[["a", "b", "c"]], frame["late"], frame["weight"]
    assert metrics.evaluate(model, *lazy) == pytest.approx(expected)
    assert sorted(reads) == [0, 1, 2]
    dataset = dml.write_dataset(tmp_path / "a.zarr", X, y, sample_weight=weight)
    assert metrics.evaluate(model, dataset) == pytest.approx(expected)


def test_a_regressor_is_evaluated(rows):
    X = rows[["a", "b"]]
    y = rows["weight"]
    model = PoissonRegressor().fit(X, y)
    found = metrics.evaluate(model, X, y)
    assert found["r2"] == pytest.approx(sklearn.metrics.r2_score(y, model.predict(X)))
    assert found["gamma_deviance"] == pytest.approx(
        sklearn.metrics.mean_gamma_deviance(y, model.predict(X))
    )
    assert "poisson_deviance" not in metrics.evaluate(model, X, y - 1.0)
    assert "mape" in metrics.evaluate(model, X, y + 1.0)
    assert "mape" not in metrics.evaluate(model, X, y - y[0])


@pytest.mark.parametrize("labels", [2, 3])
def test_models_that_only_have_probabilities_are_evaluated(rows, labels):
    X = rows[["a", "b", "c"]]
    y = pd.cut(rows["a"], labels, labels=False)
    model = GaussianNB().fit(X, y)
    found = metrics.evaluate(model, X, y)
    assert found["log_loss"] == pytest.approx(
        sklearn.metrics.log_loss(y, model.predict_proba(X)), rel=1e-9
    )
    assert found["accuracy"] == model.score(X, y)


CONTAINERS = {
    "arrays": lambda rows: rows,
    "dask arrays": lambda rows: [da.from_array(values, chunks=20) for values in rows],
    "frame": lambda rows: columns_of(pd.DataFrame(np.column_stack(rows))),
    "dask frame": lambda rows: columns_of(dd.from_pandas(pd.DataFrame(np.column_stack(rows)), 2)),
}


def columns_of(frame):
    return frame[[0]], frame[1], frame[2]


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("missing", ["y", "sample_weight"])
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("estimator", [LogisticRegression, Ridge, PoissonRegressor])
def test_missing_targets_and_weights_are_refused(estimator, container, missing):
    X = np.linspace(-1.0, 1.0, 40)[:, None]
    y = np.arange(40.0) % 2
    weight = np.ones(40)
    model = estimator().fit(X, y)
    (y if missing == "y" else weight)[7] = np.nan
    rows = CONTAINERS[container]([X, y, weight])
    for score in (model.score, partial(metrics.evaluate, model)):
        with pytest.raises(ValueError, match=rf"Input {missing} contains NaN in 1 of \d+ rows"):
            score(*rows)


def test_missing_targets_of_a_dataset_are_refused(tmp_path):
    X = np.arange(40.0)[:, None]
    y = np.arange(40.0) % 2
    model = LogisticRegression().fit(X, y)
    y[3] = np.nan
    dataset = dml.write_dataset(tmp_path / "d.zarr", X, y, chunks=(20, 1))
    for score in (model.score, partial(metrics.evaluate, model)):
        with pytest.raises(ValueError, match="Input y contains NaN"):
            score(dataset)


@pytest.mark.parametrize("argument", ["y_true", "y_pred", "sample_weight"])
@pytest.mark.parametrize(
    "kind", [np.asarray, pd.Series, np.ma.masked_invalid, partial(da.from_array, chunks=20)]
)
def test_a_missing_value_is_refused_with_its_row(argument, kind):
    given = {name: np.arange(1.0, 61.0) for name in ("y_true", "y_pred", "sample_weight")}
    given[argument][37] = np.nan
    with pytest.raises(DataError, match=f"{argument} contains NaN.*first at row 37"):
        metrics.mean_squared_error(**given | {argument: kind(given[argument])})


def test_score_names_the_global_row_of_a_missing_target():
    X = np.arange(60.0)[:, None]
    y = np.arange(60.0)
    model = Ridge().fit(X, y)
    y[37] = np.nan
    with pytest.raises(DataError, match="1 of 20 rows of block 1, first at row 37"):
        model.score(da.from_array(X, chunks=(20, 1)), da.from_array(y, chunks=20))


@pytest.mark.parametrize("n_classes", [2, 3])
@pytest.mark.parametrize(
    "model",
    [
        SGDClassifier("modified_huber", max_iter=3, tol=None),
        ParallelPostFit(AdaBoostClassifier(n_estimators=5)),
        GridSearchCV(AdaBoostClassifier(), {"n_estimators": [5]}, cv=2),
    ],
    ids=lambda model: type(model).__name__,
)
def test_the_log_loss_is_that_of_the_probabilities(model, n_classes):
    X = np.random.default_rng(0).normal(size=(300, 2))
    y = np.digitize(X[:, 0] + np.sin(50 * X[:, 1]), [0.0, 1.0][: n_classes - 1])
    model = clone(model).fit(X, y)
    expected = sklearn.metrics.log_loss(y, model.predict_proba(X))
    assert metrics.evaluate(model, X, y[:, None])["log_loss"] == pytest.approx(expected)


def test_metrics_use_the_labels_that_the_model_predicts(tmp_path):
    X = np.random.default_rng(0).normal(size=(300, 2))
    y = X[:, 0] + np.sin(50 * X[:, 1]) > 0.0
    model = FixedThresholdClassifier(GaussianNB(), threshold=0.1).fit(X, y)
    assert metrics.evaluate(model, X, y)["accuracy"] == pytest.approx(model.score(X, y))
    dml.write_report(model, tmp_path / "report.html", X, y)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert f"accuracy is {100 * model.score(X, y):.3g}\xa0%" in page


def test_models_without_predictions_to_measure_are_refused():
    X = np.arange(20.0)[:, None]
    y = np.zeros(20)
    with pytest.raises(IncompatibleError, match="neither a classifier nor a regressor"):
        metrics.evaluate(KMeans(2).fit(X), X, y)
    with pytest.raises(DataError, match="fit it on samples of at least two classes"):
        metrics.evaluate(GaussianNB().fit(X, y), X, y)
