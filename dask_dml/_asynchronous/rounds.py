"""Reports the progress of a fit that has no synchronous rounds as if it had."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np

from dask_dml._asynchronous.membership import TrainingResult
from dask_dml._engine.fault_events import FaultEvent
from dask_dml._engine.loop import Callback, Event, RoundEnded, RunSpec, join_results
from dask_dml._engine.query import A, Executor, Query, RoundResult


@dataclass
class Rounds:
    """Passes a multi-stage fit's progress to the callbacks, numbering the rounds across stages."""

    run: RunSpec
    emit: Callback
    passes: float  # passes over the full data so far
    n_rounds: int = 0
    # Results of the set-up queries. `add_sweeps` includes their time and traffic in its rounds.
    spent: list[RoundResult[Any]] = field(default_factory=list)

    def forward(self, event: Event) -> None:
        """Forward a stage's `RoundEnded` event with a new round number; drop all other events."""
        if isinstance(event, RoundEnded):
            self.emit(replace(event, round=self.n_rounds))
            self.passes = event.passes
            self.n_rounds += 1

    def ask(self, executor: Executor, query: Query[A]) -> A:
        """Run a set-up query, and save its time and traffic for `add_sweeps` to report later."""
        result = executor.ask(query, self.n_rounds)
        self.spent.append(result)
        return result.total

    def add_sweeps(
        self, what: str, result: RoundResult[TrainingResult], faults: Sequence[FaultEvent]
    ) -> None:
        """Report each asynchronous sweep over the data to the callbacks as one round.

        The total time and network traffic are divided evenly among the sweeps.
        """
        trained = result.total.result
        objectives = trained.arrays["objectives"].tolist()
        whole = join_results([*self.spent, replace(result, passes=trained.values["passes"])])
        fraction = 1.0 / len(objectives)
        part = replace(
            whole,
            seconds=fraction * whole.seconds,
            busy_s={worker: fraction * busy_s for worker, busy_s in whole.busy_s.items()},
            nbytes=round(fraction * whole.nbytes),
            faults=(),
        )
        sweep = partial(RoundEnded, self.run, round=0, order=1, what=what, gap=np.nan, n_iter=0)
        for number, objective in enumerate(objectives, 1):
            if number == len(objectives):
                part = replace(part, faults=(*whole.faults, *faults))
            passes = self.passes + fraction * whole.passes
            self.forward(sweep(objective=objective, passes=passes, result=part))
