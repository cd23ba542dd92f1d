"""Trimmed means withstand arbitrary values in a quarter of the rows."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.queries import PerBlockSums, add_trimmed, trimmed_mean

VALUES = st.floats(-1e9, 1e9)


@given(st.lists(VALUES, min_size=6, max_size=12), st.lists(VALUES, min_size=2, max_size=2))
def test_a_trimmed_mean_is_within_the_range_of_the_right_values(right, wrong):
    values = np.array([*wrong, *right])[:, None]
    mean = trimmed_mean(values, np.ones(len(values)))[0]
    rounding = 1e-6
    assert min(right) - rounding <= mean <= max(right) + rounding


def test_a_trimmed_mean_weighs_blocks_by_their_rows():
    # A quarter of 8 rows is left out at each end: all of the first block, and 2 rows of the last.
    mean = trimmed_mean(np.array([[0.0], [1.0], [5.0]]), np.array([2.0, 3.0, 3.0]))
    np.testing.assert_allclose(mean, (3 * 1.0 + 1 * 5.0) / 4)


@pytest.mark.slow
def test_gradients_of_many_columns_need_no_matrix():
    """Words have a million columns, and a square matrix of them no room."""
    blocks = tuple(Statistics(10, 1.0, np.full((1, 10**6), float(i)), None) for i in range(4))
    sums = PerBlockSums(blocks, ("",) * 4)
    found = add_trimmed(sums, np.empty(0, np.intp), np.full(10**6, 2.0))
    np.testing.assert_allclose(found.gradient, 6.0)
