"""Estimators that learn block by block, or in one pass, are identical on any workers."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from sklearn.linear_model import SGDClassifier
from support.bits import same_bits
from support.tiers import seeds

from dask_dml.chaos import compare
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.wrappers import Incremental, ParallelPostFit


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    X = rng.poisson(3.0, size=(20_000, 8)).astype(float)
    y = (X[:, 0] > X[:, 1] + rng.normal(size=20_000)).astype(int)
    return da.from_array(X, chunks=(500, 8)), da.from_array(y, chunks=500)


def learn(rows):
    """Return what each kind of model learns."""
    found = Incremental(SGDClassifier(random_state=0), random_state=0).fit(*rows)
    gaussian = GaussianNB().fit(*rows)
    multinomial = MultinomialNB().fit(*rows)
    return found.coef_, found.t_, gaussian.theta_, gaussian.var_, multinomial.feature_log_prob_


@pytest.fixture(scope="module")
def expected(rows):
    return learn(rows)


@pytest.mark.slow
@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("room_bytes", [10**9, 0])
def test_models_are_identical_in_and_beyond_the_workers_memory(
    expected, rows, room_bytes, fill_memory
):
    fill_memory(room_bytes)
    assert same_bits(learn(rows), expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", seeds(1, in_soak=20))
def test_models_are_identical_while_workers_are_killed(client, rows, seed):
    (trial,) = compare(lambda _: learn(rows), client, seeds=[seed], length_s=2.0)
    assert trial.is_same, trial


@pytest.mark.slow
def test_a_worker_that_dies_while_it_learns_changes_nothing(client, rows, tmp_path):
    class Deadly(SGDClassifier):
        """Kills its worker once, after half of the rows."""

        def partial_fit(self, X, y, classes=None, sample_weight=None):
            import os

            if getattr(self, "t_", 0) > 10_000 and not (tmp_path / "dead").exists():
                (tmp_path / "dead").touch()
                os._exit(1)
            return super().partial_fit(X, y, classes, sample_weight)

    found = Incremental(Deadly(random_state=0), shuffle_blocks=False).fit(*rows)
    expected = SGDClassifier(random_state=0)
    for X, y in zip(*(each.blocks for each in rows), strict=True):
        expected.partial_fit(X.compute(), y.compute(), [0, 1])
    assert (tmp_path / "dead").exists()
    assert same_bits(found.coef_, expected.coef_)


def test_the_model_is_sent_to_each_worker_once(client, rows, tmp_path):
    class Noted(SGDClassifier):
        """A large model, which leaves a file wherever it arrives."""

        parts_ = None

        def __setstate__(self, state):
            import uuid

            super().__setstate__(state)
            (tmp_path / uuid.uuid4().hex).touch()

    X, y = rows
    large = Noted(random_state=0).fit(X[:500].compute(), y[:500].compute())
    large.parts_ = np.ones(20_000)
    model = ParallelPostFit(large)
    assert model.predict(X).compute().shape == (20_000,)
    assert 1 <= len([*tmp_path.iterdir()]) <= 8  # of 40 blocks
