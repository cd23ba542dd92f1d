from __future__ import annotations

import pickle

import dask
import numpy as np
import pytest
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import roc_auc_score
from support.oracles import translated

from dask_dml.datasets import synthetic

RECIPES = {
    "wide": synthetic.wide,
    "linear": synthetic.linear,
    "multinomial": synthetic.multinomial,
    "poisson": synthetic.poisson,
}
MAKERS = {
    "higgs_like": synthetic.higgs_like,
    "wide": lambda n_rows, **rest: synthetic.wide(n_rows, n_columns=12, **rest),
    "multinomial": lambda n_rows, **rest: synthetic.multinomial(n_rows, n_columns=6, **rest),
    "poisson": lambda n_rows, **rest: synthetic.poisson(n_rows, n_columns=6, **rest),
    "linear": lambda n_rows, **rest: synthetic.linear(n_rows, n_columns=6, **rest),
    "correlated": lambda n_rows, **rest: synthetic.wide(
        n_rows, n_columns=7, condition=100.0, **rest
    ),
}


def values(pair, scheduler="sync"):
    return dask.compute(*pair, scheduler=scheduler)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", [*MAKERS, "tabular"])
def test_a_row_does_not_depend_on_chunks_threads_or_rows_behind_it(name):
    make = MAKERS.get(name, synthetic.tabular)
    X, y = values(make(25_000, seed=5, chunk_rows=25_000))
    for pair in (
        make(25_000, seed=5, chunk_rows=7_001),
        make(31_000, seed=5, chunk_rows=10_000),
    ):
        other_X, other_y = values(pair, scheduler="threads")
        assert other_X[:25_000].tobytes() == X.tobytes()
        assert other_y[:25_000].tobytes() == y.tobytes()
    assert values(make(25_000, seed=6))[0].tobytes() != X.tobytes()


@pytest.mark.parametrize("name", MAKERS)
def test_chunks_have_the_declared_shapes_and_types(name):
    X, y = MAKERS[name](12_000, chunk_rows=5_000)
    made_X, made_y = values((X, y))
    assert X.chunks[0] == y.chunks[0] == (5_000, 5_000, 2_000)
    assert (made_X.shape, made_X.dtype) == (X.shape, X.dtype)
    assert (made_y.shape, made_y.dtype) == (y.shape, y.dtype)
    assert made_X.dtype == np.float32
    assert np.isfinite(made_X).all()
    assert np.unique(made_X[:, 0]).size > 11_000  # segments differ


def test_the_client_holds_no_data():
    X, _ = synthetic.higgs_like(4_000_000)
    assert len(X.chunks[0]) == 16
    assert len(pickle.dumps(X)) < 100_000


def test_higgs_like_is_as_hard_as_higgs_for_a_linear_classifier():
    X, y = values(synthetic.higgs_like(40_000))
    assert X.shape[1] == len(synthetic.HIGGS_COLUMNS) == 28
    assert y.mean() == pytest.approx(0.53, abs=0.01)
    model = LogisticRegression(solver="newton-cholesky").fit(X[:30_000], y[:30_000])
    auc = roc_auc_score(y[30_000:], model.decision_function(X[30_000:]))
    assert 0.66 < auc < 0.70
    for name, column in zip(synthetic.HIGGS_COLUMNS, X.T, strict=True):
        if "b_tag" in name:
            assert np.unique(column).size == 3
        elif name.endswith(("pt", "pT")) or name.startswith("m"):
            assert column.min() > 0 or name == "missing_energy_phi"


@pytest.mark.slow
def test_tabular_is_a_problem_for_trees_with_categories():
    X, y = values(synthetic.tabular(20_000))
    assert X.shape[1] == 28
    assert np.isnan(X).any(axis=0).sum() == 4
    codes = X[:, -5:]
    for column, n_levels in zip(codes.T, synthetic.TABULAR_CARDINALITIES, strict=True):
        found = np.unique(column[~np.isnan(column)])
        assert 0.9 * n_levels < len(found) <= n_levels
        assert set(found) <= set(range(n_levels))
    assert np.abs(np.corrcoef(X[:, 0], X[:, 12])[0, 1]) > 0.7
    train = slice(15_000)
    test = slice(15_000, None)
    trees = HistGradientBoostingClassifier(categorical_features=range(24, 28), max_iter=50)
    trees.fit(X[train], y[train])
    filled = np.nan_to_num(X)
    linear = LogisticRegression(max_iter=1_000).fit(filled[train, :23], y[train])
    assert roc_auc_score(y[test], trees.decision_function(X[test])) > 0.78
    assert roc_auc_score(y[test], linear.decision_function(filled[test, :23])) < 0.72


