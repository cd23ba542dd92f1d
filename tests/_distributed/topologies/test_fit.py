"""Callbacks follow an asynchronous fit while it runs, and can stop it."""

from __future__ import annotations

import threading

import dask.array as da
import numpy as np
import pytest
from support.asynchronous import PLANS, make_endless_minimizer, make_endless_sgd, stop_in_round_2
from support.clusters import DEADLINE_S, wait_until

import dask_dml as dml
from dask_dml._distributed.topologies.membership import Registration
from dask_dml._distributed.topologies.parameter_server.server import ServerHost
from dask_dml._distributed.topologies.runner import LocalNetwork, PeerRunner
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml.callbacks import RoundEnded
from dask_dml.errors import FitError, TransportError
from dask_dml.linear_model import LogisticRegression, SGDRegressor

RNG = np.random.default_rng(0)
ROWS = RNG.normal(size=(400, 3))
X = da.from_array(ROWS, chunks=(100, -1))
Y = da.from_array(1.0 * (ROWS[:, 0] + RNG.logistic(size=400) > 0.0), chunks=100)


@pytest.fixture(params=PLANS)
def runtime(request, monkeypatch):
    """A local runtime with two peers, none of whose threads may outlive the test."""
    monkeypatch.setattr("dask_dml._engine.local_executor.n_cores", lambda: 2)

    def list_threads():
        return {thread for thread in threading.enumerate() if thread.name.startswith("dml-")}

    before = list_threads()
    yield dml.Runtime(client="local", **PLANS[request.param])
    wait_until(lambda: list_threads() <= before, "the threads of the fit have ended")


@pytest.mark.parametrize("make", [make_endless_sgd, make_endless_minimizer])
def test_a_callback_ends_an_endless_fit(runtime, make, monkeypatch):
    monkeypatch.setattr("dask_dml._transport.progress._MIN_HEARTBEAT_S", 0.02)
    threads = set()
    callbacks = [lambda _: threads.add(threading.current_thread()), stop_in_round_2]
    with pytest.raises(InterruptedError, match="enough"):
        make(3, runtime=runtime, callbacks=callbacks).fit(X, Y)
    assert threads == {threading.current_thread()}


def test_a_linear_model_reports_sweeps_before_its_peers_finish(runtime, monkeypatch):
    has_reported = threading.Event()
    finish = Registration.finish

    def finish_after_report(registration, result):
        assert has_reported.wait(DEADLINE_S)
        return finish(registration, result)

    def note(event):
        if isinstance(event, RoundEnded) and "gradients of" in event.what:
            has_reported.set()

    monkeypatch.setattr(Registration, "finish", finish_after_report)
    model = LogisticRegression(runtime=runtime, callbacks=[note]).fit(X, Y)
    assert model.history_["round"].tolist() == list(range(len(model.history_)))


def test_every_epoch_has_one_row_with_its_own_time(runtime):
    history = SGDRegressor(max_iter=20, tol=None, runtime=runtime).fit(X, Y).history_
    assert history["n_iter"].tolist() == list(range(1, 21))
    assert history["passes"].tolist() == list(range(2, 22))
    assert history["seconds"].round(9).nunique() > 10
    assert (history["busy_s"] <= history["seconds"]).all()
    assert not history["bytes"].any()


def replace_first_peer(monkeypatch, action):
    train = PeerRunner.train
    monkeypatch.setattr(
        PeerRunner, "train", lambda peer, fit: action() if 0 in peer._blocks else train(peer, fit)
    )


def test_an_error_in_one_peer_ends_the_others(runtime, monkeypatch):
    replace_first_peer(monkeypatch, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        make_endless_sgd(3, runtime=runtime).fit(X, Y)


def test_a_peer_that_never_joins_ends_the_fit(runtime, monkeypatch):
    replace_first_peer(monkeypatch, lambda: None)
    monkeypatch.setattr("dask_dml._distributed.topologies.watchdog._MIN_LIMIT_S", 0.0)
    with pytest.raises(FitError, match="2 of 4 blocks have not started"):
        make_endless_sgd(3, runtime=runtime).fit(X, Y)


@pytest.mark.parametrize("runtime", ["async"], indirect=True)
def test_an_error_in_a_request_handler_ends_the_fit(runtime, monkeypatch):
    monkeypatch.setattr(ServerHost, "_receive_copy", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        make_endless_sgd(3, runtime=runtime).fit(X, Y)


@pytest.mark.parametrize("runtime", ["async"], indirect=True)
def test_peers_give_up_a_rendezvous_that_never_replies(runtime, monkeypatch):
    monkeypatch.setattr(Rendezvous, "handle", lambda *_: None)
    monkeypatch.setattr("dask_dml._distributed.topologies.runner._HEARTBEAT_TIMEOUT_S", 0.0)
    with pytest.raises(TransportError, match=r"no reply from the scheduler.*check"):
        make_endless_sgd(3, runtime=runtime).fit(X, Y)


@pytest.mark.parametrize("runtime", ["async"], indirect=True)
def test_peers_wait_for_the_rendezvous_as_long_as_the_policy_says(runtime, monkeypatch):
    monkeypatch.setattr(Rendezvous, "handle", lambda *_: None)
    monkeypatch.setattr("dask_dml._distributed.topologies.runner._HEARTBEAT_TIMEOUT_S", 2.0**-10)
    monkeypatch.setattr(LocalNetwork, "wait_for_workers_s", 0.25)
    with pytest.raises(TransportError, match=r"no reply from the scheduler for 0\.25 s"):
        make_endless_sgd(3, runtime=runtime).fit(X, Y)
