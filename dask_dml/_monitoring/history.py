"""The history of a fit: its rounds and events as tables, what its workers did, and a diagnosis."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._engine.fault_events import (
    DISAGREE,
    DISAGREE_ADVICE,
    LOSSES,
    TOO_FAR,
    TOO_LATE,
    FaultEvent,
)
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, RunSpec, StageStarted
from dask_dml._engine.query import RoundResult
from dask_dml._utils.display import plain_json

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
# Reason for the end of work that has no rounds, and the stage of work that has some.
DONE, _ROUNDS = "done", "fitting"
FAULT_COLUMNS = (
    "when", "round", "kind", "worker", "evidence", "action", "cost_s", "recomputed_blocks",
)  # fmt: skip
# Facts that the page on the dashboard shows.
_SHOWN_COLUMNS = (
    "round", "time_s", "n_iter", "objective", "held_out", "gap", "passes", "bytes", "kind",
)  # fmt: skip
_SHOWN_SIZES = ("n_rows", "n_columns", "n_blocks", "max_iter", "tol")
_SHOWN_FAULTS = ("kind", "worker", "evidence", "action", "cost_s")
# The highest derivative of a round in words, by its order.
_KINDS = ("sums", "gradients", "Hessians")
# Runs of consecutive blocks that are named.
_MOST_RUNS = 4
# Smaller losses of time are no findings: in seconds, and relative to the fit.
_LEAST_S = 1.0
_LEAST_SHARE = 0.2
# Events of workers that were late, and not lost.
_LATE = ("worker-suspected", "work-duplicated")


class WorkerTimes:
    """Adds up the times of all rounds.

    A round ends with its busiest worker. So the sums of the busiest worker's and of the wall time
    belong to all workers, and each needs only its own computing time.
    """

    def __init__(self) -> None:
        # Rows of the array below by worker. The array has the computing time of each worker, and
        # the sums of the busiest worker's and of the wall time when the worker came.
        self._rows: dict[str, int] = {}
        self._times_s = np.empty((0, 3))
        self._sums_s = np.zeros(2)  # the busiest worker's and the wall time
        # Workers of the last round, which are nearly always those of the next, and their rows.
        self._last: list[str] = []
        self._last_rows: list[int] = []
        self._placement: Mapping[int, str] = {}
        self._blocks: dict[str, str] = {}

    def add(self, result: RoundResult[Any]) -> NDArray[np.float64]:
        """Add a round, and return the computing time of each of its workers."""
        workers = list(result.busy_s)
        if workers != self._last:
            rows, n_known = self._rows, len(self._rows)
            self._last = workers
            self._last_rows = [rows.setdefault(worker, len(rows)) for worker in workers]
            new = np.tile([0.0, *self._sums_s], (len(rows) - n_known, 1))
            self._times_s = np.concatenate([self._times_s, new])
        busy_s = np.fromiter(result.busy_s.values(), float, len(workers))
        self._times_s[self._last_rows, 0] += busy_s
        busiest_s = busy_s.max(initial=0.0)
        self._sums_s += busiest_s, max(result.seconds, busiest_s)
        if result.placement and result.placement is not self._placement:
            self._placement, self._blocks = result.placement, _name_blocks(result.placement)
        return busy_s

    def describe(self) -> dict[str, dict[str, Any]]:
        """Return the seconds of each worker by what it did, and its blocks."""
        times_s = self._times_s
        computing_s, (busiest_s, wall_s) = times_s[:, 0], (self._sums_s - times_s[:, 1:]).T
        waiting_s = np.maximum(busiest_s - computing_s, 0.0)
        sending_s = np.maximum(wall_s - busiest_s, 0.0)
        columns = np.stack([computing_s, waiting_s, sending_s], axis=1).tolist()
        # Another thread may add a worker meanwhile, which has no times yet.
        return {
            worker: {
                "computing_s": computing,
                "waiting_s": waiting,
                "sending_s": sending,
                "blocks": self._blocks.get(worker, ""),
            }
            for worker, (computing, waiting, sending) in zip([*self._rows], columns, strict=False)
        }


def _name_blocks(placement: Mapping[int, str]) -> dict[str, str]:
    """Name the blocks of each worker, such as "0-7, 12"."""
    blocks: dict[str, list[int]] = {}
    for block, worker in sorted(dict(placement).items()):
        blocks.setdefault(worker, []).append(block)
    names = {}
    for worker, own in blocks.items():
        runs = np.split(own, np.flatnonzero(np.diff(own) > 1) + 1)
        names[worker] = ", ".join(f"{r[0]}-{r[-1]}" if len(r) > 1 else str(r[0]) for r in runs)
        if len(runs) > _MOST_RUNS:
            names[worker] = f"{len(own):,} blocks"
    return names


@dataclass
class History:
    """Listener that collects rounds and events of workers."""

    estimator: str = ""  # name of its class
    run_id: str = ""
    # Times in seconds since 1970.
    started_s: float = field(default_factory=time.time)
    ended_s: float | None = None
    ending: str = ""  # reason for the end
    stage: str = ""  # what is going on
    stages_s: dict[str, float] = field(default_factory=dict)  # seconds of earlier stages
    run: RunSpec | None = None  # description of the fit, once the data are known
    workers: WorkerTimes = field(default_factory=WorkerTimes)
    rows: list[dict[str, object]] = field(default_factory=list)  # one for each round
    # One for each event of the workers.
    faults: list[dict[str, object]] = field(default_factory=list)
    # Solver, the reason for its choice, and the place of computation. For columns in several
    # blocks, `layout` says whether they were brought together, and why.
    solver: str = ""
    why: str = ""
    where: str = ""
    layout: str = ""

    def __call__(self, event: Event) -> None:
        if isinstance(event, StageStarted):
            self._begin(event.what)
        elif isinstance(event, FitStarted):
            self.run, self.solver, self.why = event.run, event.run.solver, event.run.why
            self._begin(_ROUNDS)
            self.workers.add(event.survey)
            self.add_faults(event.survey.faults, event.first_round - 1)
        elif isinstance(event, FitEnded):
            self.run, self.ending = event.run, event.reason
        elif isinstance(event, RoundEnded):
            if self.stage != _ROUNDS:  # functions were compiled in this round
                self._begin(_ROUNDS)
            busy_s = self.workers.add(event.result)
            busiest, mean_s = int(busy_s.argmax()), float(busy_s.mean())
            most_s = float(busy_s[busiest])
            self.add_faults(event.result.faults, event.round)
            self.rows.append(
                {
                    "round": event.round,
                    "time_s": time.time(),
                    "objective": event.objective,
                    "held_out": event.held_out,
                    "gap": event.gap,
                    "seconds": event.result.seconds,
                    "busy_s": most_s,
                    "balance": most_s / mean_s if mean_s > 0.0 else 1.0,
                    "busiest": list(event.result.busy_s)[busiest],
                    "bytes": event.result.nbytes,
                    "passes": event.passes,
                    "workers": len(event.result.busy_s),
                    "faults": len(event.result.faults),
                    "order": event.order,
                    "n_iter": event.n_iter,
                    "what": event.what,
                    "kind": "sample" if event.share < 1.0 else _KINDS[event.order],
                }
            )

    def _begin(self, stage: str) -> None:
        self.stages_s, self.stage, self._began_s = self._measure_stages(), stage, time.time()

    def _measure_stages(self) -> dict[str, float]:
        """Return the seconds of each stage so far."""
        if not self.stage:
            return {}
        seconds = (self.ended_s or time.time()) - self._began_s
        return self.stages_s | {self.stage: self.stages_s.get(self.stage, 0.0) + seconds}

    def end(self, reason: str = "") -> None:
        """Note the end of the fit, and an error as its reason."""
        self.ending = reason or self.ending or DONE
        self.ended_s = time.time()

    def describe(self, first: int = 0) -> dict[str, Any]:
        """Describe the fit as plain data, with the rounds from a first one on.

        `page.html` draws it.
        """
        rows = self.rows[first:]
        return {
            "id": self.run_id,
            "estimator": self.estimator,
            "started_s": self.started_s,
            "ended_s": self.ended_s,
            "reason": self.ending,
            "stage": self.stage,
            "stages_s": self._measure_stages(),
            "where": self.where,
            "is_on_cluster": self.where.startswith("on a cluster"),
            "solver": self.solver,
            "why": self.why,
            # Known once the data are.
            **{name: plain_json(getattr(self.run, name, 0)) for name in _SHOWN_SIZES},
            "rounds": {name: plain_json([row[name] for row in rows]) for name in _SHOWN_COLUMNS},
            "workers": self.workers.describe(),
            "faults": [
                {name: fault[name] for name in _SHOWN_FAULTS}
                | {"time_s": cast(pd.Timestamp, fault["when"]).timestamp()}
                for fault in list(self.faults)
            ],
        }

    def add_faults(self, faults: tuple[FaultEvent, ...], number: int) -> None:
        """Add events of a round."""
        for fault in faults:
            when = pd.Timestamp(fault.time_s, unit="s", tz="UTC")
            self.faults.append({"when": when, "round": number, **fault.as_message()})

    def frame(self) -> pd.DataFrame:
        """Return a row for each round.

        Returns
        -------
        DataFrame
            Columns are `round`; `objective` at the evaluated point, in the last row at the result;
            `held_out`, the objective on held-out rows, only if there are some;
            `gap`, the upper bound of the relative gap; `seconds` of wall time; `busy_s`, the
            computing time of the busiest worker; `balance`, that time over the mean of all workers;
            `busiest`, that worker's address;
            `bytes` that were sent between processes; `passes` over the full data so far;
            `workers`; `faults`, the number of rows in `faults_frame` for this round; `order`, 2 if
            the Hessian was computed; `n_iter`, the number of accepted steps so far; `what` was
            computed, in words. ``attrs`` has `solver`, `why`, `where` and `layout`, see `History`.
        """
        # A third of the time that `astype` would take, which shows in small fits.
        columns = {
            name: pd.Series([row[name] for row in self.rows], dtype=dtype)
            for name, dtype in HISTORY_COLUMNS.items()
        }
        frame = pd.DataFrame(columns)
        held_out = np.array([row["held_out"] for row in self.rows], np.float64)
        if np.isfinite(held_out).any():
            frame.insert(2, "held_out", held_out)
        frame.attrs |= {"solver": self.solver, "why": self.why, "where": self.where}
        if self.layout:
            frame.attrs["layout"] = self.layout
        return frame

    def faults_frame(self) -> pd.DataFrame:
        """Return a row for each event of the workers; round -1 is before the first round."""
        return pd.DataFrame(self.faults, columns=list(FAULT_COLUMNS))


@dataclass(frozen=True, slots=True)
class Finding:
    """One cause of trouble."""

    cause: str  # a few words, such as "uneven load"
    evidence: str
    advice: str
    lost_s: float  # time that it cost, in seconds; infinite if it may have changed the result

    def __str__(self) -> str:
        return f"{self.cause}: {self.evidence}. {self.advice}."


class Diagnosis(tuple[Finding, ...]):
    """Findings, the most important one first. Prints as sentences; empty if all went well."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "\n".join(map(str, self)) or "Nothing slowed or disturbed this fit."


