"""The training loop shared by all iterative models, and the events that it emits."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, Generic, TypeVar

from dask_dml._engine.checkpoint import Progress, StateKeeper
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.query import Query
from dask_dml._engine.solver import ALL_ROUNDS, MAX_ITER, S, Solver
from dask_dml._engine.sums import add_all
from dask_dml._math.blas import single_threaded_blas
from dask_dml.errors import FitError

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RunSpec:
    """Describes a fit: its solver, the size of its data and its stopping criteria.

    Callbacks receive it as the ``run`` attribute of `FitStarted`, `RoundEnded` and `FitEnded`.

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>> events = []
    >>> model = LogisticRegression(max_iter=50, callbacks=[events.append])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    >>> run = events[-1].run
    >>> run.n_rows, run.n_columns, run.max_iter
    (4, 1, 50)
    """

    run_id: str  # unique ID attached to every task and message of the run
    solver: str
    loss: str
    n_rows: int
    n_columns: int
    n_blocks: int
    max_iter: int
    # The convergence tolerance. If it is 0 or less, the fit runs for all `max_iter` iterations.
    tol: float
    why: str = ""  # why this solver was chosen


@dataclass(frozen=True, slots=True)
class StageStarted:
    """Emitted when a stage other than the training rounds starts, such as "reading the rows".

    Examples
    --------
    >>> from dask_dml.callbacks import StageStarted
    >>> from dask_dml.linear_model import LogisticRegression
    >>> events = []
    >>> model = LogisticRegression(callbacks=[events.append])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    >>> next(event for event in events if isinstance(event, StageStarted))
    StageStarted(estimator='LogisticRegression', what='reading the rows')
    """

    estimator: str  # class name of the estimator or transformer
    what: str
    # A stage that counts its steps, such as the fits of a search, starts again after each.
    n_done: int = field(default=0, repr=False)
    n_total: int = field(default=0, repr=False)


@dataclass(frozen=True, slots=True)
class FitStarted:
    """Emitted after the data summary has been computed, just before the first round.

    Examples
    --------
    >>> from dask_dml.callbacks import FitStarted
    >>> from dask_dml.linear_model import LogisticRegression
    >>> def announce(event):
    ...     if isinstance(event, FitStarted):
    ...         print(f"{event.run.n_rows} samples, starting at round {event.first_round}")
    >>> model = LogisticRegression(callbacks=[announce])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    4 samples, starting at round 0
    """

    run: RunSpec
    summary: RoundResult[DataSummary]
    first_round: int = 0  # 0 unless the fit resumes from a checkpoint


@dataclass(frozen=True, slots=True)
class RoundEnded:
    """Emitted after each round of a fit.

    Examples
    --------
    >>> from dask_dml.callbacks import RoundEnded
    >>> from dask_dml.linear_model import LogisticRegression
    >>> objectives = []
    >>> def record(event):
    ...     if isinstance(event, RoundEnded):
    ...         objectives.append(event.objective)
    >>> model = LogisticRegression(callbacks=[record])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    >>> objectives == model.history_["objective"].tolist()
    True
    """

    run: RunSpec
    round: int  # zero-based
    order: int  # highest derivative that was computed: 1 for the gradient, 2 for the Hessian
    what: str  # human-readable description of the query
    # The objective at the parameters that this round evaluated. The last round reports the
    # objective of the final solution instead.
    objective: float
    # Upper bound on the relative optimality gap of the best solution so far; nan if not yet known.
    gap: float
    n_iter: int  # number of accepted steps so far
    passes: float  # passes over the full data so far, including the initial statistics pass
    result: RoundResult[Any]
    share: float = 1.0  # fraction of the samples that were evaluated
    validation_loss: float = math.nan  # objective on the validation set; nan if there is none


@dataclass(frozen=True, slots=True)
class FitEnded:
    """Emitted when a fit stops, with the reason and the final optimality gap.

    Examples
    --------
    >>> from dask_dml.callbacks import FitEnded
    >>> from dask_dml.linear_model import LogisticRegression
    >>> def report(event):
    ...     if isinstance(event, FitEnded):
    ...         print(event.reason)
    >>> model = LogisticRegression(callbacks=[report])
    >>> model = model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    converged
    """

    run: RunSpec
    reason: str
    gap: float


Event = StageStarted | FitStarted | RoundEnded | FitEnded
Callback = Callable[[Event], object]


def combine_callbacks(callbacks: Sequence[Callback]) -> Callback:
    """Return a callback that forwards each event to all of the given callbacks."""

    def forward(event: Event) -> None:
        for callback in callbacks:
            callback(event)

    return forward


def run_solver(
    solver: Solver[S],
    executor: Executor,
    spec: RunSpec,
    summary: RoundResult[DataSummary],
    callbacks: Sequence[Callback],
    passes: float = 1.0,
    checkpoints: StateKeeper | None = None,
) -> tuple[S, float]:
    """Run rounds until the solver stops, and return its final state and the number of data passes.

    - ``callbacks``: called with every event, in this thread. An exception in a callback aborts the
      fit.
    - ``passes``: the number of passes over the data made before this call, including the first pass
      that computed ``summary``.
    - ``checkpoints``: writes the checkpoints. If a checkpoint exists, training resumes from it.

    Raises `FitError` on numerical overflow or if the cluster cannot finish a round, and
    `IncompatibleError` if the checkpoint was written for different data.
    """
    emit = combine_callbacks(callbacks)
    driven = _DrivenSolver(solver, executor, spec.run_id)

    # 1. Resume from a saved state, or start afresh.
    if checkpoints is not None and (restored := checkpoints.restore(solver)) is not None:
        n_rounds = restored.n_rounds
        state: S = restored.state
        driven.run_new_steps(state)
        event = checkpoints.make_resume_event(restored, summary.seconds)
        executor.publish(event)
        summary = replace(summary, faults=(*summary.faults, event))
        passes += restored.passes
    else:
        n_rounds = 0
        with single_threaded_blas():
            state = solver.start()
    emit(FitStarted(spec, summary, first_round=n_rounds))

    query_results: list[RoundResult[object]] = []  # of the queries of the current round
    untold: deque[RoundResult[object]] = deque()
    while not state.reason:
        # 2. Ask the solver for a query, and sum its answers over all blocks.
        if driven.run_new_steps(state):
            untold.clear()  # They are for a solver that has stopped.
        if not untold:
            query = driven.ask(state)
            untold.extend(_divide_into_rounds(query, executor.run_round(query, n_rounds)))
        query_results.append(untold.popleft())

        # 3. Tell the solver the total. It may need more queries to complete the round.
        state = driven.tell(state, query, query_results[-1].total, n_rounds)
        if state.is_between:
            # Free the total's memory before the next one arrives.
            query_results[-1] = replace(query_results[-1], total=None)
            continue

        # 4. Report the round, and save its state.
        round_result = join_results(query_results)
        was_only_query = len(query_results) == 1
        was_precomputed = not round_result.passes  # see `PrecomputedSums`
        query_results = []
        n_rounds += 1
        passes += round_result.passes
        if checkpoints is not None:
            checkpoints.progress = Progress(state, n_rounds, passes)
        emit(
            RoundEnded(
                run=spec,
                round=n_rounds - 1,
                order=query.order,
                what=f"{query.what}, from the data summary" if was_precomputed else query.what,
                objective=state.value,
                gap=state.gap,
                n_iter=state.n_iter,
                passes=passes,
                result=round_result,
                share=query.share if was_only_query else 1.0,
                validation_loss=state.validation_loss,
            )
        )
        if checkpoints is not None:
            checkpoints.write_if_due()

    ran_all_rounds_on_purpose = state.reason == MAX_ITER and spec.tol <= 0.0
    emit(FitEnded(spec, ALL_ROUNDS if ran_all_rounds_on_purpose else state.reason, state.gap))
    return state, passes


class _DrivenSolver(Generic[S]):
    """The loop's calls to a solver, with the bookkeeping that surrounds them."""

    def __init__(self, solver: Solver[S], executor: Executor, run_id: str) -> None:
        self._solver = solver
        self._executor = executor
        self._run_id = run_id
        self._n_steps_done = 0

    def run_new_steps(self, state: S) -> bool:
        """Run the solver's new `Step` objects, and return whether there were any.

        A step that is listed twice in a row runs only once.
        """
        steps = self._solver.steps(state)
        for number in range(self._n_steps_done, len(steps)):
            is_repeat = number > 0 and steps[number] is steps[number - 1]
            if not is_repeat:
                self._executor.derive(steps[number])
        has_new = len(steps) > self._n_steps_done
        self._n_steps_done = len(steps)
        return has_new

    def ask(self, state: S) -> Query[Any]:
        """Return the next query."""
        with self._limit_blas():
            return self._solver.ask(state)

    def tell(self, state: S, query: Query[Any], total: object, round: int) -> S:
        """Return the next state. A `FitError` is raised again with the run and round added."""
        try:
            with self._limit_blas():
                return self._solver.tell(state, query, total)
        except FitError as error:
            raise FitError(str(error), self._run_id, round) from None

    def _limit_blas(self) -> AbstractContextManager[None]:
        # With one thread, the solver's sums are rounded the same way on any number of cores.
        return single_threaded_blas() if self._solver.uses_blas else nullcontext()


def _divide_into_rounds(query: Query[Any], result: RoundResult[T]) -> list[RoundResult[T]]:
    """Share the costs of a query in this process among the rounds whose work it has done."""
    passes_by_round = query._count_passes_by_round(result.total)
    if not passes_by_round:
        return [result]
    share = 1.0 / len(passes_by_round)
    busy_s = {worker: share * seconds for worker, seconds in result.busy_s.items()}
    return [
        RoundResult(result.total, share * result.seconds, busy_s, nbytes=0, passes=passes)
        for passes in passes_by_round
    ]


def join_results(results: Sequence[RoundResult[T]]) -> RoundResult[T]:
    """Merge the results of a round's queries: keep the last total, and add up costs and faults."""
    if len(results) == 1:
        return results[0]
    return replace(
        results[-1],
        seconds=sum(result.seconds for result in results),
        busy_s=add_all(*(result.busy_s for result in results)),
        nbytes=sum(result.nbytes for result in results),
        faults=tuple(fault for result in results for fault in result.faults),
        passes=sum(result.passes for result in results),
    )
