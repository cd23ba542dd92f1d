"""`ColumnTransformer` reads dask data once for all branches, and gives scikit-learn's results."""

from __future__ import annotations

from types import SimpleNamespace

import dask.array as da
import numpy as np
import pytest
import sklearn.compose
import sklearn.impute
import sklearn.linear_model
import sklearn.preprocessing
from sklearn.pipeline import make_pipeline
from support.tables import count_reads, make_visits

import dask_dml as dml
from dask_dml import compose, impute, preprocessing
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.feature_extraction.text import CountVectorizer
from dask_dml.linear_model import LinearRegression, LogisticRegression
from dask_dml.model_selection import GridSearchCV

VISITS = make_visits()
Y = (VISITS["amount"] * (VISITS["country"] == "NL") > 10).astype(int)
MINE = SimpleNamespace(**{**vars(preprocessing), **vars(impute), **vars(compose)})
THEIRS = SimpleNamespace(
    **{**vars(sklearn.preprocessing), **vars(sklearn.impute), **vars(sklearn.compose)}
)
N_LATER_STEPS = 3  # in the pipelines of `make_columns`; each reads the data for itself


def make_columns(library, **arguments):
    """Three branches: categories, numbers, and categories that become numbers."""
    ordinal = library.OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1)
    return library.make_column_transformer(
        (library.OneHotEncoder(handle_unknown="ignore"), ["country", "items"]),
        (
            make_pipeline(library.SimpleImputer(), library.StandardScaler()),
            library.make_column_selector(dtype_include="float"),
        ),
        (
            make_pipeline(
                library.SimpleImputer(strategy="most_frequent"), ordinal, library.MinMaxScaler()
            ),
            ["country", "shop"],
        ),
        **arguments,
    )


def as_array(values):
    return values.toarray() if hasattr(values, "toarray") else np.asarray(values)


@pytest.mark.slow
def test_the_first_steps_of_three_branches_share_one_read():
    frame, reads = count_reads(VISITS)
    mine = make_columns(MINE)
    theirs = make_columns(THEIRS)
    found = mine.fit_transform(frame)
    assert sorted(reads) == sorted([0, 1, 2, 3] * (1 + N_LATER_STEPS))
    expected = as_array(theirs.fit_transform(VISITS))
    names = theirs.get_feature_names_out().tolist()
    order = [names.index(name) for name in mine.get_feature_names_out()]
    assert sorted(order) == list(range(len(names)))
    found = found.compute().toarray()
    np.testing.assert_allclose(found, expected[:, order], atol=1e-9)
    np.testing.assert_allclose(mine.transform(VISITS), expected[:, order], atol=1e-9)
    for name, columns in theirs.output_indices_.items():
        np.testing.assert_allclose(
            found[:, mine.output_indices_[name]], expected[:, columns], atol=1e-9
        )


@pytest.mark.slow
def test_a_model_computes_with_codes_and_reads_the_data_once_more():
    frame, reads = count_reads(VISITS.assign(y=Y))
    model = make_pipeline(make_columns(MINE), LogisticRegression()).fit(frame, frame["y"])
    assert sorted(reads) == sorted([0, 1, 2, 3] * (2 + N_LATER_STEPS))
    lazy = model[0].transform(frame).to_delayed()[0, 0]
    assert isinstance(lazy.compute().block, CategoricalBlock)
    assert isinstance(model[0].transform(VISITS), CategoricalBlock)
    theirs = sklearn.linear_model.LogisticRegression(tol=1e-10, max_iter=1000)
    expected = make_pipeline(make_columns(THEIRS), theirs).fit(VISITS, Y).predict_proba(VISITS)
    np.testing.assert_allclose(model.predict_proba(VISITS), expected, atol=1e-4)
    np.testing.assert_allclose(model.predict_proba(frame), expected, atol=1e-4)


@pytest.mark.slow
def test_a_saved_model_takes_raw_rows_in_any_order(tmp_path):
    frame, _ = count_reads(VISITS.assign(y=Y))
    model = make_pipeline(make_columns(MINE), LogisticRegression()).fit(frame, frame["y"])
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    expected = model.predict_proba(VISITS)
    np.testing.assert_array_equal(loaded.predict_proba(VISITS[VISITS.columns[::-1]]), expected)
    other, _ = count_reads(VISITS[VISITS.columns[::-1]])
    np.testing.assert_array_equal(loaded.predict_proba(other), expected)
    np.testing.assert_allclose(loaded.predict_proba(VISITS.iloc[0].to_dict()), expected[:1])
    again = loaded.fit(frame, frame["y"])
    np.testing.assert_allclose(again.predict_proba(VISITS), expected, atol=1e-7)


@pytest.mark.slow
def test_searches_take_dask_frames():
    frame, _ = count_reads(VISITS.assign(y=Y))
    model = make_pipeline(make_columns(MINE), LogisticRegression())
    grid = {"columntransformer__onehotencoder__min_frequency": [None, 700]}
    search = GridSearchCV(model, grid, cv=2, error_score="raise").fit(frame, frame["y"])
    assert search.best_score_ > 0.85


def test_a_step_after_it_learns_from_its_output():
    frame, reads = count_reads(VISITS[["weight", "amount", "items"]])
    columns = compose.make_column_transformer(
        (impute.SimpleImputer(), ["weight"]), remainder="passthrough"
    )
    found = make_pipeline(columns, preprocessing.StandardScaler()).fit_transform(frame).compute()
    assert len(reads) == 12  # for each of the two to learn, and to compute
    np.testing.assert_allclose(found.mean(axis=0), 0.0, atol=1e-9)
    np.testing.assert_allclose(found.std(axis=0, ddof=0), 1.0)


