"""Holds back the tasks of plain Dask graphs that may be killing workers, for `PoisonJudge`.

Dask fails every task that was assigned to four workers when they died. That blames tasks for a wave
of preemptions, and it may name the task that was queued behind the real culprit.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from dask.typing import Key

from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.poison import CALM_S, PoisonJudge


class Quarantine:
    """The graphs' counterpart of `RoundRecovery`, which performs no I/O either."""

    def __init__(self, policy: FaultPolicy) -> None:
        self.judge = PoisonJudge(policy.poison_deaths)
        self.suspects: set[Key] = set()  # the tasks that may run only in a trial
        self._policy = policy
        self._n_deaths_in_wave = 0
        self._last_death_s = -math.inf

    def adapt(self, policy: FaultPolicy) -> None:
        """Apply another policy from now on."""
        self._policy = policy
        self.judge.poison_deaths = policy.poison_deaths

    def record_death(self, worker: str, keys: Collection[Key], now_s: float) -> None:
        """Record that a worker died while the tasks ``keys`` were assigned to it."""
        if now_s >= self._last_death_s + CALM_S:
            self._n_deaths_in_wave = 0
        self._n_deaths_in_wave += 1
        self._last_death_s = now_s
        self.judge.record_death(worker, keys, now_s)
        on_trial = self.suspects.intersection(keys)
        for key in on_trial:
            self.judge.blame_trial(key, was_alone=len(on_trial) == 1)
        for key in filter(self.judge.is_suspect, keys):
            self.suspects.add(key)
            self.judge.hold(key, now_s)

    def forget(self, key: Key) -> None:
        """Clear a task that has finished, or that is no longer needed."""
        self.suspects.discard(key)
        self.judge.forget(key)

    def order_trials(self, keys: Collection[Key]) -> list[Key]:
        """Put the most suspect tasks first, so that a verdict costs few workers."""
        return sorted(keys, key=lambda key: len(self.judge.list_victims(key)), reverse=True)

    def start_trial(self, key: Key, on_trial: Collection[Key], now_s: float) -> bool:
        """Begin a trial of a held task, or return False if it has to wait."""
        if self._is_wave_endless(now_s):
            return True
        return not self.judge.is_resting(now_s) and self.judge.start_trial(key, on_trial, now_s)

    def should_fail(self, key: Key, now_s: float) -> bool:
        """Whether a held task is poison, or out of retries."""
        policy = self._policy
        max_deaths = policy.poison_deaths + policy.retries
        if self._is_wave_endless(now_s):
            max_deaths = 2 * policy.poison_deaths
        if len(self.judge.list_victims(key)) >= max_deaths:
            return True
        return not self.judge.is_resting(now_s) and self.judge.convict(key)

    def _is_wave_endless(self, now_s: float) -> bool:
        """Whether to stop waiting for calm, which never comes if each of many tasks kills."""
        is_ongoing = now_s < self._last_death_s + CALM_S
        return is_ongoing and self._n_deaths_in_wave > self._policy.retries
