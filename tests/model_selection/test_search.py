"""Searches against scikit-learn's, and how often they read their data."""

from __future__ import annotations

import signal
import subprocess
import sys

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model as sk
import sklearn.model_selection as theirs
from dask import delayed
from joblib import parallel_config
from scipy.stats import loguniform, randint
from sklearn.metrics import f1_score, make_scorer
from sklearn.model_selection import KFold, ShuffleSplit
from sklearn.naive_bayes import BernoulliNB
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from sklearn.tree import DecisionTreeClassifier
from support.oracles import translated

from dask_dml._distributed import cached_data
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import ElasticNet, LogisticRegression, Ridge
from dask_dml.model_selection import (
    GridSearchCV,
    HalvingRandomSearchCV,
    HyperbandSearchCV,
    RandomizedSearchCV,
    compute_n_splits,
    cross_val_score,
    cross_validate,
)
from dask_dml.model_selection._result_store import ResultStore
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import MinMaxScaler, StandardScaler

N_ROWS = 1_200
N_BLOCKS = 6
CS = translated(logisticregression__C=[1e-4, 1e-3, 1e-2, 0.1, 1.0])


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(N_ROWS, 5)) * [1, 2, 3, 4, 0.1] + 3.0
    scores = X @ [1, -1, 0.5, 0, 3] + rng.normal(size=N_ROWS)
    return X, (scores > np.median(scores)).astype(int)


class Source:
    """Lazy rows that count how often they are read."""

    def __init__(self, X):
        self.n_reads = 0.0
        size = len(X) // N_BLOCKS

        def read(start):
            self.n_reads += 1 / N_BLOCKS
            return X[start : start + size]

        parts = [delayed(read, pure=False)(start) for start in range(0, len(X), size)]
        shape = size, X.shape[1]
        self.X = da.concatenate([da.from_delayed(part, shape, X.dtype) for part in parts])


def assert_same_results(found, expected, atol=1e-5):
    assert found.cv_results_.keys() == expected.cv_results_.keys()
    for name, values in expected.cv_results_.items():
        if name.startswith(("split", "mean_t", "std_t")):
            np.testing.assert_allclose(found.cv_results_[name], values, atol=atol)
    assert found.best_params_ == expected.best_params_
    assert found.best_score_ == pytest.approx(expected.best_score_, abs=atol)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_memory", [True, False])
