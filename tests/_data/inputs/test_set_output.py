"""Each transformer returns the container that went in, or the one that `set_output` asks for."""

from __future__ import annotations

from contextlib import nullcontext

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import scipy.sparse
import sklearn
import sklearn.cluster
import sklearn.compose
import sklearn.impute
import sklearn.preprocessing
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml import cluster, compose, decomposition, impute, preprocessing
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.errors import DataError
from dask_dml.linear_model import LinearRegression, LogisticRegression

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {"a": RNG.normal(size=40), "b": RNG.normal(size=40), "c": np.arange(40.0) % 3},
    index=pd.Index(range(100, 140), name="id"),
)
CHUNKS = (15, 15, 10)


def make_columns(library, sparse_output):
    encoder = library.preprocessing.OneHotEncoder(sparse_output=sparse_output)
    return library.compose.ColumnTransformer(
        [("scale", library.preprocessing.StandardScaler(), [0, 1]), ("encode", encoder, [2])]
    )


class Mine:
    cluster = cluster
    compose = compose
    impute = impute
    preprocessing = preprocessing


TRANSFORMERS = {
    "StandardScaler": lambda library: library.preprocessing.StandardScaler(),
    "MinMaxScaler": lambda library: library.preprocessing.MinMaxScaler(),
    "RobustScaler": lambda library: library.preprocessing.RobustScaler(),
    "SimpleImputer": lambda library: library.impute.SimpleImputer(),
    "OrdinalEncoder": lambda library: library.preprocessing.OrdinalEncoder(),
    "OneHotEncoder": lambda library: library.preprocessing.OneHotEncoder(),
    "dense ColumnTransformer": lambda library: make_columns(library, False),
    "ColumnTransformer": lambda library: make_columns(library, True),
    "KMeans": lambda library: library.cluster.KMeans(2, init=[[-1, 0, 1], [1, 0, 1]], n_init=1),
}
WITH_CODES = "OneHotEncoder", "ColumnTransformer"


def put_into(container, folder):
    """The rows in a container; `Dataset` and Parquet files are in a folder."""
    values = ROWS.to_numpy()
    if container == "dataset":
        return dml.write_dataset(folder / "rows.zarr", ROWS, np.arange(40), chunks=(15, 3))
    if container == "file":
        ROWS.reset_index(drop=True).to_parquet(folder / "rows.parquet")
        return folder / "rows.parquet"
    return {
        "numpy": lambda: values,
        "pandas": lambda: ROWS,
        "polars": lambda: pl.from_pandas(ROWS),
        "dask array": lambda: da.from_array(values, chunks=(15, 2)),
        "dask frame": lambda: dd.from_pandas(ROWS, npartitions=3),
    }[container]()


def assert_is_frame(found, X, names):
    """Check the type, names and index of a frame that was made of X."""
    assert [*found.columns] == names
    if isinstance(X, pd.DataFrame):
        pd.testing.assert_index_equal(found.index, X.index)
        assert found.columns.dtype == X.columns.dtype
    if isinstance(X, dd.DataFrame):
        assert found.divisions == X.divisions
        pd.testing.assert_index_equal(found.compute().index, ROWS.index)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("name", TRANSFORMERS)
@pytest.mark.parametrize(
    "container", ["numpy", "pandas", "polars", "dask array", "dask frame", "dataset", "file"]
)
def test_results_have_the_container_of_the_rows(name, container, tmp_path):
    if (name, container) == ("KMeans", "file"):
        pytest.skip("models take datasets, and no tables in files")
    X = put_into(container, tmp_path)
    mine = TRANSFORMERS[name](Mine)
    expected = TRANSFORMERS[name](sklearn).fit_transform(ROWS.to_numpy())
    found = mine.fit_transform(X)
    if container in ("pandas", "polars", "dask frame") and name not in WITH_CODES:
        assert type(found) is type(X)
        assert_is_frame(found, X, mine.get_feature_names_out().tolist())
    elif container in ("numpy", "pandas", "polars"):
        assert isinstance(found, CategoricalBlock if name in WITH_CODES else np.ndarray)
    else:
        assert isinstance(found, da.Array)
        assert len(found) == 40
        is_plain = container != "file" and name not in WITH_CODES
        assert (type(found) is da.Array) == is_plain
        if container in ("dask array", "dataset"):
            assert found.chunks[0] == mine.transform(X).chunks[0] == CHUNKS
        sparse = scipy.sparse.csr_matrix
        assert isinstance(found.blocks[0].compute(), sparse if name in WITH_CODES else np.ndarray)
    expected = expected.toarray() if scipy.sparse.issparse(expected) else expected
    np.testing.assert_allclose(np.asarray(found), expected, atol=1e-9)


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", TRANSFORMERS)
@pytest.mark.parametrize("container", ["numpy", "polars", "dask array", "dask frame", "dataset"])
@pytest.mark.parametrize("is_global", [False, True])
def test_frames_are_returned_if_set_output_asks(name, container, is_global, tmp_path):
    X = put_into(container, tmp_path)
    mine = TRANSFORMERS[name](Mine)
    if not is_global:
        mine.set_output(transform="pandas")
    with sklearn.config_context(transform_output="pandas") if is_global else nullcontext():
        found = mine.fit_transform(X)
    is_lazy = container not in ("numpy", "polars")
    assert isinstance(found, dd.DataFrame if is_lazy else pd.DataFrame)
    assert_is_frame(found, X, mine.get_feature_names_out().tolist())


