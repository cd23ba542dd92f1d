"""Nothing that leaves the process quotes an unused column, and reports name no rare value."""

from __future__ import annotations

import json
import pickle
import re
import warnings
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import sklearn.compose
import sklearn.impute
import sklearn.preprocessing
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.pipeline import make_pipeline
from support.commands import call
from support.markers import DROPPED, find_markers, make_marked_table

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import Categorizer, DummyEncoder, OneHotEncoder, TableVectorizer

# A `TableVectorizer` and a `Ridge` that version 0.3.0 fitted to the ages of the marked table.
MODEL_OF_0_3 = Path(__file__).parent / "support" / "marked_model_0.3.zip"


def make_model(kind):
    if kind == "trees":
        return dml.tabular_pipeline("classifier").set_params(
            tablevectorizer__encodings=DROPPED, histgradientboostingclassifier__max_iter=10
        )
    if kind == "branches":
        columns = make_column_transformer((OneHotEncoder(), ["country"]), ("passthrough", ["age"]))
        return make_pipeline(columns, LogisticRegression())
    linear = make_pipeline(TableVectorizer(encodings=DROPPED), LogisticRegression())
    if kind == "search":
        return GridSearchCV(linear, {"logisticregression__C": [0.1, 1.0]}, cv=2)
    return linear


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("source", ["frame", "store"])
@pytest.mark.parametrize("kind", ["linear", "trees", "branches", "search"])
def test_no_file_or_warning_quotes_an_unused_column(kind, source, tmp_path, out):
    table = make_marked_table()
    rows = table.drop(columns="ill"), table["ill"]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if source == "store":
            rows = (dml.ingest(table, tmp_path / "rows.zarr", target="ill"),)
        model = make_model(kind).fit(*rows)
        best = getattr(model, "best_estimator_", model)
        dml.save(best, out / "model.zarr")
        dml.save(best, tmp_path / "model.zip")
        dml.write_report(model, out / "report.html", *rows)
    with zipfile.ZipFile(tmp_path / "model.zip") as archive:
        archive.extractall(out / "unzipped")
    (out / "model.pickle").write_bytes(pickle.dumps(model))
    (out / "warnings.txt").write_text("\n".join(str(each.message) for each in caught))
    assert find_markers(out) == {}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["linear", "trees"])
def test_no_export_quotes_an_unused_column(kind, out):
    pytest.importorskip("onnx")
    table = make_marked_table().drop(columns="weight")  # Numbers in text cannot be exported.
    model = make_model(kind).fit(table.drop(columns="ill"), table["ill"])
    dml.export(model, out / "model.onnx")
    dml.export(model, out / "model.sql", dialect="sqlite", table="patients")
    assert find_markers(out) == {}


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("dropped", [[], ["seen_on"]])  # A warning describes only one column.
def test_the_fit_command_quotes_no_unused_column(dropped, tmp_path, out):
    make_marked_table().drop(columns=dropped).to_csv(tmp_path / "rows.csv", index=False)
    options = ["--target", "ill", "--drop", "faith", "--drop", "card", "--set", "max_iter=5"]
    options += ["--model", out / "model.zarr"]
    status = 0 if dropped else 1  # Its dates are ambiguous.
    result = call("fit", tmp_path / "rows.csv", *options, status=status)
    assert "some columns stay text" in result.stderr
    (out / "output.txt").write_text(result.stdout + result.stderr)
    assert find_markers(out) == {}


def test_a_warning_quotes_a_placeholder_that_many_rows_have():
    table = pd.DataFrame({"price": [f"{x}.5" for x in range(400)]})
    table.iloc[:33] = "unknown"
    with pytest.warns(UserWarning, match="'price': 'unknown' cannot be read"):
        fitted = TableVectorizer().fit(table)
    with pytest.warns(UserWarning, match="'price': 'unknown' cannot be read"):
        fitted.transform(table)
    with pytest.warns(UserWarning, match="'price': a value cannot be read"):
        fitted.transform(table[1:])


def test_a_model_of_version_0_3_loses_its_quotes_when_it_is_saved_again(tmp_path, out):
    with zipfile.ZipFile(MODEL_OF_0_3) as archive:
        archive.extractall(tmp_path / "old")
    assert find_markers(tmp_path / "old")
    dml.save(dml.load_model(MODEL_OF_0_3), out / "new.zarr")
    assert find_markers(out) == {}
    table = make_marked_table()[1:300]
    np.testing.assert_allclose(dml.load_model(out / "new.zarr").predict(table), table["age"], 1e-5)


