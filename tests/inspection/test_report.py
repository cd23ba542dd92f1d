"""What reports say of models; `test_report_page.py` looks at the page."""

from __future__ import annotations

import json
import re

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.compose import TransformedTargetRegressor, make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression as SklearnLogistic
from sklearn.metrics import log_loss
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError
from dask_dml.linear_model import LinearRegression, LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.preprocessing import TableVectorizer

N = 3_000


@pytest.fixture(scope="module", autouse=True)
def few_fits():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dask_dml.inspection._importance._N_FITS", 6)
        yield


@pytest.fixture(scope="module")
def table():
    """Orders that are late if they come from far away, above all in winter."""
    rng = np.random.default_rng(0)
    found = pd.DataFrame(
        {
            "ordered": pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 8_760, N), "h"),
            "km": rng.gamma(2.0, 100.0, N).round(),
            "country": rng.choice(["NL", "DE", "FR"], N, p=[0.5, 0.3, 0.2]),
            "noise": rng.normal(size=N),
        }
    )
    score = 0.01 * found["km"] - 3.0 + 2.0 * (found["country"] == "FR")
    found["late"] = (score + rng.logistic(size=N) > 0).astype(int)
    return found


@pytest.fixture(scope="module")
def model(table):
    return make_pipeline(TableVectorizer(), LogisticRegression()).fit(
        table.drop(columns="late"), table["late"]
    )


def read(path):
    """Return what the page draws."""
    data = re.search(r'id="data">(.*?)</script>', path.read_text("utf-8"), re.DOTALL).group(1)
    return json.loads(data)


@pytest.fixture
def report(tmp_path):
    """Write a report, and return its data."""

    def write(model, *rows, **options):
        dml.write_report(model, tmp_path / "report.html", *rows, **options)
        return read(tmp_path / "report.html")["report"]

    return write


@pytest.fixture(scope="module")
def page(model, table, tmp_path_factory):
    """The path of the model's report on its training rows."""
    path = tmp_path_factory.mktemp("report") / "report.html"
    dml.write_report(model, path, table, table["late"])
    return path


@pytest.mark.slow
def test_the_model_is_compared_with_a_baseline(model, table, page):
    results = read(page)["report"]["results"]
    metrics = {name: (own, constant) for name, _, own, constant in results["metrics"]}
    known = evaluate(model, table, table["late"])
    share = table["late"].mean()
    assert metrics["AUC"] == (pytest.approx(known["roc_auc"]), 0.5)
    assert metrics["log loss"][0] == pytest.approx(known["log_loss"])
    assert metrics["log loss"][1] == pytest.approx(log_loss(table["late"], np.full(N, share)))
    assert page.stat().st_size < 100_000
    sentence = f"accuracy is {100 * known['accuracy']:.3g}\xa0% on a test set of 3,000 rows"
    assert sentence in results["summary"]


@pytest.mark.slow
def test_columns_that_matter_come_first_with_effects_in_their_own_units(table, page):
    drivers = read(page)["report"]["results"]["drivers"]
    assert [name for name, _, _ in drivers["importances"][:2]] == ["km", "country"]
    effects = {each["column"]: each for each in drivers["effects"]}
    km = effects["km"]
    country = effects["country"]
    assert table["km"].min() <= km["at"][0] < km["at"][-1] <= table["km"].max()
    assert np.all(np.diff(np.ravel(km["means"])) > 0.0)
    by_name = dict(zip(country["at"], np.ravel(country["means"]), strict=True))
    assert by_name["FR"] > by_name["NL"] + 0.1
    assert 0.0 < np.max(km["errors"]) < 0.1
    assert "6 bootstrap fits" in drivers["spread"]