def test_joined_columns_stay_lazy_if_set_output_asks_for_frames():
    X = dd.from_pandas(ROWS, npartitions=3)
    columns = make_columns(Mine, sparse_output=False).set_output(transform="pandas")
    found = columns.fit_transform(X)
    assert isinstance(found, dd.DataFrame)
    pd.testing.assert_frame_equal(found.compute(), columns.transform(ROWS))


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize(
    "name", ["StandardScaler", "RobustScaler", "OrdinalEncoder", "OneHotEncoder"]
)
@pytest.mark.parametrize("container", ["pandas", "dask array", "dask frame"])
def test_rows_are_transformed_back_into_their_container(name, container, tmp_path):
    X = put_into(container, tmp_path)
    mine = TRANSFORMERS[name](Mine)
    found = mine.inverse_transform(mine.fit_transform(X))
    if name != "OneHotEncoder" and container != "dask array":
        assert_is_frame(found, X, [*ROWS])
    elif container == "dask array":
        assert found.chunks == (CHUNKS, (3,))
    np.testing.assert_allclose(np.asarray(found, np.float64), ROWS)


@pytest.mark.parametrize("container", ["numpy", "pandas", "polars", "dask array", "dask frame"])
def test_components_are_transformed_back_into_their_container(container, tmp_path):
    X = put_into(container, tmp_path)
    parts = decomposition.PCA(3)
    found = parts.inverse_transform(parts.fit_transform(X))
    assert isinstance(found, type(X))
    if container not in ("numpy", "dask array"):
        assert_is_frame(found, X, [*ROWS])
    np.testing.assert_allclose(np.asarray(found), ROWS, atol=1e-9)


@pytest.mark.slow
def test_rows_of_another_width_are_not_transformed_back():
    scaler = preprocessing.StandardScaler().fit(ROWS[["a"]])
    with pytest.raises(DataError, match=r"X has 3 columns, but StandardScaler produces 1"):
        scaler.inverse_transform(da.ones((4, 3)))


@pytest.mark.slow
def test_arrays_keep_their_chunks_through_models(tmp_path):
    X = put_into("dask array", tmp_path)
    y = 2.0 * X[:, 0] + 1.0
    model = make_pipeline(preprocessing.StandardScaler(), LinearRegression()).fit(X, y)
    assert abs(y - model.predict(X)).max().compute() < 1e-9
    labels = make_pipeline(preprocessing.OneHotEncoder(), LogisticRegression()).fit(X, y > 1.0)
    for method in (labels.predict, labels.predict_proba, labels.decision_function):
        assert method(X).chunks[0] == CHUNKS
    scaled = model[0].transform(X)
    da.to_zarr(da.concatenate([X.rechunk({1: -1}), scaled], axis=1), str(tmp_path / "both.zarr"))


@pytest.mark.slow
def test_persisted_categories_stay_codes_for_models(tmp_path):
    frame = put_into("dask frame", tmp_path)
    rows = preprocessing.OneHotEncoder().fit_transform(frame).persist()
    block = rows.to_delayed()[0, 0].compute()
    assert "data" not in vars(block)  # the indicators are not written out
    stacked = scipy.sparse.vstack([block, block[:2]])  # as XGBoost and LightGBM do
    np.testing.assert_array_equal(stacked.toarray()[-2:], block.block.toarray()[:2])
    other = LogisticRegression().fit(
        preprocessing.OneHotEncoder().fit_transform(frame), frame["a"] > 0
    )
    found = LogisticRegression().fit(rows, frame["a"] > 0)
    np.testing.assert_array_equal(found.coef_, other.coef_)


