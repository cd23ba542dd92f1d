"""Speeds of workers: how they are measured, and how they change the placement of blocks."""

from __future__ import annotations

import pytest

from dask_dml._distributed.load_balancer import MAX_SHARDS, UNEVEN_S, WorkerSpeeds

NBYTES = [100.0] * 8
THREADS = {"a": 1, "b": 1}
EVEN = {block: "ab"[block % 2] for block in range(8)}
UNKNOWN = {"a": 1.0, "b": 1.0}


def speeds_of(overtaken=(), **measured):
    speeds = WorkerSpeeds(NBYTES)
    speeds.learn(measured, overtaken, THREADS)
    return speeds


def test_all_workers_count_as_equal_before_the_first_round():
    speeds = WorkerSpeeds(NBYTES)
    assert speeds.capacity(THREADS, EVEN) == UNKNOWN
    assert speeds.capacity({"a": 1, "b": 4}, EVEN) == {"a": 1.0, "b": 4.0}
    assert speeds.shards(THREADS, EVEN, MAX_SHARDS, {}) == {"a": 1, "b": 1}
    assert not speeds.is_uneven(THREADS, EVEN)


def test_capacity_is_measured_against_the_typical_worker():
    capacity = speeds_of(a=10.0, b=30.0).capacity(THREADS, EVEN)
    assert capacity == {"a": 0.5, "b": 1.5}


def test_short_rounds_show_at_most_a_factor_of_two():
    capacity = speeds_of(a=1e4, b=1e7).capacity(THREADS, EVEN)
    assert capacity["a"] == 0.5
    assert capacity["b"] <= 2.0


def test_a_newcomer_counts_as_typical():
    speeds = speeds_of(a=10.0, b=30.0)
    assert speeds.capacity({**THREADS, "c": 2}, EVEN)["c"] == 2.0


def test_long_shards_are_cut():
    shards = speeds_of(a=400.0, b=100.0).shards(THREADS, EVEN, MAX_SHARDS, {})
    assert shards == {"a": 2, "b": 4}


def test_a_round_is_uneven_when_one_works_much_longer():
    speeds = speeds_of(a=100.0, b=10.0)
    assert speeds.is_uneven(THREADS, EVEN)
    by_speed = {block: "b" if block == 0 else "a" for block in range(8)}
    assert not speeds.is_uneven(THREADS, by_speed)


def test_a_short_round_is_never_uneven():
    load = 4 * NBYTES[0]
    assert not speeds_of(a=1e6, b=1.01 * load / UNEVEN_S).is_uneven(THREADS, EVEN)
    assert speeds_of(a=1e6, b=0.99 * load / UNEVEN_S).is_uneven(THREADS, EVEN)


@pytest.mark.parametrize(("speed", "n_uneven"), [(1e4, 1), (0.6e4, 0)])
def test_a_move_is_undone_if_short_rounds_show_that_the_worker_is_not_slow(speed, n_uneven):
    speeds = speeds_of(a=1e4, b=10.0)
    skewed = dict(enumerate("aaaaabbb"))
    speeds.note_move()
    found = []
    for chance in [0.7, 1.75] * 100:  # b's times are right in the mean
        speeds.learn({"a": 1e4, "b": chance * speed}, [], THREADS, busy_s=0.05)
        if speeds.is_uneven(THREADS, skewed):
            found.append(speeds.capacity(THREADS, skewed))
    assert found == n_uneven * [pytest.approx(UNKNOWN, rel=0.02)]


def test_a_review_believes_that_a_worker_is_much_slower_and_is_not_reviewed_itself():
    speeds = speeds_of(a=1e4, b=1e3)
    found = []
    speeds.note_move()
    for _ in range(100):
        speeds.learn({"a": 1e4, "b": 1e3}, [], THREADS, busy_s=0.4)
        if speeds.is_uneven(THREADS, EVEN):
            found.append(speeds.capacity(THREADS, EVEN))
            speeds.note_move()
    (capacity,) = found
    assert capacity["a"] == pytest.approx(10 * capacity["b"])


def test_a_round_is_uneven_when_a_fast_worker_is_idle():
    alone = dict.fromkeys(range(8), "a")
    assert speeds_of(a=1e6, b=1e6).is_uneven(THREADS, alone)
    assert speeds_of(a=1e6).is_uneven(THREADS, alone)
    # One that is slow is left out on purpose.
    assert not speeds_of(a=1e6, b=1e5).is_uneven(THREADS, alone)
    # And with fewer blocks than workers somebody always is.
    many = dict.fromkeys([f"w{i}" for i in range(9)], 1)
    assert not WorkerSpeeds(NBYTES).is_uneven(many, EVEN)


def test_moving_pays_more_if_work_is_slow_or_the_fit_is_long():
    assert WorkerSpeeds(NBYTES).worth(0, 1e8) == 2.0
    assert WorkerSpeeds(NBYTES, expected_rounds=1).worth(0, 1e8) == 0.1
    speeds = speeds_of(a=100.0, b=300.0)
    assert speeds.worth(0, 50.0) == speeds.worth(20, 50.0) == 5.0
    assert speeds.worth(100, 50.0) == 25.0


def test_the_first_round_of_a_newcomer_may_be_slow():
    speeds = speeds_of(a=1000.0, b=1000.0)
    threads = {**THREADS, "c": 1}
    placed = {block: "abc"[block % 3] for block in range(8)}
    late = {"a": 1000.0, "b": 1000.0, "c": 1.0}
    speeds.learn(late, [("c", 0.5)], threads)
    assert speeds.capacity(threads, placed)["c"] == 1.0
    speeds.learn(late, [], threads)
    assert speeds.capacity(threads, placed)["c"] == 1 / 20


def test_a_worker_without_blocks_slowly_regains_the_typical_speed():
    speeds = speeds_of(a=10.0, b=1.0)
    shares = []
    for _ in range(20):
        speeds.learn({"a": 10.0}, [], THREADS)
        capacity = speeds.capacity(THREADS, EVEN)
        shares.append(capacity["b"] / capacity["a"])
    assert shares == sorted(shares)
    assert shares[0] == pytest.approx(0.12)
    assert 0.5 < shares[-1] <= 1.0


def test_workers_that_left_do_not_count():
    speeds = speeds_of(a=10.0, b=1.0)
    speeds.learn({}, [], ["c"])
    assert speeds.capacity({"c": 1}, EVEN) == {"c": 1.0}
