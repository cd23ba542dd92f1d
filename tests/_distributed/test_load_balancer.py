from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._distributed.load_balancer import TOLERANCE, assign_blocks, cut_shards, limit_capacity


def busy(placed, nbytes, capacity):
    load = dict.fromkeys(capacity, 0.0)
    for block, worker in placed.items():
        load[worker] += nbytes[block]
    return {worker: load[worker] / capacity[worker] for worker in capacity}


@st.composite
def fleets(draw):
    nbytes = draw(st.lists(st.integers(1, 100), min_size=1, max_size=40))
    names = [f"w{k}" for k in range(draw(st.integers(1, 6)))]
    capacity = {name: draw(st.sampled_from([0.5, 1.0, 2.0])) for name in names}
    holders = {
        block: draw(st.sets(st.sampled_from([*names, "gone"]), max_size=3))
        for block in range(len(nbytes))
        if draw(st.booleans())
    }
    return nbytes, capacity, holders


@given(fleets())
def test_every_block_has_one_worker_and_no_single_move_would_help(fleet):
    nbytes, capacity, holders = fleet
    placed = assign_blocks(nbytes, capacity, holders)
    assert sorted(placed) == list(range(len(nbytes)))
    assert set(placed.values()) <= set(capacity)
    now = busy(placed, nbytes, capacity)
    fair = sum(nbytes) / sum(capacity.values())
    busiest = max(now, key=now.get)
    if now[busiest] > TOLERANCE * fair * (1 + 1e-9):
        for block in (b for b, w in placed.items() if w == busiest):
            for worker in capacity:
                moved = busy({**placed, block: worker}, nbytes, capacity)
                assert max(moved[busiest], moved[worker]) >= now[busiest] * (1 - 1e-6)