@pytest.mark.parametrize("score_std", [0.0, 2.0])
def test_wide_has_the_scores_that_were_asked_for(score_std):
    X, y = values(synthetic.wide(20_000, n_columns=10, score_std=score_std))
    model = LogisticRegression(**translated(C=1e6)).fit(X, y)
    assert np.std(model.decision_function(X)) == pytest.approx(score_std, abs=0.1)


def test_linear_has_the_scores_and_the_noise_that_were_asked_for():
    X, y = values(synthetic.linear(20_000, score_std=2.0, noise_std=0.5))
    model = LinearRegression().fit(X, y)
    assert np.std(model.predict(X)) == pytest.approx(2.0, rel=0.03)
    assert np.std(y - model.predict(X)) == pytest.approx(0.5, rel=0.03)


@pytest.mark.parametrize("make", [synthetic.wide, synthetic.linear])
def test_only_informative_columns_matter(make):
    X, y = values(make(20_000, n_columns=10, score_std=2.0, n_informative=3))
    covariances = (X - X.mean(axis=0)).T @ (y - y.mean()) / len(y)
    assert np.abs(covariances[:3]).max() > 0.1
    np.testing.assert_allclose(covariances[3:], 0.0, atol=0.1)


@pytest.mark.parametrize("name", RECIPES)
@pytest.mark.parametrize("n_columns", [1, 9])
def test_columns_have_the_condition_that_was_asked_for(name, n_columns):
    X, _ = values(RECIPES[name](40_000, n_columns=n_columns, condition=300.0))
    variances = np.linalg.eigvalsh(np.atleast_2d(np.cov(X.T, dtype=np.float64)))
    assert variances.mean() == pytest.approx(1.0, rel=0.03)
    expected = 300.0 if n_columns > 1 else 1.0
    assert variances[-1] / variances[0] == pytest.approx(expected, rel=0.05)


def test_conditioned_columns_are_correlated_and_of_unlike_spread():
    X, _ = values(synthetic.wide(20_000, n_columns=30, condition=1e3))
    correlations = np.abs(np.corrcoef(X.T)[np.triu_indices(30, 1)])
    assert correlations.max() > 0.5
    assert np.median(correlations) > 0.05
    assert X.std(axis=0).max() > 1.5 * X.std(axis=0).min()


def test_the_condition_changes_columns_and_not_scores():
    X, y = values(synthetic.linear(10_000, n_columns=8))
    mixed_X, mixed_y = values(synthetic.linear(10_000, n_columns=8, condition=50.0))
    assert mixed_y.tobytes() == y.tobytes()
    # The mixing is linear and loses nothing.
    back = np.linalg.lstsq(mixed_X.astype(np.float64), X.astype(np.float64), rcond=None)[0]
    np.testing.assert_allclose(mixed_X @ back, X, atol=1e-4)


def test_poisson_has_the_mean_that_was_asked_for():
    _, y = values(synthetic.poisson(50_000, mean=3.0))
    assert y.mean() == pytest.approx(3.0, rel=0.03)
    assert (y == np.floor(y)).all()
    assert y.var() > y.mean()


def test_multinomial_has_every_class():
    _, y = values(synthetic.multinomial(20_000, n_classes=4))
    shares = np.bincount(y) / len(y)
    np.testing.assert_allclose(shares, 0.25, atol=0.05)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: synthetic.higgs_like(0), "n_rows"),
        (lambda: synthetic.higgs_like(10, seed=-1), "seed"),
        (lambda: synthetic.higgs_like(10, chunk_rows=0), "chunk_rows"),
        (lambda: synthetic.tabular(10, n_columns=14), "n_columns"),
        (lambda: synthetic.wide(10, n_columns=0), "n_columns"),
        (lambda: synthetic.wide(10, score_std=-1.0), "score_std"),
        (lambda: synthetic.wide(10, n_columns=5, n_informative=6), "n_informative"),
        (lambda: synthetic.linear(10, noise_std=-1.0), "noise_std"),
        (lambda: synthetic.linear(10, n_informative=0), "n_informative"),
        (lambda: synthetic.multinomial(10, n_classes=1), "n_classes"),
        (lambda: synthetic.multinomial(10, score_std=float("nan")), "score_std"),
        (lambda: synthetic.poisson(10, mean=0.0), "mean"),
        (lambda: synthetic.poisson(10, score_std=9.0), "score_std"),
        (lambda: synthetic.wide(10, condition=0.5), "condition"),
        (lambda: synthetic.linear(10, condition=float("inf")), "condition"),
        (lambda: synthetic.multinomial(10, condition=float("nan")), "condition"),
        (lambda: synthetic.poisson(10, condition=0.0), "condition"),
        (lambda: synthetic.wide(10, n_informative=3, condition=2.0), "n_informative"),
    ],
)
def test_a_bad_argument_is_named(call, named):
    with pytest.raises(ValueError, match=named):
        call()
