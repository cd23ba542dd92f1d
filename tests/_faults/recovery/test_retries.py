from __future__ import annotations

import math
from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.poison import CALM_S, MAX_HOLD_S, REST_S
from dask_dml._faults.recovery.retries import SETTLE_S, Attempt, RoundRecovery, Stop

TICK_S = 0.1


class Cluster:
    """Simulated workers with a clock, which have the attempts of one round."""

    def __init__(self, cut, n_blocks=None, workers=None, **policy):
        self.policy = FaultPolicy(**policy)
        self.n_blocks = n_blocks or sum(len(blocks) for _, blocks in cut)
        self.threads = dict.fromkeys(workers or sorted({worker for worker, _ in cut}), 1)
        self.recovery = RoundRecovery(self.policy, [1.0] * self.n_blocks)
        self.now_s = 100.0
        self.unable = set()
        self.counted = Counter()
        self.last = []
        self.recovery.start(cut, self.now_s)

    def on(self, worker):
        """Keys of the attempts on a worker."""
        return [key for key, a in self.recovery.live.items() if a.worker == worker]

    def move(self, places):
        """Move attempts to other workers, as Dask does."""
        for key, worker in places.items():
            self.recovery.attempts[key].worker = worker

    def pass_time(self, seconds=TICK_S):
        """Let time pass, and return the actions that the round plans."""
        actions = []
        for _ in range(max(round(seconds / TICK_S), 1)):
            self.now_s += TICK_S
            actions += self.recovery.plan_attempts(self.now_s, self.threads, self.unable)
        self.last = actions
        return actions

    def finish(self, key):
        blocks = self.recovery.live[key].blocks if key in self.recovery.live else ()
        counts, useless = self.recovery.record_result(key, self.now_s)
        if counts:
            self.counted.update(blocks)
        return counts, useless

    def kill(self, worker, keys=None, fails=True):
        """Let a worker die. Dask reports its tasks as failed, or retries them itself."""
        keys = self.on(worker) if keys is None else keys
        del self.threads[worker]
        self.recovery.record_death(worker, keys, self.now_s)
        for key in keys if fails else ():
            self.recovery.record_failure(key, self.now_s)

    def join(self, worker):
        self.threads[worker] = 1


def submits(actions):
    return [action for action in actions if isinstance(action, Attempt)]


def three_workers(**policy):
    """Three workers with two shards of one block each."""
    cut = [("a", (0,)), ("a", (1,)), ("b", (2,)), ("b", (3,)), ("c", (4,)), ("c", (5,))]
    return Cluster(cut, **policy)


# -- an undisturbed round -----------------------------------------------------------------------


def test_a_round_without_faults_gives_each_shard_to_its_worker_once():
    recovery = RoundRecovery(FaultPolicy(), [1.0] * 4)
    opened = recovery.start([("a", (0, 1)), ("b", (2, 3))], 0.0)
    assert [(s.worker, s.blocks, s.number) for s in opened] == [
        ("a", (0, 1), 0),
        ("b", (2, 3), 0),
    ]
    assert {s.reason for s in opened} == {""}
    assert recovery.plan_attempts(0.1, {"a": 1, "b": 1}, ()) == []
    assert recovery.record_result((0, 0), 0.2) == (True, [])
    assert (recovery.is_complete, recovery.missing) == (False, (2, 3))
    assert recovery.record_result((1, 0), 0.2) == (True, [])
    assert (recovery.is_complete, recovery.missing, recovery.live) == (True, (), {})


@pytest.mark.parametrize("n_threads", [1, 2, 4])
def test_waiting_in_the_queue_of_a_worker_does_not_make_a_straggler(n_threads):
    # Eight shards of 2 s for each thread: the last one waits 14 s before it starts.
    workers = [f"w{i}" for i in range(3)]
    cut = [(w, (b,)) for b, w in enumerate(w for w in workers for _ in range(8 * n_threads))]
    cluster = Cluster(cut)
    cluster.threads = dict.fromkeys(workers, n_threads)
    for _ in range(8):
        assert cluster.pass_time(2.0) == []
        for worker in workers:
            for key in sorted(cluster.on(worker))[:n_threads]:
                assert cluster.finish(key) == (True, [])
    assert cluster.recovery.is_complete