def test_a_search_reads_its_data_once(rows, is_in_memory, monkeypatch, fill_memory):
    X, y = rows
    n_loaded = []
    if not is_in_memory:
        fill_memory()
        read = cached_data._read_part

        def count_and_read(chunk, field):
            n_loaded.append(field)
            return read(chunk, field)

        monkeypatch.setattr(cached_data, "_read_part", count_and_read)
    single = Source(X)
    source = Source(X)
    pipeline = make_pipeline(StandardScaler(), LogisticRegression())
    pipeline.fit(single.X, y)
    search = GridSearchCV(pipeline, CS, cv=5, scoring="neg_log_loss").fit(source.X, y)
    assert source.n_reads == pytest.approx(1.0)
    assert len(n_loaded) / N_BLOCKS < 2.5 * single.n_reads  # from temporary files
    other = make_pipeline(StandardScaler(), sk.LogisticRegression(tol=1e-10, max_iter=1_000))
    expected = theirs.GridSearchCV(other, CS, cv=5, scoring="neg_log_loss").fit(X, y)
    assert_same_results(search, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "other", "grid"),
    [
        (Ridge(), sk.Ridge(), {"alpha": [0.1, 1e3]}),
        (ElasticNet(), sk.ElasticNet(tol=1e-10), {"alpha": [0.01, 0.3], "l1_ratio": [0.2, 0.9]}),
        (
            LogisticRegression(class_weight="balanced"),
            sk.LogisticRegression(class_weight="balanced", tol=1e-10, max_iter=1_000),
            translated(C=[1e-3, 1.0]),
        ),
    ],
    ids=str,
)
@pytest.mark.parametrize("cv", [KFold(3), ShuffleSplit(2, random_state=0)], ids=str)
def test_linear_models_have_the_scores_of_separate_fits(rows, model, other, grid, cv):
    for weight in (None, rows[0][:, 0] ** 2):
        settings = {"cv": cv, "return_train_score": weight is None}
        found = GridSearchCV(model, grid, **settings).fit(*rows, sample_weight=weight)
        expected = theirs.GridSearchCV(other, grid, **settings).fit(*rows, sample_weight=weight)
        assert_same_results(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize("is_subclass", [False, True])
def test_only_known_steps_are_fitted_once_for_each_fold(rows, monkeypatch, is_subclass):
    class Subclass(StandardScaler):
        pass

    fitted = []
    learn = StandardScaler._fit_surrogate
    monkeypatch.setattr(StandardScaler, "_fit_surrogate", lambda *a: fitted.append(1) or learn(*a))
    grid = {"gaussiannb__var_smoothing": [1e-9, 10.0]}
    pipeline = make_pipeline(Subclass() if is_subclass else StandardScaler(), GaussianNB())
    source = Source(rows[0])
    n_fits = (4 if is_subclass else 2) + 1
    found = GridSearchCV(pipeline, grid, cv=2).fit(source.X, rows[1])
    assert (source.n_reads, len(fitted)) == (pytest.approx(1.0), n_fits)
    assert_same_results(found, theirs.GridSearchCV(pipeline, grid, cv=2).fit(*rows))
    with parallel_config("dask_dml"):
        assert_same_results(theirs.GridSearchCV(pipeline, grid, cv=2).fit(source.X, rows[1]), found)
    assert len(fitted) == 2 * n_fits


def test_lazy_frames_and_plain_targets_stay_together_in_shuffled_splits(rows):
    X, y = rows
    frame = dd.from_pandas(pd.DataFrame(X, columns=list("abcde")), npartitions=4)
    settings = {"param_grid": {"max_depth": [2, 4]}, "cv": ShuffleSplit(2, random_state=0)}
    tree = DecisionTreeClassifier(random_state=0)
    found = GridSearchCV(tree, **settings).fit(frame, y)
    assert found.best_score_ == pytest.approx(
        theirs.GridSearchCV(tree, **settings).fit(X, y).best_score_, abs=0.02
    )


@pytest.mark.slow
def test_random_searches_are_scikit_learns(rows):
    tree = DecisionTreeClassifier(random_state=0)
    values = {"max_depth": randint(1, 9)}
    for name, more in (
        ("RandomizedSearchCV", {"n_iter": 4}),
        ("HalvingRandomSearchCV", {"n_candidates": 9}),
    ):
        ours = {"RandomizedSearchCV": RandomizedSearchCV}.get(name, HalvingRandomSearchCV)
        settings = {"cv": 3, "random_state": 1, **more}
        found = ours(tree, values, n_jobs=2, **settings)
        with parallel_config("threading"):
            found.fit(*rows)
        assert_same_results(found, getattr(theirs, name)(tree, values, **settings).fit(*rows))


@pytest.mark.slow
def test_hyperband_gives_the_best_candidates_all_rows(rows):
    values = {"logisticregression__C": loguniform(1e-7, 1.0)}
    pipeline = make_pipeline(StandardScaler(), LogisticRegression())
    source = Source(rows[0])
    settings = {"max_iter": 9, "scoring": "neg_log_loss", "random_state": 0}
    search = HyperbandSearchCV(pipeline, values, **settings).fit(source.X, rows[1])
    results = pd.DataFrame(search.cv_results_)
    assert source.n_reads == pytest.approx(1.0)
    sizes = results.groupby(["bracket", "n_resources"]).size().to_dict()
    assert sizes == {(0, 960): 3, (1, 320): 5, (1, 960): 2, (2, 107): 9, (2, 320): 3, (2, 960): 1}
    assert search.best_score_ == results["mean_test_score"][results["n_resources"] == 960].max()
    assert search.score(*rows) > -0.4


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"aggressiveness": 1}, r"aggressiveness=.* > 1, got 1"),
        ({"max_iter": 0}, r"max_iter=.* >= 1, got 0"),
        ({"scoring": ["accuracy", "roc_auc"], "refit": False}, r"refit=.* the metric of scoring"),
    ],
)
def test_hyperband_refuses_arguments_by_which_it_cannot_choose(rows, wrong, message):
    with pytest.raises(ValueError, match=message):
        HyperbandSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, **wrong).fit(*rows)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_hyperband_refuses_a_budget_of_calls_of_partial_fit(rows):
    network = MLPClassifier((4,), max_iter=10, random_state=0)
    alphas = loguniform(1e-6, 1e-3)
    with pytest.raises(ValueError, match=r"partial_fit.*max_resources=3.*make_pipeline"):
        HyperbandSearchCV(network, {"alpha": alphas}, max_iter=3).fit(*rows)
    by_epochs = HalvingRandomSearchCV(
        network, {"alpha": alphas}, resource="max_iter", max_resources=3, min_resources=1
    )
    assert by_epochs.fit(*rows).best_estimator_.n_iter_ == 3
    by_rows = HyperbandSearchCV(make_pipeline(network), {"mlpclassifier__alpha": alphas}, 3)
    assert by_rows.fit(*rows).best_estimator_[0].n_iter_ == 10


