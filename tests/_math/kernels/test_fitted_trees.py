"""Damaged trees give a result or an exception, also if no loading has checked them."""

from __future__ import annotations

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from dataclasses import replace

import numpy as np
import pytest
from support.bits import unaligned

from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._shap import compute_shap_values

ROWS = np.arange(600.0)
X = np.column_stack([np.sin(ROWS), ROWS % 300, np.cos(ROWS)])  # The category needs two bytes.
Y = X[:, 0] + (X[:, 1] < 150)


@pytest.fixture(scope="module")
def model():
    settings = {"max_iter": 2, "max_leaf_nodes": 4, "categorical_features": [1]}
    return HistGradientBoostingRegressor(**settings).fit(X, Y)


def forge(model, part, name, at, value):
    """Return an unpickled copy of the model in which one entry of one array differs."""
    forged = pickle.loads(pickle.dumps(model))  # noqa: S301
    getattr(getattr(forged._ensemble, part), name).reshape(-1)[at] = value
    return forged


def list_uses(ensemble):
    return [
        lambda: ensemble.raw_predict(X[:3]),  # These walk down the trees.
        lambda: ensemble.raw_predict(X[:40]),  # These take moves.
        lambda: compute_shap_values(ensemble, X[:3], range(1)),
    ]


@pytest.mark.parametrize("value", [-(2**63), -(2**40), 2**40, 2**63 - 1])
@pytest.mark.parametrize(
    ("part", "name"),
    [
        *(("trees", name) for name in ("roots", "columns", "children", "rules")),
        *(("binner", name) for name in ("columns", "sizes", "starts")),
    ],
)
def test_an_index_that_is_out_of_range_is_refused(model, part, name, value):
    for use in list_uses(forge(model, part, name, 0, value)._ensemble):
        with pytest.raises((ValueError, IndexError)):
            use()


def test_a_cycle_of_nodes_is_refused(model):
    children = model._ensemble.trees.children
    assert children[1] != 1 != children[2]
    forged = forge(model, "trees", "children", slice(1, 3), 0)
    for use in list_uses(forged._ensemble):
        with pytest.raises(ValueError, match="children must follow their parent"):
            use()


@pytest.mark.parametrize("name", ["roots", "columns", "children", "rules"])
def test_an_index_that_is_slightly_off_does_no_harm(model, name):
    """The sanitizers would notice an access just outside of an array."""
    for at, value in enumerate(getattr(model._ensemble.trees, name).ravel()):
        for shift in (-1, 1, 2):
            for use in list_uses(forge(model, "trees", name, at, value + shift)._ensemble):
                with suppress(ValueError, IndexError):
                    use()


def test_a_warm_start_refuses_more_thresholds_than_bins(model):
    forged = forge(model, "binner", "sizes", 0, 3).set_params(warm_start=True, max_iter=3)
    with pytest.raises(ValueError, match="impossible values"):
        forged.fit(X, Y)


def test_arrays_may_be_unaligned_and_read_only(model):
    def receive(record):
        arrays = {name: a for name, a in vars(record).items() if isinstance(a, np.ndarray)}
        return replace(record, **{n: unaligned(a) for n, a in arrays.items() if a.itemsize > 1})

    ensemble = model._ensemble
    other = copy(model)
    other._ensemble = replace(
        ensemble, binner=receive(ensemble.binner), trees=receive(ensemble.trees)
    )
    np.testing.assert_array_equal(other.predict(unaligned(X)), model.predict(X))
    np.testing.assert_array_equal(other.shap_values(X[:9]), model.shap_values(X[:9]))


def test_a_block_may_be_empty(model):
    assert model._ensemble.raw_predict(X[:0]).shape == (0, 1)
    assert compute_shap_values(model._ensemble, X[:0], range(1)).shape == (0, 3, 1)


def test_a_very_deep_tree_needs_no_deep_stack(model):
    depth = 50_000
    nodes = np.arange(2 * depth + 1)
    # Every sample goes right at every split, and ends in the last node.
    is_split = (nodes % 2 == 0) & (nodes < nodes[-1])
    chain = Trees(
        roots=np.zeros((1, 2), np.int64),
        columns=np.zeros_like(nodes),
        children=nodes + is_split,
        rules=np.zeros_like(nodes),
        words=np.zeros(4, np.uint64),
        values=np.where(nodes == nodes[-1], 1.0, 0.0),
        gains=np.zeros(len(nodes)),
        weights=np.where(nodes % 2 == 0, depth + 1.0 - nodes // 2, 1.0),
    )
    ensemble = replace(model._ensemble, trees=chain, baseline=np.zeros(1))
    usual_bytes = threading.stack_size(2**18)
    try:
        with ThreadPoolExecutor(1) as pool:
            walked, moved, shap_values = pool.map(lambda use: use(), list_uses(ensemble))
    finally:
        threading.stack_size(usual_bytes)
    assert (walked == 1.0).all()
    assert (moved == 1.0).all()
    np.testing.assert_allclose(shap_values.sum(axis=1), 1.0 - 1.0 / (depth + 1))