# -- stragglers and unable workers --------------------------------------------------------------


def test_attempts_that_could_not_be_submitted_use_up_no_retry():
    cluster = three_workers(retries=1)
    cluster.unable = {"a"}
    for _ in range(5):
        planned = submits(cluster.pass_time())
        assert len(planned) == 2
        for submit in planned:
            cluster.recovery.withdraw(submit)
    cluster.unable = set()
    cluster.kill("a")
    actions = cluster.pass_time(5.0)
    assert sorted(action.blocks for action in actions) == [(0,), (1,)]


def test_the_work_of_a_suspect_is_duplicated():
    cluster = three_workers()
    cluster.unable = {"a"}
    first = submits(cluster.pass_time())
    assert sorted(s.blocks for s in first) == [(0,), (1,)]
    assert {s.kind for s in first} == {"work-duplicated"}
    assert {s.worker for s in first} == {"b", "c"}
    assert all("a is suspect" in s.reason for s in first)
    # Once is enough, until the others are suspect too.
    assert cluster.pass_time(5.0) == []
    cluster.unable = {"a", "b"}
    assert {s.worker for s in submits(cluster.pass_time())} == {"c"}


def test_copies_that_wait_for_a_suspect_become_ever_rarer():
    cluster = Cluster([("a", (0,))], workers=["a", "b"])
    cluster.unable = {"a"}
    for _ in range(60):
        cluster.pass_time(1.0)
        cluster.move(dict.fromkeys(cluster.recovery.live, "a"))
    assert len(cluster.recovery.live) == 5


def test_lost_work_goes_to_a_suspect_only_if_there_are_no_others():
    cluster = three_workers()
    cluster.unable = {"a", "b", "c"}
    assert cluster.pass_time(5.0) == []
    cluster.kill("a")
    again = submits(cluster.pass_time(1.0))
    assert {s.blocks for s in again} == {(0,), (1,)}
    cluster.unable = {"b", "c"}
    cluster.join("d")
    assert all(s.worker == "d" for s in submits(cluster.pass_time()))


def test_the_first_result_counts_and_cancels_the_other():
    cluster = three_workers()
    cluster.unable = {"a"}
    (duplicate, _) = submits(cluster.pass_time())
    counts, useless = cluster.finish(duplicate.key)
    assert counts
    assert useless == [(duplicate.shard, 0)]
    assert cluster.finish((duplicate.shard, 0)) == (False, [])


def test_attempts_that_dask_has_moved_count_for_their_new_worker():
    cluster = three_workers()
    cluster.move({(0, 0): "b", (1, 0): "b"})
    cluster.unable = {"a"}
    assert cluster.pass_time() == []
    cluster.unable = {"b"}
    assert {s.shard for s in submits(cluster.pass_time())} == {0, 1, 2, 3}


def test_a_straggler_is_duplicated_once_three_quarters_are_in():
    cluster = Cluster([(w, (b,)) for b, w in enumerate("aabbccdd")])
    for number in range(2):
        cluster.pass_time(2.0)
        for worker in "abc":
            cluster.finish(sorted(cluster.on(worker))[0])
        assert cluster.last == []
        assert number == 0 or len(cluster.on("d")) == 2
    # Begun at 0 s, usual are 2 s: late from 3 s on, and it is 4.
    assert {s.shard for s in submits(cluster.pass_time())} == {6, 7}
    assert cluster.pass_time(10.0) == []


def three_of_four_done(nbytes=(1.0, 1.0, 1.0, 1.0), bandwidth=math.inf):
    """Two workers with two blocks each of 1 s; the last one is still with worker b."""
    recovery = RoundRecovery(FaultPolicy(), nbytes, bandwidth)
    recovery.start([("a", (0,)), ("a", (1,)), ("b", (2,)), ("b", (3,))], 0.0)
    for shard in range(3):
        recovery.record_result((shard, 0), 1.0 + shard % 2)

    def planned(now_s, unable=(), computed=()):
        actions = recovery.plan_attempts(now_s, {"a": 1, "b": 1}, unable, computed)
        return [submit.worker for submit in submits(actions)]

    return planned


def test_a_computed_result_is_only_duplicated_if_its_worker_is_suspect():
    planned = three_of_four_done()
    assert planned(60.0, computed=[(3, 0)]) == []
    assert planned(60.0, {"b"}, computed=[(3, 0)]) == ["a"]


