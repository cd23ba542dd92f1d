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

from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.statistics import (
    ColumnStatistics,
    Moments,
    column_statistics,
    compute_moments,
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
                len(finite),
                mean,
                math.fsum((finite - mean) ** 2),
                finite.min(initial=np.inf),
                finite.max(initial=-np.inf),
                np.isnan(x).sum(),
                np.isinf(x).sum(),
            )
        )
    return ColumnStatistics(*(np.array(values) for values in zip(*columns, strict=True)))


@given(MATRICES)
def test_dense_and_sparse_blocks_have_the_statistics_that_numpy_gives(X):
    for block in (X, scipy.sparse.csr_array(X)):
        assert_same(column_statistics(block), by_numpy(X))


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
    assert np.all(np.abs(found.sample_variance / expected - 1.0) < [1e-6, 1e-9, 1e-9])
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
    np.testing.assert_allclose(found.sample_variance, expected.var(axis=0, ddof=1), rtol=1e-12)


# -- weighted moments -----------------------------------------------------------------------------

FORMS = {
    "dense": np.asarray,
    "sparse": scipy.sparse.csr_array,
    "categorical": lambda X: CategoricalBlock(X, np.empty((len(X), 0), np.int32), ()),
}


@st.composite
def weighted_values(draw):
    """Draw values, their weights, and an offset that can be added to them without rounding."""
    n = draw(st.integers(1, 40))
    values = draw(hnp.arrays(np.int64, (n, 2), elements=st.integers(-800, 800))) / 8.0
    weight = draw(hnp.arrays(np.float64, n, elements=st.just(0.0) | st.floats(1e-3, 1e3)))
    weight[draw(st.integers(0, n - 1))] = 1.0
    return values, weight, draw(st.sampled_from([0.0, 1e3, -1e6, 1e9]))


def assert_moments(moments, values, weight, offset):
    mean = np.average(values, axis=0, weights=weight)
    variance = np.average((values - mean) ** 2, axis=0, weights=weight)
    # A partial mean is rounded at the size of the offset. Raw sums would lose the square of that.
    rounding = 1e-14 * (abs(offset) + 100.0)
    np.testing.assert_allclose(moments.weight, weight.sum(), rtol=1e-14)
    np.testing.assert_allclose(moments.mean - offset, mean, rtol=0.0, atol=rounding)
    tolerance = 1e-10 * variance + rounding * np.sqrt(variance) + rounding**2
    assert np.all(np.abs(moments.variance - variance) <= tolerance)


@given(weighted_values(), st.sampled_from(sorted(FORMS)), st.data())
def test_weighted_moments_of_any_split_match_numpy(drawn, form, data):
    values, weight, offset = drawn
    cuts = sorted(data.draw(st.lists(st.integers(0, len(values)), max_size=4)))
    blocks = zip(np.split(values + offset, cuts), np.split(weight, cuts), strict=True)
    parts = data.draw(st.permutations([compute_moments(FORMS[form](X), w) for X, w in blocks]))
    assert_moments(reduce(add, parts), values, weight, offset)


@given(weighted_values(), st.data())
def test_pooling_in_two_stages_matches_numpy(drawn, data):
    values, weight, offset = drawn
    groups = data.draw(hnp.arrays(np.intp, len(values), elements=st.integers(0, 4)))
    pooled = Moments(weight, values[:, 0] + offset).pool(groups, 5)
    assert_moments(pooled.pool(np.zeros(5, np.intp), 1), values[:, 0], weight, offset)


@pytest.mark.parametrize("form", sorted(FORMS))
@pytest.mark.parametrize("other", [0.1, 7.0])
def test_a_column_that_is_constant_where_it_has_weight_has_no_variance(form, other):
    X = np.full((1000, 1), 0.1)
    weight = np.random.default_rng(0).random(1000)
    X[::7] = other
    weight[::7] = 0.0
    parts = [compute_moments(FORMS[form](X[:n]), weight[:n]) for n in (0, 1, 10, 1000)]
    total = reduce(add, parts)
    assert (total.mean, total.scatter) == ([0.1], [0.0])


def test_a_merge_overflows_only_if_its_result_does():
    assert Moments() + Moments(2, 1e300) == Moments(2, 1e300) + Moments() == Moments(2, 1e300)
    assert (Moments(1, 9e153) + Moments(1, -9e153)).scatter == pytest.approx(1.62e308)


def test_a_light_outlier_does_not_cost_the_mean_its_precision():
    light = Moments(1e-30, 1e12)
    heavy = Moments(1.0, 0.1)
    assert (light + heavy).mean == (heavy + light).mean == 0.1
