"""Hosts of the parameter server give up when the run is over."""

from __future__ import annotations

from dask_dml._topologies.membership import RENDEZVOUS, Registration, Spawn, Until
from dask_dml._topologies.parameter_server.server import RangeState, ServerHost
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


def play(program, directory, wait=lambda condition: condition()):
    """Run a program for at most 100 steps, while only the directory answers."""
    answer = None
    for _ in range(100):
        try:
            step = program.send(answer)
        except StopIteration as end:
            return end.value
        if isinstance(step, Until):
            answer = wait(step.condition)
        elif isinstance(step, Spawn):
            answer = play(step.program, directory, wait)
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
