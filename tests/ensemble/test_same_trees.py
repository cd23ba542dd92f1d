"""Trees have the same bits with other blocks, threads and CPUs, and after an interruption."""

from __future__ import annotations

import os
import subprocess
import sys

import dask.array as da
import numpy as np
import pytest
from numpy._core._multiarray_umath import __cpu_dispatch__
from support.bits import same_bits

import dask_dml as dml
from dask_dml._engine.loop import RoundEnded
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
)
from dask_dml.ensemble import _bagging as forests
from dask_dml.errors import IncompatibleError

RNG = np.random.default_rng(0)
X = RNG.normal(size=(20_000, 5))
NUMBER = 1e3 + X[:, 0] * X[:, 1] + RNG.normal(size=20_000)
CLASS = np.searchsorted([999.5, 1000.5], NUMBER)
WEIGHT = RNG.uniform(0.1, 3.0, size=20_000)
SETTINGS = {"max_iter": 8, "subsample": 0.8, "early_stopping": True, "random_state": 3}


def fit_in_blocks(model, y, rows):
    lazy = (da.from_array(values, chunks=(rows, *values.shape[1:])) for values in (X, y, WEIGHT))
    return model.set_params(runtime=dml.Runtime(client="local")).fit(*lazy)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "y"),
    [(HistGradientBoostingClassifier, CLASS), (HistGradientBoostingRegressor, NUMBER)],
)
def test_trees_do_not_depend_on_the_sizes_of_blocks(kind, y):
    expected = kind(**SETTINGS).fit(X, y, WEIGHT)
    for rows in (20_000, 3_001, (1, 0, 12_000, 7_999)):
        found = fit_in_blocks(kind(**SETTINGS), y, rows)
        assert same_bits(found._ensemble, expected._ensemble)
        np.testing.assert_allclose(found.validation_score_, expected.validation_score_, 1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(20_000, 2), (2_500, 3)], ids=["vertical", "hybrid"])
def test_trees_do_not_depend_on_the_layout_of_a_dataset(tmp_path, chunks):
    expected = HistGradientBoostingClassifier(**SETTINGS).fit(X, CLASS)
    layout = "vertical" if chunks[0] == len(X) else "hybrid"
    stored = dml.write_dataset(tmp_path / "rows.zarr", X, CLASS, layout=layout, chunks=chunks)
    found = HistGradientBoostingClassifier(**SETTINGS, runtime=dml.Runtime(client="local"))
    assert same_bits(found.fit(stored)._ensemble, expected._ensemble)


HASH_TREES = """
import sys
import numpy as np
from dask.tokenize import tokenize
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
X = np.random.default_rng(0).normal(size=(20_000, 5))
score = X[:, 0] * X[:, 1] + np.abs(X[:, 2])
for model, y in (
    (HistGradientBoostingClassifier(), score > 0.7),
    (HistGradientBoostingClassifier(), np.searchsorted([0.0, 1.0], score)),
    (HistGradientBoostingRegressor(), score),
    (HistGradientBoostingRegressor(loss="poisson"), np.abs(score)),
    (HistGradientBoostingRegressor(loss="gamma"), np.abs(score) + 0.1),
):
    model.set_params(max_iter=10).fit(X, y, np.abs(X[:, 3]))
    arrays = [model._ensemble.baseline, *vars(model._ensemble.trees).values()]
    print(tokenize(arrays, model.train_score_, model.validation_score_))
"""


@pytest.mark.slow
def test_trees_are_the_same_on_other_cpus():
    older = {
        "DASK_DML__INSTRUCTION_SET": "baseline",
        "OPENBLAS_CORETYPE": "Haswell",
        "NPY_DISABLE_CPU_FEATURES": " ".join(__cpu_dispatch__),
    }
    here, there = (
        subprocess.run(
            [sys.executable, "-W", "ignore", "-c", HASH_TREES],
            env=os.environ | settings,
            stdout=subprocess.PIPE,
            check=True,
        ).stdout
        for settings in ({}, older)
    )
    assert here == there
    assert len(here.split()) == 5


def interrupt(model, last, *data):
    """Fit a model until a round has ended."""

    def stop(event):
        if isinstance(event, RoundEnded) and event.round == last:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        model.set_params(callbacks=[stop]).fit(*data)
    return model.set_params(callbacks=[])


@pytest.mark.slow
def test_an_interrupted_fit_resumes_to_the_same_trees(tmp_path):
    settings = SETTINGS | {"max_iter": 60, "n_iter_no_change": 3, "learning_rate": 0.2}
    expected = HistGradientBoostingClassifier(**settings).fit(X, CLASS, WEIGHT)
    assert 5 < expected.n_iter_ < 60
    model = HistGradientBoostingClassifier(**settings, checkpoint=tmp_path)
    for last in (2, expected.n_iter_ - 2):
        found = interrupt(model, last, X, CLASS, WEIGHT)
    found.fit(X, CLASS, WEIGHT)
    assert "checkpoint-resumed" in set(found.faults_["kind"])
    assert same_bits(found._ensemble, expected._ensemble)
    assert same_bits(found.validation_score_, expected.validation_score_)
    assert len(found.history_) == len(expected.history_)


@pytest.mark.slow
def test_an_interrupted_forest_resumes_to_the_same_trees(tmp_path, monkeypatch):
    # Two trees grow at a time.
    monkeypatch.setattr(forests, "_GROWING_BYTES", 4e4)
    settings = {"n_estimators": 6, "max_leaf_nodes": 8}
    rows = (X[:2_000], CLASS[:2_000])
    expected = RandomForestClassifier(**settings).fit(*rows)
    assert expected.history_["n_iter"].tolist() == [2, 4, 6]
    found = interrupt(RandomForestClassifier(**settings, checkpoint=tmp_path), 1, *rows).fit(*rows)
    assert "checkpoint-resumed" in set(found.faults_["kind"])
    assert same_bits(found._ensemble, expected._ensemble)
    assert found.oob_score_ == expected.oob_score_


@pytest.mark.slow
def test_a_checkpoint_of_another_fit_is_refused(tmp_path):
    model = interrupt(HistGradientBoostingClassifier(**SETTINGS, checkpoint=tmp_path), 2, X, CLASS)
    order = np.random.default_rng(1).permutation(len(X))
    for data, message in (
        ((X, CLASS, WEIGHT), "hash of sample_weight"),
        ((X + X[::-1], CLASS), "of X"),
        ((X[order], CLASS[order]), "of X"),
    ):
        with pytest.raises(IncompatibleError, match=message):
            model.fit(*data)
    with pytest.raises(IncompatibleError, match="argument 'max_leaf_nodes' is 31 there and 15"):
        model.set_params(max_leaf_nodes=15).fit(X, CLASS)
