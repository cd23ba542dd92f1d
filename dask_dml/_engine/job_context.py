"""What a fit can ask of the job that it is a part of; see `dask_dml._call.jobs`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Protocol, Self

from dask_dml._engine.checkpoint import ReplicaStore
from dask_dml._engine.loop import Event
from dask_dml._utils.context import set_within


class JobDriver(Protocol):
    """The driver of a job, which runs on a worker."""

    address: str  # of that worker
    token: str  # identifies the job

    @property
    def replicas(self) -> ReplicaStore:
        """The records from which the job's next driver resumes."""

    def forward(self, receiver: int | str, event: Event) -> None:
        """Send an event to the client's callback with this index, or its bar with this name."""

    def record_progress(self, event: Event | None = None) -> None:
        """Note a step of the job. Raises KeyboardInterrupt if the job should stop."""


_driver: ContextVar[JobDriver | None] = ContextVar("driver", default=None)


def current_driver() -> JobDriver | None:
    """Return the driver on whose behalf this code runs, or None if it is not part of a job."""
    return _driver.get()


def driven_by(driver: JobDriver) -> AbstractContextManager[None]:
    """Make the code in this context a part of a job."""
    return set_within(_driver, driver)


@dataclass(frozen=True, eq=False)
class EventForwarder:
    """A callback that sends the events of a fit to a callback or progress bar in the client."""

    driver: JobDriver
    receiver: int | str

    def __call__(self, event: Event) -> None:
        self.driver.forward(self.receiver, event)

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        return self  # `sklearn.clone` copies the callbacks of an estimator

    def __reduce__(self) -> tuple[object, ...]:
        return partial, (ignore_event,)  # This unpickles as a no-op: tasks cannot reach the driver.


def ignore_event(event: Event) -> None:
    """Do nothing. This replaces a callback in a process that cannot reach the real one."""
