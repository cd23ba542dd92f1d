"""Components agree with scikit-learn's exact solvers, for every kind of rows."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn.decomposition
from sklearn.pipeline import make_pipeline
from support.bits import same_bits

import dask_dml as dml
from dask_dml._engine.loop import RoundEnded
from dask_dml.decomposition import PCA, IncrementalPCA, TruncatedSVD
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing import OneHotEncoder, StandardScaler

ATTRIBUTES = (
    "components_", "explained_variance_", "explained_variance_ratio_", "singular_values_", "mean_",
    "noise_variance_",
)  # fmt: skip


def assert_like(found, expected, atol=1e-9):
    """Compare fitted attributes, each relative to its largest value."""
    for name in ATTRIBUTES:
        if hasattr(expected, name):
            values = np.asarray(getattr(expected, name))
            largest = np.abs(values).max(initial=0.0) or 1.0
            np.testing.assert_allclose(
                np.asarray(getattr(found, name)) / largest,
                values / largest,
                atol=atol,
                err_msg=name,
            )


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    return rng.normal(size=(2_000, 12)) @ rng.normal(size=(12, 12)) + 100 * rng.normal(size=12)


@pytest.fixture(scope="module")
def wide():
    """Few rows of many columns, which vary in eight directions above noise."""
    rng = np.random.default_rng(1)
    scores = rng.normal(size=(150, 8)) * np.logspace(2, 1, 8)
    return scores @ rng.normal(size=(8, 2_100)) + rng.normal(size=(150, 2_100)) + 5.0


@pytest.mark.parametrize("n_components", [None, 0, 4, 0.9, "mle"])
def test_components_are_those_of_an_exact_decomposition(rows, n_components):
    expected = sklearn.decomposition.PCA(n_components, svd_solver="full").fit(rows)
    found = PCA(n_components).fit(da.from_array(rows, chunks=(300, 5)))
    assert_like(found, expected)
    assert (found.n_components_, found.n_samples_) == (expected.n_components_, len(rows))
    assert found.n_passes_ == 1.0


def test_columns_far_from_zero_lose_no_digits(rows):
    expected = PCA(4).fit(rows).components_
    np.testing.assert_allclose(PCA(4).fit(rows + 1e6).components_, expected, atol=1e-8)


@pytest.mark.parametrize("kind", ["PCA", "TruncatedSVD"])
def test_small_singular_values_keep_their_digits(rows, kind):
    """Their squares are below the rounding errors of the largest one's."""
    graded = (rows - rows.mean(axis=0)) * np.logspace(0, -10, 12)
    exact = np.linalg.svd(graded, compute_uv=False)[:11]
    found = getattr(dml.decomposition, kind)(11).fit(graded)
    np.testing.assert_allclose(found.singular_values_, exact, rtol=1e-5)
    assert found.n_passes_ == 2.0


def test_singular_vectors_are_those_of_rows_that_are_not_centered(rows):
    expected = sklearn.decomposition.TruncatedSVD(4, algorithm="arpack").fit(rows)
    assert_like(TruncatedSVD(4).fit(da.from_array(rows, chunks=(300, 12))), expected)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("chunks", [(150, 2_100), (40, 800)])
def test_wide_rows_need_a_few_passes_and_no_matrix_of_all_columns(wide, chunks):
    X = da.from_array(wide, chunks=chunks)
    found = PCA(5).fit(X)
    assert_like(found, sklearn.decomposition.PCA(5, svd_solver="full").fit(wide))
    assert found.n_passes_ < 6
    expected = sklearn.decomposition.TruncatedSVD(5, algorithm="arpack").fit(wide)
    assert_like(TruncatedSVD(5).fit(X), expected)


@pytest.mark.slow
def test_wide_rows_have_all_components_if_they_are_few(wide):
    found = PCA(0.99).fit(wide)
    assert_like(found, sklearn.decomposition.PCA(0.99, svd_solver="full").fit(wide))
    assert PCA().fit(wide).n_components_ == 150


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_columns", [40, 2_100])
def test_sparse_rows_are_decomposed_like_dense_ones(n_columns):
    rng = np.random.default_rng(2)
    X = scipy.sparse.random_array((300, n_columns), density=0.05, rng=rng, format="csr")
    X[:, :5] *= 20.0
    for model in (PCA(3), TruncatedSVD(3)):
        expected = type(model)(3).fit(X.toarray())
        assert_like(model.fit(X), expected)
        np.testing.assert_allclose(model.transform(X), expected.transform(X.toarray()), atol=1e-9)


def test_all_kinds_of_rows_have_the_same_components(rows, tmp_path):
    expected = PCA(3).fit(rows)
    frame = pd.DataFrame(rows, columns=[*"abcdefghijkl"])
    kinds = {
        "frame": frame,
        "dask frame": dd.from_pandas(frame, npartitions=4),
        "dataset": dml.write_dataset(tmp_path / "rows.zarr", rows, np.zeros(len(rows))),
        "empty block": da.concatenate([da.from_array(rows[:0]), da.from_array(rows)]),
    }
    for name, X in kinds.items():
        found = PCA(3).fit(X)
        assert_like(found, expected)
        np.testing.assert_allclose(found.transform(X), expected.transform(rows), err_msg=name)