@pytest.mark.slow
def test_a_loaded_transformer_can_be_fitted_again(tmp_path):
    frame, _ = count_reads(VISITS.drop(columns="country"))
    columns = compose.make_column_transformer(
        ("passthrough", ["items"]), remainder=preprocessing.MinMaxScaler()
    )
    expected = columns.fit_transform(frame).compute()
    dml.save(columns, tmp_path / "columns.zarr")
    loaded = dml.load_model(tmp_path / "columns.zarr")
    np.testing.assert_array_equal(loaded.transform(frame).compute(), expected)
    np.testing.assert_array_equal(loaded.fit_transform(frame).compute(), expected)


@pytest.mark.slow
def test_weights_scale_the_features():
    frame, _ = count_reads(VISITS)
    weights = {"onehotencoder": 2.0, "pipeline-1": 0.5}
    mine, theirs = (
        make_columns(library).set_params(transformer_weights=weights) for library in (MINE, THEIRS)
    )
    expected = as_array(theirs.fit_transform(VISITS))
    np.testing.assert_allclose(mine.fit_transform(frame).compute(), expected, atol=1e-9)
    np.testing.assert_allclose(mine.transform(VISITS), expected, atol=1e-9)


def test_arrays_have_columns_by_number():
    array = da.from_array(VISITS[["amount", "items"]].to_numpy(), chunks=(800, 1))
    columns = compose.make_column_transformer(
        (preprocessing.StandardScaler(), [0]), (preprocessing.OneHotEncoder(), [1])
    )
    assert columns.fit_transform(array).compute().shape == (len(VISITS), 6)


def test_only_used_columns_are_needed():
    frame, _ = count_reads(VISITS)
    columns = compose.make_column_transformer((preprocessing.StandardScaler(), ["amount"]))
    columns.fit(frame)
    assert columns.n_features_in_ == 5
    assert columns.transform(frame[["amount"]]).compute().shape == (len(VISITS), 1)
    with pytest.raises(DataError, match="X lacks 'amount'"):
        columns.transform(frame[["items"]])


def test_transformers_that_would_need_all_data_are_refused():
    frame, reads = count_reads(VISITS)
    columns = compose.make_column_transformer((sklearn.preprocessing.StandardScaler(), ["amount"]))
    with pytest.raises(IncompatibleError, match=r"StandardScaler, in the branch 'standardscaler'"):
        columns.fit(frame)
    with pytest.raises(IncompatibleError, match="StandardScaler"):
        compose.make_column_transformer((make_pipeline(columns), ["amount"])).fit(frame)
    text = compose.make_column_transformer((preprocessing.StandardScaler(), ["country"]))
    with pytest.raises(DataError, match=r"'country' \(text\)"):
        text.fit(frame)
    assert not reads
    assert columns.fit_transform(VISITS).shape == (len(VISITS), 1)


def test_selectors_know_the_types_of_dask_frames():
    frame, reads = count_reads(VISITS)
    assert compose.make_column_selector(dtype_include="int")(frame) == ["items", "shop"]
    assert not reads


@pytest.mark.parametrize(
    "step",
    [
        compose.ColumnTransformer([("scale", preprocessing.StandardScaler(), [0, 1])]),
        preprocessing.StandardScaler().set_output(transform="pandas"),
        preprocessing.SplineTransformer(sparse_output=True),
        preprocessing.TableVectorizer(),
    ],
    ids=["columns", "pandas", "sparse splines", "vectorizer"],
)
def test_columns_of_an_array_whose_order_varies_stay_paired(step):
    features = np.random.default_rng(0).normal(size=(2000, 2))
    target = features @ [2.0, 1.0]
    table = da.from_array(np.column_stack([features, target]), chunks=(500, 3))
    varying = table.map_blocks(lambda rows: np.random.default_rng().permutation(rows), dtype=float)
    model = make_pipeline(step, LinearRegression()).fit(varying[:, :2], varying[:, 2])
    assert model.score(features, target) > 0.999


@pytest.mark.filterwarnings("ignore::dask_dml.errors.DataWarning")
def test_a_store_is_treated_like_its_table(tmp_path):
    words = np.array(["very good", "rather bad", "quite good"])[Y + VISITS["items"] % 2]
    table = VISITS.assign(review=words + " visit " + VISITS.index.astype(str), target=Y)
    dml.ingest(table, tmp_path / "visits.zarr", target="target", categorical=["country"])
    dataset = dml.open_dataset(tmp_path / "visits.zarr")
    assert dataset.unencoded_columns

    def make_model():
        columns = compose.make_column_transformer(
            (preprocessing.OneHotEncoder(), ["country"]),
            (make_pipeline(impute.SimpleImputer(), preprocessing.StandardScaler()), ["weight"]),
            (CountVectorizer(min_df=5), "review"),
        )
        return make_pipeline(columns, LogisticRegression(tol=1e-14))

    of_table = make_model().fit(table.drop(columns="target"), Y)
    of_store = make_model().fit(dataset)
    dml.save(of_store, tmp_path / "model.zarr")
    expected = of_table.predict_proba(table)
    for model in (of_table, of_store, dml.load_model(tmp_path / "model.zarr")):
        for rows in (table, dataset, tmp_path / "visits.zarr"):
            np.testing.assert_allclose(np.asarray(model.predict_proba(rows)), expected, atol=1e-5)
    for rows in (dataset, tmp_path / "visits.zarr"):
        assert dml.metrics.evaluate(of_store, rows)["accuracy"] == of_table.score(table, Y)
