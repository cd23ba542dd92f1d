"""Decides whether a task of a plain Dask graph kills its workers, or merely was there.

Dask fails every task that was assigned to four workers when they died. That blames tasks for a wave
of preemptions, and it may name the task that was queued behind the real culprit.

Here a task that has seen several deaths is *held*, and runs only in *trials*, on a worker that has
no other such task. Once a trial has ended in a death, the next waits until no worker has died for
`CALM_S` seconds. A task is poison if it kills then too. The rounds of a fit have their own rule, in
`retries`, since they can split their tasks.

`Quarantine` is a state machine without I/O. Times are in seconds on a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from dask.typing import Key

from dask_dml._distributed.retries import CALM_S
from dask_dml._supervision.policy import FaultPolicy

# If every task kills, the cluster is not calm until all of them are held. So after this many deaths
# in one wave, trials no longer wait for its end.
_LONG_WAVE = 10
# What a death in a trial adds to the evidence against a task. At 1, the task is poison.
_EVIDENCE = 0.5
_EVIDENCE_IN_WAVE = 0.25


@dataclass(slots=True)
class _TaskDeaths:
    workers: list[str] = field(default_factory=list)  # those that died while they had the task
    evidence: float = 0.0


class Quarantine:
    """Counts the deaths that each unfinished task has seen; see the module docstring."""

    def __init__(self, policy: FaultPolicy) -> None:
        self.policy = policy
        self._records: dict[Key, _TaskDeaths] = {}
        # The worker and time of each death since the cluster was last calm.
        self._wave: list[tuple[str, float]] = []
        self._last_without_workers_s = -math.inf

    @property
    def suspects(self) -> list[Key]:
        """The tasks that may run only in a trial."""
        min_deaths = max(self.policy.poison_deaths - 1, 1)
        return [key for key, record in self._records.items() if len(record.workers) >= min_deaths]

    def record_death(self, worker: str, keys: Collection[Key], now_s: float) -> None:
        """Record that a worker died while the tasks ``keys`` were assigned to it.

        The death counts for all of them, but is evidence only against a sole suspect among them.
        """
        # A wave is a series of deaths with no calm period between them.
        if self._is_calm(now_s, explained=()):
            self._wave.clear()
        self._wave.append((worker, now_s))
        on_trial = [key for key in self.suspects if key in keys]  # Suspects run only in trials.
        if len(on_trial) == 1:
            # In a long wave, the worker might have died anyway, so the death is weaker evidence.
            is_long_wave = len(self._wave) > _LONG_WAVE
            self._records[on_trial[0]].evidence += _EVIDENCE_IN_WAVE if is_long_wave else _EVIDENCE
        for key in keys:
            self._records.setdefault(key, _TaskDeaths()).workers.append(worker)

    def record_outage(self, now_s: float) -> None:
        """Record that there are no workers. Such a time without deaths does not count as calm."""
        self._last_without_workers_s = now_s

    def forget(self, key: Key) -> None:
        """Clear a task that has finished, or that is no longer needed."""
        self._records.pop(key, None)

    def is_time_for_trials(self, now_s: float, out_of_memory: Collection[str]) -> bool:
        """Whether held tasks may be tried now.

        ``out_of_memory`` holds the workers that died at their memory limit, so were not preempted.
        """
        has_trial_killed = any(record.evidence > 0.0 for record in self._records.values())
        if not has_trial_killed:
            return True
        if len(self._wave) > _LONG_WAVE:
            return True  # We do not wait for its end, since the tasks may be causing it.
        # The death in the trial may have been one of several preemptions, so we wait for calm.
        return self._is_calm(now_s, explained=out_of_memory)

    def _is_calm(self, now_s: float, explained: Collection[str]) -> bool:
        """Whether no worker has died lately, except those whose deaths are ``explained``.

        An outage after a death restarts the wait, since there was no worker that could die.
        """
        death_times_s = [at_s for worker, at_s in self._wave if worker not in explained]
        if not death_times_s:
            return True
        calm_since_s = max(*death_times_s, self._last_without_workers_s)
        return now_s - calm_since_s >= CALM_S

    def order_trials(self, keys: Collection[Key]) -> list[Key]:
        """Put the most suspect tasks first, so that a verdict costs few workers."""
        return sorted(keys, key=lambda key: len(self._records[key].workers), reverse=True)

    def is_poison(self, key: Key) -> bool:
        """Whether a suspect has proved to kill its workers."""
        record = self._records[key]
        # Suspects that are restricted to the same worker may never get a trial of their own.
        is_out_of_retries = len(record.workers) > self.policy.poison_deaths + self.policy.retries
        return record.evidence >= 1.0 or is_out_of_retries

    def list_victims(self, key: Key) -> list[str]:
        """Return the workers that died while they had a task, in order."""
        return self._records[key].workers
