"""Every update reaches all key ranges once, and a lost range takes the others back with it."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

import numpy as np
import pytest
from support.simulation.training import SimulatedTraining
from support.tiers import soak

from dask_dml._distributed.topologies.parameter_server.ranges import ServerLayout
from dask_dml._distributed.topologies.parameter_server.sgd import AsynchronousDescent
from dask_dml._engine.query import Block
from dask_dml._engine.sgd.local_sgd import BlockUpdate, DescentProgress, LocalSGD, LocalSteps
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._transport.message import MAC_HEADER_BYTES, Message, encode_message
from dask_dml._transport.rendezvous import Rendezvous

N_PEERS = 4


@dataclass(frozen=True, kw_only=True, eq=False)
class CountUpdates(LocalSteps):
    """Adds 1 to every parameter."""

    def compute_update(self, block, weight):
        return BlockUpdate(np.ones_like(self.state), np.zeros(1), np.zeros(1))


class Counting(SimulatedTraining):
    def __init__(self, seed, **options):
        schedule = BlockSchedule((1,) * N_PEERS, batch_size=1, seed=0)
        query = CountUpdates(schedule=schedule, state=np.zeros((1, 1, 900)))
        progress = DescentProgress(tol=-math.inf, max_iter=20, eta=1.0)
        staleness = 1 if seed % 2 else None
        self.layout = ServerLayout.of(LocalSGD(query=query, progress=progress), 3, staleness)
        blocks = {number: Block(number, None) for number in range(N_PEERS)}
        trainer = AsynchronousDescent(self.layout, **options)
        super().__init__(
            trainer, blocks, [[number] for number in blocks], seed=seed, latency_s=2e-3
        )

    def get_snapshot(self):
        return self.network.directory.handle(Message("snapshot", {"known_number": -1}))

    def count_missing(self):
        """Return how many of the snapshot's updates its parameters lack."""
        snapshot = self.get_snapshot()
        parameters, _ = self.layout.assemble(snapshot.arrays)
        return set(snapshot.values["number"] - parameters.ravel())


@pytest.mark.parametrize("seed", range(2))
def test_every_snapshot_has_the_same_updates_in_all_ranges(seed):
    run = Counting(seed)
    missing = []
    for time_s in np.arange(0.4, 1.0, 0.05):
        run.network.clock.after(time_s, lambda: missing.extend(run.count_missing()))
    run.play()
    assert set(missing) == run.count_missing() == {0}


@pytest.mark.parametrize("key_range", range(3))
@pytest.mark.parametrize("n_killed", [1, 2])
def test_the_model_returns_to_a_snapshot_if_both_hosts_of_a_range_die(key_range, n_killed):
    run = Counting(seed=key_range)
    directory = run.network.directory

    def kill_hosts():
        for number in directory._hosts[key_range][:n_killed]:
            run.replace(directory._peers[number].address)

    run.network.clock.after(0.7, kill_hosts)
    run.play()
    assert len(run.get_snapshot().values["losses"]) == n_killed - 1
    # A worker may die between two pushes of one update.
    assert run.count_missing() <= ({0, 1} if n_killed == 1 else {0})


@pytest.mark.slow
@pytest.mark.parametrize("n_schedules", [30, soak(1000)])
def test_no_schedule_of_faults_hangs_the_fit_or_resets_a_range(n_schedules):
    # With the seed 975, the last update is the first to tire of waiting for a stopped worker's.
    for seed in {*range(n_schedules), 975}:
        run = Counting(seed, has_datagrams=seed % 3 == 0)
        n_strikes = 1 + seed % 7
        run.strike(seed, n_strikes, within_s=3.0)
        run.play(until_s=100.0)
        assert run.count_missing() <= set(range(n_strikes + 1)), seed


@pytest.mark.parametrize("is_quantized", [False, True])
def test_datagrams_may_be_lost_repeated_and_overtaken(is_quantized):
    run = Counting(0, has_datagrams=True, is_quantized=is_quantized)
    drawn = random.Random(0)
    send = run.network.send
    sizes = []

    def send_unreliably(to, message, answer):
        if message.kind != "change":
            return send(to, message, answer)
        sizes.append(MAC_HEADER_BYTES + len(encode_message(message)))
        for _ in range(drawn.randrange(3)):
            run.network.clock.after(drawn.choice([0.0, 0.1]), send, to, message, answer)
        return None

    run.network.send = send_unreliably
    run.play()
    assert run.count_missing() == {0}
    assert max(sizes) <= 1_400


def test_a_replica_moves_to_another_process_and_then_to_another_machine():
    directory = Rendezvous()
    hosts = []
    for block, worker in enumerate(["a:1", "a:1", "a:2", "b:1", "c:1"]):
        values = {"worker": f"tcp://{worker}", "address": f"{block}", "blocks": (block,)}
        hosts.append(directory.handle(Message("join", values)).values["hosts"][0])
    assert hosts == [(0,), (0, 1), (0, 2), (0, 3), (0, 3)]
