"""Selectors agree with scikit-learn in every container, and keep the form of the features."""

from functools import partial

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from numpy.testing import assert_allclose, assert_array_equal
from sklearn import feature_selection as oracle
from sklearn.base import clone
from sklearn.linear_model import Ridge as ForeignRidge
from sklearn.pipeline import make_pipeline
from support import databases
from support.counted_partitions import CountedPartitions
from support.pipelines import measure_difference, predict

import dask_dml as dml
from dask_dml._math.matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._math.matrix.operations import as_dense
from dask_dml.compose import make_column_transformer
from dask_dml.ensemble import RandomForestClassifier
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.feature_extraction.text import TfidfVectorizer
from dask_dml.feature_selection import (
    SelectFromModel,
    SelectKBest,
    VarianceThreshold,
    chi2,
    f_classif,
    f_regression,
)
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import Lasso, LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import OneHotEncoder, StandardScaler, TableVectorizer

N = 240
CHUNKS = (100, 0, 1, 139)
RNG = np.random.default_rng(0)
Y = RNG.integers(0, 3, N)
X = RNG.poisson(0.5 + np.outer(Y, [0.0, 1.0, 0.0, 0.5, 0.2])).astype(float)
NAMES = list("abcde")
TABLE = pd.DataFrame(X, columns=NAMES).assign(
    city=np.where(RNG.random(N) < 0.7, np.array(["Oslo", "Rome", "Bern"])[Y], "Graz"),
    shop=RNG.choice(list("pqrs"), N),
)
CONTAINERS = {
    "array": lambda X: X,
    "csc": scipy.sparse.csc_matrix,
    "pandas": lambda X: pd.DataFrame(X, columns=NAMES),
    "rows": lambda X: da.from_array(X, (CHUNKS, -1)),
    "grid": lambda X: da.from_array(X, (CHUNKS, 2)),
    "csr chunks": lambda X: da.from_array(scipy.sparse.csr_matrix(X), (CHUNKS, -1), asarray=False),
    "frame": lambda X: dd.from_pandas(pd.DataFrame(X, columns=NAMES), 3),
}
SELECTORS = {
    "variance": VarianceThreshold(0.2),
    "best": SelectKBest(k=4),
    "linear": SelectFromModel(LogisticRegression()),
    "forest": SelectFromModel(RandomForestClassifier(3, max_depth=3), max_features=2),
}


def load(values):
    return np.asarray(as_dense(values.compute() if hasattr(values, "compute") else values))


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    path = tmp_path_factory.mktemp("selection") / "store"
    return dml.ingest(TABLE.assign(y=Y), path, "y", categorical=["city", "shop"])


@pytest.fixture
def never_expanded(monkeypatch):
    def refuse(block):
        assert not len(block), "categories were expanded"
        return np.empty(block.shape)

    monkeypatch.setattr(CategoricalBlock, "toarray", refuse)


@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("function", [f_classif, f_regression, chi2])
def test_scores_and_selections_are_those_of_scikit_learn(container, function):
    theirs = getattr(oracle, function.__name__)
    expected = oracle.SelectKBest(theirs, k=2).fit(X, Y)
    given = CONTAINERS[container](X)
    selector = SelectKBest(theirs, k=2).fit(given, Y)
    assert_allclose([selector.scores_, selector.pvalues_], theirs(X, Y), rtol=1e-9)
    selected = selector.transform(given)
    assert type(selected) is type(given) or container == "csc"
    assert scipy.sparse.issparse(getattr(selected, "_meta", selected)) == ("cs" in container)
    assert_array_equal(load(selected), expected.transform(X))
    assert_array_equal(load(selector.inverse_transform(selected)), X * expected.get_support())


@pytest.mark.parametrize("container", ["array", "rows", "csr chunks"])
@pytest.mark.parametrize(("offset", "dtype"), [(1e9, np.float64), (1e6, np.float32)])
def test_a_large_mean_changes_no_score(container, offset, dtype):
    shifted = CONTAINERS[container]((X + offset).astype(dtype))
    assert_allclose(f_classif(shifted, Y)[0], oracle.f_classif(X, Y)[0], rtol=1e-4)
    assert_allclose(f_regression(shifted, Y + offset)[0], oracle.f_regression(X, Y)[0], rtol=1e-4)
    selector = VarianceThreshold().fit(shifted)
    assert_allclose(selector.variances_, X.var(axis=0), rtol=1e-6)
    assert selector.transform(shifted).dtype == dtype