@pytest.mark.parametrize(
    ("nbytes", "bandwidth", "late_s"),
    [
        ((1.0, 1.0, 1.0, 1.0), math.inf, 2.5),  # begun at 1 s, where 1 s is usual
        ((1.0, 1.0, 1.0, 100.0), math.inf, 151.0),
        ((4e8, 4e8, 4e8, 4e8), 1e8, 10.5),  # twice 4 s to travel
    ],
)
def test_a_straggler_gets_time_for_its_size_and_for_the_transfer_of_its_blocks(
    nbytes, bandwidth, late_s
):
    planned = three_of_four_done(nbytes, bandwidth)
    assert planned(late_s - 0.1) == []
    assert planned(late_s + 0.1) == ["a"]


def test_early_in_a_round_a_straggler_is_duplicated_only_if_a_worker_is_idle():
    busy = Cluster([("a", (0,)), ("b", (1,)), ("b", (2,)), ("c", (3,)), ("c", (4,))])
    busy.pass_time(2.0)
    busy.finish((1, 0))
    busy.finish((3, 0))
    assert busy.pass_time(1.5) == []
    busy.finish((4, 0))
    assert [s.worker for s in submits(busy.pass_time(0.1))] == ["c"]


def test_a_copy_that_ends_up_beside_its_original_is_replaced_once():
    cluster = Cluster([("a", (0,)), ("b", (1,))])
    cluster.finish((1, 0))
    for _ in range(2):
        (copy,) = cluster.pass_time(5.0)
        assert copy.worker == "b"
        cluster.move({copy.key: "a"})
    assert cluster.pass_time(5.0) == []


def test_a_worker_gets_its_shard_back_if_all_shards_wait_for_another():
    threads = {"a": 1, "b": 1}
    recovery = RoundRecovery(FaultPolicy(), [1.0, 1.0], is_computed_before=True)
    _, second = recovery.start([("a", (0,)), ("b", (1,))], 0.0)
    assert recovery.plan_attempts(5.0, threads, ()) == []
    second.worker = "a"
    (copy,) = recovery.plan_attempts(5.0, threads, ())
    assert (copy.blocks, copy.worker) == ((1,), "b")


def test_with_split_columns_a_shard_is_only_late_if_the_whole_round_is():
    threads = {"a": 1, "b": 1}
    recovery = RoundRecovery(FaultPolicy(), [1.0] * 3, has_column_parts=True)
    first, second, last = recovery.start([("a", (block,)) for block in range(3)], 0.0)
    recovery.record_result(first.key, 2.0)
    recovery.record_result(second.key, 4.0)
    last.worker = "b"  # which is at work on its columns
    assert recovery.plan_attempts(8.0, threads, ()) == []
    (copy,) = recovery.plan_attempts(10.0, threads, ())
    assert (copy.blocks, copy.worker) == ((2,), "a")


def test_short_rounds_have_no_stragglers():
    cluster = three_workers()
    cluster.now_s += 0.01
    for worker in "bc":
        for key in cluster.on(worker):
            cluster.finish(key)
    assert cluster.pass_time(0.4) == []


# -- deaths -------------------------------------------------------------------------------------


def test_the_blocks_of_a_dead_worker_are_given_to_others():
    cluster = three_workers()
    cluster.kill("a")
    again = submits(cluster.pass_time(2 * SETTLE_S))
    assert {(s.kind, s.blocks) for s in again} == {
        ("work-resubmitted", (0,)),
        ("work-resubmitted", (1,)),
    }
    assert {s.worker for s in again} == {"b", "c"}
    assert {s.number for s in again} == {1}


def test_attempts_that_dask_or_another_worker_repeats_are_not_submitted_again():
    by_dask = three_workers()
    duplicated = three_workers()
    by_dask.kill("a", fails=False)
    by_dask.move({(0, 0): "b", (1, 0): "c"})
    duplicated.unable = {"a"}
    duplicated.pass_time()
    duplicated.unable = set()
    duplicated.kill("a")
    for cluster in (by_dask, duplicated):
        assert cluster.pass_time(2.0) == []
        assert cluster.recovery.missing == tuple(range(6))


