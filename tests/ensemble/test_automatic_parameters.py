"""Boosting's second fit, its random thresholds, and the parameters that can be "auto"."""

import math
import shutil

import dask.array as da
import numpy as np
import pytest

from dask_dml import Checkpoint
from dask_dml.ensemble import HistGradientBoostingRegressor as Trees
from dask_dml.ensemble import RandomForestRegressor, _hist_gradient_boosting
from dask_dml.errors import IncompatibleError

RNG = np.random.default_rng(0)
X = RNG.normal(size=(1_000, 4))
Y = X[:, 0] + X[:, 1] * X[:, 2] + RNG.normal(0, 0.5, len(X))
STOPPING = {"early_stopping": True, "validation_fraction": 0.2, "max_iter": 500}


@pytest.mark.parametrize("refit", [True, "auto"])
def test_a_refit_grows_the_trees_of_all_samples_and_keeps_the_first_scores(refit, tmp_path):
    given = {"sample_weight": 1 + (X[:, 3] > 0), "offset": X[:, 0]}
    first = Trees(**STOPPING).fit(X, Y, **given)
    model = Trees(**STOPPING, refit=refit, checkpoint=tmp_path / "fit").fit(X, Y, **given)
    np.testing.assert_array_equal(model.validation_score_, first.validation_score_)
    assert model.n_iter_ == pytest.approx(1.25 * (len(first.validation_score_) - 1), rel=0.05)
    expected = Trees(max_iter=model.n_iter_).fit(X, Y, **given).predict(X, offset=X[:, 0])
    np.testing.assert_array_equal(model.predict(X, offset=X[:, 0]), expected)
    assert len(model.history_) > len(first.history_) + model.n_iter_ - 1
    resumed = model.fit(X, Y, **given)
    np.testing.assert_array_equal(resumed.predict(X, offset=X[:, 0]), expected)


def test_an_interrupted_refit_resumes_from_the_one_checkpoint(tmp_path):
    checkpoint = Checkpoint(tmp_path / "fit", every_rounds=10)
    whole = Trees(**STOPPING, refit=True, checkpoint=checkpoint).fit(X, Y)
    earlier, last = sorted((tmp_path / "fit").glob("round-*"))
    shutil.rmtree(last)
    written_ns = earlier.stat().st_mtime_ns
    resumed = Trees(**STOPPING, refit=True, checkpoint=checkpoint).fit(X, Y)
    assert last.exists()
    assert earlier.stat().st_mtime_ns == written_ns  # A fit from the start would write it again.
    np.testing.assert_array_equal(resumed.predict(X), whole.predict(X))


def test_a_fit_resumes_just_before_its_refit(tmp_path):
    first = Trees(**STOPPING).fit(X, Y)

    def interrupt(event):
        if getattr(event, "round", None) == len(first.history_) - 1:
            raise KeyboardInterrupt

    model = Trees(**STOPPING, refit=True, checkpoint=tmp_path / "fit", callbacks=[interrupt])
    with pytest.raises(KeyboardInterrupt):
        model.fit(X, Y)
    expected = Trees(**STOPPING, refit=True).fit(X, Y).predict(X)
    np.testing.assert_array_equal(model.set_params(callbacks=()).fit(X, Y).predict(X), expected)


def test_nothing_is_refitted_for_a_given_validation_set_or_many_samples(monkeypatch):
    model = Trees(**STOPPING, refit=True).fit(X[:800], Y[:800], X_val=X[800:], y_val=Y[800:])
    assert model.n_iter_ == model.validation_score_.argmax()
    monkeypatch.setattr(_hist_gradient_boosting, "_AUTO_REFIT_ROWS", len(X) - 1)
    model = Trees(**STOPPING, refit="auto").fit(X, Y)
    assert model.n_iter_ == model.validation_score_.argmax()


def test_a_refitted_model_can_be_continued_but_a_continued_one_not_refitted():
    model = Trees(**STOPPING, refit=True).fit(X, Y)
    n_iter = model.n_iter_ + 2
    with pytest.raises(IncompatibleError, match=r"refit=True.*warm_start=True"):
        model.set_params(warm_start=True).fit(X, Y)
    model.set_params(refit=False, early_stopping=False, max_iter=n_iter).fit(X, Y)
    np.testing.assert_array_equal(model.predict(X), Trees(max_iter=n_iter).fit(X, Y).predict(X))


def test_the_automatic_tolerance_does_not_depend_on_the_unit_of_the_target():
    small, large = (Trees(**STOPPING, tol="auto").fit(X, Y * 2.0**k) for k in (-20, 20))
    assert len(small.validation_score_) == len(large.validation_score_)
    assert 20 < small.n_iter_ < 500


@pytest.mark.parametrize("n_rows", [100, 1_000])
def test_automatic_leaves_follow_the_root_of_the_samples(n_rows):
    model = Trees(max_iter=1, max_leaf_nodes="auto", min_samples_leaf=1).fit(X[:n_rows], Y[:n_rows])
    assert len(np.unique(model.predict(X))) == max(math.isqrt(n_rows) // 4, 4)


@pytest.mark.parametrize(
    "model",
    [Trees(max_leaf_nodes="many"), Trees(tol=-1.0), RandomForestRegressor(max_leaf_nodes="auto")],
)
def test_other_values_are_refused(model):
    with pytest.raises(ValueError, match="must be"):
        model.fit(X, Y)


def test_random_thresholds_follow_the_seed_and_not_the_blocks():
    def predict(rows, **options):
        return Trees(max_iter=10, **options).fit(rows, Y).predict(X)

    drawn = predict(X, max_thresholds=2)
    np.testing.assert_array_equal(predict(da.from_array(X, (300, 4)), max_thresholds=2), drawn)
    assert (predict(X, max_thresholds=2, random_state=1) != drawn).any()
    np.testing.assert_array_equal(predict(X, max_thresholds=256), predict(X))


def test_random_thresholds_respect_constraints_and_still_find_missing_values():
    gappy = np.where(X[:, 1:2] > 0, X[:, :1], np.nan)
    stump = Trees(max_iter=1, max_leaf_nodes=2, learning_rate=1.0, max_thresholds=1)
    assert stump.fit(gappy, np.isnan(gappy[:, 0])).score(gappy, np.isnan(gappy[:, 0])) > 0.999
    rising = Trees(max_thresholds=1, monotonic_cst=[1]).fit(X[:, :1], Y)
    assert np.diff(rising.predict(np.sort(X[:, :1], axis=0))).min() >= 0.0
