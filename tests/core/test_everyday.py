"""Habits of a first afternoon: progress bars, validation sets, time splits and rare outcomes."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
import warnings
from contextlib import nullcontext

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from dask.diagnostics import Profiler
from distributed import Client
from joblib import parallel_config
from joblib.externals.loky import get_reusable_executor
from sklearn.exceptions import InconsistentVersionWarning
from sklearn.naive_bayes import GaussianNB
from sklearn.pipeline import make_pipeline
from support.commands import call
from support.networks import require_torch

import dask_dml as dml
from dask_dml._call.monitoring.dashboard import Board
from dask_dml._call.monitoring.history import History
from dask_dml._data.collections.compute import compute_tasks
from dask_dml.callbacks import StageStarted
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError, DataWarning
from dask_dml.inspection._evaluation_pass import FittedSteps, run_test_pass
from dask_dml.inspection._importance import compute_feature_importance
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import (
    GridSearchCV,
    cross_val_predict,
    cross_val_score,
    train_test_split,
)
from dask_dml.model_selection._fit_tasks import _catch_warnings
from dask_dml.neural_network import TorchClassifier
from dask_dml.preprocessing import StandardScaler, TableVectorizer

RNG = np.random.default_rng(3)
X = pd.DataFrame(RNG.normal(100.0, 1.0, (600, 2)), columns=["a", "b"])
Y = X["a"] + RNG.normal(0.0, 0.3, len(X)) > 100.0
PIPELINE = make_pipeline(StandardScaler(), LogisticRegression())
# Each call, and the total that its bar shows.
LONG_CALLS = {
    "GridSearchCV": (
        lambda _: GridSearchCV(PIPELINE, {"logisticregression__tol": [1e-3, 1e-4]}, cv=3).fit(X, Y),
        6,
    ),
    "cross_val_score": (lambda _: cross_val_score(PIPELINE, X, Y, cv=3), 3),
    "cross_val_predict": (lambda _: cross_val_predict(PIPELINE, X, Y, cv=3), 3),
    "split": (lambda path: split_a_file(path.parent), 2),
    "compare_models": (lambda _: dml.compare_models({"one": PIPELINE}, X, Y, cv=2), 2),
    "compare": (lambda _: dml.compare(X, X), 2),
    "profile": (lambda _: dml.profile(X), 1),
    "write_dataset": (lambda path: dml.write_dataset(path, X, Y, chunks=(200, -1)), 3),
    "write_report": (lambda path: dml.write_report(PIPELINE, path, X, Y), 2),
}


def split_a_file(folder):
    X.to_csv(folder / "table.csv", index=False)
    call("split", folder / "table.csv", "--train", folder / "train", "--test", folder / "test")


@pytest.mark.parametrize("name", LONG_CALLS)
def test_a_long_call_has_one_progress_bar(name, monkeypatch, tmp_path):
    PIPELINE.fit(X, Y)
    shown = []
    monkeypatch.setattr(dml.ProgressBar, "__call__", lambda bar, event: shown.append((bar, event)))
    function, total = LONG_CALLS[name]
    with dask.config.set({"dml.progress": True}):
        function(tmp_path / "output")
    stages = [event for _, event in shown if isinstance(event, StageStarted)]
    assert len({bar for bar, _ in shown}) == 1
    assert {stage.estimator for stage in stages} == {name}
    assert max(stage.n_total for stage in stages) == total


@pytest.mark.parametrize("is_on_cluster", [False, True])
def test_a_writer_counts_its_blocks_to_the_end(is_on_cluster, monkeypatch, tmp_path):
    events = []
    monkeypatch.setattr(dml.ProgressBar, "__call__", lambda _, event: events.append(event))
    client = Client(processes=False, dashboard_address=":0") if is_on_cluster else nullcontext()
    with client, dask.config.set({"dml.progress": True}):
        dml.write_dataset(tmp_path / "rows", dd.from_pandas(X, npartitions=3), Y, chunks=(200, -1))
    counts = [event.n_done for event in events if getattr(event, "n_total", 0)]
    assert (counts[0], counts[-1]) == (0, 3)


def test_the_dashboard_keeps_showing_a_search_beside_its_latest_fit():
    board = Board()
    board.record("", History("GridSearchCV", "search").describe())
    for number in range(30):
        board.record(
            "", History("Ridge", str(number), outer_id="search", solver="newton").describe()
        )
    (search,) = board.fits(())
    assert (search["id"], search["inner"]["id"]) == ("search", "29")


@pytest.mark.parametrize("n_jobs", [None, pytest.param(2, marks=pytest.mark.slow)])
def test_the_folds_do_not_repeat_a_warning(n_jobs):
    model = LogisticRegression(solver="lbfgs", max_iter=1)
    try:
        for function in (cross_val_score, cross_val_predict):
            with warnings.catch_warnings(record=True, action="always") as caught:
                function(model, X, Y, cv=3, n_jobs=n_jobs)
            assert len(caught) == 1
    finally:
        if n_jobs:
            get_reusable_executor(reuse=True).shutdown()


@pytest.mark.parametrize("function", [cross_val_score, cross_val_predict])
@pytest.mark.parametrize(
    "config", [{"prefer": "processes"}, {"backend": "dask_dml"}, {"backend": "multiprocessing"}]
)
def test_the_folds_run_under_any_configuration_of_joblib(function, config):
    with parallel_config(**config):
        found = function(GaussianNB(), X, Y)
    np.testing.assert_array_equal(found, function(GaussianNB(), X, Y))


def test_an_error_from_another_process_tells_of_the_warnings_before_it():
    def warn_and_fail():
        versions = {"current_sklearn_version": "2", "original_sklearn_version": "1"}
        warnings.warn(InconsistentVersionWarning(estimator_name="Old", **versions), stacklevel=1)
        raise KeyError("coef_")

    with (
        warnings.catch_warnings(action="always"),
        pytest.raises(KeyError, match=r"UserWarning.*Old"),
    ):
        _catch_warnings(warn_and_fail)


def test_dasks_diagnostics_see_the_tasks_of_a_call_with_a_bar():
    with Profiler() as profiler:
        compute_tasks([dask.delayed(abs)(-1)], is_local=True, on_progress=lambda _: None)
    assert len(profiler.results) == 1


def test_a_command_advises_its_own_option_for_an_unused_column(tmp_path):
    X.assign(y=Y, constant=1).to_csv(tmp_path / "table.csv", index=False)
    with warnings.catch_warnings(action="always"):
        result = call("fit", tmp_path / "table.csv", "--target=y", "--model", tmp_path / "m")
    assert "--encode COLUMN=KIND" in result.stderr


def test_a_piped_fit_prints_few_lines_and_a_quiet_one_none(tmp_path):
    X.assign(y=Y).to_csv(tmp_path / "table.csv", index=False)
    arguments = [
        "fit",
        tmp_path / "table.csv",
        "--target=y",
        "--model",
        tmp_path / "m",
        "--overwrite",
    ]
    assert call(*arguments, "--quiet").stderr == ""
    assert call(*arguments).stderr.count("round ") == 1


@pytest.mark.slow
def test_the_help_of_fit_starts_with_the_common_options_and_imports_no_models():
    assert re.findall(r"^  (--[\w-]+)", call("fit", "--help").stdout, re.M)[:3] == [
        "--target",
        "--model",
        "--estimator",
    ]
    code = "import sys, dask_dml._tools.cli.fit_command; assert 'sklearn' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def make_network():
    require_torch()
    from torch import nn

    return TorchClassifier(lambda: nn.Linear(4, 2), epochs=30, learning_rate=0.05)


@pytest.mark.parametrize("kind", ["trees", pytest.param("network", marks=pytest.mark.slow)])
def test_the_error_for_a_raw_validation_set_shows_a_recipe_that_works(kind):
    table = X.assign(shop=np.tile(["north", "south"], 300))
    if kind == "trees":
        table["day"] = pd.date_range("2024-01-01", periods=600, freq="h")
    last = HistGradientBoostingClassifier(max_iter=5) if kind == "trees" else make_network()
    pipeline = make_pipeline(TableVectorizer(for_trees=kind == "trees"), last)
    pipeline.set_params(transform_input=None)  # scikit-learn 1.10 transforms X_val by default
    step = pipeline.steps[-1][0]
    with pytest.raises(DataError) as raised:
        pipeline.fit(table, Y, **{f"{step}__X_val": table[:99], f"{step}__y_val": Y[:99]})
    recipe = textwrap.dedent(str(raised.value).rpartition("\n\n")[2])
    exec(recipe, {"pipeline": pipeline, "X": table, "y": Y, "X_val": table[:99], "y_val": Y[:99]})
    assert pipeline.score(table, Y) > 0.85


@pytest.mark.skipif(not make_pipeline().transform_input, reason="needs scikit-learn 1.10")
def test_a_pipeline_that_transforms_the_validation_set_agrees_with_the_recipe():
    pipeline = make_pipeline(StandardScaler(), HistGradientBoostingClassifier(max_iter=5))
    step, trees = pipeline.steps[-1]
    pipeline.fit(X, Y, **{f"{step}__X_val": X[:99], f"{step}__y_val": Y[:99]})
    scores = trees.validation_score_
    features = pipeline[:-1].transform(X)
    trees.fit(features, Y, X_val=features[:99], y_val=Y[:99])
    np.testing.assert_array_equal(scores, trees.validation_score_)


def test_boosting_warns_of_a_validation_set_that_was_not_scaled():
    with pytest.warns(DataWarning, match="only the first round.*does not transform X_val"):
        HistGradientBoostingClassifier().fit(StandardScaler().fit_transform(X), Y, X_val=X, y_val=Y)


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("test_size", [0.25, 150])
def test_each_side_of_a_time_split_has_a_head_and_stays_aligned(tmp_path, step, test_size):
    table = X.assign(day=np.arange(600)[::step])
    dd.from_pandas(table, npartitions=6).to_parquet(tmp_path, write_index=False)
    frame = dd.read_parquet(tmp_path)  # The index of each file starts at 0.
    parts = train_test_split(frame, frame["a"], test_size=test_size, time="day")
    sides = table[table["day"] < 450], table[table["day"] >= 450]
    for features, target, rows in zip(parts[:2], parts[2:], sides, strict=True):
        found = features.assign(target=target)
        expected = rows.assign(target=rows["a"])
        np.testing.assert_array_equal(found.head(), expected.head())
        np.testing.assert_array_equal(found.compute(), expected)


def test_a_time_split_keeps_the_rows_of_a_sample():
    frame = dd.from_pandas(X.assign(day=np.arange(600)), npartitions=6)
    sample = frame.sample(frac=0.5, random_state=0)
    sides = [side.compute() for side in train_test_split(sample, time="day")]
    assert sorted(pd.concat(sides)["day"]) == sorted(sample.compute()["day"])


@pytest.mark.filterwarnings("ignore:.*max_iter, 2 iterations")  # the refits for the error bands
@pytest.mark.parametrize("class_weight", [None, "balanced"])
def test_a_report_ranks_the_features_of_a_rare_outcome(class_weight):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(200_000, 4)), columns=[*"abcd"])
    y = table @ [1.2, 0.8, 0.4, 0.0] + rng.logistic(size=len(table)) > 8.0
    model = LogisticRegression(class_weight=class_weight).fit(table, y)
    results, sample = run_test_pass(model, table, y)
    importance = compute_feature_importance(FittedSteps(model), sample, len(y))
    assert [each.column for each in importance["importances"]] == [*"abcd"]
    assert results["summary"].startswith("Its average precision")
    assert not results["is_worse"]