@pytest.mark.slow
def test_hyperband_warns_that_it_fits_a_convex_model_to_the_end(rows):
    search = HyperbandSearchCV(BernoulliNB(), {"alpha": loguniform(0.1, 1.0)}, 3)
    with pytest.warns(UserWarning, match="calls of partial_fit"):
        search.fit(*rows)
    assert search.best_estimator_.class_count_.sum() == len(rows[1])


DIE = """
import os, sys, signal
import numpy as np
from sklearn.tree import DecisionTreeClassifier
from dask_dml.model_selection import GridSearchCV

class Tree(DecisionTreeClassifier):
    n_fits = 0

    def fit(self, X, y):
        if Tree.n_fits == int(sys.argv[2]):
            os.kill(os.getpid(), signal.SIGKILL)
        Tree.n_fits += 1
        return super().fit(X, y)

X = np.random.default_rng(0).normal(size=(300, 3))
grid = {"max_depth": [1, 2, 3]}
search = GridSearchCV(Tree(random_state=0), grid, cv=3, checkpoint=sys.argv[1])
search.fit(X, (X.sum(axis=1) > 0).astype(int))
print(Tree.n_fits, search.best_params_)
"""


@pytest.mark.slow
def test_a_search_resumes_after_its_process_was_killed(tmp_path):
    command = [sys.executable, "-c", DIE, str(tmp_path / "search")]
    assert subprocess.run([*command, "5"], check=False).returncode == -signal.SIGKILL
    again = subprocess.run([*command, "-1"], check=True, capture_output=True, text=True)
    assert again.stdout.split(" ", 1)[0] == str(9 - 5 + 1)


@pytest.mark.slow
def test_a_checkpoint_keeps_results_of_the_same_rows_and_models_only(rows, tmp_path, monkeypatch):
    X, y = rows
    written = []
    write = ResultStore.write
    monkeypatch.setattr(ResultStore, "write", lambda *args: written.append(1) or write(*args))

    def count(X, grid, model=None):
        written.clear()
        search = GridSearchCV(model or Ridge(), grid, cv=3, checkpoint=tmp_path / "a")
        search.fit(da.from_array(X, chunks=(400, 5)), y)
        return len(written)

    assert count(X, {"alpha": [1.0, 2.0]}) == 6
    assert count(X, {"alpha": [1.0, 2.0, 3.0]}) == 3
    assert count(X, {"alpha": [1.0]}, Ridge(fit_intercept=False)) == 3
    assert count(X + 1e-9, {"alpha": [1.0]}) == 3
    with pytest.raises(IncompatibleError, match=r"random_state=None.*an integer"):
        RandomizedSearchCV(Ridge(), {"alpha": [1.0]}, checkpoint=tmp_path / "b").fit(X, y)


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("n_saved", [4, 7, 11])
@pytest.mark.parametrize("step", [StandardScaler, MinMaxScaler])
def test_a_resumed_search_has_the_undisturbed_scores(rows, tmp_path, monkeypatch, step, n_saved):
    X, y = rows
    data = da.from_array(X, chunks=(400, 5)), da.from_array(y, chunks=400)
    search = GridSearchCV(
        make_pipeline(step(), LogisticRegression()), CS, cv=3, scoring="neg_log_loss", refit=False
    )
    expected = search.fit(*data).cv_results_["mean_test_score"]
    written = []
    write = ResultStore.write

    def write_until_interrupted(*arguments):
        if len(written) == n_saved:
            raise KeyboardInterrupt
        written.append(write(*arguments))

    search.set_params(checkpoint=tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(ResultStore, "write", write_until_interrupted)
        with pytest.raises(KeyboardInterrupt):
            search.fit(*data)
    np.testing.assert_array_equal(search.fit(*data).cv_results_["mean_test_score"], expected)


def test_the_number_of_splits_needs_no_rows():
    unread = Source(np.zeros((60, 2)))
    assert compute_n_splits(KFold(3), unread.X) == 3
    assert unread.n_reads == 0


def test_the_original_error_is_raised_if_all_fits_fail():
    X = pd.DataFrame({"a": [1.0, 2.0, 3.0, 4.0], "b": ["x", "y", "z", "x"]})
    search = GridSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, cv=2)
    with pytest.raises(DataError, match=r"^(?!.*fits failed).*'b'"):
        search.fit(X, [0, 1, 0, 1])
    for validate in (cross_validate, cross_val_score):
        with pytest.raises(DataError, match=r"^(?!.*fits failed).*'b'"):
            validate(LogisticRegression(), X, [0, 1, 0, 1], cv=2)


