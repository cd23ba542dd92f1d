"""Hosts of the parameter server keep their replicas close, and give up when the run is over."""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from dask_dml._distributed.topologies.membership import RENDEZVOUS, Registration, Spawn, Until
from dask_dml._distributed.topologies.parameter_server.server import RangeState, ServerHost
from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Rendezvous


class Silent(RangeState):
    """State that takes every update and never ends."""

    result = None

    def update(self, message):
        return True

    def is_ready(self, member):
        return self.result is not None

    def answer(self, message):
        return Message("task")

    def save(self):
        return Message("state")


def play(program, directory, wait=lambda condition: condition(), hosts=None):
    """Run a program for at most 100 steps, while only the directory and `hosts` answer."""
    answer = None
    for _ in range(100):
        try:
            step = program.send(answer)
        except StopIteration as end:
            return end.value
        if isinstance(step, Until):
            answer = wait(step.condition)
        elif isinstance(step, Spawn):
            answer = play(step.program, directory, wait, hosts)
        elif hosts and step.to in hosts:
            answer = play(hosts[step.to].handle(step.message), directory)
        else:
            answer = directory.handle(step.message) if step.to == RENDEZVOUS else None
    raise AssertionError("the program does not end")


def test_a_primary_gives_up_a_replica_that_has_left_with_the_result():
    directory = Rendezvous()
    members = [Registration("worker", f"address {n}", (n,)) for n in range(2)]
    for member in (*members, members[0]):
        play(member.join() if member.number < 0 else member.renew(), directory)
    host = ServerHost(members[0], Silent)
    play(members[1].finish(Message("result")), directory)
    update = Message("update", {"member": 0, "generation": members[0].view.generation})
    play(host.handle(update), directory)  # asks the replica
    assert play(host.handle(update), directory).kind == "moved"


def test_a_peer_that_waits_hears_of_a_result_only_when_the_rendezvous_has_it():
    directory = Rendezvous()
    state = Silent()
    member = Registration("worker", "address", (0,))
    play(member.join(), directory)
    host = ServerHost(member, lambda: state)

    def end(condition):
        state.result = Message("finished")
        return condition()

    request = Message("next", {"member": 0, "generation": member.view.generation})
    assert play(host.handle(request), directory, wait=end).kind == "wait"
    assert play(host.handle(request), directory).kind == "finished"
    assert member.result is not None


def test_a_primary_that_waits_finds_out_that_others_have_replaced_it():
    directory = Rendezvous()
    members = [Registration("worker", f"address {n}", (n,)) for n in range(3)]
    for member in members:
        play(member.join(), directory)
    host = ServerHost(members[0], Silent)
    play(members[0].renew(), directory)
    request = Message("next", {"member": 0, "generation": members[0].view.generation})
    play(members[1].call(members[1].view.peers[0], Message("next")), directory)
    play(host.handle(request), directory)
    assert members[0].view.hosts_of(0)[0].number != 0


class Counter(RangeState):
    """State that counts its updates."""

    count = 0

    def update(self, message):
        self.count += 1
        return True

    def answer(self, message):
        return Message("count", {"count": self.count})


def start_two_hosts():
    """Return the directory, both hosts' registrations, and an update for the first."""
    directory = Rendezvous()
    members = [Registration(f"worker {n}", f"address {n}", (n,)) for n in range(2)]
    for member in members:
        play(member.join(), directory)
    play(members[0].renew(), directory)
    header = {"member": 0, "generation": members[0].view.generation}
    return directory, members, Message("push", header, {"change": np.ones(1)})


def test_a_replica_stores_a_limited_number_of_updates_and_applies_them_when_it_takes_over():
    directory, members, update = start_two_hosts()
    primary, replica = (ServerHost(member, Counter) for member in members)
    lags = []
    for _ in range(300):
        play(primary.handle(update), directory, hosts={"address 1": replica})
        lags.append(primary.state.count - replica.state.count)
    assert max(lags) == 128
    assert lags[-1] > 0

    play(members[1].call(members[1].view.peers[0], Message("next")), directory)  # gets no reply
    pull = Message("pull", {"generation": members[1].view.generation})
    assert play(replica.handle(pull), directory).values["count"] == 300


def test_a_primary_waits_for_a_silent_replica_only_when_it_is_far_ahead():
    directory, members, update = start_two_hosts()
    primary = ServerHost(members[0], Counter)

    def has_to_wait(program):
        answer = None
        with suppress(StopIteration):
            while not isinstance(step := program.send(answer), Until):
                # The copy to the replica is spawned, but never runs.
                answer = None if isinstance(step, Spawn) else directory.handle(step.message)
            return True
        return False

    waits = [has_to_wait(primary.handle(update)) for _ in range(300)]
    assert waits.index(True) == 1 + 256  # The first update is part of the first snapshot.
