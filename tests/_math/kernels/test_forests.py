"""The kernels of forests, with the input that a faulty worker or an odd block could give them."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from support.bits import unaligned

from dask_dml._math import kernels
from dask_dml.ensemble import RandomForestClassifier, RandomForestRegressor
from dask_dml.ensemble._bagging import BuildSparseHistograms
from dask_dml.ensemble._sparse_histograms import SparseHistograms
from dask_dml.errors import FitError

ROWS = np.arange(90.0)
X = np.column_stack([np.sin(ROWS), ROWS % 7, np.where(ROWS % 5, np.cos(ROWS), np.nan)])
Y = ROWS % 3
COUNT_BITS = 8


def make_histograms(cells, starts):
    """Each cell is a key, a count and a weight."""
    rows = [((key << COUNT_BITS) + count, weight) for key, count, weight in cells]
    return SparseHistograms(np.array(rows, np.int64).reshape(-1, 2), np.array(starts), COUNT_BITS)


def test_histograms_add_up_when_unaligned_or_empty():
    one = make_histograms([(1, 2, 20), (4, 1, 10), (0, 3, 30)], [0, 2, 2, 3])
    other = make_histograms([(0, 1, 1), (4, 5, 5), (9, 1, 1)], [0, 3, 3, 3])
    cells = [(0, 1, 1), (1, 2, 20), (4, 6, 15), (9, 1, 1), (0, 3, 30)]
    expected = make_histograms(cells, [0, 4, 4, 5])
    total = replace(one, cells=unaligned(one.cells), starts=unaligned(one.starts)) + other
    total += make_histograms([], [0, 0, 0, 0])
    np.testing.assert_array_equal(total.cells, expected.cells)
    np.testing.assert_array_equal(total.starts, expected.starts)


@pytest.mark.parametrize("starts", [[0, 2], [-1, 1], [1, 0], [0, 0, 1]])
def test_histograms_with_wrong_starts_are_not_read(starts):
    right = make_histograms([(1, 1, 1)], [0, 1])
    wrong = replace(right, starts=np.array(starts))
    cells = np.empty((2, 2), np.int64)
    with pytest.raises(ValueError, match="starts"):
        kernels.add_sparse_histograms(right, wrong, COUNT_BITS, cells, np.empty(2, np.int64))


def test_any_rate_gives_a_number_of_draws_that_fits():
    draws = np.empty((3, 6), np.int32)
    kernels.draw_bootstrap(np.array([0.0, -1.0, np.nan, 1e12, 1e300, np.inf]), 0, 2**64 - 1, draws)
    np.testing.assert_array_equal(draws, [[0] * 3 + [2**31 - 1] * 3] * 3)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # of arithmetic with the wrong sums
@pytest.mark.parametrize("kind", [RandomForestClassifier, RandomForestRegressor])
def test_flipped_bits_in_histograms_give_a_forest_or_an_error(kind, monkeypatch):
    random = np.random.default_rng(0)
    build = BuildSparseHistograms._build_level

    def build_wrongly(*arguments, **options):
        histograms = build(*arguments, **options)
        cells = histograms.cells.reshape(-1).view(np.uint64)
        if cells.size:
            cells[random.integers(cells.size)] ^= np.uint64(1 << int(random.integers(64)))
        return histograms

    monkeypatch.setattr(BuildSparseHistograms, "_build_level", build_wrongly)
    for _ in range(15):
        with suppress(FitError):
            kind(2, max_depth=3, categorical_features=[1]).fit(X, Y).predict(X)
