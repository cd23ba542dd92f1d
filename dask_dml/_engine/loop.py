"""The loop of every fit that goes in rounds, for all kinds of models, and its events."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.checkpoint import CheckpointKeeper, Progress
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.query import Executor, RoundResult
from dask_dml._engine.solver import ALL_ROUNDS, MAX_ITER, S, Solver
from dask_dml.errors import FitError


@dataclass(frozen=True, slots=True)
class RunSpec:
    """Description of a run for listeners."""

    run_id: str  # unique identifier, which all tasks and messages of the run carry
    solver: str
    loss: str
    n_rows: int
    n_columns: int
    n_blocks: int
    max_iter: int
    tol: float  # at most 0 if the fit has no such goal, and all rounds are planned
    why: str = ""  # reason for the choice of the solver


@dataclass(frozen=True, slots=True)
class StageStarted:
    """Work begins that is no round, such as "reading the rows"."""

    estimator: str  # or transformer, by the name of its class
    what: str


@dataclass(frozen=True, slots=True)
class FitStarted:
    """A fit begins its rounds."""

    run: RunSpec
    survey: RoundResult[Survey]
    first_round: int = 0  # 0, or the round after the checkpoint


@dataclass(frozen=True, slots=True)
class RoundEnded:
    """One round is over."""

    run: RunSpec
    round: int  # counted from 0
    order: int  # highest derivative that was computed: 1 for the gradient, 2 for the Hessian
    what: str  # the request in words
    objective: float  # at the evaluated point; in the last round at the result
    # Upper bound of the relative gap at the solver's best point; nan while there is none.
    gap: float
    n_iter: int  # accepted steps so far
    passes: float  # passes over the full data so far, the survey included
    result: RoundResult[Any]
    share: float = 1.0  # share of the rows that were evaluated
    held_out: float = math.nan  # the objective on held-out rows, if there are some


@dataclass(frozen=True, slots=True)
class FitEnded:
    """A fit has stopped, and why."""

    run: RunSpec
    reason: str
    gap: float


Event = StageStarted | FitStarted | RoundEnded | FitEnded
Listener = Callable[[Event], object]


def pass_to_all(listeners: Sequence[Listener]) -> Listener:
    """Return a listener that passes each event on to several others."""

    def pass_on(event: Event) -> None:
        for listener in listeners:
            listener(event)

    return pass_on


def run(
    solver: Solver[S],
    executor: Executor,
    spec: RunSpec,
    survey: RoundResult[Survey],
    listeners: Sequence[Listener],
    passes: float = 1.0,
    keeper: CheckpointKeeper | None = None,
) -> tuple[S, float]:
    """Run rounds until the solver has a reason to stop.

    Returns its last state, and the passes over the full data.

    - ``listeners``: each is called with every event, in this thread. An exception in one ends the
      fit.
    - ``passes``: passes over the full data so far, the survey included.
    - ``keeper``: writes checkpoints. If it found an earlier one, the rounds continue from it.

    FitError says that numbers overflow, or that the cluster could not finish a round.
    IncompatibleError says that the checkpoint belongs to other data.
    """
    emit = pass_to_all(listeners)
    progress = None if keeper is None else keeper.restore(solver)
    n_rounds, n_steps = 0, 0
    if keeper is None or progress is None:
        with single_threaded_blas():
            state = solver.start()
    else:
        state, n_rounds, passes_before = progress
        n_steps = _do_steps(solver, executor, state, 0)
        survey, spent = keeper.recognise_rows(solver, executor, survey, progress)
        passes += passes_before + spent
    emit(FitStarted(spec, survey, n_rounds))
    results: list[RoundResult[Any]] = []
    while not state.reason:
        n_steps = _do_steps(solver, executor, state, n_steps)
        # The bits of the solver's own products depend on the number of BLAS threads.
        with single_threaded_blas():
            query = solver.ask(state)
        results.append(executor.ask(query, n_rounds))
        try:
            with single_threaded_blas():
                state = solver.tell(state, query, results[-1].total)
        except FitError as error:
            raise FitError(str(error), spec.run_id, n_rounds) from None
        if state.is_between:
            results[-1] = replace(results[-1], total=None)  # frees memory for the next answer
            continue
        share = query.share if len(results) == 1 else 1.0
        result, results = join_results(results), []
        n_rounds += 1
        passes += result.passes
        if keeper is not None:
            keeper.progress = Progress(state, n_rounds, passes)
        emit(
            RoundEnded(
                run=spec,
                round=n_rounds - 1,
                order=query.order,
                what=query.what if result.passes else f"{query.what}, from the survey",
                objective=state.value,
                gap=state.gap,
                n_iter=state.n_iter,
                passes=passes,
                result=result,
                share=share,
                held_out=state.held_out,
            )
        )
        if keeper is not None:
            keeper.write_if_due()
    is_planned = state.reason == MAX_ITER and spec.tol <= 0.0
    emit(FitEnded(spec, ALL_ROUNDS if is_planned else state.reason, state.gap))
    return state, passes


def _do_steps(solver: Solver[S], executor: Executor, state: S, n_done: int) -> int:
    """Have all blocks do the steps that are new, and return the number of all."""
    steps = solver.steps(state)
    for number in range(n_done, len(steps)):
        if number == 0 or steps[number] is not steps[number - 1]:
            executor.derive(steps[number])
    return len(steps)


def join_results(results: Sequence[RoundResult[Any]]) -> RoundResult[Any]:
    """Return the last result, with the cost of all."""
    busy_s: dict[str, float] = {}
    for result in results:
        for worker, time_s in result.busy_s.items():
            busy_s[worker] = busy_s.get(worker, 0.0) + time_s
    return replace(
        results[-1],
        seconds=sum(result.seconds for result in results),
        busy_s=busy_s,
        nbytes=sum(result.nbytes for result in results),
        faults=tuple(fault for result in results for fault in result.faults),
        passes=sum(result.passes for result in results),
    )