def finish_all_but(block, cluster):
    for other in list(cluster.recovery.live):
        if block not in cluster.recovery.live[other].blocks:
            cluster.finish(other)


def dies_of(block, cluster, order, after_s=0.5):
    """Kill each worker that has the block; return the actions that the round plans."""
    found = []
    for worker in order:
        for _ in range(400):
            keys = [k for k, a in cluster.recovery.live.items() if block in a.blocks]
            if keys:
                break
            found += cluster.pass_time()
            finish_all_but(block, cluster)
            if any(isinstance(action, Stop) for action in found):
                return found
        (key,) = keys
        at = cluster.recovery.live[key].worker
        found += cluster.pass_time(after_s)
        cluster.kill(at)
        cluster.join(worker)
    return found + cluster.pass_time(2 * REST_S)


def test_a_block_under_which_three_workers_die_the_last_alone_is_poison():
    cluster = Cluster([("a", (0, 1, 2)), ("b", (3, 4, 5))])
    found = dies_of(1, cluster, ["c", "d", "e", "f"])
    poison = [action for action in found if action.kind == "poison-block"]
    assert [p.blocks for p in poison] == [(1,)]
    assert len(set(poison[0].workers)) == 3
    cluster.pass_time(REST_S)
    finish_all_but(1, cluster)
    assert not cluster.recovery.is_complete
    assert cluster.recovery.missing == (1,)
    # Said once, and not tried again.
    assert cluster.pass_time(10.0) == []


@pytest.mark.parametrize("poison_deaths", [1, 2, 3, 5])
def test_the_policy_says_how_many_deaths_make_poison(poison_deaths):
    cluster = Cluster([("a", (0,)), ("b", (1,))], poison_deaths=poison_deaths)
    found = dies_of(0, cluster, [f"new{i}" for i in range(9)])
    (poison,) = [action for action in found if action.kind == "poison-block"]
    # Alone at the last, so that one death is not enough.
    assert len(poison.workers) == max(poison_deaths, 2)


def test_simultaneous_deaths_count_once():
    """Two workers die at once, and a third one by chance while it tries the block alone."""
    cluster = Cluster([("a", (0,)), ("b", (1,)), ("c", (2,))])
    cluster.kill("a", fails=False)
    cluster.move({(0, 0): "b"})
    cluster.kill("b")
    cluster.join("d")
    cluster.finish((2, 0))
    found = []
    for _ in range(60):
        found += cluster.pass_time()
        finish_all_but(0, cluster)
    (key,) = [k for k, a in cluster.recovery.live.items() if a.blocks == (0,)]
    cluster.kill(cluster.recovery.live[key].worker)
    cluster.join("e")
    found += cluster.pass_time(CALM_S + REST_S)
    assert not [a for a in found if a.kind == "poison-block"]
    assert any(a.blocks == (0,) for a in cluster.recovery.live.values())


def test_workers_that_die_at_once_make_no_poison():
    cluster = Cluster([(w, (b,)) for b, w in enumerate("abcdef")])
    # All but one die within a second, twice over, as Dask moves the work from one to the next.
    for victim in "abcde":
        cluster.kill(victim)
        cluster.pass_time(0.2)
    for worker in "ghijk":
        cluster.join(worker)
    cluster.pass_time(2 * REST_S)
    for victim in "ghijk":
        cluster.kill(victim)
        assert not [a for a in cluster.pass_time(0.2) if a.kind == "poison-block"]
    cluster.join("l")
    for _ in range(200):
        assert not [a for a in cluster.pass_time() if a.kind == "poison-block"]
        for key in list(cluster.recovery.live):
            cluster.finish(key)
    assert cluster.recovery.is_complete


def test_a_suspected_block_is_retried_even_if_the_cluster_is_never_calm():
    cluster = Cluster([("a", (0,))], workers=["a", "b"])
    dies_of(0, cluster, ["c", "d"])
    assert not cluster.recovery.live
    for number in range(round(MAX_HOLD_S)):
        cluster.join(f"spot{number}")
        cluster.kill(f"spot{number}")
        cluster.pass_time(1.0)
    assert [attempt.blocks for attempt in cluster.recovery.live.values()] == [(0,)]


