"""The regularization, losses and offsets of boosting, beside closed forms."""

from __future__ import annotations

from pathlib import Path

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from scipy.optimize import minimize_scalar
from scipy.special import expit, huber

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.ensemble._foreign_names import OUR_NAMES
from dask_dml.errors import DataError, IncompatibleError

RNG = np.random.default_rng(0)
GROUP = np.repeat([0, 1], 200)
X = GROUP[:, None].astype(float)
ENDS = [[0.0], [1.0]]
STEP = 2.0 * GROUP - 1.0  # Each half has a gradient sum of 200 and a hessian sum of 200.
EXPOSURE = RNG.uniform(0.1, 5.0, size=400)
CLAIMS = RNG.poisson(EXPOSURE * (1.0 + 2.0 * GROUP))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"l1_regularization": 50.0}, 0.75),
        ({"l1_regularization": 201.0}, 0.0),
        ({"l1_regularization": 50.0, "l2_regularization": 100.0}, 0.5),
        ({"min_hessian_leaf": 200.0}, 1.0),
        ({"min_hessian_leaf": 201.0}, 0.0),
        ({"min_gain_to_split": 399.0}, 1.0),
        ({"min_gain_to_split": 401.0}, 0.0),
    ],
)
def test_one_stump_has_lightgbms_values(settings, expected):
    model = HistGradientBoostingRegressor(max_iter=1, learning_rate=1.0, **settings).fit(X, STEP)
    np.testing.assert_allclose(model.predict(ENDS), [-expected, expected], atol=1e-9)


def test_each_tree_draws_its_own_features():
    wide = np.random.default_rng(0).normal(size=(500, 8))
    model = HistGradientBoostingRegressor(max_iter=12, max_features_per_tree=0.25)
    trees = model.fit(wide, wide.sum(axis=1))._ensemble.trees
    used = [frozenset(trees.columns[trees.is_split & (trees.tree_of_node == t)]) for t in range(12)]
    assert {*map(len, used)} == {2}
    assert len({*used}) > 6


def test_huber_reaches_the_minimum_of_its_loss_despite_outliers():
    y = 3.0 * GROUP + np.random.default_rng(1).standard_cauchy(400) ** 2
    model = HistGradientBoostingRegressor("huber", delta=0.5, learning_rate=0.5, max_iter=60)
    expected = [
        minimize_scalar(lambda z, g=g: huber(0.5, y[g == GROUP] - z).sum()).x for g in (0, 1)
    ]
    np.testing.assert_allclose(model.fit(X, y).predict(ENDS), expected, atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("power", [1.0, 1.4])
def test_tweedie_predicts_the_mean_of_each_group(power):
    model = HistGradientBoostingRegressor("tweedie", power=power, learning_rate=0.5, max_iter=30)
    expected = [CLAIMS[:200].mean(), CLAIMS[200:].mean()]
    np.testing.assert_allclose(model.fit(X, CLAIMS).predict(ENDS), expected, rtol=1e-3)
    with pytest.raises(ValueError, match=r"power=\.\.\.\) must be from 1"):
        model.set_params(power=2.5).fit(X, CLAIMS)


def poisson(y, raw_prediction):
    return np.exp(raw_prediction) - y, np.exp(raw_prediction)


@pytest.fixture(scope="module")
def rates():
    model = HistGradientBoostingRegressor("poisson", learning_rate=0.5, max_iter=25)
    return model.fit(X, CLAIMS, offset=np.log(EXPOSURE))


def test_an_offset_turns_counts_into_rates(rates, tmp_path):
    expected = np.bincount(GROUP, CLAIMS) / np.bincount(GROUP, EXPOSURE)
    found = rates.predict(X, offset=np.log(EXPOSURE))
    np.testing.assert_allclose(found, expected[GROUP] * EXPOSURE, rtol=1e-3)
    assert np.exp(rates._ensemble.baseline) == pytest.approx(CLAIMS.sum() / EXPOSURE.sum(), 1e-5)
    np.testing.assert_allclose([*rates.staged_predict(X, offset=np.log(EXPOSURE))][-1], found)
    rates.save(tmp_path / "model")
    with pytest.raises(IncompatibleError, match="fitted with an offset, and needs one to predict"):
        dml.load_model(tmp_path / "model").predict(X)


@pytest.mark.slow
def test_offsets_stay_with_their_rows_in_a_filtered_frame(rates):
    table = pd.DataFrame({"x": X[:, 0], "claims": CLAIMS, "log": np.log(EXPOSURE), "is_new": False})
    both = pd.concat([table, table.assign(is_new=True)]).sort_index(kind="stable")
    frame = dd.from_pandas(both, npartitions=3, sort=False)
    frame = frame[~frame["is_new"]]
    model = HistGradientBoostingRegressor(**rates.get_params())
    model.fit(frame[["x"]], frame["claims"], offset=frame["log"])
    expected = rates.predict(X, offset=table["log"])
    found = frame.assign(found=model.predict(frame[["x"]], offset=frame["log"])).compute()
    np.testing.assert_allclose(found["found"], expected)
    score = model.score(frame[["x"]], frame["claims"], offset=frame["log"])
    assert score == pytest.approx(rates.score(X, CLAIMS, offset=table["log"]))
    lazy = rates.predict(da.from_array(X, chunks=150), offset=table["log"])
    np.testing.assert_array_equal(lazy.compute(), expected)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("convert", [np.asarray, da.from_array])
@pytest.mark.parametrize("offset", [np.zeros(399), np.zeros((400, 2)), np.full(400, -np.inf)])
def test_an_invalid_offset_is_named(rates, offset, convert):
    with pytest.raises(DataError, match="offset"):
        HistGradientBoostingRegressor().fit(convert(X), convert(CLAIMS), offset=convert(offset))
    with pytest.raises(DataError, match="offset"):
        np.asarray(rates.predict(convert(X), offset=convert(offset)))


def test_a_validation_set_needs_its_own_offset():
    model = HistGradientBoostingClassifier(max_iter=2)
    given = {"offset": EXPOSURE, "X_val": X, "y_val": CLAIMS > 3}
    with pytest.raises(IncompatibleError, match="offset_val"):
        model.fit(X, CLAIMS > 3, **given)
    model.fit(X, CLAIMS > 3, **given, offset_val=EXPOSURE)
    np.testing.assert_allclose(model.validation_score_, model.train_score_)


def test_a_custom_loss_gives_the_model_of_the_built_in_one(tmp_path):
    counts = 1e4 * CLAIMS
    weight = EXPOSURE
    custom = HistGradientBoostingRegressor(poisson, max_iter=5).fit(X, counts, weight)
    built_in = HistGradientBoostingRegressor("poisson", max_iter=5).fit(X, counts, weight)
    np.testing.assert_allclose(np.exp(custom.predict(X)), built_in.predict(X), rtol=1e-4)
    custom.save(tmp_path / "model")
    np.testing.assert_array_equal(dml.load_model(tmp_path / "model").predict(X), custom.predict(X))
    with pytest.raises(IncompatibleError, match="cannot use scoring='loss'"):
        custom.set_params(early_stopping=True).fit(X, counts)


def test_a_classifier_takes_a_custom_loss():
    def log_loss(y, raw_prediction):
        return expit(raw_prediction) - y, expit(raw_prediction) * expit(-raw_prediction)

    custom, built_in = (
        HistGradientBoostingClassifier(loss, max_iter=5).fit(X, CLAIMS > 3).predict_proba(X)
        for loss in (log_loss, "log_loss")
    )
    np.testing.assert_allclose(custom, built_in, rtol=1e-4)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda y, z: z - y, "expected a pair"),
        (lambda y, z: (z - y, 1.0), r"hessian of shape \(\), expected \(400,\)"),
        (lambda y, z: (z * np.nan, y + 1.0), "gradient of nan"),
        (lambda y, z: (z - y, -np.ones_like(z)), "hessian of -1.0.*not negative"),
        (lambda y, z: (z - y, 0.0 * z), "hessian of 0 for every sample"),
    ],
)
def test_invalid_results_of_a_custom_loss_are_named(loss, message):
    with pytest.raises(IncompatibleError, match=f"loss.*{message}"):
        HistGradientBoostingRegressor(loss).fit(X, CLAIMS)


