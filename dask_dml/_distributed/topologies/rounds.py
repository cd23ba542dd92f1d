"""Numbers the rounds of a fit whose stages are partly synchronous and partly asynchronous."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import Callback, Event, RoundEnded, RunSpec, join_results
from dask_dml._engine.query import A, Query
from dask_dml._transport.progress import Sweep


@dataclass
class Rounds:
    """Passes a multi-stage fit's progress to the callbacks, numbering the rounds across stages."""

    run: RunSpec
    emit: Callback
    passes: float  # passes over the full data so far
    n_rounds: int = 0
    n_earlier_sweeps: int = 0  # those that were reported before the fit resumed or paused
    n_workers: int = 0  # that hold blocks after the latest sweep; 0 if that is not known
    # Results of the set-up queries. Their time and traffic count towards the next sweep.
    setup_results: list[RoundResult[object]] = field(default_factory=list)

    def forward(self, event: Event) -> None:
        """Forward a stage's `RoundEnded` event with a new round number; drop all other events."""
        if isinstance(event, RoundEnded):
            self.emit(replace(event, round=self.n_rounds))
            self.passes = event.passes
            self.n_rounds += 1

    def run_query(self, executor: Executor, query: Query[A]) -> A:
        """Run a set-up query, and save its time and traffic for `add_sweep` to report later."""
        result = executor.run_round(query, self.n_rounds)
        self.setup_results.append(result)
        return result.total

    def add_sweep(self, what: str, sweep: Sweep, cost: RoundResult[None]) -> None:
        """Report an asynchronous sweep over the data to the callbacks as one round."""
        result = join_results([*self.setup_results, cost])
        self.setup_results.clear()
        if cost.placement is not None:
            self.n_workers = len(set(cost.placement.values()))
        event = RoundEnded(
            run=self.run,
            round=self.n_rounds,
            order=1,
            what=what,
            objective=sweep.objective,
            gap=np.nan,
            n_iter=sweep.number + 1,
            passes=self.passes + result.passes,
            result=result,
        )
        self.forward(event)
