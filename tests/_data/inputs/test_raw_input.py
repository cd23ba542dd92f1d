"""Whatever is fitted on a store takes the raw columns that were ingested."""

from dataclasses import replace

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from sklearn.exceptions import ConvergenceWarning
from sklearn.naive_bayes import BernoulliNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline
from support.commands import call
from support.old_stores import ingest_in_any_form
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError, DataWarning
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler
from dask_dml.wrappers import Incremental, ParallelPostFit

ENCODED = ["arm", "stage", "smoker"]
BOTH_ENCODINGS = pytest.mark.parametrize("encoding", ["categorical", "one_hot"])
MODELS = {
    "filled": lambda: make_pipeline(
        SimpleImputer(strategy="most_frequent"), StandardScaler(), LogisticRegression()
    ),
    "linear": LogisticRegression,
    "trees": lambda: HistGradientBoostingClassifier(max_iter=5),
    "scaled trees": lambda: make_pipeline(
        SimpleImputer(), StandardScaler(), HistGradientBoostingClassifier(max_iter=5)
    ),
}
pytestmark = pytest.mark.filterwarnings("ignore:.*needs counts in bins")


def make_patients(n_rows=400):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "arm": rng.choice(["drug", "other", "placebo"], n_rows, p=[0.3, 0.2, 0.5]),
            "age": rng.normal(50, 10, n_rows).round(1),
            "stage": rng.integers(1, 4, n_rows),
            "smoker": rng.random(n_rows) < 0.3,
        }
    )
    table["ill"] = rng.logistic(size=n_rows) < table["stage"] - 1 - 2 * (table["arm"] == "drug")
    table.loc[:29, "arm"] = None
    return table


PATIENTS = make_patients()
NEW = PATIENTS[27:35].assign(stage=[1, 2, 9, np.nan, 3, 1, 2, 3])
NEW.loc[34, "arm"] = "unseen"


def ingest(table, encoding="categorical"):
    return ingest_in_any_form(table, MemoryStore(), "ill", missing="keep", **{encoding: ENCODED})


def join(folder, table, encoding="categorical"):
    stores = [folder / "a.zarr", folder / "b.zarr"]
    for store, rows in zip(stores, (table[:200], table[200:].iloc[:, ::-1]), strict=True):
        ingest_in_any_form(rows, store, "ill", missing="keep", **{encoding: ENCODED})
    return dml.open_dataset(stores, join="rows", owners=["a", "b"])


