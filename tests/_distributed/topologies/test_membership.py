"""The directory tells members that are gone, that are slow, and that others cannot reach apart."""

from __future__ import annotations

import pytest

from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Rendezvous

CLOSED = "port 4000 of 10.0.0.2: timed out"


class Members:
    """Members of a run, whose directory has a clock of the test."""

    def __init__(self, n_members: int) -> None:
        self.now_s = 0.0
        self.directory = Rendezvous(lambda: self.now_s)
        for block in range(n_members):
            values = {"worker": f"worker-{block}", "address": f"{block}", "blocks": (block,)}
            self.directory.handle(Message("join", values))

    def accuse(self, accuser: int, accused: int, obstacle: str) -> Message:
        values = {"member": accuser, "accused": accused, "obstacle": obstacle}
        return self.directory.handle(Message("accuse", values))

    def ask(self, number: int) -> Message:
        return self.directory.handle(Message("view", {"member": number}))


def test_peers_that_cannot_connect_to_each_other_end_the_fit_within_half_a_minute():
    members = Members(3)
    while members.accuse(0, 1, CLOSED).kind == "view":
        members.now_s += 0.9
        members.ask(1)
        assert members.now_s < 30.0
    reason = members.ask(2).values["reason"]
    assert f"worker-0 reaches the scheduler, but not {CLOSED}" in reason
    assert "transport='mq'" in reason
    assert "`dml.mq.url`" in reason


@pytest.mark.parametrize("obstacle", [CLOSED, ""])
def test_a_fit_goes_on_if_peers_reach_each_other_most_of_the_time(obstacle):
    members = Members(2)
    for _ in range(100):
        members.accuse(0, 1, obstacle)
        members.now_s += 60.0 if obstacle else 0.9
        assert members.ask(1).kind == "view"


def test_peers_whose_machines_are_gone_do_not_end_the_fit():
    members = Members(40)
    for number in range(1, 40):
        assert members.accuse(0, number, CLOSED).kind == "view"
        members.now_s += 0.9


def test_all_wait_longer_for_a_slow_peer_but_not_for_one_out_of_reach():
    members = Members(2)
    usual_s = members.ask(0).values["reply_s"]
    members.accuse(0, 1, CLOSED)
    assert members.ask(1).values["reply_s"] == usual_s
    members.accuse(0, 1, "")
    assert members.ask(1).values["reply_s"] == 2.0 * usual_s
