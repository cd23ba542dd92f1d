"""Warns when this process closes a cluster under a job, be it in a `with` block or at its exit."""

from __future__ import annotations

import logging
from inspect import signature
from typing import Any

from distributed import Status

logger = logging.getLogger(__name__)


def has_closed(cluster: object) -> bool:
    """Whether this process has closed a cluster. ``cluster`` is None if it only has an address."""
    return getattr(cluster, "status", None) == Status.closed


class ClosingWarning:
    """Stands in for the method ``close`` of one cluster, as long as that has jobs.

    Dask has no hook for this, and the scheduler's own warning stays on its machine.
    """

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._close = cluster.close
        self._messages: dict[str, str] = {}  # by the token of the job

    @classmethod
    def of(cls, cluster: Any) -> ClosingWarning:
        """Return the warning of a cluster, which gets one if it has none."""
        if not isinstance(cluster.close, cls):
            cluster.close = cls(cluster)
        warning: ClosingWarning = cluster.close
        return warning

    def add(self, token: str, name: str, output: str | None) -> None:
        """Remember a job that has not ended."""
        remedy = f"To resume it, submit it again with output={output!r}."
        self._messages[token] = (
            f"Closing this cluster ends job {name!r}, which had not finished when it was last "
            f"seen. {remedy if output else 'It has no output, so its work is lost.'} Wait for "
            "job.result(), or keep the cluster running, as shutdown_on_close=False does."
        )

    def discard(self, token: str) -> None:
        """Forget a job that has ended. After the last one, the cluster is as it was."""
        self._messages.pop(token, None)
        if not self._messages and self._cluster.close is self:
            del self._cluster.close

    def __call__(self, *arguments: object, **options: object) -> Any:
        # dask-gateway's clusters can be closed without being stopped.
        stops: object = True
        if "shutdown" in signature(self._close).parameters:
            stops = signature(self._close).bind(*arguments, **options).arguments.get("shutdown")
        if stops is None:
            stops = self._cluster.shutdown_on_close
        for token, message in dict(self._messages).items():
            if stops:
                logger.warning("%s", message)
            self.discard(token)
        return self._close(*arguments, **options)