def test_categories_have_the_components_of_their_one_hot_encoding():
    rng = np.random.default_rng(3)
    frame = pd.DataFrame({"a": rng.choice([*"xyz"], 500), "b": rng.choice([*"uvw"], 500)})
    lazy = dd.from_pandas(frame, npartitions=3)
    model = make_pipeline(OneHotEncoder(), PCA(2)).fit(lazy)
    indicators = pd.get_dummies(frame).to_numpy(np.float64)
    assert_like(model[-1], sklearn.decomposition.PCA(2, svd_solver="full").fit(indicators))


@pytest.mark.parametrize("whiten", [False, True])
def test_a_fitted_model_does_what_scikit_learns_does(rows, whiten, tmp_path):
    expected = sklearn.decomposition.PCA(4, whiten=whiten, svd_solver="full").fit(rows)
    PCA(4, whiten=whiten).fit(rows).save(tmp_path / "model.zarr")
    found = dml.load_model(tmp_path / "model.zarr")
    lazy = da.from_array(rows, chunks=(600, 12))
    transformed = found.transform(lazy)
    assert transformed.chunks == ((600, 600, 600, 200), (4,))
    np.testing.assert_allclose(transformed, expected.transform(rows), atol=1e-9)
    back = expected.inverse_transform(expected.transform(rows))
    np.testing.assert_allclose(found.inverse_transform(transformed), back, rtol=1e-9)
    np.testing.assert_allclose(found.get_covariance(), expected.get_covariance(), rtol=1e-9)
    np.testing.assert_allclose(found.get_precision(), expected.get_precision(), atol=1e-6)
    np.testing.assert_allclose(found.score_samples(lazy), expected.score_samples(rows), rtol=1e-7)
    assert found.score(lazy) == pytest.approx(expected.score(rows))
    assert found.get_feature_names_out().tolist() == ["pca0", "pca1", "pca2", "pca3"]


def test_partial_fit_agrees_with_scikit_learn(rows):
    found = IncrementalPCA(12)
    expected = sklearn.decomposition.IncrementalPCA(12)
    for part in np.split(rows, 4):
        found.partial_fit(part)
        expected.partial_fit(part)
    assert_like(found, expected)
    assert_like(found, PCA().fit(rows))
    np.testing.assert_allclose(found.var_, rows.var(axis=0))
    few = IncrementalPCA(3)
    expected = sklearn.decomposition.IncrementalPCA(3)
    for part in np.split(rows, 4):
        few.partial_fit(part)
        expected.partial_fit(part)
    np.testing.assert_allclose(few.components_, expected.components_, atol=1e-9)
    assert few.n_samples_seen_ == 2_000
    assert_like(few.fit(rows), PCA(3).fit(rows))


def test_weights_of_a_dataset_count_like_repeated_rows(rows, tmp_path):
    weight = np.random.default_rng(4).integers(0, 3, len(rows))
    X = dml.write_dataset(tmp_path / "rows.zarr", rows, np.zeros(len(rows)), sample_weight=weight)
    repeated = np.repeat(rows, weight, axis=0)
    np.testing.assert_allclose(PCA(3).fit(X).components_, PCA(3).fit(repeated).components_)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("last", range(3))
def test_an_interrupted_fit_resumes_to_an_identical_result(wide, last, tmp_path):
    def interrupt(event):
        if isinstance(event, RoundEnded) and event.round == last:
            raise InterruptedError

    expected = PCA(3).fit(wide)
    with pytest.raises(InterruptedError):
        PCA(3, callbacks=[interrupt], checkpoint=tmp_path / "fit").fit(wide)
    found = PCA(3, checkpoint=tmp_path / "fit").fit(wide)
    assert same_bits(found.components_, expected.components_)
    assert "checkpoint-resumed" in set(found.faults_["kind"])


def test_constant_columns_are_in_no_component():
    X = np.random.default_rng(5).normal(size=(50, 4))
    X[:, 2] = 7.0
    found = PCA().fit(X)
    assert found.explained_variance_[-1] < 1e-25
    np.testing.assert_allclose(np.abs(found.components_[:, 2]), [0.0, 0.0, 0.0, 1.0], atol=1e-12)
    with pytest.raises(IncompatibleError, match="no likelihood, as the data has zero variance"):
        found.score(X)
    assert (PCA().fit(np.ones((3, 2))).explained_variance_ratio_ == 0.0).all()


