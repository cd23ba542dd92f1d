"""k-means finds centers as good as scikit-learn's, for every kind of rows."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.cluster import KMeans as SklearnKMeans
from sklearn.exceptions import ConvergenceWarning
from sklearn.metrics import adjusted_rand_score
from support.bits import same_bits

import dask_dml as dml
from dask_dml._engine.loop import RoundEnded
from dask_dml.cluster import KMeans
from dask_dml.cluster._lloyd import Nearest
from dask_dml.errors import DataError, IncompatibleError


def draw_groups(seed, n_rows=6_000, n_groups=12, n_columns=6):
    """Rows in groups of unlike size and spread."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet(np.full(n_groups, 0.5))
    group = rng.choice(n_groups, n_rows, p=shares)
    centers = rng.normal(size=(n_groups, n_columns)) * 3
    spread = rng.uniform(0.1, 2, n_groups)
    return centers[group] + rng.normal(size=(n_rows, n_columns)) * spread[group][:, None]


@pytest.fixture(scope="module")
def rows():
    return draw_groups(0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_inertia_is_nearly_that_of_scikit_learns_best_start(seed):
    X = draw_groups(seed)
    best = SklearnKMeans(12, n_init=10, random_state=0).fit(X).inertia_
    found = KMeans(12).fit(da.from_array(X, chunks=(500, 6)))
    assert found.inertia_ <= 1.01 * best
    assert found.inertia_ == pytest.approx(-found.score(X), rel=1e-12)


@pytest.mark.parametrize("n_columns", [1, 3, 8, 17])
@pytest.mark.parametrize("n_centers", [1, 5, 8, 19])
@pytest.mark.parametrize("form", [np.asarray, scipy.sparse.csr_array])
def test_each_row_belongs_to_its_nearest_center(form, n_columns, n_centers):
    rng = np.random.default_rng(n_columns)
    X = rng.normal(size=(37, n_columns))
    centers = rng.normal(size=(n_centers, n_columns)) + 100
    weight = rng.uniform(size=37)
    origin = rng.normal(size=n_columns)
    X[::3, 1::2] = 0.0
    distance2 = ((X[:, None] - centers) ** 2).sum(axis=2)
    found = Nearest(form(X), centers, weight, origin)
    np.testing.assert_allclose(found.distance2, distance2.min(axis=1), rtol=1e-12)
    chosen = distance2[np.arange(37), found.labels]
    np.testing.assert_allclose(chosen, distance2.min(axis=1), rtol=1e-9)
    for k in range(n_centers):
        own = found.labels == k
        np.testing.assert_allclose(found.sums.sums[k], weight[own] @ (X[own] - origin), atol=1e-12)
        assert found.sums.weight[k] == pytest.approx(weight[own].sum())


def test_centers_move_like_scikit_learns_from_the_same_start(rows):
    first = rows[:12]
    expected = SklearnKMeans(12, init=first, n_init=1, tol=0.0).fit(rows)
    found = KMeans(12, init=first, tol=0.0).fit(rows)
    np.testing.assert_allclose(found.cluster_centers_, expected.cluster_centers_, rtol=1e-10)
    np.testing.assert_array_equal(found.labels_, expected.labels_)
    assert found.n_iter_ == expected.n_iter_
    np.testing.assert_allclose(found.transform(rows), expected.transform(rows), rtol=1e-7)
    np.testing.assert_array_equal(found.predict(rows[:50]), expected.predict(rows[:50]))


@pytest.mark.slow
def test_all_kinds_of_rows_have_the_same_clusters(rows, tmp_path):
    expected = KMeans(12).fit(rows)
    frame = pd.DataFrame(rows, columns=[*"abcdef"])
    kinds = {
        "columns in chunks": da.from_array(rows, chunks=(1_000, 4)),
        "sparse": scipy.sparse.csr_array(rows),
        "frame": frame,
        "dask frame": dd.from_pandas(frame, npartitions=4),
        "dataset": dml.write_dataset(tmp_path / "rows.zarr", rows, np.zeros(len(rows))),
    }
    for name, X in kinds.items():
        found = KMeans(12).fit(X)
        assert found.inertia_ == pytest.approx(expected.inertia_, rel=0.01), name
        labels = np.asarray(found.labels_)
        assert labels.shape == (6_000,), name
        np.testing.assert_array_equal(labels, found.predict(rows), name)


def test_a_weight_counts_like_repeated_rows(rows):
    weight = np.random.default_rng(1).integers(0, 3, len(rows))
    repeated = np.repeat(rows, weight, axis=0)
    first = rows[:12]
    expected = KMeans(12, init=first).fit(repeated)
    found = KMeans(12, init=first).fit(rows, sample_weight=weight)
    np.testing.assert_allclose(found.cluster_centers_, expected.cluster_centers_, rtol=1e-8)
    assert found.inertia_ == pytest.approx(expected.inertia_)


def test_an_empty_cluster_moves_to_the_farthest_row():
    X = np.array([[0.0], [1.0], [10.0], [11.0], [50.0]])
    found = KMeans(3, init=[[0.5], [10.5], [1e6]]).fit(X)
    np.testing.assert_allclose(found.cluster_centers_.ravel(), [0.5, 10.5, 50.0])


def test_rows_may_be_fewer_than_clusters_if_some_are_equal():
    with pytest.warns(ConvergenceWarning, match=r"distinct clusters \(2\)"):
        found = KMeans(4).fit(np.repeat([[0.0, 1.0], [5.0, 5.0]], 50, axis=0))
    assert found.inertia_ == 0.0
    assert len(np.unique(found.labels_)) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "form"), [*((last, np.asarray) for last in range(5)), (1, scipy.sparse.csr_array)]
)
def test_an_interrupted_fit_resumes_to_an_identical_model(last, form, tmp_path):
    def interrupt(event):
        if isinstance(event, RoundEnded) and event.round == last:
            raise InterruptedError

    X = da.from_array(draw_groups(0, 30_000), chunks=(2_500, 6)).map_blocks(form)
    expected = KMeans(12).fit(X)
    with pytest.raises(InterruptedError):
        KMeans(12, callbacks=[interrupt], checkpoint=tmp_path / "fit").fit(X)
    found = KMeans(12, checkpoint=tmp_path / "fit").fit(X)
    assert same_bits(found.cluster_centers_, expected.cluster_centers_)
    assert (found.inertia_, found.n_iter_) == (expected.inertia_, expected.n_iter_)
    assert "checkpoint-resumed" in set(found.faults_["kind"])


