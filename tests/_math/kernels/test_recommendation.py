"""The kernels of ALS give the right result or an error, on any input."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from support.bits import unaligned

from dask_dml._math import kernels


def read_only(values, dtype):
    return unaligned(np.array(values, dtype))


def solve(indptr, indices, width=8):
    """Solve against three orthonormal factors, with weights, targets and penalties of 1."""
    n_rows = len(indptr) - 1
    ones = read_only(np.ones(len(indices)), np.float64)
    factors = np.empty((n_rows, width), np.float32)
    kernels.solve_factors(
        read_only(indptr, np.int64),
        read_only(indices, np.int64),
        weights=ones,
        targets=ones,
        other=read_only(np.eye(3, width), np.float32),
        diagonal=np.ones(width),
        mean_square=np.zeros(width),
        factors=factors,
        losses=np.full(n_rows, 10.0),
    )
    return factors


def find_best_items(indptr, excluded, k=2):
    """Rank four items for one user."""
    best = np.zeros((1, k), np.int64)
    kernels.keep_best(
        read_only([[1.0, 4.0, np.nan, 3.0]], np.float32),
        items=read_only(range(4), np.int64),
        indptr=read_only(indptr, np.int64),
        excluded=read_only(excluded, np.int64),
        scores=np.full((1, k), -np.inf, np.float32),
        best=best,
    )
    return np.sort(best[0])


def test_factors_are_solved_for_unaligned_and_empty_rows():
    assert_allclose(solve([0, 2, 2], [0, 2])[:, :3], [[0.5, 0.0, 0.5], [0.0, 0.0, 0.0]])
    assert solve([0], []).shape == (0, 8)


@pytest.mark.parametrize(
    ("indptr", "indices", "name"),
    [
        ([0, 2], [0, 3], "indices"),
        ([0, 2], [-1, 0], "indices"),
        ([0, 3], [0, 1], "indptr"),
        ([2, 1], [0, 1], "indptr"),
    ],
)
def test_malformed_interactions_are_refused(indptr, indices, name):
    with pytest.raises(ValueError, match=name):
        solve(indptr, indices)


def test_factors_must_be_padded():
    with pytest.raises(ValueError, match="other has the shape"):
        solve([0, 1], [0], width=5)


def test_excluded_items_need_not_exist():
    assert_array_equal(find_best_items([0, 0], []), [1, 3])
    assert_array_equal(find_best_items([0, 3], [-5, 1, 2**62]), [0, 3])


@pytest.mark.parametrize("indptr", [[0], [0, 2], [1, 0], [-1, 1]])
def test_malformed_exclusions_are_refused(indptr):
    with pytest.raises(ValueError, match="indptr"):
        find_best_items(indptr, [1])


def test_a_ranking_without_places_is_refused():
    with pytest.raises(ValueError, match="room for an item"):
        find_best_items([0, 0], [], k=0)