@pytest.mark.slow(ci_cases=4)
@pytest.mark.pairwise
@BOTH_ENCODINGS
@pytest.mark.parametrize("has_parties", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_raw_rows_in_any_form_get_the_predictions_of_ingested_ones(
    tmp_path, name, has_parties, encoding
):
    dataset = join(tmp_path, PATIENTS, encoding) if has_parties else ingest(PATIENTS, encoding)
    fitted = MODELS[name]().fit(dataset)
    dml.save(fitted, tmp_path / "model.zarr")
    model = dml.load_model(tmp_path / "model.zarr")
    on_store = evaluate(fitted, dataset)["log_loss"]
    assert evaluate(model, PATIENTS, "ill")["log_loss"] == pytest.approx(on_store)

    new = NEW.iloc[:, ::-1].copy()
    if name != "linear":
        new.loc[28, "age"] = np.nan
    expected = fitted.predict_proba(ingest(new, encoding)).compute()
    file = tmp_path / "new.csv"
    new.to_csv(file, index=False)
    rows = new.astype(object).where(new.notna(), None).to_dict("records")
    for form in (new, dd.from_pandas(new, 2), file, rows):
        np.testing.assert_allclose(model.predict_proba(form), expected)
    np.testing.assert_allclose([model.predict_proba(row)[0] for row in rows], expected)
    assert model.predict(dd.from_pandas(new, 2)).compute().index.equals(new.index)
    call("predict", tmp_path / "model.zarr", file, "--proba", "--out", tmp_path / "p.npy")
    np.testing.assert_allclose(np.load(tmp_path / "p.npy"), expected)
    dml.export(model, tmp_path / "m.onnx", check=new)
    for dialect in ("duckdb", "sqlite"):
        dml.export(model, tmp_path / f"{dialect}.sql", dialect=dialect, table="t", check=new)
    with pytest.raises(DataError, match=r"lacks .*'stage'"):
        model.predict(new.drop(columns="stage"))


@BOTH_ENCODINGS
@pytest.mark.parametrize("columns", [["arm"], ["stage", "age", "arm"]])
def test_crude_and_adjusted_models_match_statsmodels(tmp_path, columns, encoding):
    dataset = join(tmp_path, PATIENTS, encoding).select(columns)
    ours = LogisticRegression(C=np.inf, tol=1e-12).fit(dataset).summary().coefficients.dropna()
    table = PATIENTS[columns].fillna("missing")
    design = pd.get_dummies(table, prefix_sep="=", columns=[*{*columns} - {"age"}], dtype=float)
    design = design.drop(columns=["arm=placebo", "stage=3"], errors="ignore")
    theirs = sm.Logit(PATIENTS["ill"], design.assign(**{"(Intercept)": 1.0})).fit(disp=False)
    np.testing.assert_allclose(ours["estimate"], theirs.params[ours.index], atol=1e-6)
    np.testing.assert_allclose(ours["std_error"], theirs.bse[ours.index], atol=1e-6)


def test_blanks_are_not_the_reference_even_without_names():
    dataset = ingest(PATIENTS).select(["arm"])
    estimates = LogisticRegression(C=np.inf).fit(dataset.X, dataset.y).summary().coefficients
    (reference,) = np.flatnonzero(estimates["estimate"][1:].isna())
    assert dataset.feature_names[reference] == "arm=placebo"


def test_the_name_of_the_blanks_means_the_same_in_raw_and_ingested_rows():
    model = LogisticRegression().fit(ingest(PATIENTS))
    new = PATIENTS[28:60].fillna({"arm": "missing"})
    np.testing.assert_allclose(model.predict_proba(new), model.predict_proba(ingest(new)))


def test_blanks_with_one_outcome_are_warned_of():
    table = PATIENTS[28:].copy()
    table.loc[:29, "ill"] = True
    with pytest.warns(ConvergenceWarning, match="arm=missing"):
        LogisticRegression(C=np.inf).fit(ingest(table))


@pytest.mark.parametrize("step", [PCA(2), KMeans(2, n_init=1), StandardScaler()])
def test_transformers_take_raw_files(tmp_path, step):
    NEW.to_csv(tmp_path / "new.csv")
    expected = step.fit(ingest(PATIENTS)).transform(ingest(NEW))
    np.testing.assert_allclose(step.transform(tmp_path / "new.csv"), expected)


def test_a_store_without_a_category_for_its_blanks_gives_a_model_that_takes_new_stores():
    new = ingest(PATIENTS)
    old = new._with_columns(new._raw_columns.without_blanks(["arm"]))
    model = LogisticRegression(C=np.inf).fit(old)
    del model._raw_columns
    np.testing.assert_array_equal(model.predict_proba(new), model.predict_proba(old))


@pytest.mark.slow
def test_a_store_with_nan_for_blanks_gives_raw_blanks_nan_too(tmp_path):
    new = ingest(PATIENTS, "one_hot")
    old = new._with_columns(replace(new._raw_columns.without_blanks(["arm"]), has_nan_blanks=True))
    assert np.isnan(old.X[:30, :3].compute()).all()
    model = make_pipeline(SimpleImputer(), LogisticRegression()).fit(old)
    np.testing.assert_allclose(model.predict_proba(PATIENTS), model.predict_proba(old))
    dml.export(model, tmp_path / "m.onnx", check=NEW)
    del model[0]._raw_columns
    np.testing.assert_array_equal(model.predict_proba(new), model.predict_proba(old))


def test_numbers_are_matched_by_name_and_rounded_as_in_the_store():
    stored = dml.ingest(PATIENTS[["age", "stage", "ill"]], MemoryStore(), "ill", dtype="float32")
    imputer = SimpleImputer().fit(stored.select(["stage", "age"]))
    for form in (stored, PATIENTS, PATIENTS[["stage", "age"]]):
        np.testing.assert_array_equal(imputer.transform(form), stored.X[:, ::-1])


@pytest.mark.slow
@BOTH_ENCODINGS
@pytest.mark.parametrize("wrap", [Incremental, ParallelPostFit])
def test_wrappers_match_categories_by_name(wrap, encoding):
    options = {"classes": [False, True]} if wrap is Incremental else {}
    model = wrap(BernoulliNB()).fit(ingest(PATIENTS, encoding), **options)
    is_kept = PATIENTS["arm"] != "drug"
    expected = model.predict_proba(ingest(PATIENTS, encoding)).compute()[is_kept]
    kept = PATIENTS[is_kept]
    for form in (kept, dd.from_pandas(kept, 2), ingest(kept, encoding)):
        np.testing.assert_allclose(model.predict_proba(form), expected)


def test_blanks_that_training_lacks_are_unseen():
    model = GaussianNB().fit(ingest(PATIENTS[30:]))
    rows = [NEW.iloc[0].to_dict() | {"arm": arm} for arm in (None, "unseen", "other")]
    with pytest.raises(DataError, match="only unseen"):
        model.predict(PATIENTS.assign(arm="Drug"))
    assert len(model.predict(PATIENTS[30:40].assign(arm="new"))) == 10
    blank, unseen, other = model.predict_proba(rows)[:, 1]
    assert blank == unseen != other


@BOTH_ENCODINGS
@pytest.mark.parametrize(
    ("options", "fill"),
    [
        ({"strategy": "most_frequent"}, "placebo"),
        ({"strategy": "constant", "fill_value": "drug"}, "drug"),
        ({"strategy": "constant", "fill_value": "unknown"}, "unknown"),
        ({"strategy": "constant", "fill_value": "missing"}, "missing"),
    ],
)
def test_the_imputer_fills_blanks(options, fill, encoding):
    expected = ingest(PATIENTS.fillna({"arm": fill}), "one_hot")
    imputer = SimpleImputer(**options)
    filled = imputer.fit_transform(ingest(PATIENTS, encoding)).compute()
    order = list(map(expected.feature_names.index, imputer.get_feature_names_out()))
    np.testing.assert_array_equal(filled, expected.X.compute()[:, order])
    np.testing.assert_array_equal(imputer.transform(PATIENTS), filled)


def test_new_files_are_read_like_the_ingested_ones(tmp_path):
    (tmp_path / "old.csv").write_text("kg;zip;y\n0,5;01067;0\n-1;A;1\n1,5;A;0\n")
    (tmp_path / "new.csv").write_text("kg;zip\n1,250;01067\n-1;01067\n")
    options = {"categorical": ["zip"], "na_values": [-1], "missing": "keep"}
    imputer = SimpleImputer().fit(dml.ingest(tmp_path / "old.csv", MemoryStore(), "y", **options))
    assert np.asarray(imputer.transform(tmp_path / "new.csv")).tolist() == [[1.25, 1, 0], [1, 1, 0]]


@pytest.mark.slow
@pytest.mark.parametrize("has_parties", [False, True])
def test_a_selection_combines_with_splits_searches_and_reports(tmp_path, has_parties):
    dataset = join(tmp_path, PATIENTS) if has_parties else ingest(PATIENTS)
    train, test = train_test_split(dataset.select(["arm", "age", "stage"]), random_state=0)
    assert train.parties == train.select(["arm"]).parties
    grid = {"logisticregression__C": [0.1, 1.0]}
    search = GridSearchCV(MODELS["filled"](), grid, scoring="roc_auc", cv=2, error_score="raise")
    search.fit(train.select(["arm", "age"]))
    on_store = search.predict_proba(dataset).compute()
    np.testing.assert_allclose(search.predict_proba(PATIENTS[["age", "arm"]]), on_store)
    dml.write_report(search, tmp_path / "store.html", test)
    dml.write_report(search, tmp_path / "raw.html", PATIENTS, "ill")


@pytest.mark.parametrize("columns", [[], "age", ["arm=drug"], ["ill"], ["age", "age"]])
def test_a_bad_selection_is_refused(columns):
    with pytest.raises(DataError, match=r"^select.*'age'"):
        ingest(NEW).select(columns)


@pytest.mark.slow
def test_a_store_whose_categories_are_all_unseen_is_refused(tmp_path):
    table = pd.DataFrame({"plan": ["free", "paid"] * 20, "y": [0, 1] * 20})
    shouted = table.assign(plan=table["plan"].str.upper())

    def write(name, rows):
        return dml.ingest(rows, tmp_path / name, "y", categorical=["plan"])

    model = GaussianNB().fit(write("train", table))
    with pytest.raises(DataError, match=r"only unseen.*write them as in the training data"):
        model.predict(write("shouted", shouted))
    with pytest.warns(DataWarning, match="only unseen"):
        assert len(model.predict(write("few", shouted[:3]))) == 3
    assert model.score(write("again", shouted.assign(plan=shouted["plan"].str.lower()))) == 1.0


@pytest.mark.slow
def test_a_model_that_cannot_take_the_weights_of_a_store_is_refused(tmp_path):
    X = np.arange(20.0)[:, None]
    ds = dml.write_dataset(tmp_path / "rows", X, X[:, 0] > 9, sample_weight=X[:, 0] + 1)
    model = ParallelPostFit(KNeighborsClassifier(1))
    with pytest.raises(dml.errors.IncompatibleError, match=r"takes no sample_weight.*ds\.X and"):
        model.fit(ds)
    assert model.fit(ds.X, ds.y).score(X, X[:, 0] > 9) == 1.0
