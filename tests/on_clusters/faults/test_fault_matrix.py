"""Every public entry point survives what training survives, on real worker processes.

`make test` runs a few cells of the matrix, and CI a sample that changes with the commit. To run all
of it: ``pytest -n 3 tests/on_clusters/faults/test_fault_matrix.py``.
"""

from __future__ import annotations

import gc
import itertools
import os
import re
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from distributed import Client
from support.clusters import wait_until
from support.entry_points import ENTRY_POINTS, READS_NO_DATA, assert_same, call_entry_point
from support.tripwire import FAULTS, Source

import dask_dml as dml
from dask_dml._supervision.scope import _current_scope
from dask_dml.errors import NoWorkersError
from dask_dml.linear_model import Ridge

ROOT = Path(__file__).parents[3]
MAX_DELAY_S = 20.0
N_CELLS_IN_CI = 4
# One entry point for each way in which the package reaches the workers.
ROUTES = [
    "linear_model.LogisticRegression in a pipeline",
    "preprocessing.StandardScaler",
    "metrics.roc_auc_score",
    "model_selection.GridSearchCV of another library",
    "recommendation.ALS",
    "read_frame",
    "write_dataset",
    "submit",
    "supervise",
]
READS = {"first": 0.0, "middle": 0.5, "last": 1.0}


def in_tiers(cells, quick=(), n_in_ci=N_CELLS_IN_CI):
    """Mark the cells that are not ``quick`` as slow."""
    slow = pytest.mark.slow(ci_cases=n_in_ci)
    return [mark_cell(cell) if cell in quick else mark_cell(cell, slow) for cell in cells]


def mark_cell(cell, *marks):
    # A new worker takes long to import PyTorch. As for users, the other one may take over its work.
    if cell[0].startswith("neural_network."):
        marks = (*marks, pytest.mark.stragglers)
    return pytest.param(*cell, marks=marks)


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
        return getattr(scheduler.plugins.get("dml-fault-monitor"), "_runs", None)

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


def check_cell(client, folder, name, fault, read):
    expected, usual_s, n_reads = run_undisturbed(name, folder)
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
    assert_nothing_is_left(client.cluster.scheduler)


def test_every_public_name_is_in_the_matrix_or_reads_no_data():
    covered = {name.split()[0] for name in ENTRY_POINTS}
    # Another test checks that the API reference lists every public name.
    reference = (ROOT / "docs" / "api.md").read_text(encoding="utf-8")
    sections = re.findall(r"currentmodule:: dask_dml\.?(\S*)(.*?)```", reference, re.DOTALL)
    reading = set()
    for module, text in sections:
        exempt = READS_NO_DATA.get(module, "").split()
        names = [] if exempt == ["*"] else re.findall(r"^   (\w+)$", text, re.MULTILINE)
        reading |= {f"{module}.{name}".lstrip(".") for name in names if name not in exempt}
    assert covered == reading


@pytest.mark.parametrize("name", in_tiers(zip(ENTRY_POINTS), [("metrics.accuracy_score",)]))
def test_an_entry_point_survives_a_stopped_worker(own_client, tmp_path, name):
    check_cell(own_client, tmp_path, name, "stopped", "first")


@pytest.mark.parametrize(
    ("name", "fault", "read"),
    in_tiers(
        itertools.product(ROUTES, FAULTS, READS),
        [("preprocessing.StandardScaler", "paused", "first"), ("read_frame", "replaced", "last")],
    ),
)
def test_a_route_survives_a_fault(own_client, tmp_path, name, fault, read):
    check_cell(own_client, tmp_path, name, fault, read)


@pytest.mark.parametrize("name", in_tiers(zip(ENTRY_POINTS), [("write_dataset",)]))
def test_an_entry_point_gives_up_if_no_worker_comes(frozen_modules, tmp_path, name):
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


# The last read would otherwise be an audit's, which the next test is about.
@pytest.mark.usefixtures("unaudited")
@pytest.mark.parametrize(
    ("name", "read"), in_tiers(itertools.product(ROUTES, ["first", "last"]), n_in_ci=1)
)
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
def test_a_finished_fit_does_not_wait_for_workers_to_audit_it(own_client, tmp_path):
    def fit(source):
        return Ridge().fit(source.X, source.frame["amount"])

    undisturbed = Source(tmp_path / "undisturbed")
    with dml.supervise(faults=dml.FaultPolicy(audit=0.0)):
        expected = fit(undisturbed)
    source = Source(tmp_path / "disturbed")
    plan_loss_of_all_workers(own_client, source, read=undisturbed.n_reads)
    model = fit(source)
    assert source.n_reads > undisturbed.n_reads, "the fault has not happened"
    assert_same(model.coef_, expected.coef_)
    assert "no other worker could audit" in model.history_.attrs["audits"]
    assert_nothing_is_left(own_client.cluster.scheduler)