def test_two_poison_blocks_are_both_found():
    """Tried together they kill two workers at once, so they are tried one by one."""
    cluster = Cluster([("a", (0,)), ("b", (1,)), ("c", (2,)), ("d", (3,))])
    found = []
    for number in range(40):
        dying = {a.worker for a in cluster.recovery.live.values() if set(a.blocks) & {0, 1}}
        for key in [k for k, a in cluster.recovery.live.items() if a.blocks[0] > 1]:
            cluster.finish(key)
        for worker in sorted(dying):
            cluster.kill(worker)
            cluster.join(f"new-{number}-{worker[:5]}")
        found += cluster.pass_time(1.0)
    assert {a.blocks for a in found if a.kind == "poison-block"} == {(0,), (1,)}
    assert not [action for action in found if action.kind == "retries-exhausted"]


def test_an_innocent_block_beside_the_poison_is_not_blamed_in_its_place():
    """A death counts as proof only if the worker had nothing else."""
    cluster = Cluster([("a", (0,)), ("b", (1,))], workers=["a", "b", "c"])
    for worker in ("a", "c"):
        keys = [k for k, a in cluster.recovery.live.items() if a.blocks == (0,)]
        cluster.move(dict.fromkeys(keys, worker))
        cluster.kill(worker, keys)
        cluster.join(f"after-{worker}")
        cluster.pass_time(CALM_S + REST_S)
    (alone,) = [k for k, a in cluster.recovery.live.items() if a.blocks == (0,)]
    at = cluster.recovery.live[alone].worker
    cluster.move({(1, 0): at})
    cluster.kill(at, [alone, (1, 0)])
    assert not [a for a in cluster.pass_time(2 * REST_S) if a.kind == "poison-block"]


def test_a_death_counts_if_it_is_reported_after_the_failure():
    cluster = Cluster([("a", (0,)), ("b", (1,))], workers=["a", "b"])
    found = []
    for number in range(3):
        for _ in range(round(2 * CALM_S / TICK_S)):
            keys = [k for k, a in cluster.recovery.live.items() if a.blocks == (0,)]
            if keys:
                break
            cluster.pass_time()
        (key,) = keys
        cluster.pass_time(0.5)
        worker = cluster.recovery.live[key].worker
        del cluster.threads[worker]
        cluster.recovery.record_failure(key, cluster.now_s)
        cluster.now_s += SETTLE_S / 2
        found += cluster.recovery.plan_attempts(cluster.now_s, cluster.threads, ())
        cluster.recovery.record_death(worker, [key], cluster.now_s)
        cluster.join(f"new{number}")
        for other in [k for k, a in cluster.recovery.live.items() if a.blocks == (1,)]:
            cluster.finish(other)
    found += cluster.pass_time(2 * REST_S)
    assert [len(a.workers) for a in found if a.kind == "poison-block"] == [3]


@pytest.mark.parametrize("retries", [0, 1, 4])
def test_retries_are_limited_without_known_deaths(retries):
    cluster = Cluster([("a", (0, 1)), ("b", (2, 3))], retries=retries)
    found = []
    for _ in range(retries + 1):
        (key,) = [k for k, a in cluster.recovery.live.items() if 0 in a.blocks]
        cluster.recovery.record_failure(key, cluster.now_s)
        found += cluster.pass_time(3 * SETTLE_S)
    (stop,) = [a for a in found if isinstance(a, Stop)]
    assert (stop.kind, stop.blocks) == ("retries-exhausted", (0, 1))
    assert f"were tried {retries + 1} times" in stop.reason
    assert not cluster.recovery.is_complete
    assert cluster.pass_time(5.0) == []


def test_shards_of_a_collective_query_are_not_split_after_several_deaths():
    """Tried alone, one block would wait for the others and they for it."""
    recovery = RoundRecovery(FaultPolicy(), [1.0] * 4, is_collective=True)
    recovery.start([("w0", (0, 1)), ("b", (2, 3))], 0.0)
    for number in range(5):
        recovery.record_death(f"w{number}", [(0, number)], 10.0 * number)
        recovery.record_failure((0, number), 10.0 * number)
        threads = {f"w{number + 1}": 1, "b": 1}
        (again,) = recovery.plan_attempts(10.0 * number + 1.0, threads, ())
        assert (again.worker, again.blocks) == (f"w{number + 1}", (0, 1))


