"""Every public entry point survives what training survives, on real worker processes.

Faults are handled by the supervised scope. So each entry point shows that it computes in a scope
and obeys its deadline, and each route to the workers meets each fault.
"""

from __future__ import annotations

import gc
import os
import re
import time
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import pytest
from distributed import Client
from support.clusters import wait_until
from support.entry_points import ENTRY_POINTS, READS_NO_DATA, assert_same, call_entry_point
from support.tripwire import FAULTS, Source

import dask_dml as dml
from dask_dml._faults.scope import _current_scope
from dask_dml.errors import NoWorkersError
from dask_dml.linear_model import Ridge

ROOT = Path(__file__).parents[3]
MAX_DELAY_S = 20.0
# One entry point for each way in which the package reaches the workers.
ROUTES = [
    "preprocessing.StandardScaler",
    "linear_model.LogisticRegression in a pipeline",
    "metrics.roc_auc_score",
    "model_selection.GridSearchCV of another library",
    "recommendation.ALS",
    "write_dataset",
    "submit",
    "supervise",
    "read_frame",
]
READS = {"first": 0.0, "middle": 0.5, "last": 1.0}
# `make test-all` stops a worker under these too, since they keep state of their own on the workers.
STATEFUL = [
    "cluster.KMeans",
    "ensemble.HistGradientBoostingClassifier",
    "ensemble.RandomForestRegressor",
    "linear_model.SGDRegressor",
    "model_selection.HyperbandSearchCV",
    "neural_network.TorchRegressor",
    "privacy.LogisticRegression",
    "wrappers.Incremental",
]
QUICK_VERDICTS = dml.FaultPolicy(pause_s=0.5, confirm_s=1.0)


def list_entry_points(quick, slow=ENTRY_POINTS):
    """Return all entry points as parameters. Those that no argument names are for the soak."""
    cases = []
    for name in ENTRY_POINTS:
        marks = []
        if name != quick:
            marks.append(pytest.mark.slow(ci_cases=2) if name in slow else pytest.mark.soak)
        # A new worker takes long to import PyTorch. As for users, the other may take over its work.
        if name.startswith("neural_network."):
            marks += [pytest.mark.stragglers, pytest.mark.exhaustive]
        cases.append(pytest.param(name, marks=marks))
    return cases


@pytest.fixture(autouse=True)
def only_in_scopes(monkeypatch):
    """Fail if anything is computed outside a scope, also implicitly, as by `numpy.asarray`."""
    get = Client.get

    def get_in_scope(*args, **kwargs):
        assert _current_scope() is not None, "a graph is computed outside a supervised scope"
        return get(*args, **kwargs)

    monkeypatch.setattr(Client, "get", get_in_scope)


def assert_nothing_is_left(scheduler):
    def get_runs():
        monitor = scheduler.plugins.get("dml-fault-monitor")
        return monitor and monitor._runs.by_id

    def is_clean():
        gc.collect()
        return not (scheduler.tasks or get_runs() or "dml-job-board" in scheduler.plugins)

    try:
        wait_until(is_clean, "no task, run or job is left on the scheduler")
    except AssertionError as error:
        error.add_note(f"tasks: {list(scheduler.tasks.values())}")
        error.add_note(f"runs: {get_runs()}; plugins: {list(scheduler.plugins)}")
        raise


def run_undisturbed(name, folder):
    """Return the result, seconds and reads of the second of two calls, since the first imports."""
    sources = [Source(folder / "cold"), Source(folder / "warm")]
    # The fixture `ignored_stragglers` does not reach a driver on a worker.
    patient = dml.FaultPolicy(speculation_factor=1e6)
    with dml.supervise(faults=patient) if name == "submit" else nullcontext():
        for source in sources:
            started_s = time.monotonic()
            result = call_entry_point(name, source)
    # A worker that is slow for a moment causes additional reads.
    return result, time.monotonic() - started_s, min(source.n_reads for source in sources)


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """`run_undisturbed`, once for each entry point."""
    return cache(lambda name: run_undisturbed(name, tmp_path_factory.mktemp("undisturbed")))


def check_cell(client, folder, baseline, name, fault, read):
    expected, usual_s, n_reads = baseline
    source = Source(folder / "disturbed")
    number = round(READS[read] * (n_reads - 1))
    source.plan(fault, number, client.run(os.getpid).values())
    started_s = time.monotonic()
    result = call_entry_point(name, source)
    delay_s = time.monotonic() - started_s - usual_s

    print(f"delayed by {delay_s:.1f} s")
    assert source.n_reads > number >= 0, "the fault has not happened"
    assert_same(result, expected)
    assert delay_s <= MAX_DELAY_S


