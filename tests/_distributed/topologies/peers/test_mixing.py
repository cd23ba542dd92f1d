"""Weights with which peers cannot agree are refused, and groups that are unclear."""

from __future__ import annotations

import numpy as np
import pytest

from dask_dml._distributed.topologies.topology import (
    check_groups,
    check_mixing,
    contraction,
    mixing_weights,
)

PAIRS = np.kron(np.eye(2), np.full((2, 2), 0.5))


@pytest.mark.parametrize(
    ("mixing", "message"),
    [
        ("ring", "None, 'metropolis' or a matrix of numbers, got 'ring'"),
        (np.ones((2, 3)) / 2, r"shape \(N, N\) for N peers, got \(2, 3\)"),
        ([[1.5, -0.5], [-0.5, 1.5]], r"no weight below 0, got w\[0, 1\] = -0.5"),
        ([[np.nan, 1.0], [1.0, 0.0]], r"got w\[0, 0\] = nan"),
        ([[0.5, 0.5], [0.5, 0.6]], "rows that sum to 1 for rule='tracking', but row 1 sums to 1.1"),
        (
            [[0.5, 0.5], [0.9, 0.1]],
            "columns that sum to 1 for rule='tracking', but column 1 sums to 0.6",
        ),
        (PAIRS, "never lets all peers agree"),
        ([[0.0, 1.0], [1.0, 0.0]], r"give each a weight on itself, w\[i, i\] > 0"),
    ],
)
def test_a_matrix_that_does_not_let_peers_agree_is_refused(mixing, message):
    with pytest.raises(ValueError, match=message):
        check_mixing(mixing, "tracking")


def test_the_plain_rule_needs_no_sums_of_columns():
    check_mixing([[0.5, 0.5], [0.9, 0.1]], "plain")


@pytest.mark.parametrize("n_peers", [3, 7, 16])
def test_weights_in_single_precision_are_taken_and_their_sums_corrected(n_peers):
    graph = mixing_weights(None, n_peers)
    uneven = 0.5 * graph + 0.3 * np.roll(np.eye(n_peers), 1, axis=0) + 0.2 * np.eye(n_peers)
    for weights in (np.full((n_peers, n_peers), 1 / n_peers), uneven):
        single = weights.astype(np.float32)
        found = check_mixing(single, "tracking")
        np.testing.assert_allclose(found, weights, atol=1e-6)
        np.testing.assert_allclose([found.sum(axis=0), found.sum(axis=1)], 1.0, atol=1e-9)
        np.testing.assert_array_equal(found > 0.0, weights > 0.0)


def test_slow_mixing_warns():
    with pytest.warns(UserWarning, match="a round leaves 94.9% of the differences .* 50.0% with"):
        check_mixing(mixing_weights("metropolis", 16), "tracking")


@pytest.mark.parametrize("n_peers", [1, 2, 3, 16, 100])
def test_the_default_graph_mixes_fast_with_few_neighbors(n_peers):
    weights = mixing_weights(None, n_peers)
    np.testing.assert_allclose([weights.sum(axis=0), weights.sum(axis=1)], 1.0)
    assert np.count_nonzero(weights[0]) <= 2 * np.log2(n_peers) + 1
    assert contraction(weights) < 0.8


@pytest.mark.parametrize(
    ("groups", "message"),
    [
        ([["a", "c"], ["b"]], "'c' does not exist; the workers are a, b"),
        ([["a"], ["b", "a"]], "'a' is in 2"),
    ],
)
def test_each_worker_must_be_in_one_group(groups, message):
    with pytest.raises(ValueError, match=message):
        check_groups(groups, ["a", "b"])