def test_splitting_a_shard_does_not_renew_its_retries():
    cluster = Cluster([("a", (0, 1)), ("b", (2,))], retries=3, poison_deaths=50)
    found = []
    n_failed = Counter()
    for number in range(300):
        for key, attempt in list(cluster.recovery.live.items()):
            if 0 in attempt.blocks and key in cluster.recovery.live:
                n_failed[0] += 1
                cluster.kill(attempt.worker)
                cluster.join(f"new{number}")
        found += cluster.pass_time()
        if any(action.kind == "retries-exhausted" for action in found):
            break
    assert n_failed[0] == 4


# -- deaths at the memory limit -----------------------------------------------------------------


def run_out_of_memory(cluster, is_fatal, limit_bytes):
    """Let each worker finish a task or die of it every 3 s; return the `Stop` within a minute."""
    limits_bytes = {}
    for _ in range(20):
        for action in cluster.pass_time(3.0):
            if isinstance(action, Stop):
                return action
        for worker in sorted(cluster.threads):
            keys = cluster.on(worker)
            if keys and is_fatal(cluster.recovery.live[keys[0]]):
                limits_bytes[worker] = limit_bytes
                cluster.kill(worker, keys[:1])
                cluster.recovery.record_out_of_memory(limits_bytes)
                cluster.join(f"{worker}+")
                cluster.move(dict.fromkeys(keys[1:], f"{worker}+"))
            elif keys:
                cluster.finish(keys[0])
    return None


@pytest.mark.parametrize("placed", ["a", "aaaa", "aabbcc"])
@pytest.mark.parametrize(("limit_bytes", "advice"), [(330e6, "1000 MB"), (4e9, "8000 MB")])
def test_workers_that_die_at_their_limit_on_any_block_are_too_small(placed, limit_bytes, advice):
    cluster = Cluster([(worker, (block,)) for block, worker in enumerate(placed)])
    stop = run_out_of_memory(cluster, lambda attempt: True, limit_bytes)
    assert stop.kind == "workers-too-small"
    assert f"memory_limit='{advice}'" in stop.reason


@pytest.mark.parametrize("limit_bytes", [330e6, 4e9])
def test_the_only_block_that_exhausts_the_memory_is_named(limit_bytes):
    stop = run_out_of_memory(three_workers(), lambda attempt: 2 in attempt.blocks, limit_bytes)
    assert (stop.kind, stop.blocks) == ("poison-block", (2,))
    assert "died at its memory limit" in stop.reason


@pytest.mark.parametrize(("limit_bytes", "kind"), [(330e6, "workers-too-small"), (4e9, None)])
def test_only_tiny_workers_are_too_small_if_each_finishes_a_block_first(limit_bytes, kind):
    n_tasks = Counter()

    def is_second_task(attempt):
        n_tasks[attempt.worker] += 1
        return n_tasks[attempt.worker] == 2

    cluster = Cluster([("a", (block,)) for block in range(5)])
    stop = run_out_of_memory(cluster, is_second_task, limit_bytes)
    assert (stop and stop.kind) == kind


def test_workers_whose_replacements_have_enough_memory_are_not_too_small():
    cluster = three_workers()
    assert run_out_of_memory(cluster, lambda attempt: "+" not in attempt.worker, 330e6) is None
    assert cluster.recovery.is_complete


# -- any order of all of it ---------------------------------------------------------------------


