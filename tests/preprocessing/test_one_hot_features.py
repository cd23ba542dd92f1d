"""Imputers and scalers work on the numbers, and hand category codes on as they are."""

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.impute
import sklearn.preprocessing
from scipy.sparse import csr_array
from sklearn.base import clone
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml._data.collections.conversion import lazy_arrays
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.compose import make_column_transformer
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.preprocessing import (
    MinMaxScaler,
    OneHotEncoder,
    PolynomialFeatures,
    QuantileTransformer,
    RobustScaler,
    StandardScaler,
    TableVectorizer,
)

pytestmark = pytest.mark.filterwarnings("ignore:.*needs counts in bins")
NUMBERS = ["age", "visits"]
ENCODED = ["town", "arm"]
# Each of these would change a one-hot feature if it treated that as a number.
STEPS = {
    "mean": SimpleImputer(add_indicator=True),
    "median": SimpleImputer(strategy="median"),
    "standard": StandardScaler(copy=False),
    "min-max": MinMaxScaler((2, 3), clip=True),
    "robust": RobustScaler(unit_variance=True),
    "quantile": QuantileTransformer(n_quantiles=20, output_distribution="normal"),
}
ALL_STEPS = pytest.mark.parametrize("step", STEPS.values(), ids=STEPS)


def make_table(n_rows=120):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "town": rng.choice(list("abcde"), n_rows, p=[0.6, 0.1, 0.1, 0.1, 0.1]),
            "age": rng.normal(50, 10, n_rows),
            "arm": rng.choice(["drug", "placebo"], n_rows),
            "visits": rng.poisson(3, n_rows).astype(float),
        }
    )
    table["cost"] = table["age"] / 10 + 3 * (table["town"] == "b") + rng.normal(size=n_rows)
    table.loc[::7, "age"] = np.nan
    return table


TABLE = make_table()
ONE_HOT = pd.get_dummies(TABLE[ENCODED], prefix_sep="=", dtype=float)
FEATURES = TABLE[NUMBERS].join(ONE_HOT)


def ingest(table=TABLE, store=None):
    store = MemoryStore() if store is None else store
    return dml.ingest(table, store, "cost", categorical=ENCODED, missing="keep", dtype="float64")


DATASET = ingest()


def join(folder):
    stores = [folder / "a.zarr", folder / "b.zarr"]
    ingest(TABLE[:60], stores[0])
    ingest(TABLE[60:], stores[1])
    return dml.open_dataset(stores, join="rows", owners=["a", "b"])


def fit_oracle(step):
    module = sklearn.impute if isinstance(step, SimpleImputer) else sklearn.preprocessing
    return getattr(module, type(step).__name__)(**step.get_params()).fit(TABLE[NUMBERS].copy())


def expect(step):
    return np.hstack([fit_oracle(step).transform(TABLE[NUMBERS].copy()), ONE_HOT])


def get_first_block(X):
    return lazy_arrays(X=X)["X"].to_delayed()[0, 0].compute()


@ALL_STEPS
def test_all_containers_get_scikit_learns_numbers_and_their_own_one_hot_features(step, tmp_path):
    dml.save(clone(step).fit(DATASET), tmp_path / "step.zarr")
    fitted = dml.load_model(tmp_path / "step.zarr")
    expected = expect(step)
    names = [*fit_oracle(step).get_feature_names_out(), *ONE_HOT]
    assert fitted.get_feature_names_out().tolist() == names

    for lazy in (DATASET, ingest(TABLE.iloc[:, ::-1]), dd.from_pandas(TABLE, 2)):
        result = fitted.transform(lazy)
        assert get_first_block(result).sizes == (5, 2)
        np.testing.assert_allclose(np.asarray(result), expected, atol=1e-12)
    assert fitted.transform(TABLE).sizes == (5, 2)
    for named in (TABLE, FEATURES, dd.from_pandas(FEATURES, 2)):
        np.testing.assert_allclose(np.asarray(fitted.transform(named)), expected, atol=1e-12)
    values = FEATURES.to_numpy()
    for unnamed in (values, csr_array(values), da.from_array(values, (50, 4))):
        with pytest.warns(UserWarning, match="does not have valid feature names"):
            result = fitted.transform(unnamed)
        np.testing.assert_allclose(as_dense(result), expected, atol=1e-12)

    fitted.set_output(transform="pandas")
    for frame in (fitted.transform(TABLE), fitted.transform(DATASET).compute()):
        pd.testing.assert_frame_equal(frame, pd.DataFrame(expected, columns=names))


@pytest.mark.parametrize("name", ["mean", "standard", "min-max"])
def test_inverse_transform_restores_the_numbers(name):
    step = clone(STEPS[name]).fit(DATASET)
    for X in (DATASET, TABLE, FEATURES):
        np.testing.assert_allclose(np.asarray(step.inverse_transform(step.transform(X))), FEATURES)


def test_one_hot_features_have_neutral_attributes():
    scaler = StandardScaler().fit(DATASET)
    assert scaler.feature_names_in_.tolist() == list(FEATURES)
    np.testing.assert_allclose((FEATURES - scaler.mean_) / scaler.scale_, expect(StandardScaler()))
    scaler = MinMaxScaler((2, 3)).fit(DATASET)
    np.testing.assert_allclose(FEATURES * scaler.scale_ + scaler.min_, expect(scaler))


def test_other_features_are_refused():
    scaler = StandardScaler().fit(TableVectorizer().fit_transform(TABLE))
    with pytest.raises(ValueError, match="feature names should match"):
        scaler.transform(FEATURES)
    with (
        pytest.warns(UserWarning, match="names"),
        pytest.raises(ValueError, match="has 3 features"),
    ):
        scaler.transform(np.ones((2, 3)))


