"""Fault events, such as the loss or recovery of a worker during a fit.

The scheduler plugin and the driver publish them on the Dask topic `TOPIC`. Estimators expose them
as ``faults_``, and `dask dml faults` prints them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Self

logger = logging.getLogger(__name__)

TOPIC = "dml-faults"
# The Dask event topic on which fits receive fault events. Fits cannot use the public `TOPIC`,
# because a client can have only one handler per topic and the user may want to set their own.
FEED = "dml-faults-feed"
# During an asynchronous fit, workers report their progress on this topic, as the number of times
# that they have processed each of their blocks.
STEPS_TOPIC = "dml-steps"

FAULTY = "worker-faulty"
NOT_DETERMINISTIC = "not-deterministic"
NOT_FINITE = "answers-not-finite"
TOO_FAR = "steps-too-far"
TOO_LATE = "changes-too-late"
PARAMETERS_LOST = "parameters-lost"
MACHINE_LOST = "machine-lost"
REPLACEMENT_FAILED = "replacement-failed"

# Maps each kind of event to its description.
KINDS = {
    "worker-joined": "a worker joined the cluster",
    "worker-lost": "a worker left without notice",
    "worker-out-of-memory": "a worker died at its memory limit",
    "worker-left": "a worker was retired or closed on request",
    "worker-suspected": "a worker is unresponsive: it gets no new work, and others rerun its tasks",
    "worker-recovered": "a suspected worker is responding again",
    "worker-evicted": "a worker is dead and was removed from the cluster",
    "worker-restarted": "the nanny of an evicted worker was told to start a new one",
    "worker-draining": "a worker will soon be lost: its data is copied away, then it is retired",
    MACHINE_LOST: "a VM has lost its worker for good, and was terminated to be replaced",
    REPLACEMENT_FAILED: "a new worker has failed, or a VM could not be terminated",
    "work-duplicated": "a task of a slow, silent or paused worker was given to another worker",
    "work-resubmitted": "a task that failed because its worker died was submitted again",
    "blocks-placed": "blocks were moved: a worker is slow, unresponsive or differs in thread count",
    "poison-block": "several workers died while computing the same block: the fit was stopped",
    "retries-exhausted": "blocks failed more often than `FaultPolicy.retries`: the fit was stopped",
    "workers-too-small": "workers ran out of memory whatever the block: the fit was stopped",
    "workers-awaited": "the cluster has no workers, and the fit is waiting for some",
    "workers-paused": "all workers are paused because their memory is full, and the fit is waiting",
    "owner-awaited": "a party has no workers, and the fit is waiting for some",
    "connection-closed": "a live worker cannot be reached, and the fit is waiting for its data",
    "monitor-failed": "a part of the fault monitor raised an error: some faults may go undetected",
    TOO_FAR: "the steps were so large that the objective increased",
    TOO_LATE: "a worker was so slow that some of its parameter updates were discarded",
    PARAMETERS_LOST: "a part of the parameter server was lost, so it returned to a snapshot",
    "blas-differs": "workers have different BLAS kernels: the last digits may vary between fits",
    "python-differs": "a worker joined with another minor version of Python: it gets no tasks",
    "driver-lost": "the worker that hosted the driver was lost, and another one took over",
    "checkpoint-resumed": "the fit resumed from a checkpoint",
    FAULTY: "an audit has shown that a worker miscalculates: it gets no more blocks",
    NOT_FINITE: "a fit ended on NaN or infinity from a worker that no other could check",
    NOT_DETERMINISTIC: "workers cannot reproduce an answer, so audits were stopped",
}

# These kinds of events mean that a worker was lost unexpectedly.
LOSSES = ("worker-lost", "worker-evicted")
# These kinds of events are logged as warnings.
WARNING_KINDS = frozenset(
    {
        "worker-lost", "worker-suspected", "worker-evicted", "worker-draining",
        "workers-awaited", "workers-paused", "owner-awaited", "connection-closed", "monitor-failed",
        "driver-lost", "worker-out-of-memory", "python-differs", FAULTY, NOT_DETERMINISTIC,
        NOT_FINITE,
    }
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class FaultEvent:
    """A fault or a recovery action during a fit. Each event becomes a row of ``faults_``.

    Examples
    --------
    >>> from dask_dml.callbacks import FaultEvent
    >>> event = FaultEvent(
    ...     time_s=0.0,
    ...     kind="worker-lost",
    ...     worker="tcp://10.0.0.2:40000",
    ...     evidence="connection closed",
    ...     action="recomputed its blocks",
    ... )
    >>> FaultEvent.from_message(event.as_message()) == event
    True
    """

    time_s: float  # when the event was detected, as a Unix timestamp
    kind: str  # one of `KINDS`
    worker: str  # address of the affected worker; empty if there is none
    evidence: str  # observations that led to the detection, such as missed probes
    action: str  # what the fit did in response
    cost_s: float = 0.0  # seconds by which the event delayed the round
    recomputed_blocks: int = 0  # number of blocks that had to be recomputed
    run: str = ""  # ID of the run; empty if the event concerns the whole cluster

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise ValueError(f"FaultEvent(kind={self.kind!r}) must be one of {', '.join(KINDS)}")

    @property
    def identity(self) -> tuple[float, str, str]:
        """What tells this event from others, even after a fit has added details to it."""
        return self.time_s, self.kind, self.worker

    def as_message(self) -> dict[str, Any]:
        """Convert the event to a dict that can be published on a topic or written to a file."""
        return asdict(self)

    @classmethod
    def from_message(cls, message: Mapping[str, Any]) -> Self:
        """Create an event from the output of `as_message`, ignoring unknown keys."""
        names = {field.name for field in fields(cls)}
        return cls(**{name: value for name, value in message.items() if name in names})


def make_fault_event(kind: str, worker: str, evidence: str, action: str) -> FaultEvent:
    """Return an event that was detected just now."""
    return FaultEvent(
        time_s=time.time(), kind=kind, worker=worker, evidence=evidence, action=action
    )


def log_fault(event: FaultEvent) -> None:
    """Log a fault event, as a warning if it is severe or takes back such a warning."""
    is_shown = event.kind in WARNING_KINDS or event.kind == "worker-recovered"
    level = logging.WARNING if is_shown else logging.INFO
    subject = f"{event.kind} {event.worker}".strip()
    logger.log(level, "%s: %s; %s", subject, event.evidence, event.action)
