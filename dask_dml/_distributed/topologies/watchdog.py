"""Ends an asynchronous fit whose peers are alive but make no progress.

Every request of a peer has a timeout, but the peer then tries again, because it cannot tell whether
the others are stuck or merely slow. The driver hears from all of them, so it sets the deadline.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from dask_dml._transport.progress import TrainingStatus
from dask_dml.errors import FitError

logger = logging.getLogger(__name__)

_WARN_AFTER_S = 30.0
_MIN_LIMIT_S = 600.0


class Watchdog:
    """Logs what a stalled fit is waiting for, and raises a `FitError` if that takes too long."""

    def __init__(
        self,
        run_id: str,
        n_blocks: int,
        wait_for_workers_s: float,
        is_any_task_running: Callable[[], bool],
    ) -> None:
        self._run_id = run_id
        self._n_blocks = n_blocks
        self._limit_s = max(wait_for_workers_s, _MIN_LIMIT_S)
        self._is_any_task_running = is_any_task_running
        self._steps = 0.0
        self._stalled_since_s: float | None = None
        self._has_warned = False

    def check(self, status: TrainingStatus | None, now_s: float) -> None:
        """Examine the latest status, which is None if the rendezvous did not reply."""
        stall_cause = self._explain_stall(status)  # "" if the fit is making progress
        if status is not None:
            self._steps = status.steps
        if not stall_cause or self._is_peer_on_its_way(status, now_s):
            self._stalled_since_s = None
            self._has_warned = False
            return
        if self._stalled_since_s is None:
            self._stalled_since_s = now_s
        self._report_stall(stall_cause, stalled_s=now_s - self._stalled_since_s)

    def _report_stall(self, stall_cause: str, stalled_s: float) -> None:
        """Warn once of a long stall, and raise a `FitError` if it exceeds the limit."""
        message = f"run {self._run_id} has made no progress for {stalled_s:.0f} s: {stall_cause}"
        if stalled_s > self._limit_s:
            advice = (
                f"To wait longer, set FaultPolicy(wait_for_workers_s=...) above {stalled_s:.0f}"
            )
            raise FitError(f"{message}. {advice}", self._run_id)
        if stalled_s > _WARN_AFTER_S and not self._has_warned:
            self._has_warned = True
            logger.warning("%s. It waits for at most %g s", message, self._limit_s)

    def _is_peer_on_its_way(self, status: TrainingStatus | None, now_s: float) -> bool:
        """Whether a late peer may be waiting for an ordinary task, such as the read of a block.

        This is only looked into once the stall has lasted long enough for a warning.
        """
        is_peer_missing = status is not None and status.n_blocks != self._n_blocks
        if not is_peer_missing or self._stalled_since_s is None:
            return False
        is_late = now_s - self._stalled_since_s > _WARN_AFTER_S
        return is_late and self._is_any_task_running()

    def _explain_stall(self, status: TrainingStatus | None) -> str:
        """Return what the fit is waiting for and what helps, or "" if it is making progress."""
        if status is None:
            return "the scheduler does not reply. Check its load and its logs"
        n_joined_blocks = status.n_blocks
        if status.sweeps:  # Some have ended since the last check.
            return ""
        # Until a peer has joined, there are only ordinary tasks, which the executor supervises.
        if n_joined_blocks == 0:
            return ""
        if n_joined_blocks < self._n_blocks:
            return (
                f"the tasks for {self._n_blocks - n_joined_blocks} of {self._n_blocks} blocks have "
                "not started to train, and all must run at the same time. Free the workers' "
                "threads and resources, or train synchronously"
            )
        has_stepped_since_last_check = status.steps != self._steps
        if status.is_computing or has_stepped_since_last_check:
            return ""
        return (
            "all workers are waiting for each other's messages. Check the network between them, or "
            "train synchronously"
        )
