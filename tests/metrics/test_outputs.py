"""Evaluations and reports know what a model predicts, however it is wrapped."""

from __future__ import annotations

import json
import re

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from sklearn import metrics as reference
from sklearn.calibration import CalibratedClassifierCV
from sklearn.compose import TransformedTargetRegressor
from sklearn.dummy import DummyClassifier, DummyRegressor
from sklearn.ensemble import GradientBoostingRegressor
from sklearn.frozen import FrozenEstimator
from sklearn.model_selection import (
    FixedThresholdClassifier,
    GridSearchCV,
    TunedThresholdClassifierCV,
)
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LinearSVC, LogisticRegression, QuantileRegressor, Ridge
from dask_dml.metrics import evaluate, get_scorer, plot_calibration, plot_comparison, plot_roc
from dask_dml.preprocessing import TableVectorizer
from dask_dml.wrappers import ParallelPostFit

N = 900
RNG = np.random.default_rng(0)
X = pd.DataFrame({"debt": RNG.normal(size=N), "branch": RNG.choice([*"abc"], N)})
# The missing values fill one partition, which must not be mistaken for drift.
X["age"] = np.where(np.arange(N) < 30, np.nan, RNG.normal(size=N))
NUMBERS = X[["debt"]].to_numpy()
LOAN = pd.Series(np.where(X["debt"] + RNG.logistic(size=N) > 1.5, "bad", "good"), name="loan")
PRICE = np.exp(0.5 * X["debt"] + 1.2 * RNG.normal(size=N)).rename("price")


