"""Stochastic gradient descent, in one block, in several, and on rows that come later."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
import sklearn.linear_model as sk
from sklearn.exceptions import ConvergenceWarning
from support.hashed import in_blocks
from support.models import make_data
from support.queries import encoded_block

import dask_dml as dml
from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import compute_block_summary
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, SGDClassifier, SGDRegressor
from dask_dml.linear_model._objective.local_steps import LinearObjective

LOCAL = dml.Runtime(client="local")
# Rounding errors grow with the first steps, which are large for a small alpha.
FIXED = {"tol": None, "max_iter": 5, "shuffle": False, "eta0": 0.02, "alpha": 0.1}
RULES = [
    {"loss": "hinge"},
    {"loss": "log_loss", "penalty": "l1"},
    {"loss": "modified_huber", "learning_rate": "invscaling"},
    {"loss": "squared_hinge", "learning_rate": "adaptive"},
    {"loss": "perceptron", "penalty": None, "learning_rate": "constant"},
    {"loss": "hinge", "learning_rate": "pa1"},
    {"loss": "hinge", "learning_rate": "pa2", "average": 100},
    {"loss": "squared_error", "learning_rate": "constant", "average": True},
    {"loss": "huber", "penalty": "elasticnet", "epsilon": 0.3},
    {"loss": "epsilon_insensitive", "penalty": "l1"},
    {"loss": "squared_epsilon_insensitive", "class_weight": "balanced", "alpha": 10.0},
]


def objective(model, X, y):
    """The mean loss plus the penalty."""
    scores = X @ model.coef_.ravel() + model.intercept_
    losses = {
        "hinge": lambda: np.maximum(0.0, 1.0 - (2 * y - 1) * scores),
        "log_loss": lambda: np.logaddexp(0.0, -(2 * y - 1) * scores),
        "squared_error": lambda: 0.5 * (y - scores) ** 2,
    }
    return losses[model.loss]().mean() + 0.5 * model.alpha * np.sum(model.coef_**2)


REGRESSIONS = ("squared_error", "huber", "epsilon_insensitive", "squared_epsilon_insensitive")


@pytest.mark.slow(quick_cases=7)
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: "-".join(map(str, rule.values())))
@pytest.mark.parametrize("target", ["two", "three", "numbers"])
def test_rows_of_one_block_give_scikit_learns_coefficients(target, rule):
    ours = SGDClassifier
    theirs = sk.SGDClassifier
    if target == "numbers":
        ours = SGDRegressor
        theirs = sk.SGDRegressor
        rule = {name: value for name, value in rule.items() if name != "class_weight"}
        if rule["loss"] not in REGRESSIONS:
            rule |= {"loss": "squared_error", "learning_rate": "constant"}
    X, y, weight = make_data(target)
    found = ours(**FIXED | rule).fit(X, y, sample_weight=weight)
    expected = theirs(**FIXED | rule).fit(X, y, sample_weight=weight)
    np.testing.assert_allclose(found.coef_, expected.coef_, rtol=1e-7, atol=1e-9)
    np.testing.assert_allclose(found.intercept_, expected.intercept_, rtol=1e-7, atol=1e-9)
    assert found.t_ == expected.t_
    if rule["loss"] in ("log_loss", "modified_huber") and target != "numbers":
        np.testing.assert_allclose(found.predict_proba(X), expected.predict_proba(X), atol=1e-8)


def test_batches_momentum_and_averages_follow_the_textbook():
    X, y, _ = make_data("numbers")
    rows = np.column_stack([X, np.ones(len(X))])
    theta, velocity, total = np.zeros((3, rows.shape[1]))
    decay = np.append(np.full(X.shape[1], 1.0 - 0.01 * 0.1 / (1.0 - 0.8)), 1.0)
    for _ in range(3):
        for start in range(0, len(X), 7):
            x = rows[start : start + 7]
            residual = rows[start : start + 7] @ theta
            residual -= y[start : start + 7]
            velocity = 0.8 * velocity - 0.01 * x.T @ residual / len(x)
            theta = decay * theta + velocity
            total += theta
    rule = {"learning_rate": "constant", "eta0": 0.01, "alpha": 0.1, "batch_size": 7}
    rule |= {"momentum": 0.8, "shuffle": False, "tol": None, "max_iter": 3}
    model = SGDRegressor(**rule).fit(X, y)
    np.testing.assert_allclose([*model.coef_, *model.intercept_], theta)
    model.set_params(average=True).fit(scipy.sparse.csr_array(X), y)
    np.testing.assert_allclose([*model.coef_, *model.intercept_], total / (model.t_ - 1.0))


@pytest.mark.slow
@pytest.mark.parametrize("penalty", ["l2", "l1"])
def test_rows_that_come_one_by_one_give_the_result_of_an_epoch(tmp_path, penalty):
    X, y, _ = make_data("two")
    X[np.random.default_rng(0).random(X.shape) < 0.5] = 0.0
    rule = FIXED | {"loss": "log_loss", "penalty": penalty, "max_iter": 1}
    whole = SGDClassifier(**rule).fit(X, y)
    later = SGDClassifier(**rule)
    steps = []
    for i in range(len(X)):
        later.partial_fit(X[i : i + 1], y[i : i + 1], classes=[0, 1])
        steps.append(later.coef_)
    np.testing.assert_allclose(later.coef_, whole.coef_)
    sparse = SGDClassifier(**rule).fit(scipy.sparse.csr_array(X), y)
    np.testing.assert_allclose(sparse.coef_, whole.coef_)
    # An average has the parameters before the L1 penalty of their own step.
    mean = SGDClassifier(**rule, average=True).fit(X, y)
    np.testing.assert_allclose(mean.coef_, np.mean(steps, axis=0), atol=2e-2)
    later.save(tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr").partial_fit(X, y)
    assert loaded.t_ == later.t_ + len(X)


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("order", ["random", "one class after the other"])
@pytest.mark.parametrize("loss", ["hinge", "log_loss", "squared_error"])
def test_many_blocks_give_an_objective_no_worse_than_scikit_learns(loss, order):
    kind = "numbers" if loss == "squared_error" else "two"
    X, y, _ = make_data(kind, n=8_000, p=10)
    if order != "random":
        X = X[np.argsort(y)]
        y = np.sort(y)
    ours = SGDRegressor
    theirs = sk.SGDRegressor
    if kind == "two":
        ours = SGDClassifier
        theirs = sk.SGDClassifier
    rule = {"loss": loss, "max_iter": 20, "tol": None}
    lazy = da.from_array(X, chunks=(1_000, -1)), da.from_array(y, chunks=1_000)
    # Both depend on the order of the rows, by about 0.5 % for each seed.
    found = [ours(**rule, random_state=seed, runtime=LOCAL).fit(*lazy) for seed in range(30)]
    expected = [theirs(**rule, random_state=seed).fit(X, y) for seed in range(30)]
    means = [np.mean([objective(fit, X, y) for fit in fits]) for fits in (found, expected)]
    assert means[0] <= 1.003 * means[1]
    assert len(found[0].history_) == found[0].n_iter_ == 20
    assert found[0].history_.attrs["why"] == "the rows were shuffled into 8 equal blocks"


def test_arrays_and_datasets_give_the_same_model(tmp_path):
    X, y, weight = make_data("three")
    arrays = [da.from_array(values, chunks=(50, -1)[: values.ndim]) for values in (X, y, weight)]
    dataset = dml.write_dataset(
        tmp_path / "rows.zarr", *arrays[:2], sample_weight=arrays[2], chunks=50
    )
    model = SGDClassifier(max_iter=3, tol=None, runtime=LOCAL)
    expected = model.fit(*arrays[:2], sample_weight=arrays[2]).coef_
    np.testing.assert_array_equal(model.fit(dataset).coef_, expected)
    assert model.score(dataset) == pytest.approx(model.score(X, y, weight))


def test_early_stopping_uses_a_validation_set():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(300, 200))
    y = rng.normal(size=300)
    rule = {"learning_rate": "constant", "eta0": 0.003, "max_iter": 200}
    stopped = SGDRegressor(**rule, early_stopping=True).fit(X, y)
    # Noise can only be learned by heart, so the loss of other rows rises from the start.
    assert stopped.n_iter_ < 10 < SGDRegressor(**rule).fit(X, y).n_iter_


@pytest.mark.parametrize(
    ("call", "match"),
    [
        (lambda X, y: SGDClassifier(batch_size=0).fit(X, y), r"batch_size.*\[1, inf\)"),
        (lambda X, y: SGDClassifier(momentum=1.0).fit(X, y), r"momentum.*1.*\)"),
        (lambda X, y: SGDClassifier(learning_rate="pa1", loss="log_loss").fit(X, y), "'hinge'"),
        (lambda X, y: SGDClassifier().fit(X, y, coef_init=[[1.0]]), "coef_init does not match"),
        (lambda X, y: SGDClassifier().partial_fit(X, y), "classes must be passed"),
        (lambda X, y: SGDClassifier().partial_fit(X, y, classes=[1, 2]), r"labels \[0\]"),
        (lambda X, y: SGDRegressor().fit(1e120 * X, y), "epoch #1.*smaller learning rate"),
        (
            lambda X, y: SGDRegressor(early_stopping=True, validation_fraction=0.999).fit(X, y),
            "leaves none of 200 rows",
        ),
    ],
)
def test_bad_arguments_are_named(call, match):
    X, y, _ = make_data("two")
    with pytest.raises((DataError, IncompatibleError, ValueError), match=match):
        call(X, y)


@pytest.mark.parametrize(
    ("model", "plan", "match"),
    [
        (
            SGDClassifier(),
            {"topology": "peer-to-peer", "rule": "plain"},
            "SGDClassifier cannot use rule='plain'",
        ),
        (
            LogisticRegression(),
            {"consistency": "async", "transport": "udp"},
            "needs exact gradients",
        ),
    ],
)
def test_runtimes_that_do_not_suit_an_estimator_are_refused(model, plan, match):
    with pytest.raises(IncompatibleError, match=match):
        model.set_params(runtime=dml.Runtime(client="local", **plan)).fit("no such dataset")


def test_a_short_last_block_does_not_make_blocks_heterogeneous():
    X = np.random.default_rng(0).normal(size=(1_001, 2))
    y = np.arange(1_001) % 2
    model = SGDClassifier(max_iter=1, tol=None, shuffle=False, runtime=LOCAL)
    model.fit(da.from_array(X, chunks=(250, -1)), da.from_array(y, chunks=250))
    assert model.history_.attrs["why"] == ""


@pytest.mark.pairwise
@pytest.mark.parametrize("chunks", [(3_000, *[100] * 10), (*[100] * 30, 1_000), (1, 1, 3_998)])
@pytest.mark.parametrize("batch", [{}, {"batch_size": 4_000, "learning_rate": "constant"}])
@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.filterwarnings("ignore:.*the blocks differ")
@pytest.mark.slow(quick_cases=1, ci_cases=5)
def test_every_row_counts_the_same_in_blocks_of_any_size(chunks, batch, shuffle):
    X = np.random.default_rng(0).normal(size=(4_000, 2))
    y = X @ [1.0, 2.0] + (np.arange(4_000) >= 3_000) * (4.0 + 4.0 * X[:, 0])
    # Without shuffling, a block's last rows would count for more than its first.
    blocks = np.repeat(np.arange(len(chunks)), chunks)
    order = np.argsort(blocks + np.random.default_rng(1).random(4_000))
    X = X[order]
    y = y[order]
    model = SGDRegressor(
        max_iter=60, tol=None, eta0=0.3 if batch else 0.01, shuffle=shuffle, **batch
    )
    model.fit(da.from_array(X, (chunks, -1)), y)
    expected = sk.LinearRegression().fit(X, y)
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=0.1)
    np.testing.assert_allclose(model.intercept_, expected.intercept_, atol=0.1)


@pytest.mark.parametrize("small", [0, 1, 2])
@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.slow(ci_cases=4)
def test_empty_and_tiny_blocks_neither_slow_nor_upset_the_others(small, shuffle):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 30)) / 2 + rng.normal(size=(4_000, 1))
    y = X[:, 0] + 5.0 + rng.normal(size=4_000)
    lazy = da.from_array(X, ((4_000 - 19 * small, *[small] * 19), -1))
    for loss in ("squared_error", "huber"):
        model = SGDRegressor(loss=loss, max_iter=50, tol=None, shuffle=shuffle)
        whole = model.fit(X, y).score(X, y)
        assert model.fit(lazy, y).score(X, y) > whole - 0.02


def make_line(n_rows=4_000):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n_rows, 3))
    return X, X @ [1.0, 2.0, -1.0] + rng.normal(size=n_rows)


@pytest.mark.parametrize(
    "plan", [{}, {"consistency": "async"}, {"topology": "peer-to-peer"}], ids=str
)
@pytest.mark.slow(quick_cases=1)
def test_a_fit_whose_steps_have_decayed_too_early_says_so(plan):
    X, y = make_line()
    runtime = dml.Runtime("local", **plan)
    with pytest.warns(
        ConvergenceWarning, match="clearly above the minimum.*learning_rate='adaptive'"
    ):
        SGDRegressor(power_t=1.0, runtime=runtime).fit(X, y)


@pytest.mark.parametrize("plan", [{}, {"topology": "peer-to-peer"}], ids=str)
@pytest.mark.parametrize("convert", [np.asarray, scipy.sparse.csr_array])
@pytest.mark.slow(quick_cases=1, ci_cases=4)
def test_partial_fit_on_several_blocks_keeps_a_small_constant_rate(convert, plan):
    X, y = make_line()
    rule = {"learning_rate": "constant", "eta0": 1e-6, "random_state": 0}
    ours = SGDRegressor(**rule, runtime=dml.Runtime("local", **plan))
    theirs = sk.SGDRegressor(**rule)
    for _ in range(2):
        ours.partial_fit(*in_blocks(convert(X), y, 500))
        theirs.partial_fit(X, y)
    np.testing.assert_allclose(ours.coef_, theirs.coef_, rtol=0.02)


@pytest.mark.parametrize("block_rows", [500, 4_000])
def test_validation_rows_do_not_count_as_steps(block_rows):
    X, y = make_line()
    rule = {"learning_rate": "constant", "eta0": 1e-6, "tol": 10.0, "random_state": 0}
    rule |= {"early_stopping": True, "validation_fraction": 0.5}
    ours = SGDRegressor(**rule).fit(*in_blocks(X, y, block_rows))
    np.testing.assert_allclose(ours.coef_, sk.SGDRegressor(**rule).fit(X, y).coef_, rtol=0.2)


def test_a_larger_rate_goes_further_even_near_the_limit_of_the_raise():
    X = np.random.default_rng(0).normal(size=(400, 1_000))
    model = SGDRegressor(learning_rate="constant", max_iter=1, tol=None)
    distances = [
        np.linalg.norm(model.set_params(eta0=eta0).fit(*in_blocks(X, X[:, 0], 50)).coef_)
        for eta0 in (2e-4, 8e-4)
    ]
    assert distances[1] > 1.2 * distances[0]


def test_large_weights_do_not_make_the_raised_rate_diverge():
    X = np.random.default_rng(0).normal(size=(2_000, 50))
    model = SGDRegressor(learning_rate="constant", eta0=1e-4, max_iter=3, tol=None)
    model.fit(*in_blocks(X, X[:, 0], 250), sample_weight=np.full(len(X), 100.0))
    assert model.score(X, X[:, 0]) > 0.99


@pytest.mark.parametrize("consistency", ["sync", pytest.param("async", marks=pytest.mark.slow)])
@pytest.mark.parametrize("rule", [{}, {"momentum": 0.8, "eta0": 0.002}], ids=str)
def test_an_l1_penalty_on_several_blocks_selects_the_features_of_the_lasso(rule, consistency):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 20))
    y = X[:, :3].sum(axis=1) + rng.normal(size=len(X))
    runtime = dml.Runtime("local", consistency=consistency)
    model = SGDRegressor(penalty="l1", alpha=0.2, max_iter=10, tol=None, runtime=runtime, **rule)
    model.fit(*in_blocks(X, y, 500))
    np.testing.assert_allclose(model.coef_, sk.Lasso(alpha=0.2).fit(X, y).coef_, rtol=0.1)


def test_a_result_that_is_worse_than_the_start_says_so():
    X, _ = make_line()
    with pytest.warns(ConvergenceWarning, match="and was 1 at the start. Scale the features"):
        model = SGDClassifier().fit(3.0 * X, np.arange(len(X)) % 2)
    assert "too long" in str(model.diagnose())
    with pytest.raises(DataError, match=r"and was 1 at the start. Scale the features"):
        SGDClassifier().fit(1e3 * X, np.arange(len(X)) % 2)


@pytest.mark.parametrize("rule", RULES[:4], ids=lambda rule: rule["loss"])
def test_the_true_objective_has_the_weights_and_the_penalty(rule):
    X, y, weight = make_data("three")
    model = SGDClassifier(**FIXED | rule, class_weight={0: 3.0}).fit(X, y, sample_weight=weight)
    last = model._last_steps
    block = encoded_block(X, y.astype(np.int32), weight)
    summary = compute_block_summary(TargetKind.CLASSES, ("x",) * X.shape[1], 0, X, y, weight)
    found = LinearObjective(lambda query: query(block), summary, last.rule, last.class_weight)
    point, direction = np.random.default_rng(0).normal(size=(2, *last.theta.shape))
    value, gradient = found.differentiate(point)
    before, here, after = found.evaluate([point + step * direction for step in (-1e-7, 0, 1e-7)])
    assert here == pytest.approx(value)
    assert (after - before) / 2e-7 == pytest.approx(np.sum(gradient * direction), rel=1e-5)


def test_many_features_do_not_hide_steps_that_have_decayed():
    X = np.random.default_rng(0).normal(size=(400, 100))
    with pytest.warns(ConvergenceWarning, match="clearly above the minimum"):
        SGDRegressor(power_t=2.0, eta0=0.001).fit(X, X.sum(axis=1))


def test_a_valley_between_correlated_features_is_noticed():
    X, _ = make_line()
    y = X[:, 0] + 0.4 * X[:, 1] + X[:, 2]
    correlated = np.column_stack([X[:, 0], X[:, 0] + 0.03 * X[:, 1]])
    with pytest.warns(ConvergenceWarning, match="clearly above the minimum"):
        SGDRegressor().fit(correlated, y)


@pytest.mark.parametrize("shuffle", [True, False])
def test_chunks_in_an_undeclared_sparse_format_are_converted(shuffle):
    X, y = make_line()
    dense = da.from_array(X, (1_000, -1))
    sparse = dense.map_blocks(scipy.sparse.coo_matrix, meta=X[:0])
    model = SGDRegressor(max_iter=2, tol=None, shuffle=shuffle)
    np.testing.assert_allclose(model.fit(sparse, y).coef_, model.fit(dense, y).coef_)


@pytest.mark.parametrize("attribute", ["coef_", "intercept_"])
def test_partial_fit_continues_from_assigned_parameters(attribute):
    X = np.array([[1.0], [2.0], [-1.0]])
    settings = {"learning_rate": "constant", "eta0": 1e-3, "shuffle": False}
    models = SGDRegressor(**settings, runtime=LOCAL), sk.SGDRegressor(**settings)
    for model in models:
        model.partial_fit(X, X[:, 0])
        setattr(model, attribute, np.array([5.0]))
        model.partial_fit(X, X[:, 0])
    np.testing.assert_allclose(*(getattr(model, attribute) for model in models))


@pytest.mark.parametrize(("unit", "offset"), [(1e-4, 0.0), (1.0, 0.0), (1.0, 5.0)])
def test_the_check_of_convergence_does_not_depend_on_the_unit_of_the_target(unit, offset):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(10_000, 3))
    X[:, 1] = 0.99 * X[:, 0] + 0.1 * X[:, 1]
    y = offset + unit * (0.1 * (X[:, 0] - X[:, 1]) + 0.003 * rng.normal(size=len(X)))
    with pytest.warns(ConvergenceWarning, match="clearly above the minimum"):
        model = SGDRegressor().fit(X, y)
    assert model.n_iter_ <= 7  # `tol` is still absolute
