"""Finds out from a fit's history what slowed or disturbed it, and suggests remedies."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import pandas as pd
from dask.utils import format_bytes

from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._faults.fault_events import (
    FAULTY,
    LOSSES,
    NOT_DETERMINISTIC,
    TOO_FAR,
    TOO_LATE,
)
from dask_dml._utils.objects import shorten_list

# `diagnose` reports a delay only if it lasts at least `_MIN_LOST_S` seconds and takes at least
# `_MIN_LOST_FRACTION` of the fit's time.
_MIN_LOST_S = 1.0
_MIN_LOST_FRACTION = 0.2
# These events indicate that a worker was slow rather than lost.
_LATE = ("worker-suspected", "work-duplicated")


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that `diagnose` detected, with its evidence and a suggested fix."""

    cause: str  # a few words, such as "uneven load"
    evidence: str
    advice: str
    lost_s: float  # seconds lost; infinite if the result may have changed, and NaN if unknown

    def __str__(self) -> str:
        return f"{self.cause}: {self.evidence}. {self.advice}."


class _Symptom(NamedTuple):
    """A `Finding` without its advice. It may be too small to be reported."""

    cause: str
    evidence: str
    lost_s: float


class Diagnosis(tuple[Finding, ...]):
    """A tuple of findings, most important first, that prints as sentences."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "\n".join(map(str, self)) or "Nothing slowed or disturbed this fit."


LONG_STEPS = "steps that are too long"
_LOST_WORKERS = "lost workers"  # They are reported even if they have cost no time.
_ADVICE = {
    "faulty worker": "The fit has redone its work without it, but later calls will use it again: "
    "retire it, and check its memory, its libraries and its copy of the data. Then fit any "
    "transformers again, since they are not audited",
    "random answers": "Audits were stopped, and another fit may give another model: seed all "
    "random numbers, or persist the data",
    LONG_STEPS: "Scale the features to similar ranges; with SGD, "
    "choose a smaller eta0 or learning_rate='optimal'; in an asynchronous fit, use "
    "Runtime(consistency='bounded', staleness=1)",
    "late changes": "Retire this worker, or make the others wait for it: "
    "Runtime(consistency='bounded', staleness=4)",
    _LOST_WORKERS: "Check the logs of these workers: they were killed, ran out of memory, "
    "or their machines were preempted",
    "busy workers": "Check for other jobs on these workers and machines, and fit when they are "
    "done or on dedicated workers",
    "uneven load": "Split the data into more blocks, which can be moved to other workers",
    "slow link": "Let a worker drive the fit, with Runtime(driver='auto'), or start the client on "
    "a machine next to the workers",
    "messages": "Use fewer workers, larger blocks or Runtime(client='local')",
}
# For some causes of delay, a description of an alternative fix and its `Runtime` settings. The fix
# is only suggested if the estimator supports these settings.
_OTHER_PLANS: dict[str, tuple[str, dict[str, Any]]] = {
    "uneven load": ("do not wait for the slowest", {"consistency": "async"}),
    "messages": ("send smaller ones", {"consistency": "async", "compression": "int8"}),
}


def diagnose(
    history: pd.DataFrame, faults: pd.DataFrame, has_plan: Callable[[TrainingPlan], bool]
) -> Diagnosis:
    """Detect problems that affected the result of a fit or cost it significant time.

    ``has_plan`` tells whether the estimator supports a `TrainingPlan`, such as asynchronous
    training. It is used to avoid recommending settings that the estimator would reject.
    """
    min_s = max(_MIN_LOST_S, _MIN_LOST_FRACTION * float(history["seconds"].sum()))
    symptoms = [
        *_detect_failed_audits(faults),
        *_detect_bad_updates(history, faults),
        *_detect_repeated_work(faults),
        *_detect_uneven_load(history),
        *_detect_slow_messages(history, faults),
    ]
    findings = [
        Finding(cause, evidence, _advise(cause, has_plan), float(lost_s))
        for cause, evidence, lost_s in symptoms
        if lost_s >= min_s or cause == _LOST_WORKERS
    ]
    # The sort is stable, so findings with an infinite `lost_s` keep the order of their detection.
    findings.sort(key=lambda finding: -finding.lost_s)
    if evictions := history.attrs.get("beyond_memory"):
        advice = "The model is the same, but more memory or more workers would make the fit faster"
        findings.append(Finding("too little memory", evictions, advice, lost_s=math.nan))
    return Diagnosis(findings)


def _advise(cause: str, has_plan: Callable[[TrainingPlan], bool]) -> str:
    """Return the advice for a cause, and suggest `Runtime` settings that would also help.

    Settings are suggested only if ``has_plan`` says that the estimator supports them.
    """
    advice = _ADVICE[cause]
    if cause in _OTHER_PLANS:
        remedy, settings = _OTHER_PLANS[cause]
        if has_plan(TrainingPlan(**settings)):
            arguments = ", ".join(f"{name}={value!r}" for name, value in settings.items())
            advice += f", or {remedy}: Runtime({arguments})"
    return advice


def _detect_failed_audits(faults: pd.DataFrame) -> Iterator[_Symptom]:
    faulty = faults[faults["kind"] == FAULTY]
    for worker, evidence in zip(faulty["worker"], faulty["evidence"], strict=True):
        yield _Symptom("faulty worker", f"{worker} miscalculates: {evidence}", math.inf)

    irreproducible = faults[faults["kind"] == NOT_DETERMINISTIC]
    if not irreproducible.empty:
        yield _Symptom("random answers", irreproducible["evidence"].iloc[0], math.inf)


def _detect_bad_updates(history: pd.DataFrame, faults: pd.DataFrame) -> Iterator[_Symptom]:
    """Yield a symptom if steps were too long, and one if updates came too late to be used."""
    too_far = faults[faults["kind"] == TOO_FAR]
    if not too_far.empty:
        # Steps that were too large may have spoiled the result. But if the last round has a bound
        # on the optimality gap, the result can be trusted and the fit has only lost time.
        is_certified = history["gap"].notna().iloc[-1]
        lost_s = too_far["cost_s"].sum() if is_certified else math.inf
        yield _Symptom(LONG_STEPS, too_far["evidence"].iloc[-1], lost_s)

    too_late = faults[faults["kind"] == TOO_LATE]
    if not too_late.empty:
        worst = too_late.sort_values("cost_s").iloc[-1]
        evidence = f"{worst['worker']} is much slower than the others, and {worst['evidence']}"
        yield _Symptom("late changes", evidence, worst["cost_s"])


def _detect_repeated_work(faults: pd.DataFrame) -> Iterator[_Symptom]:
    """Split the cost of faults between workers that were lost, and those that were only late."""
    costly = faults[faults["cost_s"] > 0.0].sort_values("cost_s")
    departures = faults[faults["kind"].isin([*LOSSES, "worker-out-of-memory", "driver-lost"])]
    is_of_lost_worker = costly["worker"].isin(departures["worker"])

    if not departures.empty:
        repeated_s = costly["cost_s"][is_of_lost_worker].sum()
        addresses = shorten_list(sorted(set(departures["worker"])))
        # Only rounds measure what a loss costs.
        cost = f"took {repeated_s:.1f} s" if repeated_s else "was not timed"
        evidence = f"repeating the work of {addresses} {cost}; see faults_"
        yield _Symptom(_LOST_WORKERS, evidence, repeated_s)

    of_late_workers = costly[~is_of_lost_worker & costly["kind"].isin(_LATE)]
    if not of_late_workers.empty:
        late_s = of_late_workers["cost_s"].sum()
        costliest_evidence = of_late_workers["evidence"].iloc[-1]
        evidence = (
            f"workers were late with their tasks, which took {late_s:.1f} s: "
            f"{costliest_evidence}; see faults_"
        )
        yield _Symptom("busy workers", evidence, late_s)


def _detect_uneven_load(history: pd.DataFrame) -> Iterator[_Symptom]:
    if history.empty:  # single-pass fits have no rounds
        return
    # The mean waiting time in a round is the longest compute time minus the mean compute time.
    # `busy_s` is the longest, and `balance` is the longest divided by the mean.
    waits_s = history["busy_s"] * (1.0 - 1.0 / history["balance"])
    worst = history.iloc[int(waits_s.to_numpy().argmax())]
    yield _Symptom(
        "uneven load",
        f"others waited {waits_s.sum():.1f} s for {worst['busiest']}, which computed "
        f"{worst['balance']:.1f} times as long as the mean",
        waits_s.sum(),
    )


def _detect_slow_messages(history: pd.DataFrame, faults: pd.DataFrame) -> Iterator[_Symptom]:
    if history.empty:
        return
    total_s = history["seconds"].sum()
    sent_bytes = history["bytes"].sum()
    # Time in which not even the busiest worker computed went into messages, or into faults.
    idle_s = (history["seconds"] - history["busy_s"]).clip(lower=0.0).sum()
    lost_s = idle_s - faults["cost_s"].sum()
    if link := history.attrs.get("slow_link"):
        evidence = f"{link}; {lost_s:.1f} of {total_s:.1f} s passed in waiting"
        yield _Symptom("slow link", evidence, lost_s)
    elif sent_bytes > 0 and lost_s >= 0.5 * total_s:
        yield _Symptom(
            "messages",
            f"{lost_s:.1f} of {total_s:.1f} s passed without computing, while workers exchanged "
            f"{format_bytes(sent_bytes)} in {len(history)} rounds",
            lost_s,
        )