@pytest.fixture
def report(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml.inspection._importance._N_FITS", 0)

    def write(model, *rows, **options):
        dml.write_report(model, tmp_path / "report.html", *rows, **options)
        page = (tmp_path / "report.html").read_text("utf-8")
        return json.loads(re.search(r'(?s)id="data">(.*?)</script>', page)[1])["report"]

    return write


def write_files(folder, y):
    (folder / "rows").mkdir()
    for number, rows in enumerate([slice(30), slice(0), slice(30, None)]):
        X.join(y)[rows].to_parquet(folder / "rows" / f"{number}.parquet", index=False)
    return folder / "rows"


def encoded(last):
    return make_pipeline(TableVectorizer(), last)


def thresholded(model, threshold=0.2, **options):
    return FixedThresholdClassifier(model, threshold=threshold, pos_label="bad", **options)


def logarithmic(model):
    return TransformedTargetRegressor(model, func=np.log, inverse_func=np.exp)


def expect(model, features, label):
    predicted = model.predict(features)
    expected = {
        name: getattr(reference, f"{name}_score")(LOAN, predicted, pos_label=label)
        for name in ("precision", "recall", "f1")
    }
    scorer = reference.make_scorer(
        reference.average_precision_score,
        response_method=("predict_proba", "decision_function"),
        pos_label=label,
    )
    expected["average_precision"] = scorer(model, features, LOAN)
    expected["roc_auc"] = reference.get_scorer("roc_auc")(model, features, LOAN)
    return expected


def assert_includes(metrics, expected):
    assert {name: metrics[name] for name in expected} == pytest.approx(expected)


# -- the positive class -------------------------------------------------------------------------


@pytest.mark.parametrize("label", ["bad", "good"])
def test_metrics_refer_to_pos_label(label):
    model = LogisticRegression().fit(NUMBERS, LOAN)
    for features in (NUMBERS, da.from_array(NUMBERS, chunks=400)):
        metrics = evaluate(model, features, LOAN, pos_label=label)
        assert_includes(metrics, expect(model, NUMBERS, label))


@pytest.mark.parametrize("labels", [("bad", "good"), ("worse", "good"), (1, 2)])
def test_each_class_has_its_metrics_if_nothing_says_which_is_positive(labels):
    y = np.where(LOAN == "bad", *labels)
    model = LogisticRegression().fit(NUMBERS, y)
    for features in (NUMBERS, da.from_array(NUMBERS, chunks=400)):
        metrics = evaluate(model, features, y)
        assert not metrics.keys() & {"precision", "recall", "f1", "average_precision"}
        for label in labels:
            expected = evaluate(model, NUMBERS, y, pos_label=label)
            assert metrics["roc_auc"] == pytest.approx(expected["roc_auc"])
            for name in ("precision", "recall", "f1"):
                assert metrics[f"{name}_{label}"] == pytest.approx(expected[name])


@pytest.mark.parametrize(
    "labels", [("yes", "no"), ("Yes", "no"), ("bad", "not bad"), ("1", "0"), (255, 0), (1, -1)]
)
def test_some_labels_say_which_is_positive(labels):
    y = np.where(LOAN == "bad", *labels)
    model = LogisticRegression().fit(NUMBERS, y)
    assert evaluate(model, NUMBERS, y) == evaluate(model, NUMBERS, y, pos_label=labels[0])


def test_a_comparison_names_the_classes_whatever_a_threshold_refers_to():
    prior = DummyClassifier()
    models = {"prior": prior, "fixed": FixedThresholdClassifier(prior, pos_label="bad")}
    scores = dml.compare_models(models, NUMBERS, LOAN, cv=2)
    assert "recall" not in scores
    assert scores[["recall_bad", "recall_good"]].to_numpy().tolist() == [[0, 1], [0, 1]]
    assert "higher" in plot_comparison(scores, "recall_bad", Figure().add_subplot()).get_xlabel()
    assert np.all(dml.compare_models(models, NUMBERS, LOAN, cv=2, pos_label="bad")["recall"] == 0)


@pytest.mark.slow
@pytest.mark.parametrize("rare", ["bad", "worse"])
def test_a_report_is_about_the_rarer_class_if_nothing_says_which_is_positive(report, rare):
    y = np.where(LOAN == "bad", rare, "good")
    model = LogisticRegression().fit(NUMBERS, y)
    page = report(model, NUMBERS, y)
    assert page["positive"] == {"name": rare, "other": "good", "is_open": True}
    expected = report(model, NUMBERS, y, pos_label=rare)
    assert page["results"]["metrics"] == expected["results"]["metrics"]
    assert page["features"] == expected["features"]


@pytest.mark.parametrize("plot", [plot_roc, plot_calibration])
def test_plots_take_pos_label(plot):
    figure = Figure()
    probability = X["debt"].rank(pct=True)
    ours = plot(LOAN, probability, figure.add_subplot(), pos_label="bad")
    expected = plot(LOAN.eq("bad"), probability, figure.add_subplot())
    np.testing.assert_array_equal(ours.lines[1].get_xydata(), expected.lines[1].get_xydata())
    assert ours.get_title().endswith("for class bad")
    with pytest.raises(ValueError, match=r"higher for 'bad'.*pass pos_label='bad'"):
        plot(LOAN, probability, ours)
    assert plot(LOAN, 1 - probability, ours).get_title().endswith("for class good")


@pytest.mark.parametrize(
    ("model", "y", "message"),
    [
        (DummyClassifier(), LOAN, "is not one of the classes: use 'bad' or 'good'"),
        (DummyClassifier(), X["branch"], "needs two classes, but found 3"),
        (DummyRegressor(), PRICE, "needs two classes, but the model is not a classifier"),
    ],
)
def test_a_wrong_pos_label_is_refused_and_leaves_no_file(model, y, message, report, tmp_path):
    model.fit(NUMBERS, y)
    for function, first in ((evaluate, model), (report, model), (dml.compare_models, {"a": model})):
        with pytest.raises(ValueError, match=f"pos_label='a' {message}"):
            function(first, NUMBERS, y, pos_label="a")
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [LogisticRegression(), LinearSVC(), HistGradientBoostingClassifier(max_iter=3)]
)
def test_a_report_with_pos_label_equals_that_of_a_boolean_target(model, report):
    def collect_numbers(y, **options):
        page = report(model.fit(NUMBERS, y), NUMBERS, y, **options)
        results = page["results"]
        shap = results["drivers"]["shap"]
        parts = [
            [row[2:] for row in results["metrics"]],
            results["thresholds"]["hits"],
            results["drivers"]["effects"][0]["means"],
            shap["columns"][0]["values"] if shap else page["features"]["values"][0][1],
        ]
        return np.concatenate(parts, axis=None)

    expected = collect_numbers(LOAN.eq("bad"))
    assert collect_numbers(LOAN, pos_label="bad") == pytest.approx(expected, abs=1e-3)


# -- calibration and thresholds -----------------------------------------------------------------

F1 = reference.make_scorer(reference.f1_score, pos_label="bad")
CLASSIFIERS = {
    "calibrated": lambda last: CalibratedClassifierCV(encoded(last), cv=2),
    "calibrated step": lambda last: encoded(CalibratedClassifierCV(last, cv=2)),
    "calibrated frozen": lambda last: CalibratedClassifierCV(
        FrozenEstimator(encoded(last).fit(X, LOAN)), method="isotonic"
    ),
    "fixed": lambda last: thresholded(encoded(last)),
    "fixed step": lambda last: encoded(thresholded(last)),
    "fixed score": lambda last: thresholded(encoded(last), -1, response_method="decision_function"),
    "fixed margin": lambda _: thresholded(encoded(LinearSVC()), -0.5),
    "tuned": lambda last: TunedThresholdClassifierCV(encoded(last), scoring=F1, cv=2, thresholds=9),
    "nested": lambda last: thresholded(CalibratedClassifierCV(encoded(last), cv=2)),
    "searched": lambda last: GridSearchCV(thresholded(encoded(last)), {"threshold": [0.3]}, cv=2),
    "parallel": lambda last: ParallelPostFit(thresholded(encoded(last))),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CLASSIFIERS)
