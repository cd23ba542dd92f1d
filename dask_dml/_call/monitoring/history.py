"""The history of a fit: tables of its rounds and faults, and worker timings."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._call.monitoring.leaderboard import Leaderboard
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, RunSpec, StageStarted
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._math.environment import describe_environment
from dask_dml._utils.display import plain_json
from dask_dml._utils.objects import group_by

HISTORY_COLUMNS = {
    "round": np.int64,
    "objective": np.float64,
    "gap": np.float64,
    "seconds": np.float64,
    "busy_s": np.float64,
    "balance": np.float64,
    "busiest": np.object_,
    "bytes": np.int64,
    "passes": np.float64,
    "workers": np.int64,
    "faults": np.int64,
    "order": np.int64,
    "n_iter": np.int64,
    "what": np.object_,
}
# `DONE` is the stopping reason of a call that runs no rounds. `_ROUNDS` is the name of the stage in
# which the training rounds run.
DONE = "done"
_ROUNDS = "fitting"
FAULT_COLUMNS = (
    "when", "round", "kind", "worker", "evidence", "action", "cost_s", "recomputed_blocks",
)  # fmt: skip
# These fields are sent to the dashboard page.
_SHOWN_COLUMNS = (
    "round", "time_s", "n_iter", "objective", "validation_loss", "gap", "passes", "kind",
)  # fmt: skip
_SHOWN_SIZES = ("n_rows", "n_columns", "n_blocks", "max_iter", "tol")
_SHOWN_FAULTS = ("time_s", "kind", "worker", "evidence", "action", "cost_s")
# The name shown for a round, indexed by the highest derivative that it computes (0, 1 or 2).
_KINDS = ("sums", "gradients", "Hessians")
# A worker's blocks are shown as ranges, such as "0-7, 12". If that would take more ranges than
# this, only the number of blocks is shown.
_MAX_RANGES = 4


class WorkerTimes:
    """Accumulates how long each worker spent computing, waiting and communicating.

    In each round that a worker takes part in, its time is split as follows:

    - computing: its own compute time;
    - waiting: the busiest worker's compute time minus its own;
    - communicating: the round's wall time minus the busiest worker's compute time.
    """

    def __init__(self) -> None:
        self._times_s: dict[str, tuple[float, float, float]] = {}  # the totals of these three
        self._placement: Mapping[int, str] = {}
        self._block_ranges: dict[str, str] = {}

    def add(self, result: RoundResult[Any]) -> None:
        """Record a round."""
        busiest_s = max(result.busy_s.values(), default=0.0)
        sent_s = max(result.seconds - busiest_s, 0.0)
        for worker, busy_s in result.busy_s.items():
            computing_s, waiting_s, sending_s = self._times_s.get(worker, (0.0, 0.0, 0.0))
            waited_s = busiest_s - busy_s
            self._times_s[worker] = computing_s + busy_s, waiting_s + waited_s, sending_s + sent_s
        # Reformat the workers' block ranges only if the round has a new map of blocks to workers.
        if result.placement and result.placement is not self._placement:
            self._block_ranges = _name_blocks(result.placement)
            self._placement = result.placement

    def describe(self) -> dict[str, dict[str, Any]]:
        """Return each worker's seconds spent computing, waiting and sending, and its blocks."""
        # Another thread may add a worker meanwhile, hence the copy.
        return {
            worker: {
                "computing_s": float(computing),
                "waiting_s": float(waiting),
                "sending_s": float(sending),
                "blocks": self._block_ranges.get(worker, ""),
            }
            for worker, (computing, waiting, sending) in self._times_s.copy().items()
        }


def _name_blocks(placement: Mapping[int, str]) -> dict[str, str]:
    """Format each worker's block indices as ranges, such as "0-7, 12"."""
    workers = dict(placement)
    blocks = group_by(sorted(workers), workers.__getitem__)
    return {worker: _format_ranges(numbers) for worker, numbers in blocks.items()}


def _format_ranges(blocks: list[int]) -> str:
    """Format ascending numbers as "0-7, 12", or just count them if there are too many ranges."""
    starts_after_gaps = np.flatnonzero(np.diff(blocks) > 1) + 1
    runs = np.split(blocks, starts_after_gaps)
    if len(runs) > _MAX_RANGES:
        return f"{len(blocks):,} blocks"
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def format_steps_done(event: StageStarted) -> str:
    """Return a text such as "2 of 6", or "" if the stage does not count its steps."""
    return f"{event.n_done:,} of {event.n_total:,}" if event.n_total else ""


