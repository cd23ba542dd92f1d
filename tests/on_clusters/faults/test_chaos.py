"""Fits under faults of every kind on real processes: all end, with unchanged result.

Kills, hangs, retired, preempted and new workers are in `test_faults.py`, `test_recovery.py` and
`test_monitor.py`. Thousands of combinations of faults run on the simulated cluster of
`tests/_distributed/test_simulation.py`.
"""

from __future__ import annotations

import importlib
import os
import signal
import subprocess
import sys
import threading

import numpy as np
import pytest
from distributed import Client, LocalCluster
from support.clusters import workers_of
from support.namespaces import ip, network_namespace
from support.tiers import seeds

import dask_dml as dml
from dask_dml import chaos
from dask_dml._utils.packing import FIRST_IMPORTED
from dask_dml.chaos import compare
from dask_dml.errors import ClusterError

LAYOUTS = {
    "horizontal": (128, 6),
    "vertical": (1_000, 2),
    "hybrid": (250, 3),
}
KINDS_OF_DATA = ("lazy", "persisted", "streamed", *LAYOUTS)


@pytest.mark.parametrize("kind", ["stop", "slow"])
def test_a_fault_of_a_process_that_has_ended_prints_nothing(monkeypatch, capfd, kind):
    ended = subprocess.Popen(["true"])
    ended.wait()
    started = []
    popen = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda *a, **k: started.append(popen(*a, **k)))
    monkeypatch.setattr(os, "getpid", lambda: ended.pid)
    chaos._disturb(kind, 0.1)
    started[0].wait()
    assert capfd.readouterr() == ("", "")


def test_a_fault_that_cannot_be_injected_is_an_error(monkeypatch):
    def refuse(*arguments, **options):
        raise PermissionError("no processes here")

    with Client(processes=False, n_workers=1, dashboard_address=None, set_as_default=False) as own:
        monkeypatch.setattr(subprocess, "Popen", refuse)
        faults = chaos.Chaos(own, length_s=0.01, kinds=["kill"], n_faults=1)
        with pytest.raises(ClusterError, match="no processes here"), faults:
            faults._thread.join()
    assert faults.faults == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(len(KINDS_OF_DATA), in_soak=200))
def test_workers_are_killed_stopped_and_slowed_down(
    client, problem, descent, tmp_path, fill_memory, seed
):
    kind = KINDS_OF_DATA[seed % len(KINDS_OF_DATA)]
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    if kind == "persisted":
        data = client.persist(data)
    elif kind == "streamed":
        fill_memory()
    elif kind in LAYOUTS:
        store = tmp_path / "rows.zarr"
        arrays = problem.X, problem.two
        data = (dml.write_dataset(store, *arrays, layout=kind, chunks=LAYOUTS[kind]),)

    def fit(client):
        fitted = descent().fit(*data)
        return fitted.coef_, fitted.intercept_, fitted.history_["objective"].to_numpy()

    (trial,) = compare(fit, client, seeds=[seed], length_s=3.0)
    assert trial.is_same, trial
    if kind == "persisted":
        client.cancel(data)


@pytest.fixture
def data(problem):
    return problem.lazy(problem.X), problem.lazy(problem.two)


def list_accused(model):
    return model.faults_.query("kind == 'worker-faulty'")["worker"].tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "audit"), [(1.0, 0.02), (0.3, 1.0)], ids=["permanent", "intermittent"]
)
def test_one_worker_is_corrupt_until_the_context_is_left(
    client, data, descent, local, same_bits, until, rate, audit
):
    runtime = dml.Runtime(client, faults=dml.FaultPolicy(audit=audit))
    undisturbed = descent(runtime=local).fit(*data)
    with chaos.Chaos(client, length_s=0.01, kinds=["corrupt"], corrupt_rate=rate) as schedule:
        until(lambda: schedule.is_over, "all faults have been injected")
        disturbed = descent(runtime=runtime).fit(*data)
    (fault,) = schedule.faults
    assert list_accused(disturbed) == [fault.worker]
    same_bits(disturbed, undisturbed)
    healed = descent(runtime=runtime).fit(*data)
    assert list_accused(healed) == []
    same_bits(healed, undisturbed)


