"""Private fits on a cluster, whose workers and clients die."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

import dask
import dask.dataframe as dd
import numpy as np
import pytest
from dask.callbacks import Callback
from support import patients
from support.clusters import kill, workers_of
from support.patients import make_patients, open_table, read_ledger, seeded_noise
from support.tiers import soak

from dask_dml import privacy

pytestmark = pytest.mark.slow
ANSWERS = "SELECT * FROM answers ORDER BY fit, number"


@pytest.fixture
def files(tmp_path):
    dd.from_pandas(make_patients(6000), npartitions=4).to_parquet(tmp_path / "patients")
    return tmp_path / "patients"


@pytest.mark.parametrize("unit", [None, "patient"])
def test_a_lost_worker_changes_no_sum(client, files, tmp_path, on_round, local, unit):
    killer = on_round(12, lambda: kill(client, workers_of(client)[:1]))
    table = open_table(files, tmp_path / "ledger", unit=unit)
    with seeded_noise():
        model = privacy.LogisticRegression(callbacks=[killer]).fit(table, "died")
    assert len(killer.busy) == 2
    table = open_table(make_patients(6000), tmp_path / "local", unit=unit)
    with seeded_noise():
        expected = privacy.LogisticRegression(runtime=local).fit(table, "died")
    np.testing.assert_array_equal(model.coef_, expected.coef_)


def test_a_local_fit_of_files_stays_off_the_cluster(client, files, tmp_path, local):
    def count_tasks():
        return client.run(lambda dask_worker: dask_worker.state.executed_count)

    table, before = open_table(files, tmp_path / "ledger", unit="patient"), count_tasks()
    privacy.LogisticRegression(runtime=local).fit(table, "died")
    assert count_tasks() == before


def test_a_local_fit_leaves_the_cluster_to_other_threads(client, files, tmp_path, local):
    schedulers = []
    table = open_table(files, tmp_path / "ledger")
    with Callback(start=lambda graph: schedulers.append(dask.config.get("scheduler", None))):
        privacy.LogisticRegression(runtime=local).fit(table, "died")
    assert set(schedulers) == {dask.config.get("scheduler", None)}


@contextmanager
def start_fit(*arguments):
    command = [sys.executable, patients.__file__, *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("n_kills", [2, soak(20)])
def test_killed_clients_and_workers_cause_no_second_answer_or_charge(
    client, files, tmp_path, n_kills
):
    ledger = tmp_path / "ledger"
    rng = np.random.default_rng(n_kills)
    answers = []
    # The process runs on between its line and the signal, so the moments differ in every run.
    for n_events in np.sort(rng.integers(1, 25, n_kills)):
        with start_fit(files, ledger, client.scheduler.address) as process:
            for number in range(n_events):
                assert process.stdout.readline() == "event\n"
                if number == n_events // 2 and rng.random() < 0.5:
                    kill(client, workers_of(client)[:1])
        before = answers
        answers = read_ledger(ledger, ANSWERS)
        assert answers[: len(before)] == before
    with start_fit(files, ledger, client.scheduler.address) as process:
        coef = process.communicate()[0].split()[-1]
    assert read_ledger(ledger, ANSWERS)[: len(answers)] == answers
    table = open_table(files, ledger, epsilon=1.5, unit="patient")
    assert table.fits["is_finished"].tolist() == [True]
    assert privacy.rebuild(table).coef_.tobytes().hex() == coef


def test_processes_that_share_a_ledger_stay_within_its_budget(files, tmp_path):
    ledger = tmp_path / "ledger"
    with start_fit(files, ledger) as first, start_fit(files, ledger) as second:
        printed = {process.communicate()[0].split()[-1] for process in (first, second)}
    table = open_table(files, ledger, epsilon=1.5, unit="patient")
    assert printed == {privacy.rebuild(table, n).coef_.tobytes().hex() for n in table.fits.index}
    assert table.spent_epsilon <= 1.5
