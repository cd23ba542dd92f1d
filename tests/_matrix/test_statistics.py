"""Statistics of columns, compared with NumPy."""

from __future__ import annotations

import math
from functools import reduce
from operator import add

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from dask_dml._matrix.statistics import (
    ColumnStatistics,
    column_statistics,
)

MATRICES = hnp.arrays(
    np.float64,
    st.tuples(st.integers(0, 40), st.integers(1, 4)),
    elements=st.one_of(
        # Squares of smaller numbers have fewer digits than other floats, or none.
        st.floats(1e-100, 1e6) | st.floats(-1e6, -1e-100),
        st.sampled_from([0.0, 1.0, np.nan, np.inf, -np.inf]),
    ),
)


def assert_same(found: ColumnStatistics, expected: ColumnStatistics) -> None:
    for name in ("missing", "infinite", "n_finite", "minimum", "maximum"):
        np.testing.assert_array_equal(getattr(found, name), getattr(expected, name))
    scale = np.maximum(np.abs(expected.minimum), np.abs(expected.maximum))
    scale = np.where(np.isfinite(scale), scale, 1e6)
    assert np.all(np.abs(found.mean - expected.mean) <= 1e-12 * scale)
    slack = 1e-12 * scale**2 * np.maximum(expected.n_finite, 1)
    assert np.all(np.abs(found.scatter - expected.scatter) <= slack)


def by_numpy(X: np.ndarray) -> ColumnStatistics:
    columns = []
    for x in X.T:
        finite = x[np.isfinite(x)]
        mean = math.fsum(finite) / len(finite) if len(finite) else 0.0
        columns.append(
            (
                np.isnan(x).sum(),
                np.isinf(x).sum(),
                len(finite),
                mean,
                math.fsum((finite - mean) ** 2),
                finite.min(initial=np.inf),
                finite.max(initial=-np.inf),
            )
        )
    return ColumnStatistics(*(np.array(values) for values in zip(*columns, strict=True)))


@given(MATRICES)
def test_a_block_has_the_statistics_that_numpy_gives(X):
    assert_same(column_statistics(X), by_numpy(X))


@given(MATRICES)
def test_sparse_rows_have_the_statistics_of_dense_rows(X):
    assert_same(column_statistics(scipy.sparse.csr_array(X)), by_numpy(X))


@given(MATRICES, st.data())
def test_statistics_of_blocks_add_up_in_any_order(X, data):
    cuts = sorted(data.draw(st.lists(st.integers(0, len(X)), max_size=4)))
    parts = [column_statistics(part) for part in np.split(X, cuts)]
    parts = data.draw(st.permutations(parts))
    assert_same(reduce(add, parts), by_numpy(X))
    split = data.draw(st.integers(0, len(parts)))
    left = reduce(add, parts[:split], ColumnStatistics())
    assert_same(left + reduce(add, parts[split:], ColumnStatistics()), by_numpy(X))


@pytest.mark.parametrize("form", [np.asarray, scipy.sparse.csr_array])
def test_statistics_are_accurate_far_from_zero(form):
    noise = np.random.default_rng(0).normal(size=(200_000, 3)) * [1e-3, 1.0, 1e3]
    X = 1e9 + noise
    parts = [column_statistics(form(part)) for part in np.split(X, [10, 7_000, 150_000])]
    exact = X - 1e9  # without rounding, by Sterbenz's lemma
    found = reduce(add, parts)
    expected = exact.var(axis=0, ddof=1)
    # Means have a spacing of 1e-7 there, which shows beside a spread of 1e-3.
    assert np.all(np.abs(found.variance / expected - 1.0) < [1e-6, 1e-9, 1e-9])
    np.testing.assert_allclose(found.mean - 1e9, exact.mean(axis=0), atol=3e-7)


@pytest.mark.parametrize("value", [0.1, -1e300, 1e-300, 0.0])
def test_the_variance_of_a_constant_column_is_exactly_zero(value):
    parts = [column_statistics(np.full((n, 1), value)) for n in (7, 1_000, 60_001)]
    found = reduce(add, parts)
    assert found.mean == [value]
    assert found.scatter == [0.0]


def test_float32_is_summed_in_float64():
    X = np.full((3_000_000, 1), 0.1, dtype=np.float32)
    X[::2] = 0.2
    expected = X.astype(np.float64)
    found = column_statistics(X)
    np.testing.assert_allclose(found.mean, expected.mean(axis=0), rtol=1e-14)
    np.testing.assert_allclose(found.variance, expected.var(axis=0, ddof=1), rtol=1e-12)
