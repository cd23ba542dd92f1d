"""The kernels of k-means give the right result or an error, on any input."""

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays
from numpy.testing import assert_allclose, assert_array_equal
from support.bits import unaligned

from dask_dml._math import kernels
from dask_dml.cluster._lloyd import Nearest
from dask_dml.cluster._seeding import Points


@pytest.mark.parametrize("form", [unaligned, scipy.sparse.csr_array])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(("n_rows", "n_columns", "k"), [(0, 3, 2), (1, 1, 1), (37, 11, 6)])
def test_blocks_may_be_empty_unaligned_and_read_only(form, dtype, n_rows, n_columns, k):
    rng = np.random.default_rng(0)
    values = rng.normal(size=(n_rows, n_columns)).astype(dtype)
    centers = rng.normal(size=(k, n_columns))
    X = form(values)
    nearest = Nearest(X, centers, weight=unaligned(np.ones(n_rows)), origin=unaligned(centers[0]))
    distance2 = np.square(values[:, None] - centers).sum(axis=2)
    assert_array_equal(nearest.labels, distance2.argmin(axis=1))
    assert_allclose(nearest.distance2, distance2.min(axis=1))


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e300])
def test_values_beyond_float32_still_get_the_label_of_a_center(value):
    X = np.array([[value, 0.0], [0.0, -value], [2.0, 2.0]])
    centers = np.array([[0.0, 0.0], [1.0, 1.0], [2.0, 2.0]])
    assert_array_equal(Nearest(X, centers).labels, [0, 0, 2])


@pytest.mark.parametrize(("field", "value"), [("indices", -1), ("indices", 2), ("indptr", 3)])
def test_a_malformed_csr_matrix_is_refused(field, value):
    X = scipy.sparse.csr_array(np.eye(2))
    X.has_canonical_format = True
    getattr(X, field)[-1] = value
    with pytest.raises(ValueError, match=field):
        Nearest(X, np.eye(2), origin=np.zeros(2))


@pytest.mark.parametrize("form", [np.asarray, scipy.sparse.csr_array])
def test_weights_must_match_the_rows(form):
    with pytest.raises(ValueError, match="weight has the shape"):
        Nearest(form(np.eye(3)), np.eye(3), weight=np.ones(2))


def choose_seeds(X, weight, trials, swaps):
    centers = np.empty(len(trials), np.int64)
    kernels.choose_seeds(Points.of(X), weight, trials, swaps, centers)
    return centers.tolist()


def choose_seeds_without_bounds(X, weight, trials, swaps):
    distance2 = np.square(X[:, None] - X).sum(axis=2)

    def weigh(centers):
        return weight * distance2[:, centers].min(axis=1) if centers else weight

    def draw(centers, uniform):
        cumulative = weigh(centers).cumsum()
        return cumulative.searchsorted(uniform * cumulative[-1], "right").tolist()

    def take_best(options):
        return min(options, key=lambda centers: weigh(centers).sum())

    centers = draw([], trials[0, :1])
    for uniform in trials[1:]:
        centers = take_best([[*centers, drawn] for drawn in draw(centers, uniform)])
    for uniform in swaps:
        drawn = draw(centers, uniform)
        swapped = [[*centers[:j], drawn, *centers[j + 1 :]] for j in range(len(centers))]
        centers = take_best([centers, *swapped])
    return centers


@pytest.mark.parametrize("form", [np.asarray, scipy.sparse.csr_array])
@pytest.mark.parametrize("seed", range(3))
def test_skipped_distances_change_no_seed(form, seed):
    rng = np.random.default_rng(seed)
    means = 8 * rng.normal(size=(9, 5))
    X = (means[rng.integers(9, size=200)] + rng.normal(size=(200, 5))) * (means[0] > -5)
    drawn = rng.random(200), rng.random((7, 3)), rng.random(30)
    assert choose_seeds(form(X), *drawn) == choose_seeds_without_bounds(X, *drawn)


@given(arrays(float, array_shapes(min_dims=2, max_dims=2)), st.floats(), st.floats())
def test_seeds_are_points_whatever_the_numbers_are(X, weight, uniform):
    centers = choose_seeds(X, np.full(len(X), weight), np.full((3, 2), uniform), np.full(4, 0.5))
    assert set(centers) <= set(range(len(X)))


def test_seeds_need_a_point():
    with pytest.raises(ValueError, match="a point"):
        choose_seeds(np.empty((0, 2)), np.empty(0), np.zeros((2, 1)), np.empty(0))