@pytest.mark.parametrize("container", ["rows", "csr chunks"])
def test_constant_and_missing_values(container):
    wrap = CONTAINERS[container]
    values = X.copy()
    values[:, 0] = 0.1
    with pytest.warns(UserWarning, match=r"Features \[0\] are constant"):
        assert np.isnan(f_classif(wrap(values), Y)[0][0])
    assert [each[0] for each in f_regression(wrap(values), Y)] == [0.0, 1.0]
    assert np.isnan(f_regression(wrap(values), Y, force_finite=False)[0][0])

    values[:, 1] = np.nan
    values[:120, 2] = np.nan
    expected = [0.0, np.nan, values[120:, 2].var(), *X[:, 3:].var(axis=0)]
    assert_allclose(VarianceThreshold().fit(wrap(values)).variances_, expected)
    with pytest.raises(DataError, match="contains NaN"):
        SelectKBest(k=1).fit(wrap(values), Y)


def test_a_partial_function_keeps_its_arguments():
    function = partial(oracle.f_regression, center=False)
    selector = SelectKBest(function, k=1).fit(CONTAINERS["rows"](X), Y)
    assert_allclose(selector.scores_, function(X, Y)[0])


@pytest.mark.parametrize(
    ("selector", "values", "error", "message"),
    [
        (SelectKBest(oracle.mutual_info_classif), X, IncompatibleError, "would load all rows"),
        (SelectFromModel(ForeignRidge()), X, IncompatibleError, "prefit=True"),
        (SelectKBest(chi2), -X, DataError, "must be non-negative"),
        (VarianceThreshold(), X * 0, DataError, "No feature in X meets"),
        (VarianceThreshold(), X + np.inf, DataError, "infinity in column 0"),
    ],
)
def test_what_cannot_work_is_refused(selector, values, error, message):
    with pytest.raises(error, match=message):
        selector.fit(CONTAINERS["rows"](values), Y)


@pytest.mark.parametrize("model", [Lasso(alpha=0.1), ForeignRidge()])
def test_a_prefit_model_selects_lazy_columns_without_a_fit(model):
    model = clone(model).fit(X, Y)
    selected = SelectFromModel(model, prefit=True).transform(CONTAINERS["rows"](X))
    assert_array_equal(selected.compute(), oracle.SelectFromModel(model, prefit=True).transform(X))


@pytest.mark.parametrize("selector", [VarianceThreshold(), SelectKBest(k=1)])
def test_a_fit_reads_each_partition_once(tmp_path, selector):
    source = CountedPartitions(tmp_path)
    selector.fit_transform(source.frame[["a", "b"]], source.frame["y"])
    assert set(source.take_counts()) == {1}


@pytest.mark.parametrize("name", SELECTORS)
def test_a_store_keeps_its_codes_names_and_target(store, never_expanded, tmp_path, name):
    model = make_pipeline(clone(SELECTORS[name]), LogisticRegression()).fit(store)
    mask = model[0].get_support()
    assert 0 < mask.sum() < len(mask)
    assert_array_equal(model[1].feature_names_in_, np.array(store.feature_names)[mask])
    one_hot = pd.get_dummies(TABLE, prefix_sep="=", dtype=float)[model[1].feature_names_in_]
    assert_array_equal(expand_codes(model[0].transform(TABLE)).toarray(), one_hot)

    expected = LogisticRegression().fit(one_hot, Y).predict_proba(one_hot)
    dml.save(model, tmp_path / "model")
    loaded = dml.load_model(tmp_path / "model")
    for rows in store, TABLE, TABLE.iloc[:, ::-1], dd.from_pandas(TABLE, 2):
        assert_allclose(load(loaded.predict_proba(rows)), expected, atol=1e-3)
    found = databases.run_onnx(loaded, TABLE, tmp_path)
    assert measure_difference(found, predict(model, TABLE)) < 1e-6
    with databases.open_sqlite(TABLE) as run:
        found = databases.split_result(run(databases.write_query(loaded, tmp_path, "sqlite")))
    assert measure_difference(found, predict(model, TABLE)) < 1e-6


@pytest.mark.parametrize("encoder", [TableVectorizer(), OneHotEncoder()])
@pytest.mark.parametrize("is_lazy", [False, True])
def test_encoded_tables_keep_their_codes(never_expanded, encoder, is_lazy):
    table = TABLE[["city", "shop"]]
    given = dd.from_pandas(table, 3) if is_lazy else table
    steps = clone(encoder), VarianceThreshold(), SelectKBest(chi2, k=3), LogisticRegression()
    model = make_pipeline(*steps).fit(given, Y)
    assert all(name.startswith("city") for name in model[:-1].get_feature_names_out())
    assert model.score(given, Y) == model.score(table, Y) > 0.7


def test_words_stay_sparse():
    texts = dd.from_pandas(TABLE["city"] + " shop" + TABLE["shop"], 3)
    steps = make_pipeline(TfidfVectorizer(), SelectKBest(chi2, k=3))
    selected = steps.fit_transform(texts, Y)
    assert scipy.sparse.issparse(selected._meta)
    assert scipy.sparse.issparse(selected.compute())
    assert steps.get_feature_names_out().tolist() == ["bern", "oslo", "rome"]


