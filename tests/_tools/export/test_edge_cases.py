"""Values at the edges, odd models, and everything that `export` refuses."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
import sklearn.preprocessing
from sklearn.exceptions import NotFittedError
from sklearn.pipeline import make_pipeline
from support.databases import (
    assert_exports_agree,
    open_sqlite,
    run_everywhere,
    write_query,
)

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import OneHotEncoder, TableVectorizer

RNG = np.random.default_rng(0)
Y = RNG.normal(size=200)
TABLE = pd.DataFrame({"size": Y + RNG.normal(size=200), "kind": np.where(Y > 0, "a", "b")})
SQL = {"dialect": "sqlite", "table": "rows"}


def test_thresholds_and_categories_of_trees_on_a_plain_frame(tmp_path):
    rng = np.random.default_rng(0)
    codes = rng.integers(300, size=3_000)
    table = pd.DataFrame({"x": rng.normal(size=3_000), "code": codes / 2, "kind": codes % 5})
    table.loc[::5, ["x", "code"]] = np.nan
    y = np.sin(codes) + table["x"].fillna(5.0) + codes % 5
    table["kind"] = table["kind"].astype("category")
    model = HistGradientBoostingRegressor(max_iter=8, categorical_features=[1, 2]).fit(table, y)
    edges = model._ensemble.binner.edges[:254]
    new = table[:1_000].assign(
        x=np.resize([*edges, *np.nextafter(edges, 9), np.inf, -np.inf, np.nan], 1_000),
        code=np.arange(1_000) / 4 - 20,
    )
    assert_exports_agree(model, new, tmp_path)


def test_rounding_to_float32_decides_a_split_as_in_python(tmp_path):
    table = pd.DataFrame({"x": 2.0**24 + np.arange(200) % 40})  # Odd numbers are ties.
    model = make_pipeline(
        TableVectorizer(for_trees=True),
        HistGradientBoostingRegressor(max_iter=2, min_samples_leaf=1),
    )
    assert_exports_agree(
        model.fit(table, table["x"] % 7), table + np.arange(200)[:, None] // 40 / 4, tmp_path
    )


@pytest.mark.slow(quick_cases=1, ci_cases=2)
@pytest.mark.parametrize("zone", [None, "Australia/Lord_Howe", "UTC-03:30"])
def test_times_of_two_centuries(tmp_path, zone):
    def draw(first, last, n_rows):
        seconds = np.random.default_rng(0).integers(first, last, n_rows)
        times = pd.to_datetime(seconds, unit="s", utc=True).tz_convert(zone)
        return pd.DataFrame({"at": times})

    model = make_pipeline(TableVectorizer(), Ridge()).fit(draw(-(10**8), 10**8, 200), Y)
    assert_exports_agree(model, draw(-2 * 10**9, 4 * 10**9, 3_000), tmp_path)


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.filterwarnings("ignore:.*trend is extrapolated only")
@pytest.mark.parametrize("step", ["7h", "50h", "92h", "150h"])
def test_a_steady_trend(tmp_path, step):
    table = pd.DataFrame({"at": pd.date_range("2023-11-20", periods=100, freq=step)})
    model = make_pipeline(TableVectorizer(encodings={"at": "trend"}), Ridge())
    model.fit(table, np.arange(100.0))
    assert "at: steady trend" in model[0].get_feature_names_out()
    later = pd.DataFrame({"at": [pd.NaT, *pd.date_range("2021", "2028", freq="301h")]})
    assert_exports_agree(model, later, tmp_path)


@pytest.mark.parametrize(
    ("model", "y"),
    [
        (HistGradientBoostingClassifier(max_iter=2), np.full(200, 7)),
        (HistGradientBoostingRegressor(max_iter=450, max_leaf_nodes=2), Y),
        (Ridge(), np.column_stack([Y, -Y])),
        (LogisticRegression(), np.where(Y > 0, 1.0, -1.0)),
    ],
    ids=["one class and no split", "a long sum", "two targets", "float labels"],
)
@pytest.mark.slow(quick_cases=1)
def test_odd_models(tmp_path, model, y):
    table = TABLE[["size"]].rename(columns={"size": "_0"})
    assert_exports_agree(model.fit(table, y), table, tmp_path)


@pytest.mark.parametrize(
    ("fitted", "new", "steps"),
    [
        (["WD", "New"], ["WD ", " New", "WD", "W D"], [TableVectorizer()]),
        (["WD ", "New"], ["WD ", "WD", "New "], [TableVectorizer()]),
        (["WD", "New"], ["WD ", "WD"], [OneHotEncoder(handle_unknown="ignore")]),
        (["a", "b", "a", None], ["a", None], [SimpleImputer(strategy="constant"), OneHotEncoder()]),
    ],
)
def test_spaces_and_none_are_read_as_in_python(tmp_path, fitted, new, steps):
    table = pd.DataFrame({"x": fitted * 20}, dtype=object)
    model = make_pipeline(*steps, Ridge()).fit(table, np.arange(len(table)) % len(fitted))
    assert_exports_agree(model, pd.DataFrame({"x": new}, dtype=object), tmp_path)


def test_a_categorical_of_booleans(tmp_path):
    table = pd.DataFrame({"x": pd.Categorical(Y > 0)})
    assert_exports_agree(make_pipeline(TableVectorizer(), Ridge()).fit(table, Y), table, tmp_path)


def test_rows_for_which_python_raises_get_no_prediction(tmp_path):
    trees = HistGradientBoostingRegressor(max_iter=1)
    encoded = make_pipeline(OneHotEncoder(), trees).fit(TABLE[["kind"]], Y)
    new = pd.DataFrame({"kind": ["a", "new", None], "size": [1.0, np.nan, np.inf]})
    for model in (encoded, Ridge().fit(TABLE[["size"]], Y)):
        for (found,) in run_everywhere(model, new, tmp_path):
            assert pd.isna(found).tolist() == [False, True, True]


def test_a_table_may_have_a_schema_and_any_name(tmp_path):
    model = Ridge().fit(TABLE[["size"]], Y)
    with open_sqlite(TABLE) as run:
        assert len(run(write_query(model, tmp_path, "sqlite", "main.rows"))) == len(TABLE)
        with pytest.raises(pd.errors.DatabaseError, match=r'no such table: a\.b"; DROP'):
            run(write_query(model, tmp_path, "sqlite", ('a.b"; DROP TABLE rows; --',)))
    with open_sqlite(TABLE[["kind"]]) as run, pytest.raises(Exception, match="no such column"):
        run(write_query(model, tmp_path, "sqlite"))


def fit(table, *steps):
    return make_pipeline(*(steps or (TableVectorizer(), Ridge()))).fit(table, Y)


WORDS = [f"word{k} and word{k % 7} or more" for k in range(200)]
DAYS = pd.date_range("2024-01-01", periods=200)
REFUSED = {
    "hashed text": (
        lambda: fit(TABLE.assign(note=WORDS), TableVectorizer(text="hash"), Ridge()),
        "TableVectorizer cannot .* column 'note' are hashed.*text='drop'",
    ),
    "amounts": (
        lambda: fit(TABLE.assign(price=[f"{k},50 €" for k in range(200)])),
        "column 'price' holds numbers .* as text.*to_numeric",
    ),
    "dates": (
        lambda: fit(TABLE.assign(day=DAYS.strftime("%d.%m.%Y"))),
        "column 'day' holds times .*format='%d.%m.%Y'",
    ),
    "a foreign step": (
        lambda: fit(TABLE[["size"]], sklearn.preprocessing.Normalizer(), Ridge()),
        "sklearn's Normalizer cannot be exported: .*Replace it",
    ),
    "a foreign model": (
        lambda: fit(TABLE[["size"]], sklearn.linear_model.Ridge()),
        "sklearn's Ridge cannot be exported: the last step must be",
    ),
    "intervals in an encoder": (
        lambda: fit(pd.DataFrame({"x": pd.cut(Y, 3)}), OneHotEncoder(), Ridge()),
        "OneHotEncoder cannot .* categories such as .* convert them",
    ),
    "intervals in an imputer": (
        lambda: fit(
            pd.DataFrame({"x": pd.cut(Y, 3)}),
            SimpleImputer(strategy="most_frequent"),
            OneHotEncoder(),
            Ridge(),
        ),
        "SimpleImputer cannot .* values such as Interval.* convert them",
    ),
    "bytes": (
        lambda: fit(TABLE.assign(key=pd.Categorical([b"a", b"b"] * 100))),
        "column 'key' holds bytes",
    ),
    "no model": (lambda: TableVectorizer().fit(TABLE), "the last step must be"),
    "an offset": (
        lambda: HistGradientBoostingRegressor(max_iter=1).fit(TABLE[["size"]], Y, offset=Y),
        "fitted with an offset",
    ),
}


@pytest.mark.parametrize(("make", "message"), REFUSED.values(), ids=REFUSED)
def test_a_refusal_names_the_step_and_leaves_the_old_file(tmp_path, make, message):
    (old := tmp_path / "model.sql").write_text("old")
    with pytest.raises(IncompatibleError, match=message):
        dml.export(make(), old, **SQL)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


@pytest.mark.parametrize(
    ("table", "name", "options", "message"),
    [
        (TABLE, "m.pkl", {}, r"must end in \.onnx or \.sql"),
        (TABLE, "m.onnx", SQL, "leave them out for ONNX"),
        (TABLE, "m.sql", SQL | {"dialect": "oracle"}, "one of 'duckdb', .* found 'oracle'"),
        (TABLE, "m.sql", {"dialect": "sqlite"}, "table must name"),
        (TABLE, "m.sql", SQL | {"keep": ["prediction"]}, "two columns 'prediction'"),
        (TABLE.assign(Size=Y), "m.sql", SQL, "'size' only in case"),
        (TABLE.assign(prediction=Y), "m.onnx", {}, "column 'prediction' cannot be an input"),
        (TABLE.replace("a", ""), "m.onnx", {}, "column 'kind' has the empty string"),
        (TABLE.replace("a", "a\0b"), "m.sql", SQL, "NUL character"),
    ],
)
def test_what_a_format_cannot_hold_is_refused(tmp_path, table, name, options, message):
    with pytest.raises(IncompatibleError, match=message):
        dml.export(fit(table), tmp_path / name, **options)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("dialect", "classes"),
    [("duckdb", ["No", "no"]), ("sqlite", ["No", "no"]), ("postgresql", ["é" * 26, "é" * 27])],
)
def test_classes_that_would_share_an_output_are_refused(tmp_path, dialect, classes):
    model = LogisticRegression().fit(TABLE[["size"]], np.where(Y > 0, *classes))
    with pytest.raises(IncompatibleError, match=f"cannot tell .*{classes[0]}.*{classes[1]}"):
        dml.export(model, tmp_path / "m.sql", dialect=dialect, table="rows")


def test_a_model_that_is_too_large_for_the_database_is_refused(tmp_path, monkeypatch):
    wide = Ridge().fit(TABLE[["size"]].to_numpy(), Y)
    wide.coef_ = np.ones(1_700)
    wide.n_features_in_ = 1_700
    with pytest.raises(IncompatibleError, match=r"Ridge .* postgresql: it needs 1,700 columns"):
        dml.export(wide, tmp_path / "m.sql", dialect="postgresql", table="rows")
    monkeypatch.setattr("dask_dml._tools.export.to_sql._MAX_BRANCHES", 5)
    trees = HistGradientBoostingRegressor(max_iter=2).fit(TABLE[["size"]], Y)
    with pytest.raises(IncompatibleError, match=r"Regressor cannot .* lower max_leaf_nodes"):
        dml.export(trees, tmp_path / "m.sql", **SQL)


def test_only_a_fitted_model_is_exported(tmp_path):
    with pytest.raises(NotFittedError, match="TableVectorizer"):
        dml.export(make_pipeline(TableVectorizer(), Ridge()), tmp_path / "m.onnx")
    with pytest.raises(TypeError, match="load_model"):
        dml.export("model.zarr", tmp_path / "m.onnx")


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("zero", [0.0, -0.0])
def test_both_zeros_are_one_category(tmp_path, zero):
    table = pd.DataFrame({"change": pd.Categorical([zero, 1.5, -2.0] * 20)})
    y = np.tile([5.0, 1.0, 2.0], 20)
    new_rows = pd.DataFrame({"change": pd.Categorical([-zero, 1.5, -2.0])})
    for encoder in (TableVectorizer(), OneHotEncoder(handle_unknown="ignore")):
        model = make_pipeline(encoder, Ridge()).fit(table, y)
        assert_exports_agree(model, new_rows, tmp_path)
        assert_exports_agree(model, table, tmp_path)


@pytest.mark.slow
def test_chosen_encodings(tmp_path):
    ordered = pd.date_range("2024", periods=200)
    table = TABLE.assign(shop=np.arange(200) % 30, ordered=ordered, paid=ordered[::-1])
    encodings = {"shop": "target", "kind": "frequency", "paid": "interval"}
    model = make_pipeline(TableVectorizer(encodings=encodings), Ridge())
    assert_exports_agree(model.fit(table, Y + table["shop"] % 3), table, tmp_path)