@pytest.mark.slow
def test_a_model_behind_target_means_has_no_intervals(table, report):
    shop = np.arange(N) % (N // 5)
    X = table[["km"]].assign(shop=[f"s{number}" for number in shop])
    y = table["km"] + shop % 7
    model = make_pipeline(TableVectorizer(), LinearRegression()).fit(X, y)
    drivers = report(model, X, y)["results"]["drivers"]
    assert drivers["effects"]
    assert not drivers["spread"]


def test_a_model_without_a_penalty_has_its_standard_errors(table, report):
    X = table[["km", "noise"]]
    y = table["km"] * 2.0 + table["noise"]
    y = y + np.random.default_rng(1).normal(size=N)
    model = LinearRegression().fit(X, y)
    drivers = report(model, X, y)["results"]["drivers"]
    (km,) = (each for each in drivers["effects"] if each["column"] == "km")
    assert drivers["spread"] == "two standard errors"
    # At the mean of all columns, the error of a prediction is that of the mean of y.
    nearest = np.argmin(np.abs(np.array(km["at"]) - X["km"].mean()))
    assert km["errors"][nearest][0] == pytest.approx(1.0 / N**0.5, rel=0.5)


@pytest.mark.slow
def test_bootstrap_errors_match_those_from_the_covariance(table, report):
    X = table[["km"]]
    y = table["late"]
    errors = []
    for C in (np.inf, 1e6):
        drivers = report(LogisticRegression(C=C).fit(X, y), X, y)["results"]["drivers"]
        errors.append(np.mean(drivers["effects"][0]["errors"]))
    assert errors[1] == pytest.approx(errors[0], rel=0.6)


@pytest.mark.slow
def test_trees_have_shap_values_by_column_of_the_table(table, report):
    X = table[["ordered", "km", "country"]]
    y = table["km"] * (table["country"] == "FR")
    trees = HistGradientBoostingRegressor(max_iter=10)
    model = make_pipeline(TableVectorizer(for_trees=True), trees).fit(X, y)
    results = report(model, X, y)["results"]
    shap = results["drivers"]["shap"]
    assert [each["column"] for each in shap["columns"]][:2] == ["country", "km"]
    assert len(shap["columns"][0]["values"]) == shap["rows"] == 400
    assert len(results["errors"]["curve"]) == 20


@pytest.mark.slow
def test_groups_and_periods_count_all_rows(model, table, report):
    wrong = table.assign(late=table["late"].where(table["country"] != "DE", 1))
    results = report(model, wrong, wrong["late"])["results"]
    name, rows, predicted, actual, _ = results["groups"]["worst"][0]
    assert (name, rows, actual) == ("country = DE", (table["country"] == "DE").sum(), 1.0)
    own = model.predict_proba(table)[table["country"] == "DE", 1]
    assert predicted == pytest.approx(own.mean())
    assert results["times"]["period"] == "week"
    assert sum(results["times"]["rows"]) == N


@pytest.mark.slow
def test_thresholds_count_all_rows(model, table, page):
    found = read(page)["report"]["results"]["thresholds"]
    probability = model.predict_proba(table)[:, 1]
    for at, flagged, hits in zip(found["at"], found["flagged"], found["hits"], strict=True):
        assert flagged == (probability >= at).sum()
        assert hits == (table["late"][probability >= at]).sum()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dask", "polars", "files", "lists", "dataset"])
def test_the_test_set_may_be_in_any_container(kind, model, table, report, tmp_path):
    X = table[["km", "noise"]].to_numpy()
    y = table["late"].to_numpy()
    if kind == "dask":
        frame = dd.from_pandas(table, npartitions=3)
        frame = dd.concat([frame, frame[frame["km"] < 0]])  # some partitions have no rows
        rows = frame, frame["late"]
    elif kind == "polars":
        frame = pytest.importorskip("polars").from_pandas(table)
        rows = frame, frame["late"]
    elif kind == "files":
        table.to_csv(tmp_path / "orders.csv", index=False)
        rows = tmp_path / "orders.csv", "late"
    else:
        model = LogisticRegression().fit(X, y)
        table = X
        rows = X.tolist(), y.tolist()
        if kind == "dataset":
            rows = (dml.write_dataset(tmp_path / "rows.zarr", X, y, chunks=(1_000, -1)),)
    results = report(model, *rows)["results"]
    known = evaluate(model, table, y)
    names = ["accuracy", "balanced_accuracy", "roc_auc", "average_precision", "log_loss", "brier"]
    assert [row[2] for row in results["metrics"]] == pytest.approx([known[name] for name in names])
    assert results["drivers"]["importances"][0][0] in ("km", "x0")
    assert results["groups"]["columns"] == (
        ["x0", "x1"] if kind in ("lists", "dataset") else ["km", "country", "noise"]
    )


@pytest.mark.slow
def test_pipelines_of_scikit_learn_have_reports(table, report):
    encode = make_column_transformer((OneHotEncoder(), ["country"]), remainder="passthrough")
    X = table[["km", "country"]]
    y = table["late"]
    for last in (SklearnLogistic(), RandomForestClassifier(10, random_state=0)):
        model = make_pipeline(encode, last).fit(X, y)
        results = report(model, X, y)["results"]
        assert results["drivers"]["importances"][0][0] == "km"
        assert results["metrics"][4][2] == pytest.approx(
            log_loss(y, model.predict_proba(X)), rel=0.01
        )


@pytest.mark.slow
def test_three_classes_have_a_confusion_matrix(table, report):
    X = table[["km", "late"]]
    model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(X, table["country"])
    found = report(model, X, table["country"])["results"]["classes"]
    assert found["names"] == ["DE", "FR", "NL"]
    assert np.sum(found["counts"]) == N
    assert np.diagonal(found["counts"]).sum() == (model.predict(X) == table["country"]).sum()


# -- input that lacks something -----------------------------------------------------------------


def test_a_test_set_needs_a_target(model, table, tmp_path):
    with pytest.raises(DataError, match="needs the target of X: pass y as well, or omit X"):
        dml.write_report(model, tmp_path / "report.html", table)
    assert not [*tmp_path.iterdir()]


def test_other_columns_are_named(model, table, tmp_path):
    other = table.rename(columns={"km": "kms"})
    with pytest.raises(DataError, match="did you rename 'km' to 'kms'"):
        dml.write_report(model, tmp_path / "report.html", other, table["late"])


def test_a_missing_folder_is_reported_before_any_work(model, tmp_path):
    with pytest.raises(FileNotFoundError, match=r"there is no folder .*new: create it"):
        dml.write_report(model, tmp_path / "new" / "report.html")


@pytest.mark.slow
def test_a_loaded_model_has_no_history_and_a_report_all_the_same(model, table, tmp_path):
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    dml.write_report(loaded, tmp_path / "report.html", table, table["late"])
    data = read(tmp_path / "report.html")
    assert data["fits"] == []
    assert data["report"]["fitted"] == {"rows": None, "columns": 4}
    assert "scaled" not in data["report"]["results"]["drivers"]["spread"]


def test_constant_predictions_have_a_report(table, report):
    X = table[["km"]]
    y = table["late"]
    model = LogisticRegression(C=1e-12).fit(X, y)
    model.coef_ = np.zeros((1, 1))
    results = report(model, X, y)["results"]
    assert results["drivers"]["effects"] == []
    assert len(results["calibration"]) == 1
    constant = LinearRegression().fit(X, np.ones(N))
    (_, _, error, _), *_ = report(constant, X, np.ones(N))["results"]["metrics"]
    assert error == pytest.approx(0.0, abs=1e-9)


@pytest.mark.slow
def test_rows_without_a_target_do_not_count(model, table, report):
    y = table["late"].astype(float).where(table.index >= 10)
    results = report(model, table, y)["results"]
    assert (results["rows"], results["missing"]) == (N - 10, 10)
    with pytest.raises(DataError, match="no rows with a target"):
        report(model, table, y * np.nan)


def test_test_rows_of_one_class_have_a_report(model, table, report):
    results = report(model, table[table["late"] == 1], table["late"][table["late"] == 1])["results"]
    assert "calibration" not in results
    assert results["metrics"][2][:1] + results["metrics"][2][2:] == ["AUC", None, None]


def test_text_alone_has_a_report(table, report):
    texts = (table["country"] + " sent it").tolist()
    y = table["late"].tolist()
    model = make_pipeline(CountVectorizer(), SklearnLogistic()).fit(texts, y)
    drivers = report(model, texts, y)["results"]["drivers"]
    assert [each["column"] for each in drivers["effects"]] == ["text"]


@pytest.mark.slow
def test_categories_of_a_dataset_are_one_column(table, report, tmp_path):
    table[["km", "country", "late"]].to_csv(tmp_path / "orders.csv", index=False)
    store = tmp_path / "orders.zarr"
    dataset = dml.ingest(tmp_path / "orders.csv", store, target="late", categorical=["country"])
    results = report(LogisticRegression().fit(dataset), dataset)["results"]
    assert {name for name, _, _ in results["drivers"]["importances"]} == {"km", "country"}
    assert results["groups"]["columns"] == ["km", "country"]


@pytest.mark.slow
def test_rows_of_classes_that_the_model_has_not_seen_are_named(table, report):
    X = table[["km"]]
    y = table["country"]
    model = LogisticRegression().fit(X[y != "FR"], y[y != "FR"])
    for rows in (X, dd.from_pandas(X, npartitions=3)):
        results = report(model, rows, y.to_numpy())["results"]
        assert results["unknown"] == [["FR", (y == "FR").sum()]]
        assert (results["rows"], results["missing"]) == ((y != "FR").sum(), 0)
    with pytest.raises(DataError, match=r"y contains \[0, 1\].*Drop the samples of other classes"):
        report(model, X, table["late"])


@pytest.mark.slow
def test_a_model_worse_than_the_baseline_is_flagged(model, table, page, report):
    assert not read(page)["report"]["results"]["is_worse"]
    assert report(model, table, 1 - table["late"])["results"]["is_worse"]


def test_large_numbers_have_no_exponent(table, report):
    X = table[["km"]]
    y = 25_346.0 + 1e4 * (table["noise"] - table["noise"].mean())
    summary = report(LinearRegression().fit(X, y), X, y)["results"]["summary"]
    assert "always the mean, 25,350" in summary
    assert "e+" not in summary


def test_effects_show_a_rare_category_that_matters_most(report):
    names = np.repeat([f"stop {i}" for i in range(30)], 100).astype(object)
    names[:40] = "Central"
    X = pd.DataFrame({"station": names})
    y = np.where(names == "Central", 9_000.0, 1_000.0)
    model = make_pipeline(TableVectorizer(), LinearRegression()).fit(X, y)
    (effect,) = report(model, X, y)["results"]["drivers"]["effects"]
    assert effect["at"][1] == "Central"
    assert len(effect["at"]) + effect["more"] == 31


def test_coefficients_of_a_scikit_learn_step_are_named_after_the_features(table, report):
    X = table[["km", "country"]]
    model = make_pipeline(TableVectorizer(), SklearnLogistic()).fit(X, table["late"])
    shown = dict(report(model)["features"]["values"])
    assert shown == dict(zip(model[0].get_feature_names_out(), model[1].coef_[0], strict=True))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:invalid value encountered in sqrt")
def test_a_model_may_predict_nan_for_shuffled_rows(tmp_path):
    rng = np.random.default_rng(0)
    start = rng.normal(0.0, 5.0, 100)
    length = rng.uniform(1.0, 2.0, 100)
    X = np.column_stack([start, start + length])
    y = np.sqrt(length)
    model = TransformedTargetRegressor(func=np.square, inverse_func=np.sqrt).fit(X, y)
    dml.write_report(model, tmp_path / "report.html", X, y, title="Lengths")
    assert "Lengths" in (tmp_path / "report.html").read_text(encoding="utf-8")


def test_the_absolute_error_is_compared_with_that_of_the_median(table, report):
    y = table["km"]
    X = table[["noise"]]
    results = report(LinearRegression().fit(X, y), X, y)["results"]
    baselines = {name: baseline for name, _, _, baseline in results["metrics"]}
    assert baselines["mean absolute error"] == pytest.approx((y - y.median()).abs().mean())
    assert baselines["root mean squared error"] == pytest.approx(y.std(ddof=0))


def test_the_target_is_no_group_even_if_a_step_has_seen_it(table, report):
    encode = make_column_transformer((OneHotEncoder(), ["country"]))
    model = make_pipeline(encode, LogisticRegression(C=np.inf)).fit(table, table["late"])
    assert report(model, table, table["late"])["results"]["groups"]["columns"] == ["country"]


def test_several_targets_have_metrics(table, report):
    X = table[["late"]]
    y = table[["km", "noise"]].to_numpy()
    assert "always the medians" in report(LinearRegression().fit(X, y), X, y)["results"]["summary"]