def test_wrapped_classifiers_are_judged_by_their_own_predictions(name, report, tmp_path):
    shuffled = np.random.default_rng(0).permutation(N)
    model = CLASSIFIERS[name](LogisticRegression()).fit(X.iloc[shuffled], LOAN[shuffled])
    options = {"pos_label": "bad"} if name.startswith("calibrated") else {}
    files = write_files(tmp_path, LOAN)
    expected = expect(model, X, "bad")
    assert_includes(evaluate(model, X, LOAN, **options), expected)
    assert_includes(evaluate(model, files, "loan", **options), expected)
    frame = dd.read_parquet(files)
    assert get_scorer("roc_auc")(model, frame, frame["loan"]) == pytest.approx(expected["roc_auc"])

    results = report(model, files, "loan", **options)["results"]
    own = results["decision"]
    assert results["answer"] == "loan = bad"
    assert own["flagged"] == (model.predict(X) == "bad").sum()
    assert own["hits"] / own["flagged"] == pytest.approx(expected["precision"])
    assert results["drivers"]["importances"][0][0] == "debt"


def test_a_threshold_is_converted_for_the_other_class(report):
    model = thresholded(LogisticRegression().fit(NUMBERS, LOAN))
    page = report(model, NUMBERS, LOAN, pos_label="good")
    counts = page["results"]["thresholds"]
    assert page["threshold"] == {"name": "bad", "scale": "probability", "at": 0.2}
    assert page["results"]["decision"]["at"] == 0.8
    assert page["results"]["decision"]["flagged"] == counts["flagged"][counts["at"].index(0.8)]


@pytest.mark.parametrize("y", [LOAN.eq("bad"), X["branch"]], ids=["binary", "multiclass"])
def test_a_calibrated_model_is_evaluated_on_arrays_and_datasets(y, tmp_path):
    y = pd.factorize(y)[0]
    model = CalibratedClassifierCV(LogisticRegression(), cv=2).fit(NUMBERS, y)
    expected = {"log_loss": reference.log_loss(y, model.predict_proba(NUMBERS))}
    assert_includes(evaluate(model, da.from_array(NUMBERS, chunks=400), y), expected)
    assert_includes(evaluate(model, dml.write_dataset(tmp_path / "d.zarr", NUMBERS, y)), expected)


@pytest.mark.slow
def test_wrapped_trees_get_the_categories_of_a_dataset(tmp_path):
    X[["debt", "branch"]].join(LOAN).to_csv(tmp_path / "a.csv", index=False)
    rows = dml.ingest(
        tmp_path / "a.csv", tmp_path / "a.zarr", target="loan", categorical=["branch"]
    )
    trees = HistGradientBoostingClassifier(max_iter=3).fit(rows)
    expected = evaluate(trees, rows, pos_label="bad")
    assert evaluate(thresholded(trees, 0.5), rows) == pytest.approx(expected)


# -- quantiles and transformed targets ----------------------------------------------------------