@pytest.mark.slow
def test_a_saved_model_predicts_the_same(tmp_path):
    rows = draw_groups(0, n_rows=300, n_groups=3)
    model = KMeans(3).fit(rows)
    model.save(tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    np.testing.assert_array_equal(loaded.predict(rows), model.labels_)
    assert loaded.inertia_ == model.inertia_
    with pytest.raises(AttributeError, match="not kept in a saved model"):
        _ = loaded.labels_


@pytest.mark.parametrize(
    ("arguments", "error", "said"),
    [
        ({"n_clusters": 0}, ValueError, r"KMeans\(n_clusters=...\) == 0, must be >= 1"),
        ({"n_init": 2.5}, TypeError, r"KMeans\(n_init=...\) must be an instance of int"),
        ({"init": "furthest"}, IncompatibleError, r"init=...\) must be 'k-means\|\|'"),
        ({"init": np.zeros((2, 2))}, ValueError, r"centers \(2, 2\) .* of shape \(8, 6\)"),
        ({"tol": -1.0}, ValueError, r"KMeans\(tol=...\) must be a finite number >= 0"),
    ],
)
def test_invalid_arguments_are_named(rows, arguments, error, said):
    with pytest.raises(error, match=said):
        KMeans(**arguments).fit(rows)


@pytest.mark.slow
def test_rows_that_cannot_be_clustered_are_named(rows):
    with pytest.raises(DataError, match="n_samples=5 should be >= n_clusters=8"):
        KMeans().fit(rows[:5])
    odd = pd.DataFrame(rows[:100], columns=[*"abcdef"])
    odd.loc[7, "c"] = np.nan
    with pytest.raises(DataError, match=r"column 2 \('c'\), first at row 7"):
        KMeans().fit(odd)
    with pytest.raises(DataError, match="NaN or infinity in 'c', first at row 7"):
        KMeans().fit(rows[:100]).fit(odd.fillna(0.0)).predict(odd)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("offset", [20240131.0, 1.7e18])
@pytest.mark.parametrize("form", [np.asarray, scipy.sparse.csr_array])
def test_a_constant_feature_far_from_zero_changes_nothing(form, offset):
    X = 0.01 * draw_groups(1, 600, 3, 2)
    shifted = form(np.column_stack([X, np.full(600, offset)]))
    expected = KMeans(3).fit(X)
    model = KMeans(3).fit(shifted)
    np.testing.assert_array_equal(model.labels_, expected.labels_)
    np.testing.assert_allclose(model.transform(shifted), expected.transform(X), rtol=1e-7)
    assert -model.score(shifted) == pytest.approx(expected.inertia_)
    assert model.inertia_ == pytest.approx(expected.inertia_)


def test_timestamps_are_clustered_by_their_seconds():
    group = np.arange(300) % 3
    X = (1.7e9 + group + 0.01 * np.random.default_rng(0).normal(size=300))[:, None]
    assert adjusted_rand_score(group, KMeans(3).fit(X).labels_) == 1.0


@pytest.mark.slow
@pytest.mark.fresh_process
def test_sparse_rows_stay_sparse():
    rng = np.random.default_rng(0)
    topic = np.arange(300) % 2
    words = np.column_stack([topic, 2 + topic, rng.integers(4, 2**16, 300)])
    X = scipy.sparse.csr_array((np.ones(900), words.ravel(), np.arange(0, 901, 3)), (300, 2**16))
    KMeans(2).fit(X[:, :4])  # imports modules
    tracemalloc.start()
    model = KMeans(2).fit(X)
    distances = model.transform(X)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 40e6  # the dense rows have 157 MB
    assert adjusted_rand_score(topic, model.labels_) == 1.0
    assert (distances.min(axis=1) ** 2).sum() == pytest.approx(model.inertia_)


@pytest.mark.parametrize("init", ["random", lambda X, n_clusters, random_state: X[:n_clusters]])
def test_other_initial_centers_find_distant_clusters(init):
    X = np.random.default_rng(0).normal(size=(200, 2)) + np.repeat([[0.0], [20.0]], 100, axis=0)
    model = KMeans(2, init=init).fit(da.from_array(X, chunks=(50, 2)))
    np.testing.assert_allclose(np.sort(model.cluster_centers_[:, 0]), [0.0, 20.0], atol=0.5)


def test_several_starts_from_given_centers_are_warned_of(rows):
    with pytest.warns(RuntimeWarning, match="only one init"):
        KMeans(2, init=rows[:2], n_init=3).fit(rows)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_sums_of_parties_give_nearly_the_inertia_of_the_pooled_rows(seed, tmp_path):
    X = draw_groups(seed)
    stores = [tmp_path / "north", tmp_path / "south"]
    for store, own in zip(stores, np.split(X, 2), strict=True):
        dml.write_dataset(store, own, np.zeros(len(own)))
    model = KMeans(12).fit(dml.open_dataset(stores, join="rows", owners=["north", "south"]))
    assert model.inertia_ <= 1.05 * KMeans(12).fit(X).inertia_
    assert model.inertia_ == pytest.approx(-model.score(X))