def test_names_of_other_libraries_are_translated():
    with pytest.raises(TypeError, match="n_estimators, use max_iter; for num_leaves, use max_leaf"):
        HistGradientBoostingClassifier(n_estimators=5, num_leaves=7)
    with pytest.raises(ValueError, match="use l1_regularization"):
        HistGradientBoostingRegressor().set_params(reg_alpha=1.0)
    with pytest.raises(TypeError, match=r"eval_set, use fit.*X_val"):
        HistGradientBoostingRegressor().fit(X, STEP, eval_set=[(X, STEP)])
    page = (Path(__file__).parents[2] / "docs" / "models/trees.md").read_text("utf-8")
    assert all(f"`{name}`" in page for name in OUR_NAMES)


def test_huber_learns_errors_far_beyond_delta():
    model = HistGradientBoostingRegressor("huber", learning_rate=0.5, max_iter=30)
    assert model.fit(X, 1e8 * (STEP + EXPOSURE / 10)).score(X, 1e8 * (STEP + EXPOSURE / 10)) > 0.9


@pytest.mark.slow
def test_a_checkpoint_of_another_custom_loss_is_refused(tmp_path):
    first, second = (lambda y, z, c=c: (z - c[0] * y, np.ones_like(z)) for c in ([1.0], [2.0]))
    model = HistGradientBoostingRegressor(first, max_iter=2, checkpoint=tmp_path).fit(X, STEP)
    assert "checkpoint-resumed" in set(model.fit(X, STEP).faults_["kind"])
    with pytest.raises(IncompatibleError, match="argument 'loss'"):
        model.set_params(loss=second).fit(X, STEP)


def test_lazy_offsets_are_matched_by_position():
    table = pd.DataFrame({"x0": X[:, 0], "log": np.log(EXPOSURE)})
    model = HistGradientBoostingRegressor("poisson", max_iter=2)
    model.fit(table[["x0"]], CLAIMS, offset=table["log"])
    frame = dd.from_pandas(table, 2)
    expected = model.predict(table[["x0"]], offset=table["log"])
    relabeled = frame["log"].map_partitions(lambda part: part.set_axis(part.index[::-1]))
    separate = dd.from_pandas(table["log"].set_axis(table.index + 5_000), 3)
    for offset in (relabeled, separate):
        found = model.predict(frame[["x0"]], offset=offset).compute()
        np.testing.assert_array_equal(found, expected)
    with pytest.raises(DataError, match="offset"):
        model.predict(frame[frame["log"] > 0][["x0"]], offset=frame["log"]).compute()


def test_a_warm_start_keeps_its_link():
    model = HistGradientBoostingRegressor(max_iter=2, warm_start=True).fit(X, CLAIMS)
    with pytest.raises(IncompatibleError, match="identity link, but the new loss has the log"):
        model.set_params(max_iter=3, loss="poisson").fit(X, CLAIMS)