def test_a_checkpoint_tells_functions_apart(rows, tmp_path):
    pipeline = make_pipeline(FunctionTransformer(), sk.Ridge())
    grid = {"functiontransformer__func": [lambda X: X * 0.0, lambda X: X]}
    search = GridSearchCV(pipeline, grid, cv=2, checkpoint=tmp_path)
    first, again = (search.fit(*rows).cv_results_["mean_test_score"] for _ in range(2))
    assert first[0] < first[1]
    np.testing.assert_array_equal(again, first)
    for value in (1.0, 2.0):
        scoring = make_scorer(lambda y, predicted, value=value: value)
        assert search.set_params(scoring=scoring).fit(*rows).best_score_ == value


def test_splits_may_be_masks(rows):
    is_early = np.arange(N_ROWS) < 500
    settings = {"param_grid": {"alpha": [0.1, 1e3]}, "cv": [(is_early, ~is_early)]}
    found = GridSearchCV(Ridge(), **settings).fit(*rows)
    assert_same_results(found, theirs.GridSearchCV(sk.Ridge(), **settings).fit(*rows))


def test_a_search_without_refit_says_why_it_cannot_predict():
    with pytest.raises(AttributeError) as raised:
        _ = GridSearchCV(Ridge(), {}, refit=False).predict
    assert "refit=False" in str(raised.value.__cause__)


def test_labels_that_are_objects_do_not_become_text(rows):
    X, y = rows
    frame = dd.from_pandas(pd.DataFrame({"x": X[:, 0], "y": y == y[0]}), npartitions=2)
    search = GridSearchCV(LogisticRegression(), {"C": [1.0, 2.0]}, cv=2)
    search.fit(frame[["x"]], frame["y"].astype(object))
    assert search.classes_.tolist() == [False, True]


def test_hyperband_takes_the_name_of_its_only_metric_for_refit(rows):
    search = HyperbandSearchCV(LogisticRegression(), {"C": [1e-4, 0.1, 1.0]}, max_iter=3)
    search.set_params(scoring="accuracy", random_state=0)
    expected = search.fit(*rows).best_params_
    assert search.set_params(refit="accuracy").fit(*rows).best_params_ == expected


def test_stored_results_without_training_scores_are_not_used_for_them(rows, tmp_path):
    search = GridSearchCV(sk.Ridge(), {"alpha": [1.0, 2.0]}, cv=2, checkpoint=tmp_path).fit(*rows)
    search.set_params(return_train_score=True).fit(*rows)
    assert np.isfinite(search.cv_results_["mean_train_score"]).all()


def test_a_search_takes_a_penalty_for_each_target():
    rng = np.random.default_rng(0)
    features = rng.normal(size=(200, 3))
    targets = features[:, :2] + rng.normal(size=(200, 2))
    grid = {"alpha": [np.array([1.0, 200.0]), np.array([300.0, 0.0])]}
    ours = GridSearchCV(Ridge(), grid).fit(features, targets)
    reference = theirs.GridSearchCV(sk.Ridge(), grid)
    expected = reference.fit(features, targets).cv_results_["mean_test_score"]
    np.testing.assert_allclose(ours.cv_results_["mean_test_score"], expected, atol=1e-6)


@pytest.mark.filterwarnings("ignore:Scoring failed", "ignore:One or more of the test scores")
def test_a_search_without_any_score_chooses_nothing():
    rows = np.random.default_rng(0).normal(size=(60, 2))
    answers = np.where(rows[:, 0] > 0, "yes", "no")
    search = GridSearchCV(LogisticRegression(), {"C": [1e-9, 1.0]}, scoring="f1", cv=2)
    with pytest.raises(DataError, match=r"no candidate has a score.*pos_label"):
        search.fit(rows, answers)
    search.set_params(scoring=make_scorer(f1_score, pos_label="yes")).fit(rows, answers)
    assert search.best_params_ == {"C": 1.0}