def test_selected_rows_keep_their_codes(tmp_path):
    X = put_into("dask array", tmp_path)
    y = ROWS["a"].to_numpy() > 0
    rows = preprocessing.OneHotEncoder().fit_transform(X[:, 2:])
    chosen = np.random.default_rng(0).permutation(40)[:30]
    found = LogisticRegression().fit(rows[chosen], y[chosen])
    expected = LogisticRegression().fit(np.asarray(rows)[chosen], y[chosen])
    np.testing.assert_allclose(found.coef_, expected.coef_, atol=1e-6)


@pytest.mark.slow
def test_predictions_for_frames_go_with_arrays_of_known_length():
    frame = dd.from_pandas(ROWS, npartitions=3)
    frame = frame[frame["a"] > -10.0]  # Dask knows no lengths after a selection
    model = LinearRegression().fit(frame[["a", "b"]], frame["c"])
    known = ROWS["c"].to_numpy()
    found = model.predict(ROWS[["a", "b"]])
    alike = frame["c"].to_dask_array(lengths=True)
    for y in (alike, alike.rechunk(25), known):
        np.testing.assert_array_equal(y - model.predict(frame[["a", "b"]]), known - found)
        np.testing.assert_array_equal(model.predict(frame[["a", "b"]]) * y, found * known)
        np.testing.assert_array_equal(y > model.predict(frame[["a", "b"]]), known > found)
    assert isinstance(model.predict(frame[["a", "b"]]) + 1.0, dd.Series)


def test_residuals_of_lazy_rows_are_lazy():
    frame = dd.from_pandas(ROWS, npartitions=3)
    model = LinearRegression().fit(frame[["a", "b"]], frame["c"])
    y = frame["c"].to_dask_array(lengths=True)
    calls = []

    def count(part):
        calls.append(len(part))
        return part

    rows = frame[["a", "b"]].map_partitions(count, meta=frame[["a", "b"]]._meta)
    residuals = y - model.predict(rows)
    assert residuals.chunks == y.chunks
    assert not calls


@pytest.mark.parametrize("container", ["dask array", "dataset"])
def test_results_for_arrays_are_plain_dask_arrays(container, tmp_path):
    """Other libraries, such as anndata, choose what to do by the exact class."""
    X = put_into(container, tmp_path)
    steps = impute.SimpleImputer(), decomposition.PCA(2), preprocessing.OneHotEncoder()
    model = make_pipeline(*steps, LogisticRegression()).fit(X, ROWS["a"].to_numpy() > 0)
    for result in (model[:1].transform(X), model[:2].transform(X), model.predict_proba(X)):
        assert type(result) is da.Array
        assert result.chunks[0] == CHUNKS


@pytest.mark.parametrize("output", ["default", "pandas"])
def test_a_dataset_hands_its_target_and_names_through_all_steps(output, tmp_path):
    dataset = put_into("dataset", tmp_path)
    steps = impute.SimpleImputer(), preprocessing.StandardScaler(), decomposition.PCA(3)
    model = make_pipeline(*steps, LinearRegression()).set_output(transform=output).fit(dataset)
    assert model[-1].feature_names_in_.tolist() == ["pca0", "pca1", "pca2"]
    expected = LinearRegression().fit(ROWS, np.arange(40)).predict(ROWS)
    np.testing.assert_allclose(model.predict(ROWS), expected, atol=1e-4)


def test_a_scaled_frame_that_was_changed_forgets_its_lengths():
    frame = dd.from_pandas(ROWS, npartitions=3)
    scaled = preprocessing.StandardScaler().fit_transform(frame)
    assert not set(vars(scaled)) - set(vars(frame))
    kept = ROWS["c"] > 0
    chosen = scaled[scaled["c"] > -1]
    found = LinearRegression().fit(chosen, ROWS["a"][kept].to_numpy())
    np.testing.assert_allclose(found.predict(chosen).compute(), ROWS["a"][kept], atol=1e-6)


def test_features_that_are_changed_in_place_lose_the_target_of_their_dataset(tmp_path):
    scaled = preprocessing.StandardScaler().fit_transform(put_into("dataset", tmp_path))
    scaled[:] = scaled[::-1]
    with pytest.raises(ValueError, match="requires y to be passed"):
        LinearRegression().fit(scaled)


def test_persisted_features_of_a_dataset_keep_its_target_and_names(tmp_path):
    scaled = preprocessing.StandardScaler().fit_transform(put_into("dataset", tmp_path))
    persisted = scaled.persist()
    assert type(persisted) is da.Array
    model = LinearRegression().fit(persisted)
    assert model.feature_names_in_.tolist() == [*ROWS]
    np.testing.assert_allclose(model.coef_, LinearRegression().fit(scaled).coef_)
