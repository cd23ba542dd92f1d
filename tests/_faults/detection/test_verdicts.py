"""Verdicts on simulated workers that hang, die or are cut off, on a virtual clock."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)
from support.workers import (
    BLOCKED,
    GONE,
    IDLE,
    LIVING,
    POLICY,
    REPORT_S,
    STEP_S,
    STOPPED,
    SWAPPING,
    TRACED,
    World,
    make_world,
    strike,
)

from dask_dml._faults.detection.failure_detector import (
    FEATURES,
    TICK_S,
    Drain,
    Evict,
    FailureDetector,
    Inquire,
    Recover,
    Suspect,
    Vacate,
)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("n", [1, 2, 3, 10, 1000])
def test_a_stopped_process_is_suspect_within_1_s_and_evicted_after_3_s(n):
    world = make_world(n)
    since_s = strike(world, "w0", process=STOPPED)
    world.run(4.0)
    [(suspected_s, _)] = world.find(Suspect)
    [(evicted_s, eviction)] = world.find(Evict)
    assert eviction.worker == "w0"
    assert "stopped" in eviction.evidence
    assert suspected_s - since_s <= 1.0
    assert POLICY.confirm_s <= evicted_s - since_s <= POLICY.confirm_s + REPORT_S


@pytest.mark.parametrize("has_nanny", [True, False])
@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize("change", [{"process": BLOCKED}, {"is_cut": True}])
def test_a_silent_worker_is_suspect_within_2_5_s(n, has_nanny, change):
    world = make_world(n, has_nanny)
    since_s = strike(world, "w0", **change)
    world.run(3.0)
    [(suspected_s, suspicion)] = world.find(Suspect)
    assert suspicion.worker == "w0"
    assert suspected_s - since_s <= 2.5
    assert world.membership.suspects == {"w0"}


@pytest.mark.parametrize("has_nanny", [True, False])
@pytest.mark.parametrize("change", [{"process": BLOCKED}, {"process": STOPPED}, {"is_cut": True}])
def test_a_silent_worker_with_tasks_of_others_is_vacated_now_and_then_but_stays(has_nanny, change):
    world = make_world(3, has_nanny)
    world.shared.add("w0")
    strike(world, "w0", **change)
    world.run(5.0)
    world.shared.clear()  # A task that is cancelled goes on running.
    world.run(60.0)
    assert [action.worker for _, action in world.find(Vacate)] in (["w0"] * 4, ["w0"] * 5)
    assert world.find(Evict) == []


def test_a_heartbeat_that_is_read_late_gives_no_negative_time_of_suspicion():
    world = make_world(3)
    strike(world, "w0", process=BLOCKED)
    world.run(3.0)
    [(suspected_s, _)] = world.find(Suspect)
    [recovery] = world.membership.record_heartbeat("w0", suspected_s - 0.02)
    assert recovery.evidence.endswith("for 0.0 s")


def test_a_process_that_is_gone_is_evicted_at_once():
    world = make_world(3)
    since_s = strike(world, "w1", process=GONE)
    world.run(2.0)
    [(evicted_s, eviction)] = world.find(Evict)
    assert "gone" in eviction.evidence
    assert evicted_s - since_s <= 1.5


@pytest.mark.parametrize("process", [BLOCKED, SWAPPING, TRACED])
def test_a_living_worker_is_suspected_never_evicted_and_recovers(process):
    world = make_world(3)
    strike(world, "w0", process=process)
    world.run(300.0)
    assert [action.worker for _, action in world.find(Suspect)] == ["w0"]
    assert world.find((Evict, Recover)) == []
    since_s = world.now_s
    world.machines["w0"].process = IDLE
    world.run(2.0)
    [(recovered_s, _)] = world.find(Recover)
    assert recovered_s - since_s <= 2.0
    assert world.membership.suspects == frozenset()
    world.run(20.0)
    assert len(world.find(Suspect)) == 1


@pytest.mark.parametrize("process", [BLOCKED, SWAPPING])
def test_a_worker_that_imports_is_not_suspect(process):
    world = make_world(3)
    world.starting.add("w0")
    strike(world, "w0", process=process)
    world.run(60.0)
    assert world.find((Suspect, Evict)) == []
    world.starting.remove("w0")
    since_s = world.now_s
    world.run(3.0)
    [(suspected_s, _)] = world.find(Suspect)
    assert suspected_s - since_s <= 2.5


@pytest.mark.parametrize(
    ("change", "limit_s"), [({"process": STOPPED}, 2.5), ({"is_cut": True}, 5.0)]
)
def test_a_worker_that_is_stopped_or_cut_off_while_it_starts_is_found(change, limit_s):
    world = make_world(3)
    world.starting.add("w0")
    since_s = strike(world, "w0", **change)
    world.run(limit_s)
    [(suspected_s, suspicion)] = world.find(Suspect)
    assert suspicion.worker == "w0"
    assert suspected_s - since_s <= limit_s


def test_without_a_nanny_a_starting_worker_is_suspect_after_the_time_for_unreachable_ones():
    world = make_world(3, has_nanny=False)
    world.starting.add("w0")
    strike(world, "w0", process=BLOCKED)
    world.run(POLICY.unreachable_s - 1.0)
    assert world.find(Suspect) == []
    world.run(2.0)
    assert [action.worker for _, action in world.find(Suspect)] == ["w0"]


def test_without_a_nanny_ten_seconds_of_a_held_gil_evict_nobody():
    world = make_world(3, has_nanny=False)
    strike(world, "w0", process=BLOCKED)
    world.run(10.0)
    world.machines["w0"].process = IDLE
    world.run(5.0)
    assert world.find(Evict) == []
    assert len(world.find(Recover)) == 1


@pytest.mark.parametrize("has_nanny", [True, False])
def test_a_worker_that_cannot_be_reached_is_evicted_after_the_limit(has_nanny):
    world = make_world(4, has_nanny)
    since_s = strike(world, "w0", is_cut=True)
    world.run(POLICY.unreachable_s + 6.0)
    [(suspected_s, _)] = world.find(Suspect)
    [(evicted_s, eviction)] = world.find(Evict)
    assert eviction.worker == "w0"
    assert suspected_s - since_s <= 2.5
    assert POLICY.unreachable_s <= evicted_s - since_s <= POLICY.unreachable_s + 5.0


def test_a_partition_that_heals_in_time_evicts_nobody():
    world = make_world(3)
    strike(world, "w0", is_cut=True)
    strike(world, "w1", is_cut=True)
    world.run(POLICY.unreachable_s - 4.0)
    assert world.membership.suspects == {"w0", "w1"}
    for machine in world.machines.values():
        machine.is_cut = False
    world.run(3.0)
    assert world.find(Evict) == []
    assert Counter(action.worker for _, action in world.find(Recover)) == {"w0": 1, "w1": 1}


def test_while_nobody_is_heard_nobody_is_evicted():
    world = make_world(3)
    for machine in world.machines.values():
        machine.is_cut = True
    world.run(60.0)
    assert world.membership.suspects == set(world.machines)
    assert world.find(Evict) == []
    # A newcomer shows that the scheduler is connected, and that the others are lost.
    world.join("new")
    world.run(POLICY.unreachable_s - 1.0)
    assert world.find(Evict) == []
    world.run(5.0)
    assert set(world.machines) == {"new"}


def test_when_all_processes_are_stopped_all_are_evicted():
    world = make_world(3)
    for machine in world.machines.values():
        machine.process = STOPPED
    world.run(4.5)
    assert len(world.find(Evict)) == 3


@pytest.mark.parametrize("seconds", [1.0, 10.0, 600.0])
def test_nobody_is_blamed_for_a_pause_of_the_scheduler(seconds):
    world = make_world(3)
    world.sleep(seconds)
    world.run(10.0)
    assert world.find((Suspect, Evict)) == []


def test_pings_that_time_out_during_a_pause_of_the_scheduler_do_not_count():
    membership = FailureDetector(POLICY)
    for worker in ("w0", "w1"):
        membership.add_worker(worker, 0.0)
    actions = [action for tick in range(8) for action in membership.tick(tick * TICK_S)]
    assert {(type(action), action.worker) for action in actions} == {
        (Inquire, "w0"),
        (Inquire, "w1"),
    }
    for worker in ("w0", "w1"):
        for _ in range(2):
            assert membership.record_probe(worker, None, False, 30.0) == []
    assert not any(isinstance(action, Suspect) for action in membership.tick(30.0))
    assert membership.suspects == frozenset()


def test_late_reports_about_a_dead_worker_are_ignored():
    world = make_world(2)
    membership = world.membership
    now_s = world.now_s
    assert [type(action) for action in membership.record_process("w0", "gone", now_s)] == [Evict]
    assert membership.record_heartbeat("w0", now_s) == []
    assert membership.record_probe("w0", None, False, now_s) == []
    assert membership.record_process("w0", "gone", now_s) == []
    assert membership.record_stop("w0", 5.0, now_s) == []
    assert membership.record_notice("w0", 30.0, "aws") == []
    membership.remove_worker("w0")


def test_a_worker_that_comes_back_under_its_address_is_a_new_one():
    world = make_world(3)
    strike(world, "w0", process=STOPPED)
    world.run(4.0)
    assert len(world.find(Evict)) == 1
    world.join("w0")
    world.run(30.0)
    assert len(world.find(Suspect)) == len(world.find(Evict)) == 1


def test_silent_workers_are_inquired_about_at_most_20_a_second():
    world = make_world(300, settled_s=3.0)
    for machine in world.machines.values():
        machine.is_cut = True
    world.run(6.0)
    asked = Counter(int(time_s) for time_s, _ in world.find(Inquire))
    assert max(asked.values()) == 20


def test_three_unsuspected_workers_ping_a_silent_one():
    world = make_world(5)
    strike(world, "w0", process=BLOCKED)
    world.run(4.0)
    strike(world, "w1", is_cut=True)
    world.run(6.0)
    inquiries = [action for _, action in world.find(Inquire, "w1")]
    assert inquiries
    assert {tuple(sorted(inquiry.through)) for inquiry in inquiries} == {("w2", "w3", "w4")}


def test_a_new_policy_applies_at_once():
    world = make_world(3)
    world.policy = replace(POLICY, confirm_s=8.0, pause_s=5.0)
    world.adapt()
    since_s = strike(world, "w0", process=STOPPED)
    world.run(9.5)
    [(evicted_s, _)] = world.find(Evict)
    assert evicted_s - since_s >= 8.0


class Oracle:
    """Predicts the share of memory in use as the probability, and keeps its inputs."""

    def __init__(self):
        self.inputs = []

    def probabilities(self, X):
        self.inputs.append(X)
        return X[:, 0]


def make_predicted_world(n, shares):
    oracle = Oracle()
    telemetry = {worker: (share, 0.0) for worker, share in shares.items()}
    world = World(policy=replace(POLICY, predictor=oracle), telemetry=telemetry)
    for i in range(n):
        world.join(f"w{i}")
    return world, oracle


def test_a_worker_whose_loss_is_predicted_twice_is_drained_once():
    world, oracle = make_predicted_world(4, {"w1": 0.95, "w2": 0.3})
    world.run(10.0)
    [(_, drain)] = world.find(Drain)
    assert drain.worker == "w1"
    assert "0.950" in drain.evidence
    assert world.membership.draining == {"w1"}
    assert all(X.shape[1] == len(FEATURES) for X in oracle.inputs)


def test_a_single_prediction_drains_nobody():
    world, oracle = make_predicted_world(4, {"w1": 0.1})
    world.run(5.0)
    for share in (0.95, 0.1) * 10:
        n_before = len(oracle.inputs)
        world.telemetry["w1"] = (share, 0.0)
        while not any(X[:, 0].max() == share for X in oracle.inputs[n_before:]):
            world.run(STEP_S)
    assert world.find(Drain) == []


@pytest.mark.parametrize(("n", "at_once"), [(1, 0), (2, 1), (8, 2), (40, 10)])
def test_predictions_drain_a_quarter_at_a_time_and_never_the_last(n, at_once):
    world, _ = make_predicted_world(n, {f"w{i}": 0.99 for i in range(n)})
    world.run(10.0)
    assert len(world.find(Drain)) == at_once


def test_irreplaceable_workers_stay_and_do_not_keep_others_from_being_drained():
    groups = [{"w0"}, {"w1", "w2"}]

    def is_replaceable(worker, others):
        return all(group & others for group in groups)

    shares = {"w0": 0.99, "w1": 0.98, "w2": 0.97, "w3": 0.96}
    world, _ = make_predicted_world(8, shares)
    world.membership._is_replaceable = is_replaceable
    world.run(10.0)
    assert world.membership.draining in ({"w1", "w3"}, {"w2", "w3"})


def test_a_notice_drains_at_once_even_the_last_worker():
    world = make_world(1)
    [drain] = world.membership.record_notice("w0", 118.0, "aws")
    assert isinstance(drain, Drain)
    assert drain.worker == "w0"
    assert drain.left_s == 118.0
    assert "aws" in drain.evidence
    assert world.membership.record_notice("w0", 110.0, "aws") == []


def test_a_draining_worker_can_become_suspect_and_dead():
    world = make_world(3)
    world.membership.record_notice("w0", 120.0, "google")
    strike(world, "w0", process=BLOCKED)
    world.run(4.0)
    assert world.membership.suspects == {"w0"}
    world.machines["w0"].process = IDLE
    world.run(3.0)
    assert world.membership.suspects == frozenset()
    assert world.membership.draining == {"w0"}
    strike(world, "w0", process=STOPPED)
    world.run(4.0)
    assert [action.worker for _, action in world.find(Evict)] == ["w0"]


class Faults(RuleBasedStateMachine):
    """Random faults of processes, links and the scheduler never lead to a wrong verdict."""

    @initialize(n=st.integers(2, 5), seed=st.integers(0, 1000))
    def begin(self, n, seed):
        self.world = World(seed=seed)
        self.world.evict = self.check_eviction
        self.changed_s = {}
        self.names = iter(f"w{i}" for i in range(1000))
        for _ in range(n):
            self.join(True)
        self.world.run(6.0)

    def change(self, data, **changes):
        machines = self.world.machines
        if machines:
            worker = data.draw(st.sampled_from(sorted(machines)))
            machines[worker] = replace(machines[worker], **changes)
            self.changed_s[worker] = self.world.now_s

    @rule(data=st.data(), process=st.sampled_from([*LIVING, STOPPED, GONE]))
    def process(self, data, process):
        self.change(data, process=process)

    @rule(data=st.data(), is_cut=st.booleans())
    def network(self, data, is_cut):
        self.change(data, is_cut=is_cut)

    @precondition(lambda self: len(self.world.machines) < 8)
    @rule(has_nanny=st.booleans())
    def join(self, has_nanny):
        worker = next(self.names)
        self.world.join(worker, has_nanny)
        self.changed_s[worker] = self.world.now_s

    @rule(data=st.data())
    def leave(self, data):
        if self.world.machines:
            self.world.leave(data.draw(st.sampled_from(sorted(self.world.machines))))

    @rule(seconds=st.floats(0.1, 30.0))
    def run(self, seconds):
        self.world.run(seconds)

    @rule(seconds=st.floats(0.1, 60.0))
    def sleep(self, seconds):
        self.world.sleep(seconds)
        # The scheduler may have to find out anew.
        self.changed_s = dict.fromkeys(self.world.machines, self.world.now_s)

    def check_eviction(self, action):
        machine = self.world.machines[action.worker]
        since_s = self.world.now_s - self.changed_s[action.worker]
        # A verdict may rest on answers that are a few seconds old.
        if machine.process in LIVING and since_s > 5.0:
            assert not machine.is_seen_by_nanny, f"{machine} lives: {action.evidence}"
            assert not machine.answers, f"{machine} answers: {action.evidence}"
        self.world.leave(action.worker)

    @invariant()
    def settled_states_have_their_verdicts(self):
        world = self.world
        heard_s = max(
            (world.now_s - self.changed_s[w] for w, m in world.machines.items() if m.answers),
            default=0.0,
        )
        for worker, machine in world.machines.items():
            since_s = world.now_s - self.changed_s[worker]
            is_suspect = worker in world.membership.suspects
            if machine.process in (STOPPED, GONE) and machine.is_seen_by_nanny:
                assert since_s < 12.0, f"{machine} is still a member after {since_s} s"
            if machine.process == GONE or machine.is_cut:
                assert since_s < 6.0 or is_suspect, machine
            if machine.answers:
                assert since_s < 6.0 or not is_suspect, machine
            if (machine.process in (STOPPED, GONE) or machine.is_cut) and (
                not machine.is_seen_by_nanny
            ):
                known_s = min(since_s, heard_s)
                assert known_s < POLICY.unreachable_s + 12.0, f"{machine} after {known_s} s"


TestFaults = Faults.TestCase
TestFaults.settings = settings(
    max_examples=40,
    stateful_step_count=15,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