def test_a_scaler_that_was_fitted_on_dense_features_still_scales_them_all():
    scaler = StandardScaler().fit(FEATURES)
    expected = (FEATURES - FEATURES.mean()) / FEATURES.std(ddof=0)
    np.testing.assert_allclose(scaler.transform(DATASET).compute(), expected)


@pytest.mark.parametrize("has_parties", [False, True])
def test_codes_pass_through_a_pipeline_to_the_model_and_its_exports(has_parties, tmp_path):
    dataset = join(tmp_path) if has_parties else DATASET
    steps = SimpleImputer(add_indicator=True), MinMaxScaler((2, 3), clip=True)
    model = make_pipeline(*steps, Ridge()).fit(dataset)
    assert isinstance(get_first_block(model[:-1].transform(dataset)), CategoricalBlock)

    imputed = fit_oracle(steps[0]).transform(TABLE[NUMBERS])
    numbers = sklearn.preprocessing.minmax_scale(imputed, (2, 3))
    expected = Ridge().fit(np.hstack([numbers, ONE_HOT]), TABLE["cost"])
    np.testing.assert_allclose(model[-1].coef_, expected.coef_, atol=1e-6)
    np.testing.assert_allclose(model.predict(TABLE), model.predict(dataset).compute())
    dml.export(model, tmp_path / "model.onnx", check=TABLE)
    dml.export(model, tmp_path / "model.sql", dialect="sqlite", table="t", check=TABLE)


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(
    "encoder",
    [
        TableVectorizer(),
        make_column_transformer((OneHotEncoder(), ENCODED), remainder="passthrough"),
        make_column_transformer((OneHotEncoder(), ENCODED)),
    ],
    ids=["vectorizer", "columns", "no numbers"],
)
def test_the_codes_of_an_encoder_pass_through(encoder, is_lazy):
    table = TABLE.drop(columns="cost")
    X = dd.from_pandas(table, 2) if is_lazy else table
    pipeline = make_pipeline(clone(encoder), SimpleImputer(add_indicator=True), StandardScaler())
    lazy_or_local = pipeline.fit_transform(X)
    encoded = pipeline[0].transform(table)
    result = pipeline.transform(table)
    np.testing.assert_array_equal(result.codes, encoded.codes)
    np.testing.assert_allclose(result.numbers.std(axis=0), 1.0, rtol=1e-5)
    np.testing.assert_array_equal(np.asarray(lazy_or_local), result)
    assert list(result.columns) == pipeline.get_feature_names_out().tolist()


def test_arrays_keep_their_codes_when_persisted_or_split():
    imputed = SimpleImputer().fit_transform(DATASET)
    for X in (DATASET.X, imputed.persist(), imputed[:50], train_test_split(imputed)[0]):
        assert get_first_block(StandardScaler().fit_transform(X)).sizes == (5, 2)
    assert Ridge().fit(imputed.persist()).feature_names_in_.tolist() == list(FEATURES)


@pytest.mark.parametrize("has_parties", [False, True])
def test_a_step_gets_dense_rows_only_if_they_fit(has_parties, tmp_path, monkeypatch):
    dataset = join(tmp_path) if has_parties else DATASET
    pipeline = make_pipeline(SimpleImputer(), PolynomialFeatures(1, include_bias=False))
    np.testing.assert_allclose(pipeline.fit_transform(dataset).compute(), expect(SimpleImputer()))
    monkeypatch.setattr(MemoryBudget, "copyable_bytes", 30_000)
    pipeline.fit(dataset).set_params(polynomialfeatures__degree=2)
    with pytest.raises(IncompatibleError, match="PolynomialFeatures needs dense rows, but gets 9"):
        pipeline.fit(dataset)


def test_an_empty_column_is_dropped():
    dataset = ingest(TABLE.assign(age=TABLE["age"].where(TABLE.index >= 60)))[np.arange(60)]
    imputer = SimpleImputer().fit(dataset)
    with pytest.warns(UserWarning, match="Skipping features"):
        result = imputer.transform(TABLE)
    assert list(result.columns) == ["visits", *ONE_HOT]
    np.testing.assert_array_equal(result, FEATURES.drop(columns="age"))


def test_partial_fit_agrees_with_fit():
    columns = make_column_transformer((OneHotEncoder(), ENCODED), ("passthrough", NUMBERS))
    encoded = columns.fit_transform(TABLE)
    scaler = StandardScaler().partial_fit(encoded[:50]).partial_fit(encoded[50:])
    np.testing.assert_allclose(scaler.transform(encoded), expect(scaler))


def test_a_later_step_can_choose_columns_by_name():
    columns = make_column_transformer((StandardScaler(), ["age"]), ("passthrough", ["town=b"]))
    pipeline = make_pipeline(SimpleImputer(), columns)
    lazy = pipeline.fit_transform(DATASET)
    np.testing.assert_allclose(pipeline.transform(TABLE), lazy.compute())


def test_a_joint_search_scales_each_fold_as_separate_fits_do():
    dataset = ingest(TABLE.fillna({"age": 50.0}))
    pipeline = make_pipeline(StandardScaler(), Ridge())
    alphas = [1.0, 30.0]
    search = GridSearchCV(pipeline, {"ridge__alpha": alphas}, cv=KFold(2)).fit(dataset, dataset.y)
    train, test = dataset[np.arange(60, 120)], dataset[np.arange(60)]
    expected = [
        pipeline.set_params(ridge__alpha=alpha).fit(train).score(test, test.y) for alpha in alphas
    ]
    np.testing.assert_allclose(search.cv_results_["split0_test_score"], expected, rtol=1e-6)
