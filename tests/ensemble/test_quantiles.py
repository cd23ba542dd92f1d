"""The search for quantiles of residuals, beside NumPy's."""

from __future__ import annotations

import numpy as np
import pytest

from dask_dml.ensemble._leaf_quantiles import (
    DIGIT_LAYOUT,
    QuantileSearch,
    bin_digits,
    rank_residuals,
)


@pytest.mark.parametrize("level", [0.01, 0.5, 0.8])
def test_search_finds_the_weighted_quantile_of_each_leaf(level):
    rng = np.random.default_rng(0)
    residuals = rng.standard_cauchy(3_000)
    leaf = rng.integers(0, 5, 3_000)
    residuals[:500] = 0.0
    weight = rng.integers(0, 4, 3_000)
    weight[leaf == 4] = 0
    search = QuantileSearch(level, range(5))
    ranks = rank_residuals(residuals)
    while search.values is None:
        upper = search.upper[leaf] if len(search.upper) else None
        bins = bin_digits(ranks, upper).view("<u2")[:, 0]
        sums = np.zeros((5, DIGIT_LAYOUT.offsets[1]), np.int64)
        np.add.at(sums, (leaf, bins), weight)
        search.narrow(sums)
    repeated = [np.repeat(residuals[leaf == k], weight[leaf == k]) for k in range(4)]
    expected = [np.quantile(own, level, method="inverted_cdf") for own in repeated]
    np.testing.assert_allclose(search.values, [*expected, 0.0], rtol=2.0**-12)
