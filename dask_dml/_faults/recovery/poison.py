"""Decides whether a block of a round, or a task of a graph, kills its workers or merely was there.

Counting deaths is not enough, because a wave of preemptions also kills one worker after another,
whatever they run. But a wave goes on while the work is held back. So work on which two workers have
died is *isolated*, and runs only in *trials*, apart from other such work. A death is *conclusive*
if the cluster had been calm for `CALM_S` seconds when the trial began, and every worker that has
died since had that work.

Work is *poison* once `FaultPolicy.poison_deaths` workers have died on it in succession, one of them
conclusively. Work that has been computed before is probably innocent, so it takes two more deaths,
and two conclusive ones.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from itertools import pairwise

# A suspect is tried again only after no worker has died for this many seconds. Deaths that are
# closer together may have another, common cause.
REST_S = 2.0
# A wave of preemptions is taken to be over once no worker has died or joined for this many seconds.
CALM_S = 7.0
# A large cluster may never be calm, so suspects are held back no longer than this.
MAX_HOLD_S = 30.0
# Deaths within this many seconds count as one, because Dask may have moved a task to a worker that
# was already dead.
_SIMULTANEOUS_S = 0.25
_DEATHS_TO_ISOLATE = 2


@dataclass(frozen=True, slots=True)
class Death:
    """The death of a worker, with the blocks or tasks that it may have been working on."""

    worker: str
    time_s: float
    keys: frozenset[Hashable]


@dataclass(slots=True)
class _Trials:
    """What the trials of one suspect have shown."""

    # When the latest trial started, or None if the cluster was not calm at that time.
    calm_start_s: float | None = None
    has_killed: bool = False  # whether a worker died while it ran only that trial
    n_conclusive_deaths: int = 0
    is_in_doubt: bool = False  # whether another suspect may have caused a death in a trial


class PoisonJudge:
    """A state machine without I/O; see the module docstring. Times are on a monotonic clock."""

    def __init__(self, poison_deaths: int, is_computed_before: bool = False) -> None:
        self.poison_deaths = poison_deaths
        self.deaths: dict[str, Death] = {}  # by worker, in order of time
        self._extra_deaths = 2 if is_computed_before else 0
        self._conclusive_deaths_for_verdict = 2 if is_computed_before else 1
        self._deaths_by_key: dict[Hashable, dict[str, float]] = {}  # each victim's time of death
        self._trials: dict[Hashable, _Trials] = {}
        self._joined_s: dict[str, float] = {}
        self._last_death_s = -math.inf
        # Joins disturb the calm too, because we cannot see the deaths of workers that are starting.
        self._calm_since_s = -math.inf
        self._held_since_s = -math.inf
        # Whether some suspect is close to a verdict. All then wait for a calm cluster, since a
        # death proves nothing while other workers are dying too.
        self._needs_calm = False

    def record_workers(self, workers: Collection[str], now_s: float) -> None:
        """Record the current workers. Call this before each series of decisions."""
        for worker in workers:
            if worker not in self._joined_s:
                self._joined_s[worker] = now_s
                self._calm_since_s = now_s
        if not workers:
            self._held_since_s = now_s
        self._needs_calm = any(
            self._count_missing_deaths(key) <= self._conclusive_deaths_for_verdict
            for key in self._trials
        )

    def record_death(self, worker: str, keys: Collection[Hashable], now_s: float) -> None:
        """Record a death. If it was reported before, merge the keys and keep the later time."""
        reported = self.deaths.pop(worker, None)
        all_keys = frozenset(keys) if reported is None else reported.keys.union(keys)
        self.deaths[worker] = Death(worker, now_s, all_keys)
        for key in keys:
            self._deaths_by_key.setdefault(key, {})[worker] = now_s
        self._last_death_s = now_s
        self._calm_since_s = now_s

    def blame_trial(self, key: Hashable, *, was_alone: bool) -> None:
        """Record that a worker has died in a trial of ``key``."""
        if was_alone:
            self._trials[key].has_killed = True
        else:
            self._trials[key].is_in_doubt = True

    def is_suspect(self, key: Hashable) -> bool:
        """Whether so many workers have died on some work that it should be isolated."""
        # A verdict needs a death in a trial, so isolation precedes the last death that is allowed.
        n_needed = min(_DEATHS_TO_ISOLATE, max(self.poison_deaths - 1, 1))
        return len(self.list_victims(key)) >= n_needed

    def hold(self, key: Hashable, now_s: float) -> None:
        """Isolate some work, or hold it back again after a failed trial."""
        self._trials.setdefault(key, _Trials())
        self._held_since_s = now_s

    def forget(self, key: Hashable) -> None:
        """Clear work that has finished, or that is no longer needed."""
        self._deaths_by_key.pop(key, None)
        self._trials.pop(key, None)

    def is_resting(self, now_s: float) -> bool:
        """Whether trials and verdicts must wait, since more deaths may follow the last one."""
        return now_s < min(self._last_death_s + REST_S, self._held_since_s + MAX_HOLD_S)

    def convict(self, key: Hashable) -> bool:
        """Weigh the last trial of held work, and return whether the work is poison."""
        trials = self._trials[key]
        if trials.has_killed and (start_s := trials.calm_start_s) is not None:
            if all(key in death.keys for death in self.deaths.values() if death.time_s >= start_s):
                trials.n_conclusive_deaths += 1
            else:
                trials.is_in_doubt = True
        trials.has_killed = False
        trials.calm_start_s = None
        is_conclusive = trials.n_conclusive_deaths >= self._conclusive_deaths_for_verdict
        return is_conclusive and self._count_missing_deaths(key) <= 0

    def start_trial(self, key: Hashable, on_trial: Collection[Hashable], now_s: float) -> bool:
        """Begin a trial beside those that are running, or return False if it has to wait."""
        is_calm = now_s >= self._calm_since_s + CALM_S
        may_hold = now_s < self._held_since_s + MAX_HOLD_S
        if may_hold and self._needs_calm and not is_calm:
            return False
        must_take_turns = any(self._trials[other].is_in_doubt for other in (key, *on_trial))
        if on_trial and must_take_turns:
            return False
        self._trials[key].calm_start_s = now_s if is_calm else None
        return True

    def list_victims(self, key: Hashable) -> list[str]:
        """Return the workers that died while they had some work, in order."""
        return list(self._deaths_by_key.get(key, ()))

    def has_outlived(self, worker: str, death: Death) -> bool:
        """Whether a worker was there at the time of a death, and is still alive."""
        return worker not in self.deaths and self._joined_s[worker] <= death.time_s

    def _count_missing_deaths(self, key: Hashable) -> int:
        """Count the further deaths that a verdict takes. Simultaneous ones count once."""
        times_s = [-math.inf, *sorted(self._deaths_by_key.get(key, {}).values())]
        n_deaths = sum(later - earlier > _SIMULTANEOUS_S for earlier, later in pairwise(times_s))
        return self.poison_deaths + self._extra_deaths - n_deaths
