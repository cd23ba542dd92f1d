"""Searches on a cluster, whose workers keep the rows."""

from __future__ import annotations

import itertools
import os
import signal
from collections import defaultdict
from pathlib import Path
from uuid import uuid4

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Scheduler
from sklearn.base import clone
from sklearn.dummy import DummyRegressor
from sklearn.pipeline import make_pipeline
from support.clusters import wait_until, workers_of

from dask_dml.chaos import compare
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV, cross_val_predict, cross_val_score
from dask_dml.model_selection._joblib_backend import SharedPasses
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler


@pytest.mark.slow
def test_a_key_names_the_same_task_in_all_graphs(client, monkeypatch):
    # The scheduler compares dependencies too, but only while it still knows the earlier graph.
    def record(scheduler, keys, dsk, computation):
        for key, task in dsk.items():
            versions[key].add(frozenset(task.dependencies))
        return generate(scheduler, keys, dsk, computation)

    versions = defaultdict(set)
    generate = Scheduler._generate_taskstates
    monkeypatch.setattr(Scheduler, "_generate_taskstates", record)
    values = np.random.default_rng(0).normal(size=(120, 3))
    frame = dd.from_pandas(pd.DataFrame(values, columns=["a", "b", "y"]), npartitions=3)
    cross_val_score(Ridge(), frame[["a", "b"]], frame["y"], cv=2)
    assert versions
    assert [key for key, each in versions.items() if len(each) > 1] == []


@pytest.mark.slow
def test_a_search_gives_an_identical_result_while_workers_are_killed(client):
    rows = np.random.default_rng(0).normal(size=(20_000, 5))
    X = da.from_array(rows, chunks=(2_000, 5))
    y = (rows.sum(axis=1) > 0.3).astype(int)
    grid = {"logisticregression__C": [1e-4, 1e-2, 1.0]}

    def fit(client):
        pipeline = make_pipeline(StandardScaler(), LogisticRegression())
        search = GridSearchCV(pipeline, grid, cv=3, scoring="neg_log_loss").fit(X, y)
        return search.cv_results_["mean_test_score"], search.best_estimator_[-1].coef_

    (trial,) = compare(fit, client, seeds=[0], length_s=3.0)
    assert trial.is_same, trial


@pytest.mark.slow
def test_workers_repeat_just_those_lost_fits_that_were_not_collected(
    client, scheduler_tasks, tmp_path, monkeypatch
):
    scheduler = client.cluster.scheduler
    pids = client.run(os.getpid)
    finish = SharedPasses._finish_batch
    n_finished = itertools.count(1)

    def score_by_process(*_):
        (tmp_path / uuid4().hex).touch()
        return os.getpid()

    def are_all_computed():
        return not any(worker.processing for worker in scheduler.workers.values())

    def lose_workers_after_two_fits(*arguments):
        finish(*arguments)
        if next(n_finished) == 2:
            wait_until(lambda: len([*tmp_path.iterdir()]) == 6, "all fits are scored")
            wait_until(are_all_computed, "all fits have ended")
            scheduler_tasks()  # This waits until our releases have arrived.
            for fault in (signal.SIGSTOP, signal.SIGKILL):  # Neither may take over from the other.
                for pid in pids.values():
                    os.kill(pid, fault)
            wait_until(lambda: not pids.keys() & workers_of(client), "the workers are lost")

    monkeypatch.setattr(SharedPasses, "_finish_batch", lose_workers_after_two_fits)
    search = GridSearchCV(DummyRegressor(), {}, cv=6, scoring=score_by_process, refit=False)
    search.fit(np.zeros((60, 2)), np.arange(60.0))
    scores = [search.cv_results_[f"split{split}_test_score"][0] for split in range(6)]
    assert os.getpid() not in scores
    assert len([*tmp_path.iterdir()]) == 6 + 4


@pytest.mark.slow
@pytest.mark.parametrize("estimator", [LogisticRegression(), GaussianNB()])
def test_an_interrupted_search_leaves_nothing_on_the_cluster(scheduler_tasks, estimator):
    X = da.random.default_rng(0).normal(size=(2_000, 5), chunks=(500, 5))

    def interrupt(*_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as raised:
        GridSearchCV(estimator, {}, cv=3, scoring=interrupt).fit(X, X[:, 0] > 0)
    assert raised.traceback  # A notebook keeps it too, and with it the search's variables.
    assert scheduler_tasks() == set()
    assert GridSearchCV(estimator, {}, cv=3).fit(X, X[:, 0] > 0).best_score_ > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("as_frame", [False, True])
def test_rows_beyond_memory_are_read_once_and_kept_in_files(
    client, tmp_path, fill_memory, as_frame
):
    rows = np.random.default_rng(0).normal(size=(4_000, 5))

    def read(block):
        (tmp_path / uuid4().hex).touch()
        return block

    def list_files(dask_worker):
        return [*Path(dask_worker.local_directory).glob("dml-blocks-*/*")]

    def score(model, X, y):
        seen.append(sum(map(len, client.run(list_files).values())))
        return model.score(X, y)

    X = da.from_array(rows, chunks=(500, 5)).map_blocks(read, meta=np.empty((0, 0)))
    X = dd.from_dask_array(X, [*"abcde"]) if as_frame else X
    y = X.sum(axis=1) > 0.3
    model = LogisticRegression()
    seen = []
    search = GridSearchCV(model, {"C": [1e-4, 1.0]}, cv=2, scoring=score)
    expected = clone(search).fit(rows, rows.sum(axis=1) > 0.3).cv_results_["mean_test_score"]
    fill_memory()
    np.testing.assert_allclose(search.fit(X, y).cv_results_["mean_test_score"], expected)
    assert len([*tmp_path.iterdir()]) == 8
    assert seen[-1] == 2 * 8
    wait_until(lambda: not any(client.run(list_files).values()), "the files are removed")


@pytest.mark.slow
@pytest.mark.usefixtures("client")
def test_several_jobs_share_the_rows_that_workers_keep():
    X = da.random.default_rng(0).normal(size=(2_000, 5), chunks=(500, 5))
    search = GridSearchCV(GaussianNB(), {"var_smoothing": [1e-9, 1.0]}, cv=2, n_jobs=2)
    assert search.fit(X, X[:, 0] > 0).best_score_ > 0.8
    assert cross_val_predict(GaussianNB(), X, X[:, 0] > 0, cv=2, n_jobs=2).shape == (2_000,)


@pytest.mark.slow
def test_shuffled_rows_can_be_searched_beyond_memory(client, fill_memory):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(2_000, 2)), columns=["a", "b"])
    X = dd.from_pandas(table, npartitions=4).shuffle("b")
    fill_memory()
    assert GridSearchCV(GaussianNB(), {}, cv=2).fit(X, X["a"] > 0.0).best_score_ > 0.8


@pytest.mark.slow
def test_a_search_raises_the_error_of_an_unreadable_source_and_leaves_no_tasks(client):
    """The fixture `client` looks for tasks that are left."""

    def read(block):
        raise OSError("the file is gone")

    rows = np.random.default_rng(0).normal(size=(400, 3))
    X = da.from_array(rows, chunks=(100, 3)).map_blocks(read, meta=rows[:0])
    search = GridSearchCV(LogisticRegression(), {"C": [1, 2]}, cv=3, return_train_score=True)
    with pytest.raises(OSError, match="the file is gone"):
        search.fit(X, rows[:, 0] > 0)