@pytest.mark.slow
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_corruption_lapses_unless_its_process_renews_it(
    client, data, descent, until, monkeypatch, is_renewed
):
    monkeypatch.setattr(chaos, "_LEASE_S", 0.0)
    monkeypatch.setattr(chaos, "_RENEWAL_S", 3600.0)
    with chaos.Chaos(client, length_s=0.01, kinds=["corrupt"]) as schedule:
        until(lambda: schedule.is_over, "all faults have been injected")
        if is_renewed:
            monkeypatch.setattr(chaos, "_LEASE_S", 3600.0)
            schedule._renew_corruption()
        runtime = dml.Runtime(faults=dml.FaultPolicy(audit=0.02))
        assert len(list_accused(descent(runtime=runtime).fit(*data))) == is_renewed


@pytest.mark.parametrize("rate", [0.0, -0.5, 1.5, np.nan])
def test_a_bad_corrupt_rate_is_refused(rate):
    with pytest.raises(ValueError, match=f"corrupt_rate.* above 0 and at most 1, got {rate}"):
        chaos.Chaos(None, kinds=["corrupt"], corrupt_rate=rate)


@pytest.mark.slow
def test_a_worker_grows_beyond_its_memory_limit(
    client, data, descent, local, same_bits, on_round, until
):
    def grow(dask_worker):
        n_values = dask_worker.memory_manager.memory_limit // 8

        def keep():
            kept = np.ones(n_values)
            threading.Event().wait()
            del kept

        threading.Thread(target=keep, daemon=True).start()

    def overload():
        victim = workers_of(client)[0]
        client.run(grow, workers=[victim])
        until(lambda: victim not in workers_of(client), "its nanny has ended the worker")

    fitted = descent(callbacks=[on_round(1, overload)]).fit(*data)
    same_bits(fitted, descent(runtime=local).fit(*data))
    # The monitor may foresee the loss, and then has the worker drained first.
    assert not {"worker-lost", "worker-draining"}.isdisjoint(fitted.faults_["kind"])


@pytest.fixture
def namespace():
    with network_namespace() as found:
        yield found


@pytest.mark.slow
def test_a_machine_is_cut_off_from_the_network(
    namespace, data, descent, local, same_bits, on_round, tmp_path
):
    name, here, there = namespace
    cut = on_round(1, lambda: ip("-n", name, "link", "set", "cable", "down"))
    with (
        LocalCluster(
            n_workers=1, threads_per_worker=1, host=here, dashboard_address=":0"
        ) as cluster,
        Client(cluster) as client,
    ):
        command = [
            "ip", "netns", "exec", name, sys.executable, "-m", "distributed.cli.dask_worker",
            cluster.scheduler_address, "--host", there, "--nthreads", "1", "--no-dashboard",
            "--local-directory", str(tmp_path),
        ]  # fmt: skip
        machine = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
        try:
            client.wait_for_workers(2, timeout=60)
            # A worker gets blocks once it has imported the package.
            for module in FIRST_IMPORTED:
                client.run(importlib.import_module, module)
            fitted = descent(callbacks=[cut]).fit(*data)
        finally:
            os.killpg(machine.pid, signal.SIGKILL)
            machine.wait()
            # The scheduler learns that the machine is gone, and closes at once.
            ip("-n", name, "link", "set", "cable", "up")
    assert len(cut.busy) == 2
    same_bits(fitted, descent(runtime=local).fit(*data))
    # The fit gives the machine's blocks to the other worker, before or after it is suspected.
    assert {"work-duplicated", "worker-suspected"} & set(fitted.faults_["kind"])
