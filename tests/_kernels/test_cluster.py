"""The kernels of k-means give the right result or an error, on any input."""

import numpy as np
import pytest
import scipy.sparse
from numpy.testing import assert_allclose, assert_array_equal
from support.bits import unaligned

from dask_dml.cluster._lloyd import Nearest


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