@given(st.integers(1, 200), st.integers(1, 8))
def test_equal_blocks_are_shared_as_evenly_as_can_be(n_blocks, n_workers):
    capacity = {f"w{k}": 1.0 for k in range(n_workers)}
    placed = assign_blocks([64.0] * n_blocks, capacity, {})
    counts = [list(placed.values()).count(worker) for worker in capacity]
    assert max(counts) <= max(-(-n_blocks // n_workers), TOLERANCE * n_blocks / n_workers)
    # In runs of neighbors, whose sums add up where they are.
    workers = [placed[block] for block in range(n_blocks)]
    assert sum(a != b for a, b in pairwise(workers)) < n_workers


@given(fleets())
def test_placement_is_deterministic(fleet):
    assert assign_blocks(*fleet) == assign_blocks(*fleet)


def test_blocks_stay_where_they_are_while_that_is_even():
    holders = {0: ["b"], 1: ["a"], 2: ["b"], 3: ["a"]}
    placed = assign_blocks([1.0] * 4, {"a": 1.0, "b": 1.0}, holders)
    assert placed == {0: "b", 1: "a", 2: "b", 3: "a"}


def test_few_blocks_move_when_a_worker_joins_or_leaves():
    before = assign_blocks([1.0] * 16, {"a": 1.0, "b": 1.0}, {})
    holders = {block: [worker] for block, worker in before.items()}
    joined = assign_blocks([1.0] * 16, {"a": 1.0, "b": 1.0, "c": 1.0}, holders)
    moved = [block for block in before if joined[block] != before[block]]
    assert {joined[block] for block in moved} == {"c"}
    assert len(moved) in (4, 5, 6)
    left = assign_blocks([1.0] * 16, {"a": 1.0}, holders)
    assert set(left.values()) == {"a"}


def test_the_least_busy_holder_gets_a_block():
    placed = assign_blocks([1.0] * 4, {"a": 1.0, "b": 1.0}, {k: ["a", "b"] for k in range(4)})
    assert sorted(placed.values()) == ["a", "a", "b", "b"]


def test_a_worker_of_twice_the_speed_gets_twice_the_bytes():
    placed = assign_blocks([1.0] * 30, {"slow": 1.0, "fast": 2.0}, {})
    assert list(placed.values()).count("fast") == 20


WORTHS = st.floats(0.01, 100.0)


def traffic(before, after, nbytes, holders):
    """Bytes that the busiest worker sends and receives."""
    sent = Counter()
    for block, worker in after.items():
        if set(holders.get(block, ())) & set(before.values()) and worker not in holders[block]:
            sent[before[block]] += nbytes[block]
            sent[worker] += nbytes[block]
    return max(sent.values(), default=0)


@given(fleets(), WORTHS)
def test_moves_pay_off(fleet, worth):
    nbytes, capacity, holders = fleet
    # So dear that nothing moves.
    before = assign_blocks(*fleet, 1e-12)
    after = assign_blocks(*fleet, worth)
    saved = max(busy(before, nbytes, capacity).values()) - max(
        busy(after, nbytes, capacity).values()
    )
    assert saved >= -1e-9
    assert saved * worth >= traffic(before, after, nbytes, holders) - 1e-6


@given(fleets(), WORTHS)
def test_a_second_placement_is_at_least_as_even(fleet, worth):
    nbytes, capacity, _ = fleet
    placed = assign_blocks(*fleet, worth)
    again = assign_blocks(nbytes, capacity, {block: {at} for block, at in placed.items()}, worth)
    loads = busy(placed, nbytes, capacity), busy(again, nbytes, capacity)
    assert max(loads[1].values()) <= max(loads[0].values()) + 1e-9


def test_a_newcomer_is_given_blocks_when_enough_rounds_are_to_come():
    """Moving 4 of 12 bytes makes the busiest worker's load 2 bytes smaller."""
    holders = {block: ["ab"[block % 2]] for block in range(12)}
    capacity = {"a": 1.0, "b": 1.0, "c": 1.0}
    for worth, n_moved in ((1.9, 0), (2.1, 4)):
        placed = assign_blocks([1.0] * 12, capacity, holders, worth)
        assert list(placed.values()).count("c") == n_moved


@pytest.mark.parametrize("capacity", [{}, {"a": 0.0}, {"a": 1.0, "b": -1.0}])
def test_workers_without_speed_are_an_error(capacity):
    with pytest.raises(ValueError, match="workers of positive speed"):
        assign_blocks([1.0], capacity, {})


@given(fleets(), st.integers(1, 6))
def test_shards_hold_each_block_once_in_order_and_on_its_worker(fleet, most):
    nbytes, capacity, holders = fleet
    placed = assign_blocks(nbytes, capacity, holders)
    cut = cut_shards(placed, nbytes, dict.fromkeys(capacity, most))
    assert sorted(block for _, blocks in cut for block in blocks) == list(range(len(nbytes)))
    for worker, blocks in cut:
        assert blocks
        assert list(blocks) == sorted(blocks)
        assert {placed[block] for block in blocks} == {worker}
    for worker in capacity:
        own = [blocks for w, blocks in cut if w == worker]
        assert len(own) <= most
        assert [b for blocks in own for b in blocks] == sorted(
            b for b in placed if placed[b] == worker
        )


def test_shards_of_equal_blocks_are_equal():
    placed = dict.fromkeys(range(8), "a")
    cut = cut_shards(placed, [1.0] * 8, {"a": 4})
    assert cut == [("a", (0, 1)), ("a", (2, 3)), ("a", (4, 5)), ("a", (6, 7))]


@given(
    st.lists(st.tuples(st.floats(0.05, 20.0), st.integers(1, 100)), min_size=1, max_size=6),
    st.integers(1, 700),
)
def test_fast_workers_get_no_more_than_they_have_room_for(workers, total):
    speed, room = ({f"w{k}": each[i] for k, each in enumerate(workers)} for i in (0, 1))
    capacity = limit_capacity(speed, room, total)
    share = {worker: total * own / sum(capacity.values()) for worker, own in capacity.items()}
    overfull = max(total / sum(room.values()), 1.0)
    longest = max(share[worker] / speed[worker] for worker in share)
    for worker, nbytes in share.items():
        assert nbytes <= overfull * room[worker] * (1 + 1e-9)
        is_full = nbytes == pytest.approx(overfull * room[worker])
        assert is_full or nbytes / speed[worker] == pytest.approx(longest)


def test_a_worker_without_a_memory_limit_takes_what_others_have_no_room_for():
    capacity = limit_capacity(
        {"small": 1.0, "large": 1.0}, {"small": 10.0, "large": float("inf")}, 100.0
    )
    assert capacity["small"] / sum(capacity.values()) == pytest.approx(0.1)
