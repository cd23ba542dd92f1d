from __future__ import annotations

import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from support.bits import same_bits
from support.memory import leave_room

from dask_dml._data.blocks.block_source import ArraySource, dask_source
from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummaryQuery, EncodeTarget, compute_block_summary
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import RunSpec
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.sums import TreeSum
from dask_dml._math.loss.losses import LogisticLoss, SquaredLoss
from dask_dml.errors import DataError, FitError
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._minimization.minimize import minimize
from dask_dml.linear_model._objective.folds import FoldEncoder, FoldRequest, consecutive_folds
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import Problem

N = 1000
P = 3
CHUNKS = (130, 200, 1, 300, 69, 200, 100)
NAMES = ("a", "b", "c")


def source(chunks=CHUNKS, sparse=False, weighted=True):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(N, P))
    y = np.where(X[:, 0] + rng.logistic(size=N) > 0, "yes", "no")
    return ArraySource(
        scipy.sparse.csr_array(X) if sparse else X,
        y,
        rng.random(N) if weighted else None,
        NAMES,
        chunks,
    )


ENCODER = EncodeTarget(np.array(["no", "yes"]), np.array([1.0, 2.0]))
SURVEY = DataSummaryQuery(TargetKind.CLASSES, NAMES)
REQUEST = Request(LogisticLoss(), np.array([[0.3, -0.2, 0.1, 0.4]]), np.zeros(P), 2)


def by_hand(given, request=REQUEST):
    """Survey and sums without an executor."""
    surveys = TreeSum(len(CHUNKS))
    sums = TreeSum(len(CHUNKS))
    for number, load in enumerate(given.loaders()):
        block = load()
        surveys.add((0, number), compute_block_summary(TargetKind.CLASSES, NAMES, number, *block))
        target, weight, _ = ENCODER.encode(block.y, block.sample_weight)
        sums.add((0, number), block_statistics(request, block.X, target, weight))
    return surveys.value, sums.value


@pytest.mark.slow(quick_cases=6)
@pytest.mark.parametrize(
    "memory_bytes", [10**9, 0, 4 * P * N], ids=["resident", "streamed", "half of each"]
)
@pytest.mark.parametrize("n_threads", [1, 2, 16])
@pytest.mark.parametrize("sparse", [False, True])
def test_results_do_not_depend_on_threads_or_memory(n_threads, memory_bytes, sparse, fill_memory):
    fill_memory(memory_bytes)
    given = source(sparse=sparse)
    survey, sums = by_hand(given)
    executor = LocalExecutor(as_lazy(given), n_threads)
    try:
        found = executor.run_round(SURVEY)
        assert same_bits(found.total, survey)
        executor.derive(ENCODER)
        for _ in range(2):
            result = executor.run_round(REQUEST)
            assert same_bits(result.total, sums)
    finally:
        executor.close()
    assert result.seconds >= 0.0
    assert list(result.busy_s) == ["local"]
    assert (result.nbytes, result.faults) == (0, ())


def as_lazy(given, note_load=lambda number: None):
    def load(X, block_id):
        note_load(block_id[0])
        return X

    X = da.from_array(given.X, (CHUNKS, P), asarray=False).map_blocks(load, meta=given.X[:0])
    y, weight = (da.from_array(values, (CHUNKS,)) for values in (given.y, given.sample_weight))
    return dask_source(X, y, weight, NAMES)


def count_loads(memory_bytes):
    """Number of times that each block is loaded in four rounds."""
    loads = []
    lazy = as_lazy(source(), loads.append)
    with leave_room(memory_bytes), closing(LocalExecutor(lazy, 1)) as executor:
        for _ in range(4):
            executor.run_round(SURVEY)
    return Counter(loads)


@pytest.mark.parametrize(("memory_bytes", "times"), [(10**9, 1), (-1, 4)])
def test_blocks_in_memory_are_loaded_once_and_others_in_every_round(memory_bytes, times):
    assert count_loads(memory_bytes) == dict.fromkeys(range(len(CHUNKS)), times)


def test_as_many_blocks_stay_as_there_is_memory_for():
    """Evicting the block that was used first would read all of them in every round."""
    given = source()
    nbytes = given.X.nbytes + given.y.nbytes + given.sample_weight.nbytes
    times = count_loads(0.6 * nbytes)
    n_rows_read_again = sum((n - 1) * CHUNKS[block] for block, n in times.items())
    assert 0.3 * N < n_rows_read_again / 3 < 0.7 * N


def test_no_thread_is_left_behind_after_a_fit_or_an_error():
    before = set(threading.enumerate())
    for memory_bytes in (10**9, -1):
        given = source()
        given.X[400, 1] = np.nan
        executor = LocalExecutor(as_lazy(given), 2)
        with (
            leave_room(memory_bytes),
            pytest.raises(DataError, match=r"block 3, column 1 \('b'\), first at row 69"),
        ):
            executor.run_round(SURVEY)
        executor.close()
    left = [t for t in set(threading.enumerate()) - before if t.is_alive()]
    assert left == []


def test_an_infinite_objective_is_an_error_that_names_the_run():
    X = np.array([[1.0], [2.0]])
    given = ArraySource(X, np.array([1e150, -1e150]), None, ("a",), (2,))
    executor = LocalExecutor(given)
    try:
        with np.errstate(over="ignore"):
            survey = executor.run_round(DataSummaryQuery(TargetKind.NUMBERS, ("a",)))
            executor.derive(EncodeTarget())
            problem = Problem(SquaredLoss(), L2Penalty(1.0), 1e50, survey.total, True)
            run = RunSpec("r7", "newton", "SquaredLoss", 2, 1, 1, 5, 1e-8)
            with pytest.raises(FitError, match=r"objective is inf .*rescale") as caught:
                minimize(
                    problem,
                    Newton(build_goal(problem, 1e-8, 5)),
                    problem.start(),
                    executor,
                    run,
                    survey,
                    [],
                )
    finally:
        executor.close()
    assert caught.value.run == "r7"


@pytest.mark.parametrize("memory_bytes", [0, 10**9], ids=["streamed", "resident"])
@pytest.mark.parametrize("n_threads", [1, 3])
def test_sums_over_folds_do_not_depend_on_threads_or_memory(memory_bytes, n_threads, fill_memory):
    fill_memory(memory_bytes)
    given = source()
    encoder = FoldEncoder(ENCODER, consecutive_folds(CHUNKS, 3))
    asked = FoldRequest((REQUEST, replace(REQUEST, order=1)), 3)
    expected = TreeSum(len(CHUNKS))
    for number, load in enumerate(given.loaders()):
        block = Block(number, *load())
        expected.add((0, number), asked(block.after([encoder.for_block(number)])))
    executor = LocalExecutor(as_lazy(given), n_threads)
    try:
        executor.run_round(SURVEY)
        executor.derive(encoder)
        total = executor.run_round(asked, 0).total
    finally:
        executor.close()
    assert same_bits(total, expected.value)