def test_a_selector_follows_and_precedes_scalers_on_a_store(store):
    steps = SimpleImputer(), StandardScaler(), SelectKBest(k=4), StandardScaler(), Ridge()
    model = make_pipeline(*steps).fit(store)
    assert_allclose(model.predict(store).compute(), model.predict(TABLE), atol=1e-5)


def test_a_search_chooses_k(store):
    model = make_pipeline(SelectKBest(), LogisticRegression())
    search = GridSearchCV(model, {"selectkbest__k": [1, 5]}, cv=2, error_score="raise").fit(store)
    assert search.best_params_ == {"selectkbest__k": 5}


def test_selectors_are_branches_of_a_column_transformer():
    frame = dd.from_pandas(TABLE.assign(y=Y), 3)
    cities = make_pipeline(OneHotEncoder(), SelectKBest(chi2, k=2))
    columns = make_column_transformer((SelectKBest(k=2), NAMES), (cities, ["city", "shop"]))
    lazy = clone(columns).fit_transform(frame, frame["y"])
    assert_array_equal(load(lazy), load(columns.fit_transform(TABLE, Y)))


def test_a_branch_finds_the_target_of_a_store(store):
    columns = make_column_transformer((SelectKBest(k=2), NAMES)).fit(store)
    assert columns.get_feature_names_out().tolist() == ["selectkbest__b", "selectkbest__d"]


def test_names_reach_the_next_step_if_only_numbers_remain():
    table = TABLE[["shop"]].assign(amount=Y + RNG.normal(size=N))
    model = make_pipeline(TableVectorizer(), SelectKBest(k=1), StandardScaler()).fit(table, Y)
    assert model[-1].feature_names_in_.tolist() == ["amount"]
    assert_allclose(load(model.transform(dd.from_pandas(table, 2))), model.transform(table))


def test_sliced_one_hot_rows_stay_sparse():
    encoded = OneHotEncoder().fit_transform(dd.from_pandas(TABLE[["city"]], 3))
    selected = SelectKBest(chi2, k=2).fit_transform(encoded.blocks[:2], Y[:160])
    assert scipy.sparse.issparse(selected.compute())


@pytest.mark.parametrize("form", ["codes", "sparse"])
@pytest.mark.parametrize("selector", [*SELECTORS.values(), SelectKBest(f_regression, k=3)])
@pytest.mark.filterwarnings("ignore:.*(bins|histograms)")
def test_parties_select_like_the_pooled_rows(tmp_path, never_expanded, form, selector):
    for party, rows in {"north": slice(100), "south": slice(100, N)}.items():
        if form == "codes":
            table = TABLE.assign(y=Y)[rows]
            dml.ingest(table, tmp_path / party, "y", categorical=["city", "shop"])
        else:
            dml.write_dataset(tmp_path / party, scipy.sparse.csr_array(X[rows]), Y[rows])
    stores = [tmp_path / "north", tmp_path / "south"]
    model = make_pipeline(selector, LogisticRegression())
    pooled = clone(model).fit(dml.open_dataset(stores, join="rows"))
    owned = clone(model).fit(dml.open_dataset(stores, join="rows", owners=["north", "south"]))
    assert_array_equal(owned[0].get_support(), pooled[0].get_support())
    assert_allclose(owned[1].coef_, pooled[1].coef_, atol=1e-3)


def test_the_sums_of_a_rare_class_do_not_leave_a_party(tmp_path):
    for party in "north", "south":
        dml.write_dataset(tmp_path / party, X, np.arange(N) == 0)
    stores = [tmp_path / "north", tmp_path / "south"]
    with pytest.raises(IncompatibleError, match="fewer than 3 rows"):
        f_classif(dml.open_dataset(stores, join="rows", owners=["north", "south"]))


def test_set_output_gives_a_lazy_frame():
    selector = SelectKBest(k=2).set_output(transform="pandas")
    frame = selector.fit_transform(CONTAINERS["rows"](X), Y)
    assert frame.compute().columns.tolist() == ["x1", "x3"]


def test_a_score_function_is_saved_by_name_or_given_again(tmp_path):
    dml.save(SelectKBest(oracle.chi2, k=2).fit(X, Y), tmp_path / "known")
    assert dml.load_model(tmp_path / "known").score_func is chi2

    selector = SelectKBest(oracle.r_regression, k=2).fit(X, Y)
    dml.save(selector, tmp_path / "other")
    assert_array_equal(dml.load_model(tmp_path / "other").transform(X), selector.transform(X))
    given_again = dml.load_model(tmp_path / "other", score_func=oracle.r_regression)
    assert_array_equal(given_again.fit(X, Y).scores_, selector.scores_)
