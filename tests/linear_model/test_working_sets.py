"""Sparse fits cost what their columns cost, whatever the width, and reach the same objective."""

from __future__ import annotations

import pickle
import tracemalloc

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
import sklearn.linear_model
from sklearn.base import clone
from support.hashed import compute_objective, in_blocks, make_hashed

import dask_dml as dml
from dask_dml import linear_model
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import Lasso, LogisticRegression, Ridge, SGDClassifier, SGDRegressor

WIDTH = 40_000
FEW_EPOCHS = {"max_iter": 5, "tol": None}
each_model = pytest.mark.parametrize(
    "model", [LogisticRegression(), SGDClassifier("log_loss", **FEW_EPOCHS)], ids=["exact", "sgd"]
)


@each_model
@pytest.mark.fresh_process
def test_the_width_changes_neither_the_model_nor_the_memory(model, tmp_path):
    coefs = []
    for width in (4_000, 2_000_000):
        X, y = make_hashed(400, width)
        if coefs:  # The first fit has imported all modules.
            tracemalloc.start()
        dataset = dml.write_dataset(tmp_path / f"{width}", X, y > 0, chunks=100)
        fitted = clone(model).fit(dataset)
        lazy_scores = fitted.decision_function(dataset)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        coefs.append(fitted.coef_[:, :: width // 4_000])
    np.testing.assert_array_equal(*coefs)
    assert peak_bytes < 2 * fitted.coef_.nbytes
    assert len(pickle.dumps(dataset)) + len(pickle.dumps(lazy_scores)) < 100_000
    assert dataset.feature_names[-1] == "x1999999"
    later_X, later_y = make_hashed(100, width, seed=1)  # with columns that the fit has not seen
    later_scores = fitted.decision_function(in_blocks(later_X, later_y, 50)[0])
    np.testing.assert_allclose(later_scores, later_X @ fitted.coef_[0] + fitted.intercept_)


@pytest.mark.parametrize(
    "model",
    [
        LogisticRegression(solver="lbfgs"),
        Ridge(solver="lbfgs"),
        Ridge(solver="lbfgs", fit_intercept=False),
        Lasso(alpha=0.003),
        linear_model.HuberRegressor(alpha=1.0),
        linear_model.PoissonRegressor(),
    ],
    ids=str,
)
def test_exact_models_equal_those_of_the_dense_columns(model):
    X, y = make_hashed(400, WIDTH, n_ids=40)
    y = np.digitize(y, [-1.0, 1.0])
    rng = np.random.default_rng(0)
    far_from_zero = 1e3 * model.fit_intercept + rng.normal(size=400)
    sorted_flag = np.arange(400) < 300
    X = scipy.sparse.hstack([X, np.column_stack([far_from_zero, sorted_flag])], format="csr")
    weight = rng.integers(0, 3, 400)
    used = np.unique(X.indices)
    fitted = (
        clone(model)
        .set_params(tol=1e-12)
        .fit(*in_blocks(X, y, (0, 3, 297, 0, 100)), sample_weight=weight)
    )
    dense = clone(fitted).fit(X[:, used].toarray(), y, sample_weight=weight)
    np.testing.assert_allclose(fitted.coef_[..., used], dense.coef_, atol=1e-4)
    assert not np.delete(fitted.coef_, used, axis=-1).any()


# Without a bound, the operating system decides how many epochs the blocks of one thread get.
BOUNDED = dml.Runtime(consistency="bounded", staleness=2)


@pytest.mark.parametrize(
    "runtime",
    [dml.Runtime(), pytest.param(BOUNDED, marks=pytest.mark.slow)],
    ids=["sync", "server"],
)
@pytest.mark.parametrize(
    "options",
    [
        {"loss": "log_loss"},
        {"loss": "log_loss", "alpha": 1e-3},
        {"loss": "log_loss", "average": True},
        {"loss": "log_loss", "penalty": "l1"},
        {"loss": "log_loss", "penalty": "elasticnet"},
        {"loss": "hinge"},
        {"loss": "squared_error"},
    ],
    ids=str,
)
def test_sgd_gets_as_far_as_scikit_learn(options, runtime):
    X, y = make_hashed(40_000, WIDTH, n_ids=WIDTH)
    name = "SGDRegressor" if options["loss"] == "squared_error" else "SGDClassifier"
    y = y if name == "SGDRegressor" else y > 0
    options = options | {"max_iter": 10, "tol": None, "random_state": 0}
    ours = getattr(linear_model, name)(**options, runtime=runtime)
    theirs = getattr(sklearn.linear_model, name)(**options).fit(X, y)
    ours.fit(*in_blocks(X, y, 5_000))
    assert compute_objective(ours, X, y) < 1.01 * compute_objective(theirs, X, y)


@pytest.mark.parametrize(
    ("penalty", "alpha"), [("l2", 0.0), ("l2", 1e-3), ("l1", 2e-4), ("elasticnet", 5e-4)]
)
def test_a_feature_of_a_single_block_is_neither_diluted_nor_spared_the_penalty(penalty, alpha):
    X = scipy.sparse.eye_array(800, format="csr")
    y = np.tile([1.0, -1.0], 400)
    options = {"penalty": penalty, "alpha": alpha, "fit_intercept": False}
    options |= {"learning_rate": "constant", "eta0": 0.2}
    ours = SGDRegressor(**options, **FEW_EPOCHS).fit(*in_blocks(X, y, 100))
    theirs = sklearn.linear_model.SGDRegressor(**options, **FEW_EPOCHS, random_state=0).fit(X, y)
    assert ours.coef_ @ y == pytest.approx(theirs.coef_ @ y, rel=0.05)


def test_a_rate_that_suits_rare_features_leaves_the_intercept_steady():
    X = scipy.sparse.csr_array((4_000, 1))
    y = np.arange(4_000) % 4 == 0
    model = SGDClassifier("log_loss", alpha=1e-6, max_iter=2, tol=None)
    for seed in range(3):
        model.set_params(random_state=seed).fit(*in_blocks(X, y, 500))
        assert model.intercept_[0] == pytest.approx(-np.log(3.0), abs=0.2)


def test_rare_features_that_always_occur_together_do_not_overshoot():
    is_special = np.arange(4_000) % 100 == 0
    X = scipy.sparse.csr_array(np.outer(is_special, np.full(500, 0.1)))
    model = SGDRegressor(learning_rate="constant", eta0=0.1, **FEW_EPOCHS)
    assert model.fit(*in_blocks(X, 1.0 * is_special, 500)).score(X, is_special) > 0.99


@pytest.mark.parametrize(
    "options", [{}, {"penalty": "l1"}, {"average": True, "momentum": 0.5}], ids=str
)
def test_columns_may_come_and_go_between_batches(options):
    sparse = SGDRegressor(alpha=0.01, **options)
    dense = clone(sparse)
    for seed, factor in enumerate([1.0, 1.0, 0.0, 1.0]):
        X, y = make_hashed(20, 400, n_ids=400, seed=seed)
        X = factor * X.toarray()
        sparse.partial_fit(scipy.sparse.csr_array(X), y)
        dense.partial_fit(X, y)
    np.testing.assert_allclose(
        sparse.coef_, dense.coef_, atol=1e-3 if "penalty" in options else 1e-12
    )


# Without a bound on staleness, it is up to the threads how often the column's block reports.
@pytest.mark.parametrize(
    "plan", [{}, {"consistency": "bounded", "staleness": 1}, {"topology": "peer-to-peer"}], ids=str
)
def test_the_penalty_reaches_a_warm_start_on_absent_columns(plan):
    X, y = make_hashed(2_000, WIDTH)
    start = np.zeros(WIDTH)
    start[1] = 1.0
    model = SGDRegressor(
        alpha=0.002, learning_rate="constant", **FEW_EPOCHS, runtime=dml.Runtime(**plan)
    )
    model.fit(*in_blocks(X, y, 500), coef_init=start)
    assert model.coef_[1] == pytest.approx(
        (1.0 - 0.01 * 0.002) ** 10_000, abs=0.12 if plan.get("consistency") else 0.01
    )


def test_an_exact_warm_start_forgets_absent_columns():
    model = Ridge(warm_start=True).fit(*make_hashed(50, WIDTH))
    later = make_hashed(50, WIDTH, seed=1)
    np.testing.assert_allclose(model.fit(*later).coef_, Ridge().fit(*later).coef_, atol=1e-6)


@each_model
def test_blocks_may_be_without_values_or_have_indices_in_disorder(model):
    X, y = make_hashed(200, WIDTH, n_ids=100)
    y = np.tile(y > 0, 2)
    order = np.concatenate(
        [np.tile(row[::-1], 2) for row in np.split(np.arange(X.nnz), X.indptr[1:-1])]
    )
    messy = scipy.sparse.csr_array((X.data[order] / 2, X.indices[order], 2 * X.indptr), X.shape)
    empty = scipy.sparse.csr_array(X.shape)

    def fit(*blocks):
        stacked = da.concatenate([da.from_array(each, chunks=-1, asarray=False) for each in blocks])
        return clone(model).fit(stacked, y).coef_

    np.testing.assert_array_equal(fit(messy, empty), fit(X, empty))
    assert not fit(empty, empty).any()


@each_model
def test_an_error_names_the_column_as_the_user_counts_it(model):
    X, y = make_hashed(200, WIDTH)
    X.data[-1] = np.nan
    with pytest.raises(
        DataError, match=rf"NaN in block 1, column {X.indices[-1]} \('x{X.indices[-1]}'"
    ):
        clone(model).fit(*in_blocks(X, y > 0, 100))


@each_model
def test_a_model_beyond_the_memory_is_refused_with_its_size(model):
    X = scipy.sparse.csr_array((np.ones(4), np.arange(4), np.arange(5)), (4, 2**40))
    with pytest.raises(IncompatibleError, match=r"needs 8\.00 TiB of memory in the driver"):
        clone(model).fit(X, [0, 1, 0, 1])