_ADVICE = {
    "wrong gradients": DISAGREE_ADVICE[0].upper() + DISAGREE_ADVICE[1:],
    "steps that are too long": "Scale the columns to similar sizes; with stochastic gradients, "
    "choose a smaller eta0 or learning_rate='optimal'; out of step, "
    "Runtime(consistency='bounded', staleness=1)",
    "late changes": "Retire this worker, or have the others wait for it: "
    "Runtime(consistency='bounded', staleness=4)",
    "lost workers": "Look into the logs of these workers: they were killed, had too little memory, "
    "or their machines were taken away",
    "busy workers": "Look for jobs of others on these workers and machines, and fit when they are "
    "done or on workers of your own",
    "uneven load": "Cut the data into more blocks, which can be moved to other workers",
    "messages": "Use fewer workers, larger blocks or Runtime(client='local')",
}
# Other ways to train, which help the estimators that have them.
_OTHER_PLANS: dict[str, tuple[str, dict[str, Any]]] = {
    "uneven load": ("do not wait for the slowest", {"consistency": "async"}),
    "messages": ("send smaller ones", {"consistency": "async", "compression": "int8"}),
}


def diagnose(
    history: pd.DataFrame, faults: pd.DataFrame, has_plan: Callable[[TrainingPlan], bool]
) -> Diagnosis:
    """Find what cost a fit its result or much of its time, by an estimator's history and faults.

    ``has_plan`` says whether the estimator can be trained in some way, which is advised only then.
    """
    least_s = max(_LEAST_S, _LEAST_SHARE * float(history["seconds"].sum()))
    found = [*_find_events(history, faults), *_find_delays(history, faults)]
    findings = [
        Finding(cause, evidence, _advise(cause, has_plan), float(lost_s))
        for cause, evidence, lost_s in found
        if lost_s >= least_s
    ]
    # The sort is stable: causes that change results are in the order of the search.
    return Diagnosis(sorted(findings, key=lambda finding: -finding.lost_s))