# -- rare values in reports ---------------------------------------------------------------------


@pytest.fixture(scope="module")
def orders():
    """Orders of 100 customers with 12 each, of two large ones, and the target that they decide."""
    rng = np.random.default_rng(0)
    codes = rng.permutation(np.repeat(np.arange(102), [12] * 100 + [200] * 2))
    names = np.array([*(f"MARKperson{i}" for i in range(100)), "acme", "globex"], object)
    table = pd.DataFrame({"customer": names[codes], "amount": rng.normal(size=len(codes))})
    return table, table["amount"] + 2.0 * rng.normal(size=102)[codes]


def read_report(path):
    data = re.search(r'id="data">(.*?)</script>', path.read_text("utf-8"), re.DOTALL).group(1)
    return json.loads(data)["report"]


def encode_with_scikit_learn(step, columns):
    return [sklearn.compose.make_column_transformer((step, columns), remainder="passthrough")]


ENCODERS = {
    "one-hot": lambda: [TableVectorizer(encodings={"customer": "one-hot"}, interactions=True)],
    "target means": lambda: [TableVectorizer(encodings={"customer": "target"})],
    "dummies": lambda: [Categorizer(), DummyEncoder()],
    "imputed": lambda: encode_with_scikit_learn(
        make_pipeline(
            sklearn.impute.SimpleImputer(strategy="constant"), sklearn.preprocessing.OneHotEncoder()
        ),
        ["customer"],
    ),
    "words": lambda: encode_with_scikit_learn(CountVectorizer(lowercase=False), "customer"),
}


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("encoder", [*ENCODERS, "store"])
def test_a_report_shows_that_customers_matter_and_names_only_the_large(
    encoder, orders, tmp_path, out
):
    rows = X, y = orders
    if encoder == "store":
        table = X.assign(y=y)
        rows = (dml.ingest(table, tmp_path / "rows.zarr", target="y", categorical=["customer"]),)
        model = Ridge().fit(*rows)
    else:
        model = make_pipeline(*ENCODERS[encoder](), Ridge()).fit(*rows)
    dml.write_report(model, out / "tested.html", *rows)
    dml.write_report(model, out / "untested.html")
    assert find_markers(out) == {}
    report = read_report(out / "tested.html")
    drivers = report["results"]["drivers"]
    assert drivers["importances"][0][0] == "customer"
    assert sorted(drivers["effects"][0]["at"]) == ["acme", "globex"]
    features = " ".join(name for name, _ in report["features"]["values"])
    assert "amount" in features
    assert ("acme" in features) == (encoder != "target means")


@pytest.mark.slow
def test_the_effect_of_numbered_customers_has_no_point_for_a_single_one(orders, out):
    X, y = orders
    is_small = X["customer"].str.startswith("MARK")
    numbers = np.random.default_rng(1).integers(10**8, 10**9, 100)
    X = X[is_small].assign(customer=lambda rows: numbers[pd.factorize(rows["customer"])[0]])
    vectorizer = TableVectorizer(encodings={"customer": "number+target"})
    model = make_pipeline(vectorizer, Ridge()).fit(X, y[is_small])
    dml.write_report(model, out / "report.html", X, y[is_small])
    effect = read_report(out / "report.html")["results"]["drivers"]["effects"][0]
    assert effect["column"] == "customer"
    assert not np.isin(effect["at"], numbers).any()


@pytest.mark.slow
def test_a_report_names_no_period_and_no_stray_label_of_few_rows(out):
    rng = np.random.default_rng(0)
    X = pd.DataFrame({"x": rng.normal(size=200), "day": pd.date_range("2024-01-01", periods=200)})
    y = np.where(X["x"] + rng.normal(size=200) > 0, "ill", "well").astype(object)
    model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(X, y)
    y[0] = "MARKnote"
    dml.write_report(model, out / "report.html", X, y)
    assert find_markers(out) == {}
    assert "exclude 1 test row of classes" in (out / "report.html").read_text("utf-8")
    rows = read_report(out / "report.html")["results"]["times"]["rows"]
    assert min(rows) >= 33
    assert sum(rows) == 199