@dataclass
class History:
    """A callback that records the rounds and fault events of a fit."""

    estimator: str = ""  # class name
    run_id: str = ""
    outer_id: str | None = None  # the run ID of the call, such as a search, that made this one
    candidate: str = ""  # the name under which a search shows the curve of this fit, if it does
    leaderboard: Leaderboard | None = None  # of a search
    # The start and end of the fit, as Unix timestamps.
    started_s: float = field(default_factory=time.time)
    ended_s: float | None = None
    ending: str = ""  # why the fit stopped
    stage: str = ""  # what the fit is doing now, such as "reading the rows"
    steps_done: str = ""  # such as "2 of 6", if the stage counts its steps
    stages_s: dict[str, float] = field(default_factory=dict)  # seconds spent in each earlier stage
    run: RunSpec | None = None  # None until the size of the data is known
    workers: WorkerTimes = field(default_factory=WorkerTimes)
    # The rows of ``history_``, one per round.
    rows: list[dict[str, object]] = field(default_factory=list)
    best: dict[str, float] | None = None  # of the round with the lowest validation loss
    sent_bytes: int = 0
    # One entry per fault event.
    faults: list[dict[str, object]] = field(default_factory=list)
    # The solver's name, why it was chosen, and where the fit ran. If the columns are split across
    # workers, `layout` says whether they were joined into whole rows for training, and why.
    solver: str = ""
    why: str = ""
    where: str = ""
    layout: str = ""
    driver: str = "client"  # where the solver ran: "client" or "worker"
    slow_link: str = ""  # describes the driver's link to the workers if it was slow or closed
    beyond_memory: str = ""  # describes what did not fit in memory, if anything
    audits: str = ""  # how many answers were audited, or why none were

    def __call__(self, event: Event) -> None:
        if isinstance(event, StageStarted):
            self._begin(event.what)
            self.steps_done = format_steps_done(event)
        elif isinstance(event, FitStarted):
            self.run = event.run
            self.solver = event.run.solver
            self.why = event.run.why
            self._begin(_ROUNDS)
            # The pass that summarized the data counts as the round before the first.
            self.workers.add(event.summary)
            self.add_faults(event.summary.faults, event.first_round - 1)
        elif isinstance(event, FitEnded):
            self.run = event.run
            self.ending = event.reason
        elif isinstance(event, RoundEnded):
            self._add_round(event)

    def _add_round(self, event: RoundEnded) -> None:
        self.workers.add(event.result)
        busy_s = event.result.busy_s
        busiest = max(busy_s, key=busy_s.__getitem__)
        mean_s = float(sum(busy_s.values())) / len(busy_s)
        max_s = float(busy_s[busiest])
        self.add_faults(event.result.faults, event.round)
        self.sent_bytes += event.result.nbytes
        if event.validation_loss < (self.best["loss"] if self.best else np.inf):
            self.best = {
                "round": event.round,
                "n_iter": event.n_iter,
                "loss": event.validation_loss,
            }
        self.rows.append(
            {
                "round": event.round,
                "time_s": time.time(),
                "objective": event.objective,
                "validation_loss": event.validation_loss,
                "gap": event.gap,
                "seconds": event.result.seconds,
                "busy_s": max_s,
                "balance": max_s / mean_s if mean_s > 0.0 else 1.0,
                "busiest": busiest,
                "bytes": event.result.nbytes,
                "passes": event.passes,
                "workers": len(busy_s),
                "faults": len(event.result.faults),
                "order": event.order,
                "n_iter": event.n_iter,
                "what": event.what,
                "kind": "sample" if event.share < 1.0 else _KINDS[event.order],
            }
        )

    def _begin(self, stage: str) -> None:
        """Record the time spent in the current stage, and enter the next."""
        stages_s = self._measure_stages()
        # The dashboard's thread reads `_stage_start_s` once there is a stage, so it is set first.
        self._stage_start_s = time.time()
        self.stages_s = stages_s
        self.stage = stage

    def _measure_stages(self) -> dict[str, float]:
        """Return the seconds spent in each stage so far, including the current one."""
        if not self.stage:
            return {}
        current_s = (self.ended_s or time.time()) - self._stage_start_s
        return self.stages_s | {self.stage: self.stages_s.get(self.stage, 0.0) + current_s}

    def end(self, reason: str = "") -> None:
        """Record that the fit has ended. If it failed, ``reason`` describes the error."""
        self.ending = reason or self.ending or DONE
        self.ended_s = time.time()

    def describe(self, first: int = 0) -> dict[str, Any]:
        """Return a JSON-serializable snapshot of the fit, for `fit.html` to render.

        Only the rounds from index ``first`` onwards are included.
        """
        rows = self.rows[first:]
        return {
            "id": self.run_id,
            "estimator": self.estimator,
            "started_s": self.started_s,
            "ended_s": self.ended_s,
            "reason": self.ending,
            "stage": self.stage,
            "steps_done": self.steps_done,
            "outer_id": self.outer_id,
            "candidate": self.candidate,
            "ranking": None if self.leaderboard is None else self.leaderboard.describe(),
            "best": plain_json(self.best),
            "sent_bytes": int(self.sent_bytes),
            "stages_s": self._measure_stages(),
            "where": self.where,
            "is_on_cluster": self.where.startswith("on a cluster"),
            "solver": self.solver,
            "why": self.why,
            # The sizes are 0 until the data has been read.
            **{name: plain_json(getattr(self.run, name, 0)) for name in _SHOWN_SIZES},
            "rounds": {name: plain_json([row[name] for row in rows]) for name in _SHOWN_COLUMNS},
            "workers": self.workers.describe(),
            "faults": [{name: row[name] for name in _SHOWN_FAULTS} for row in list(self.faults)],
        }

    def add_faults(self, faults: tuple[FaultEvent, ...], number: int) -> None:
        """Record the fault events that occurred in round ``number``."""
        self.faults.extend(describe_fault(fault, number) for fault in faults)

    def add_fault_if_new(self, fault: FaultEvent, number: int) -> None:
        """Record a fault of round ``number``, unless an earlier run of this call has done so."""
        identities = [(row["time_s"], row["kind"], row["worker"]) for row in self.faults]
        if fault.identity not in identities:
            self.add_faults((fault,), number)

    def frame(self) -> pd.DataFrame:
        """Return the history as a table with one row per round.

        Returns
        -------
        DataFrame
            Its ``attrs`` record the `solver`, `why` it was chosen, `where` the fit ran, whether
            its `driver` was the "client" or a "worker", what the `audits` have covered, and the
            `environment` (library versions and BLAS kernels). For vertically partitioned data, they
            also record the `layout`; see `History`. The columns are:

            - `round`: the index of the round.
            - `objective`: the objective at the parameters that the round evaluated. The last row
              has the objective of the final solution.
            - `validation_loss`: the objective on the validation set; only present if there is one.
            - `gap`: an upper bound on the relative optimality gap.
            - `seconds`: the wall time.
            - `busy_s`, `busiest`: the compute time and the address of the busiest worker.
            - `balance`: `busy_s` divided by the mean compute time of all workers.
            - `bytes`: the bytes sent between processes.
            - `passes`: the passes over the full data so far.
            - `workers`: the number of workers.
            - `faults`: the number of rows in `faults_frame` for this round.
            - `order`: the highest derivative computed, which is 2 for the Hessian.
            - `n_iter`: the number of accepted steps so far.
            - `what`: a description of what was computed.
        """
        # Building typed columns is three times as fast as `astype`, which matters for small fits.
        columns = {
            name: pd.Series([row[name] for row in self.rows], dtype=dtype)
            for name, dtype in HISTORY_COLUMNS.items()
        }
        frame = pd.DataFrame(columns)
        validation_loss = np.array([row["validation_loss"] for row in self.rows], np.float64)
        if np.isfinite(validation_loss).any():
            after_objective = list(columns).index("objective") + 1
            frame.insert(after_objective, "validation_loss", validation_loss)
        frame.attrs = {
            "solver": self.solver,
            "why": self.why,
            "where": self.where,
            "driver": self.driver,
            "audits": self.audits,
        }
        if self.slow_link:
            frame.attrs["slow_link"] = self.slow_link
        if self.beyond_memory:
            frame.attrs["beyond_memory"] = self.beyond_memory
        frame.attrs["environment"] = describe_environment()
        if self.layout:
            frame.attrs["layout"] = self.layout
        return frame

    def faults_frame(self) -> pd.DataFrame:
        """Return a table with one row per fault event. Round -1 means outside of training."""
        return tabulate_faults(self.faults)


def describe_fault(fault: FaultEvent, round: int) -> dict[str, Any]:
    """Return the row of ``faults_`` for an event."""
    when = pd.Timestamp(fault.time_s, unit="s", tz="UTC")
    return {"when": when, "round": round, **fault.as_message()}


def tabulate_faults(rows: list[dict[str, Any]]) -> pd.DataFrame:
    """Join the results of `describe_fault` into a table."""
    return pd.DataFrame(rows, columns=list(FAULT_COLUMNS))