@pytest.mark.parametrize("n_columns", [20, 2_010])
@pytest.mark.parametrize("kind", [PCA, IncrementalPCA, TruncatedSVD])
def test_a_warning_names_the_rank_if_it_is_too_low(kind, n_columns):
    rng = np.random.default_rng(6)
    X = rng.normal(size=(60, 3)) @ rng.normal(size=(3, n_columns))
    with pytest.warns(UserWarning, match=r"\(n_components=5\) .* set n_components=3"):
        found = kind(5).fit(X)
    np.testing.assert_allclose(found.components_ @ found.components_.T, np.eye(5), atol=1e-9)
    kind(3).fit(X)


def test_fewer_rows_than_requested_components_give_fewer_components(rows):
    with pytest.warns(UserWarning, match="set n_components=3"):
        assert TruncatedSVD(5).fit(rows[:3]).transform(rows).shape == (2_000, 3)


@pytest.mark.parametrize(
    ("model", "n_rows", "error", "said"),
    [
        (PCA(13), 50, DataError, r"n_components=13 is larger than .*n_features\)=12"),
        (IncrementalPCA(6), 5, DataError, r"n_components=6 is larger than .*n_features\)=5"),
        (PCA("mle"), 5, DataError, "only supported if n_samples >= n_features"),
        (PCA(), 1, DataError, "at least 2 samples, found n_samples=1"),
        (PCA(1.5), 50, ValueError, r"PCA\(n_components=...\) must be an integer >= 0, a fraction"),
        (PCA(-1), 50, ValueError, "got -1"),
        (PCA(svd_solver="best"), 50, IncompatibleError, r"svd_solver=...\) must be 'auto'"),
        (TruncatedSVD(13), 50, DataError, r"n_components\(13\) must be <= n_features\(12\)"),
    ],
)
def test_too_many_components_are_refused(rows, model, n_rows, error, said):
    with pytest.raises(error, match=said):
        model.fit(rows[:n_rows])


def test_errors_describe_invalid_input(rows, wide):
    odd = pd.DataFrame(rows[:100], columns=[*"abcdefghijkl"])
    odd.loc[7, "c"] = np.nan
    model = make_pipeline(StandardScaler(), PCA(2))
    with pytest.raises(DataError, match=r"column 2 \('c'\), first at row 7"):
        model.fit(odd)
    with pytest.raises(DataError, match="NaN or infinity in 'c', first at row 7"):
        PCA(2).fit(odd.fillna(0.0)).transform(odd)
    with pytest.raises(DataError, match="X has 3 columns, but PCA has 2 components"):
        PCA(2).fit(rows).inverse_transform(rows[:, :3])
    with pytest.raises(IncompatibleError, match="has 2 components from earlier batches"):
        IncrementalPCA(2).fit(rows).set_params(n_components=3).partial_fit(rows)
    lazy = da.zeros((5_000, 2_500), chunks=(1_000, 2_500))
    with pytest.raises(IncompatibleError, match="would need 2,500 components of 2,500 features"):
        PCA().fit(lazy)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [PCA, TruncatedSVD])
@pytest.mark.fresh_process
def test_hashed_words_take_little_memory(kind):
    rng = np.random.default_rng(0)
    counts = rng.poisson(0.3, (300, 40)) * np.linspace(1.0, 4.0, 40)
    used = np.sort(rng.choice(2**18, 40, replace=False))
    narrow = scipy.sparse.csr_array(counts)
    X = scipy.sparse.csr_array((narrow.data, used[narrow.indices], narrow.indptr), (300, 2**18))
    expected = kind(2).fit(counts)
    kind(2).fit(X[:, : used[5]]).transform(X[:, : used[5]])  # imports modules
    tracemalloc.start()
    model = kind(2).fit(X)
    scores = model.transform(X)
    if kind is PCA:
        model.score(X)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 120e6  # the dense rows have 629 MB
    np.testing.assert_allclose(model.components_[:, used], expected.components_, atol=1e-8)
    np.testing.assert_allclose(scores, expected.transform(counts), atol=1e-7)


def test_sparse_rows_have_the_likelihood_of_dense_ones(rows):
    X = np.where(np.arange(12) % 2 * (np.arange(2_000)[:, None] % 3), 0.0, rows)
    model = PCA(3).fit(X)
    sparse = model.score_samples(scipy.sparse.csr_array(X))
    np.testing.assert_allclose(sparse, model.score_samples(X), rtol=1e-9)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda X: X,
        lambda X: X + 1e4,
        lambda X: X * 1e18,
        lambda X: X * 1e-25,
        lambda X: X + 300 * X[:, :1],
    ],
    ids=["plain", "far from zero", "huge", "tiny", "collinear"],
)
def test_a_long_table_of_float32_gets_the_exact_components(spoil):
    values = np.random.default_rng(0).normal(size=(30_000, 12)) * 0.7 ** np.arange(12)
    X = spoil(values).astype(np.float32)
    found = PCA(4).fit(X)
    exact = sklearn.decomposition.PCA(4, svd_solver="full").fit(X.astype(np.float64))
    np.testing.assert_allclose(found.components_, exact.components_, atol=1e-6)
    np.testing.assert_allclose(found.singular_values_, exact.singular_values_, rtol=2e-6)