class AnyRound(RuleBasedStateMachine):
    """Workers finish, die, fall silent and join in any order; one block may be poison."""

    @initialize(
        n_workers=st.integers(1, 4),
        sizes=st.lists(st.integers(1, 3), min_size=1, max_size=6),
        poison=st.none() | st.integers(0, 5),
    )
    def open(self, n_workers, sizes, poison):
        blocks = iter(range(sum(sizes)))
        cut = [
            (f"w{number % n_workers}", tuple(next(blocks) for _ in range(size)))
            for number, size in enumerate(sizes)
        ]
        self.cluster = Cluster(cut, workers=[f"w{i}" for i in range(n_workers)], retries=10_000)
        self.poison = poison if poison is not None and poison < sum(sizes) else None
        self.n_joined = 0
        self.ended = []

    def note(self, actions):
        self.ended += [a for a in actions if isinstance(a, Stop)]
        for submit in submits(actions):
            assert submit.kind
            assert submit.reason

    @rule(number=st.integers(0, 50))
    def finish(self, number):
        live = [key for key, a in self.cluster.recovery.live.items() if self.poison not in a.blocks]
        if live:
            counts, _ = self.cluster.finish(live[number % len(live)])
            assert counts

    @rule(shard=st.integers(0, 8), number=st.integers(0, 3))
    def finish_anything(self, shard, number):
        """Results of cancelled attempts arrive all the same."""
        if (shard, number) not in self.cluster.recovery.live and shard in {
            s for s, _ in self.cluster.recovery.live
        }:
            assert self.cluster.finish((shard, number)) == (False, [])

    @rule(number=st.integers(0, 50), fails=st.booleans(), late=st.booleans())
    def kill(self, number, fails, late):
        workers = sorted(self.cluster.threads)
        if not workers:
            return
        worker = workers[number % len(workers)]
        keys = self.cluster.on(worker)
        if not late:
            self.cluster.kill(worker, keys, fails)
            return
        del self.cluster.threads[worker]
        for key in keys if fails else ():
            self.cluster.recovery.record_failure(key, self.cluster.now_s)
        self.cluster.recovery.record_death(worker, keys, self.cluster.now_s)

    @rule(number=st.integers(0, 50))
    def move(self, number):
        """Dask moves the tasks of a dead worker to another one."""
        workers = sorted(self.cluster.threads)
        for attempt in self.cluster.recovery.live.values():
            if workers and attempt.worker not in self.cluster.threads:
                attempt.worker = workers[number % len(workers)]

    @rule(number=st.integers(0, 50))
    def suspect(self, number):
        workers = sorted(self.cluster.threads)
        if workers:
            self.cluster.unable ^= {workers[number % len(workers)]}

    @rule()
    @precondition(lambda self: self.n_joined < 6)
    def join(self):
        self.cluster.join(f"new{self.n_joined}")
        self.n_joined += 1

    @rule(ticks=st.integers(1, 30))
    def pass_time(self, ticks):
        self.note(self.cluster.pass_time(ticks * TICK_S))

    @invariant()
    def a_block_counts_once(self):
        if hasattr(self, "cluster"):
            assert all(count == 1 for count in self.cluster.counted.values())
            missing = set(range(self.cluster.n_blocks)) - set(self.cluster.counted)
            assert set(self.cluster.recovery.missing) == missing
            assert self.cluster.recovery.is_complete == (not missing)

    @invariant()
    def no_live_attempt_has_a_block_that_is_counted(self):
        if hasattr(self, "cluster"):
            for (shard, _), attempt in self.cluster.recovery.live.items():
                assert attempt.shard == shard
                assert not set(attempt.blocks) & set(self.cluster.counted)

    def teardown(self):
        """From now on only poison kills workers: the round completes, or names the poison."""
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        cluster.unable.clear()
        cluster.join("last")
        for number in range(2_000):
            if cluster.recovery.is_complete or self.ended:
                break
            self.move(0)
            for key in sorted(cluster.recovery.live):
                attempt = cluster.recovery.live.get(key)
                if attempt is None:
                    continue
                if self.poison not in attempt.blocks:
                    cluster.finish(key)
                elif attempt.worker in cluster.threads:
                    cluster.kill(attempt.worker)
                    cluster.join(f"again{number}")
            self.note(cluster.pass_time())
        if not self.ended:
            assert cluster.recovery.is_complete
        for action in self.ended:
            assert action.kind == "poison-block"
            assert len(set(action.workers)) >= cluster.policy.poison_deaths


AnyRound.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
TestAnyRound = AnyRound.TestCase


def test_duplicates_that_fail_together_use_up_one_retry():
    recovery = RoundRecovery(FaultPolicy(retries=1), [1.0])
    threads = {"a": 1, "b": 1}
    (first,) = recovery.start([("a", (0,))], 0.0)
    (duplicate,) = recovery.plan_attempts(1.0, threads, unavailable={"a"})
    recovery.record_failure(first.key, 2.0)
    recovery.record_failure(duplicate.key, 2.0)
    (retry,) = recovery.plan_attempts(3.0, threads, unavailable=())
    assert retry.kind == "work-resubmitted"
