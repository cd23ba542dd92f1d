"""p-values of differences, compared with exact distributions and with simulations."""

from __future__ import annotations

import numpy as np
import pytest
import scipy.stats

from dask_dml._math.matrix.statistics import column_statistics, indicator_statistics
from dask_dml.inspection._effects import (
    SIGNIFICANCE,
    mean_difference,
    proportion_difference,
    stability_index,
)
from dask_dml.inspection._importance import _select_grid_rows


@pytest.mark.parametrize("share", [0.001, 0.02, 0.5])
@pytest.mark.parametrize("n", [30, 1_000])
def test_the_p_value_of_a_fraction_is_not_below_the_exact_binomial_one(share, n):
    most = 10**9  # rows of a group so large that its share is practically known
    k = np.arange(n + 1)
    found = proportion_difference(
        indicator_statistics(np.full(n + 1, int(share * most)), np.full(n + 1, most)),
        indicator_statistics(k, np.full(n + 1, n)),
    )
    far = np.abs(k / n - share)
    pmf = scipy.stats.binom.pmf(k, n, share)
    exact = np.array([pmf[far >= each - 1e-12].sum() for each in far])
    assert np.all(found.p_value >= np.minimum(exact, 1.0) - 1e-12)


def test_the_stability_index_follows_its_definition():
    index, p_value = stability_index(np.array([100, 300, 600]), np.array([20, 20, 60]))
    a = np.array([0.1, 0.3, 0.6])
    b = np.array([0.2, 0.2, 0.6])
    assert index == pytest.approx(np.sum((b - a) * np.log(b / a)))
    scaled = index / (1 / 1_000 + 1 / 100)
    assert p_value == pytest.approx(scipy.stats.chi2.sf(scaled, 2))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    "draw",
    [
        lambda rng, size: rng.normal(size=size),
        lambda rng, size: rng.lognormal(size=size),
        lambda rng, size: rng.standard_t(3, size=size),
        lambda rng, size: (rng.random(size) < 0.01).astype(float),
    ],
    ids=["normal", "lognormal", "long tails", "rare"],
)
@pytest.mark.parametrize("n", [2, 20, 200])
def test_false_positives_are_not_more_frequent_than_the_significance_level(draw, n):
    rng = np.random.default_rng(2)
    one = draw(rng, (1_000, 4_000))
    other = draw(rng, (n, 4_000))
    found = mean_difference(column_statistics(one), column_statistics(other))
    assert (found.p_value <= SIGNIFICANCE).mean() <= SIGNIFICANCE


def test_p_values_of_the_stability_index_are_nearly_exact():
    rng = np.random.default_rng(3)
    bins = np.full(10, 0.1)
    p_values = [
        stability_index(rng.multinomial(2_000, bins), rng.multinomial(1_000, bins))[1]
        for _ in range(4_000)
    ]
    # 40 of 4,000 are expected, with a standard deviation of 6.
    assert abs((np.array(p_values) <= 0.01).sum() - 40) < 30


def test_infinite_values_do_not_change_the_points_of_a_plot():
    finite = np.log(np.arange(1.0, 500.0))
    mixed = np.concatenate([np.repeat([-np.inf, np.inf, np.nan], 100), finite])
    np.testing.assert_array_equal(
        mixed[_select_grid_rows(mixed)], finite[_select_grid_rows(finite)]
    )