UPPER = QuantileRegressor(quantile=0.9, alpha=0.0)
QUANTILE_MODELS = {
    "linear": encoded(UPPER),
    "trees": encoded(HistGradientBoostingRegressor(loss="quantile", quantile=0.9, max_iter=5)),
    "theirs": encoded(GradientBoostingRegressor(loss="quantile", alpha=0.9, n_estimators=5)),
    "search": encoded(GridSearchCV(QuantileRegressor(alpha=0.0), {"quantile": [0.9]}, cv=2)),
    "logarithm": ParallelPostFit(logarithmic(encoded(UPPER))),
    "decreasing": TransformedTargetRegressor(
        encoded(QuantileRegressor(quantile=0.1, alpha=0.0)),
        func=np.negative,
        inverse_func=np.negative,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", QUANTILE_MODELS)
@pytest.mark.filterwarnings("ignore:the trees get .* one-hot features")
def test_quantile_models_are_judged_by_pinball_loss_and_coverage(name, report, tmp_path):
    model = QUANTILE_MODELS[name].fit(X, PRICE)
    y = 1.001 * PRICE  # A quantile regression passes through some of its training samples.
    predicted = model.predict(X)
    weight = np.arange(N) % 3
    expected = {
        "n_rows": N,
        "quantile": 0.9,
        "pinball_loss": reference.mean_pinball_loss(y, predicted, alpha=0.9, sample_weight=weight),
        "coverage": np.average(y <= predicted, weights=weight),
    }
    files = write_files(tmp_path, y)
    assert evaluate(model, files, "price", weight) == pytest.approx(expected)

    results = report(model, files, "price")["results"]
    constant = np.full(N, np.quantile(y, 0.9))
    losses = [reference.mean_pinball_loss(y, each, alpha=0.9) for each in (predicted, constant)]
    assert [row[0] for row in results["metrics"]] == ["pinball loss", "coverage"]
    assert results["metrics"][0][2:] == pytest.approx(losses)
    assert results["groups"]["worst"] == []
    assert not results["is_worse"]


def test_models_are_compared_only_with_those_of_the_same_quantile():
    models = {"linear": UPPER, "constant": DummyRegressor(strategy="quantile", quantile=0.9)}
    table = dml.compare_models(models, NUMBERS, PRICE, cv=2)
    assert table["pinball_loss_behind"].idxmin() == "linear"
    with pytest.raises(IncompatibleError, match=r"0\.9 quantile, 'mean' predicts the mean"):
        dml.compare_models(models | {"mean": DummyRegressor()}, NUMBERS, PRICE, cv=2)
    centers = {name: DummyRegressor(strategy=name) for name in ("median", "mean")}
    assert dml.compare_models(centers, NUMBERS, PRICE, cv=2)["rmse_behind"].idxmin() == "mean"


@pytest.mark.slow
def test_groups_are_compared_on_the_scale_of_a_transformed_target(report, tmp_path):
    model = logarithmic(encoded(Ridge())).fit(X, PRICE)
    is_wrong = X["branch"] == "a"
    y = PRICE.mask(is_wrong, 2.0 * PRICE)
    y[is_wrong.idxmin()] = 0.0
    files = write_files(tmp_path, y)
    assert evaluate(model, files, "price")["r2"] == pytest.approx(model.score(X, y))
    results = report(model, files, "price")["results"]
    ((name, _, _, actual, _),) = results["groups"]["worst"]
    assert (name, results["uncompared"]) == ("branch = a", 1)
    assert actual == pytest.approx(np.exp(np.log(y[is_wrong]).mean()))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:(?s).*decimal")
def test_a_wrongly_guessed_decimal_separator_is_corrected(report, tmp_path):
    (1_000 * X[["debt", "age"]]).to_csv(tmp_path / "past.csv", sep=";", decimal=",", index=False)
    past = dml.read_frame(tmp_path / "past.csv").compute()
    model = logarithmic(encoded(Ridge())).fit(past[["debt"]], PRICE)
    (tmp_path / "rows.csv").write_text("debt;price\n1.001;0\n")
    frame = dml.read_frame(tmp_path / "rows.csv")
    expected = pytest.approx(model.predict(pd.DataFrame({"debt": [1_001.0]}))[0])
    assert evaluate(model, frame, "price")["mae"] == expected
    assert report(model, frame, "price")["results"]["metrics"][0][2] == expected


@pytest.mark.slow
def test_a_strict_vectorizer_in_a_wrapper_still_refuses_an_empty_column():
    model = logarithmic(make_pipeline(TableVectorizer(on_mismatch="raise"), Ridge())).fit(X, PRICE)
    with pytest.raises(DataError, match="empty in all 900 rows"):
        evaluate(model, dd.from_pandas(X.assign(age=np.nan), npartitions=2), PRICE)


def test_coverage_ignores_rounding_errors_and_explains_ties(report):
    y = np.where(np.arange(N) < 0.95 * N, 0.0, 3.0)
    model = DummyRegressor(strategy="quantile", quantile=0.9).fit(NUMBERS, y - 1e-17)
    for rows in (NUMBERS, da.from_array(NUMBERS, chunks=300)):
        assert evaluate(model, rows, y)["coverage"] == pytest.approx(0.95)
    assert "Many targets are equal" in report(model, NUMBERS, y)["results"]["summary"]


@pytest.mark.parametrize(("factor", "is_worse"), [(1.0, False), (20.0, True)])
def test_only_a_wrong_model_of_logarithms_is_worse_than_the_mean(report, factor, is_worse):
    y = np.random.default_rng(1).lognormal(0.1 * NUMBERS[:, 0], 1.5)
    model = logarithmic(Ridge()).fit(NUMBERS, factor * y)
    assert report(model, NUMBERS, y)["results"]["is_worse"] is is_worse