def _advise(cause: str, has_plan: Callable[[TrainingPlan], bool]) -> str:
    advice = _ADVICE[cause]
    if cause in _OTHER_PLANS:
        remedy, settings = _OTHER_PLANS[cause]
        if has_plan(TrainingPlan(**settings)):
            named = ", ".join(f"{name}={value!r}" for name, value in settings.items())
            advice += f", or {remedy}: Runtime({named})"
    return advice


def _find_events(history: pd.DataFrame, faults: pd.DataFrame) -> Iterator[tuple[str, str, float]]:
    """Yield the cause, evidence and lost time of each kind of trouble in the events."""
    kinds, costly = faults["kind"], faults[faults["cost_s"] > 0.0].sort_values("cost_s")
    if not (events := faults[kinds == DISAGREE]).empty:
        evidence = f"those of {_list_workers(events)} disagree with the others: "
        yield "wrong gradients", evidence + events["evidence"].iloc[0], math.inf
    if not (events := faults[kinds == TOO_FAR]).empty:
        # A fit with a certified gap has only lost time.
        is_certified = history["gap"].notna().iloc[-1]
        lost_s = events["cost_s"].sum() if is_certified else math.inf
        yield "steps that are too long", events["evidence"].iloc[-1], lost_s
    if not (events := faults[kinds == TOO_LATE]).empty:
        worst = events.sort_values("cost_s").iloc[-1]
        evidence = f"{worst['worker']} is much slower than the others, and {worst['evidence']}"
        yield "late changes", evidence, worst["cost_s"]
    is_lost = costly["worker"].isin(faults["worker"][kinds.isin(LOSSES)])
    lost, late = costly[is_lost], costly[~is_lost & costly["kind"].isin(_LATE)]
    lost_s, late_s = lost["cost_s"].sum(), late["cost_s"].sum()
    evidence = f"repeating the work of {_list_workers(lost)} took {lost_s:.1f} s; see faults_"
    yield "lost workers", evidence, lost_s
    if not late.empty:
        evidence = (
            f"workers were late with their tasks, which took {late_s:.1f} s: "
            f"{late['evidence'].iloc[-1]}; see faults_"
        )
        yield "busy workers", evidence, late_s


