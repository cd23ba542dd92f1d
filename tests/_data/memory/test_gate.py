"""The gate admits as many blocks as the memory has room for, and never none."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from threading import Barrier, Lock
from types import SimpleNamespace

import dask
import pytest
from dask.callbacks import Callback
from support.clusters import DEADLINE_S

import dask_dml as dml
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.collections.compute import compute, compute_tasks
from dask_dml._data.memory.buffer_manager import BufferManager, MemoryGate, Need, requeue
from dask_dml._engine.held_chunks import BlockRequest, ChunkSpec, HeldChunk
from dask_dml.core import Step

MB = 10**6
READ = Need("read")


@pytest.fixture
def gauge():
    return SimpleNamespace(used_bytes=300 * MB, ceiling_bytes=800 * MB)


@pytest.fixture
def gate(gauge):
    return MemoryGate(gauge)


def run_reads(gate, gauge, growth_bytes, n_times=10, n_at_once=1):
    for _ in range(n_times):
        turns = [gate.start(READ) for _ in range(n_at_once)]
        gauge.used_bytes += n_at_once * growth_bytes
        gate.observe()
        gauge.used_bytes -= n_at_once * growth_bytes
        for turn in turns:
            gate.end(turn)


def count_reads(gate):
    return gate.count_fitting([READ] * 16)


def give_up():
    raise TimeoutError


@pytest.mark.parametrize("n_at_once", [1, 3])
def test_blocks_get_the_room_that_their_kind_took_at_its_peak(gate, gauge, n_at_once):
    run_reads(gate, gauge, 100 * MB, n_at_once=n_at_once)
    assert count_reads(gate) == 5
    assert gate.count_fitting([Need("unknown")]) == 0
    gate.start(READ)
    assert count_reads(gate) == 4
    gauge.used_bytes += 200 * MB
    assert count_reads(gate) == 2


def test_ample_memory_admits_all_blocks_from_the_start(gate, gauge):
    gauge.ceiling_bytes = 10_000 * MB
    assert count_reads(gate) == 16


def test_an_empty_first_block_does_not_admit_all_others(gate, gauge):
    run_reads(gate, gauge, 0, n_times=1)
    assert count_reads(gate) == 1


def test_small_blocks_do_not_lower_what_a_large_one_took(gate, gauge):
    run_reads(gate, gauge, 400 * MB, n_times=1)
    run_reads(gate, gauge, MB)
    assert count_reads(gate) == 1


def test_a_read_gets_what_it_declares_whatever_others_took(gate, gauge):
    assert gate.count_fitting([Need("read", 100 * MB, is_declared=True)] * 16) == 5
    run_reads(gate, gauge, MB)
    assert gate.count_fitting([Need("read", 300 * MB, is_declared=True)] * 16) == 1


def test_a_task_keeps_the_room_that_it_declares_until_it_is_over(gate):
    over = set()
    gate.start(Need("read", 256 * MB), task="first")
    gate.declare("first", 400 * MB, is_over=lambda: "first" in over)
    assert gate.count_fitting([Need(None, 40 * MB, is_declared=True)] * 16) == 2
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(gate.declare, "second", 900 * MB, is_over=bool)
        assert not wait([second], timeout=0.1).done
        over.add("first")
        second.result(DEADLINE_S)


def test_one_thread_may_always_work_and_the_next_follows_it(gate, gauge):
    gauge.used_bytes = 2 * gauge.ceiling_bytes
    gate.start(Need("the task that runs these threads"))
    first = gate.wait_for_turn(READ, give_up)
    second = gate.wait_for_turn(READ, give_up, previous=first)
    with pytest.raises(TimeoutError):
        gate.wait_for_turn(READ, give_up)
    assert gate.wait_for_turn(READ, while_waiting=lambda: gate.end(second))


def test_a_turn_includes_nested_work_and_ends_with_an_error():
    def work():
        with manager.take_turn("outer", give_up), manager.take_turn("inner", give_up):
            raise ZeroDivisionError

    manager = BufferManager(limit_bytes=1)
    with manager.watching(), ThreadPoolExecutor(1) as pool:
        with suppress(ZeroDivisionError):
            work()
        assert isinstance(pool.submit(work).exception(), ZeroDivisionError)


def compute_supervised(*tasks):
    with dml.supervise():
        return dask.compute(*tasks)


def compute_in_one_graph(*tasks):
    return compute_tasks(list(tasks), is_local=True)


def limit_memory(monkeypatch, limit_bytes):
    manager = BufferManager(limit_bytes)
    monkeypatch.setattr("dask_dml._data.memory.task_gate.get_buffer_manager", lambda: manager)


@pytest.mark.parametrize("run", [compute, compute_in_one_graph, compute_supervised])
def test_a_full_process_uses_each_partition_before_it_reads_the_next(monkeypatch, run):
    def note_start(key, _graph, state):
        started.append((key.partition("-")[0], len(state["running"])))

    limit_memory(monkeypatch, 1)
    started = []
    tasks = [dask.delayed(len)(dask.delayed(bytes)(n)) for n in range(6)]
    with Callback(pretask=note_start), dask.config.set(num_workers=4):
        assert list(run(*tasks)) == list(range(6))
    assert started == [("bytes", 1), ("len", 1)] * 6
    assert not Callback.active


def test_the_graphs_of_other_threads_are_not_gated(monkeypatch):
    limit_memory(monkeypatch, 1)
    meet = dask.delayed(Barrier(2).wait)
    tasks = [meet(DEADLINE_S) for _ in range(2)]
    with dml.supervise(), ThreadPoolExecutor(1) as pool:
        assert not Callback.active
        assert sorted(pool.submit(dask.compute, *tasks, num_workers=2).result()) == [0, 1]


def test_a_process_with_ample_memory_uses_all_threads(monkeypatch):
    limit_memory(monkeypatch, 10**12)
    meet = dask.delayed(Barrier(4).wait)
    with ThreadPoolExecutor(4) as pool, dask.config.set(pool=pool):
        assert sorted(compute(*(meet(DEADLINE_S) for _ in range(4)))) == [0, 1, 2, 3]


def test_a_block_that_must_be_read_again_waits_for_room_as_a_read():
    manager = BufferManager(limit_bytes=10**12)

    def reread():
        with manager.take_turn("sum", while_waiting=give_up):
            steps.append("admitted")
            requeue(kind="read")

    steps = []
    with manager.take_turn("sum"), ThreadPoolExecutor(1) as pool:
        manager.gate._growths["read"].measured_bytes = 10**12
        with pytest.raises(TimeoutError):
            pool.submit(reread).result()
    assert steps == ["admitted"]


def test_the_holder_of_a_lock_does_not_wait_for_a_turn_that_waits_for_the_lock(gate):
    lock = Lock()
    has_turn = Barrier(2, timeout=DEADLINE_S)

    def load():
        turn = gate.wait_for_turn(READ, give_up)
        has_turn.wait()
        with gate.holding(lock):
            gate.end(turn)

    with ThreadPoolExecutor(2) as pool, gate.holding(lock):
        other = pool.submit(load)
        has_turn.wait()
        huge = Need("file", 900 * MB, is_declared=True)
        turn = pool.submit(gate.wait_for_turn, huge, lambda: None).result(DEADLINE_S)
    other.result()
    assert turn.need == huge


def test_two_attempts_at_one_block_do_not_wait_for_each_other():
    """The first must read the rows again for a step, and the second has a turn meanwhile."""
    have_turns = Barrier(2, timeout=DEADLINE_S)
    deadline_s = time.monotonic() + DEADLINE_S

    class Reread(Step):
        name = "value"

        def __call__(self, block):
            requeue(min_bytes=10**15)
            return 1

    def attempt(request):
        def check_time():
            assert time.monotonic() < deadline_s

        with request.chunk.store.manager.take_turn(None, check_time, is_declared=True):
            have_turns.wait()
            return request.open(0, reads=(), loaded={}).kept

    with ThreadPoolExecutor(2) as pool, closing(FitCache(None, is_shared=False)) as cache:
        chunk = HeldChunk(ChunkSpec(cache.open(), name="", fields=()), load=None)
        request = BlockRequest(chunk, steps=[Reread()])
        assert list(pool.map(attempt, [request] * 2)) == [{"value": 1}] * 2