def test_every_public_name_is_in_the_matrix_or_reads_no_data():
    covered = {name.split()[0] for name in ENTRY_POINTS}
    # Another test checks that the API reference lists every public name.
    reference = (ROOT / "docs" / "reference/api.md").read_text(encoding="utf-8")
    sections = re.findall(r"currentmodule:: dask_dml\.?(\S*)(.*?)```", reference, re.DOTALL)
    reading = set()
    for module, text in sections:
        exempt = READS_NO_DATA.get(module, "").split()
        names = [] if exempt == ["*"] else re.findall(r"^   (\w+)$", text, re.MULTILINE)
        reading |= {f"{module}.{name}".lstrip(".") for name in names if name not in exempt}
    assert covered == reading


@pytest.mark.parametrize("name", list_entry_points(quick="write_dataset"))
def test_an_entry_point_computes_in_a_scope_and_leaves_nothing(client, tmp_path, name):
    source = Source(tmp_path / "source")
    call_entry_point(name, source)
    assert source.n_reads > 0, "no worker has read the data"
    assert_nothing_is_left(client.cluster.scheduler)


@pytest.mark.parametrize("name", list_entry_points(quick="metrics.accuracy_score", slow=STATEFUL))
def test_an_entry_point_survives_a_stopped_worker(own_client, tmp_path, undisturbed, name):
    check_cell(own_client, tmp_path, undisturbed(name), name, "stopped", "first")
    assert_nothing_is_left(own_client.cluster.scheduler)


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=2, ci_cases=4)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", ROUTES)
def test_a_route_survives_a_fault(own_client, tmp_path, undisturbed, name, fault, read):
    baseline = undisturbed(name)
    with dml.supervise(faults=QUICK_VERDICTS) if fault == "stopped" else nullcontext():
        check_cell(own_client, tmp_path, baseline, name, fault, read)
    assert_nothing_is_left(own_client.cluster.scheduler)


@pytest.mark.parametrize("name", list_entry_points(quick="write_dataset"))
def test_an_entry_point_gives_up_if_no_worker_comes(tmp_path, monkeypatch, name):
    monkeypatch.setattr("dask_dml._faults.client._PING_S", 0.1)
    with Client(n_workers=0, processes=False, dashboard_address=":0") as client:
        with (
            dml.supervise(faults=dml.FaultPolicy(wait_for_workers_s=0.1)),
            pytest.raises(NoWorkersError, match=r"for 0\.1 s.*wait_for_workers_s"),
        ):
            call_entry_point(name, Source(tmp_path / "source"))
        assert_nothing_is_left(client.cluster.scheduler)


def plan_loss_of_all_workers(client, source, read):
    source.plan("replaced", read, client.run(os.getpid).values())
    for nanny in client.cluster.workers.values():
        nanny.instantiate = nanny.close  # instead of starting a new worker


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("read", ["first", "last"])
@pytest.mark.parametrize("name", ROUTES)
def test_a_route_gives_up_if_its_workers_never_return(own_client, tmp_path, caplog, name, read):
    *_, n_reads = run_undisturbed(name, tmp_path)
    source = Source(tmp_path / "disturbed")
    plan_loss_of_all_workers(own_client, source, read=round(READS[read] * (n_reads - 1)))
    with (
        dml.supervise(faults=dml.FaultPolicy(wait_for_workers_s=1.0)),
        pytest.raises(NoWorkersError, match=r"for 1 s.*wait_for_workers_s"),
    ):
        call_entry_point(name, source)
    assert "waiting for at most 1 s" in caplog.text.lower()
    assert_nothing_is_left(own_client.cluster.scheduler)


@pytest.mark.slow
def test_a_pass_that_shows_its_progress_gives_up_too(own_client, tmp_path, caplog):
    test_a_route_gives_up_if_its_workers_never_return(
        own_client, tmp_path, caplog, name="write_dataset", read="last"
    )


@pytest.mark.slow
def test_a_finished_fit_does_not_wait_for_workers_to_audit_it(own_client, tmp_path):
    def fit(source):
        return Ridge().fit(source.X, source.frame["amount"])

    undisturbed = Source(tmp_path / "undisturbed")
    expected = fit(undisturbed)
    source = Source(tmp_path / "disturbed")
    plan_loss_of_all_workers(own_client, source, read=undisturbed.n_reads)
    with dml.supervise(faults=dml.FaultPolicy(audit=0.02)):
        model = fit(source)
    assert source.n_reads > undisturbed.n_reads, "the fault has not happened"
    assert_same(model.coef_, expected.coef_)
    assert "no other worker could audit" in model.history_.attrs["audits"]
    assert_nothing_is_left(own_client.cluster.scheduler)