def _list_workers(events: pd.DataFrame) -> str:
    return ", ".join(sorted(set(events["worker"])))


def _find_delays(history: pd.DataFrame, faults: pd.DataFrame) -> Iterator[tuple[str, str, float]]:
    """Yield the cause, evidence and lost time of each kind of delay in the rounds."""
    if history.empty:  # a fit of one pass
        return
    # Others waited while the busiest worker was not done.
    waits_s = history["busy_s"] * (1.0 - 1.0 / history["balance"])
    worst = history.iloc[int(waits_s.to_numpy().argmax())]
    yield (
        "uneven load",
        f"others waited {waits_s.sum():.1f} s for {worst['busiest']}, which computed "
        f"{worst['balance']:.1f} times as long as the mean",
        waits_s.sum(),
    )
    total_s, megabytes = history["seconds"].sum(), history["bytes"].sum() / 1e6
    lost_s = (history["seconds"] - history["busy_s"]).clip(lower=0.0).sum()
    lost_s -= faults["cost_s"].sum()
    if megabytes > 0.0 and lost_s >= 0.5 * total_s:
        yield (
            "messages",
            f"{lost_s:.1f} of {total_s:.1f} s passed without computing, while workers exchanged "
            f"{megabytes:.3g} MB in {len(history)} rounds",
            lost_s,
        )
