"""Newcomers are admitted when they report their version, and are left alone until then."""

from __future__ import annotations

from collections import defaultdict
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from dask_dml._distributed import worker_registry
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._utils.version import __version__


@pytest.fixture
def fleet(monkeypatch):
    """The scheduler's workers, with their answers when they are asked for their version."""
    answers = defaultdict(Future)
    running = {"nthreads": 2, "status": "running", "memory_limit": 0}
    monkeypatch.setattr(worker_registry, "_ANSWER_S", 0.0)
    monkeypatch.setattr(
        worker_registry, "fetch_workers", lambda _: {f"tcp://{name}:1": running for name in answers}
    )
    monkeypatch.setattr(worker_registry, "check_cluster_python", lambda _: None)
    monkeypatch.setattr(worker_registry, "in_loop", lambda _, worker: answers[worker[6:-2]])
    monkeypatch.setattr(WorkerRegistry, "_fetch_version", lambda _, worker: worker)
    answers["a"].set_result(__version__)
    return answers


def test_a_newcomer_is_left_out_until_it_has_answered(fleet):
    scheduler = SimpleNamespace(address="tcp://scheduler:1")
    registry = WorkerRegistry(SimpleNamespace(asynchronous=False, scheduler=scheduler))
    alone = {"tcp://a:1": 2}
    assert registry.threads == alone
    for name in "bc":
        _ = fleet[name]
    assert registry.admit(registry.refresh()) == {}
    assert registry.threads == registry.refresh() == alone
    assert set(registry.newcomers) == {"tcp://b:1", "tcp://c:1"}
    fleet["b"].set_result(__version__)
    fleet["c"].set_result("0.0.1")
    assert registry.admit(registry.refresh()) == {"tcp://c:1": "0.0.1"}
    assert registry.threads == registry.refresh() == {**alone, "tcp://b:1": 2}
    assert registry.newcomers == {}


def test_a_newcomer_that_was_starting_is_asked_again(fleet):
    scheduler = SimpleNamespace(address="tcp://scheduler:1")
    registry = WorkerRegistry(SimpleNamespace(asynchronous=False, scheduler=scheduler))
    fleet["b"].set_result("")
    registry.admit(registry.refresh())
    assert set(registry.refresh(max_age_s=60.0)) == {"tcp://a:1"}
    fleet["b"] = Future()
    fleet["b"].set_result(__version__)
    registry.admit(registry.refresh())
    assert set(registry.threads) == {"tcp://a:1", "tcp://b:1"}


@pytest.mark.parametrize("role", ["is spare", "has stood in", "is the last"])
def test_only_a_spare_newcomer_imports_the_jobs_modules_before_it_is_used(fleet, monkeypatch, role):
    scheduler = SimpleNamespace(address="tcp://scheduler:1")
    registry = WorkerRegistry(SimpleNamespace(asynchronous=False, scheduler=scheduler))
    registry.modules |= {"dask_dml.cluster._lloyd", "module_of_a_user"}
    imported = []

    def fetch_version(_, worker, modules=()):
        imported.extend(modules)
        return worker

    monkeypatch.setattr(WorkerRegistry, "_fetch_version", fetch_version)
    fleet["b"].set_result(__version__)
    if role == "has stood in":
        registry.contributors.add("tcp://b:1")
    elif role == "is the last":
        del fleet["a"]
    current = registry.refresh()
    registry.warm_up(current, max_wait_s=0.0)
    registry.admit(current)
    assert "tcp://b:1" in registry.threads
    assert imported == (["dask_dml.cluster._lloyd"] if role == "is spare" else [])
