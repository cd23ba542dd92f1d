"""Events of the workers during a fit, such as losses and recoveries.

The scheduler plugin and fits publish them on the Dask topic `TOPIC`. Estimators show them as
``faults_``, and `dask dml faults` prints them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Self

TOPIC = "dml-faults"
# Topic on which members of fits that are not in step tell how often they have seen each block.
STEPS = "dml-steps"

DISAGREE = "gradients-disagree"
TOO_FAR = "steps-too-far"
TOO_LATE = "changes-too-late"
DISAGREE_ADVICE = "look at these workers and rows, or fit with Runtime(aggregation='trimmed-mean')"

# All kinds of events, with their meaning.
KINDS = {
    "worker-joined": "a worker is new",
    "worker-lost": "a worker left without notice",
    "worker-left": "a worker was retired or closed on request",
    "worker-suspected": "a worker is silent: it gets no new work, and others repeat its tasks",
    "worker-recovered": "a suspected worker has answered again",
    "worker-evicted": "a worker is dead and was removed from the cluster",
    "worker-restarted": "the nanny of an evicted worker was told to start a new one",
    "worker-draining": "a worker will soon be lost: its data is copied away, then it is retired",
    "work-duplicated": "a task that takes too long was also given to another worker",
    "work-resubmitted": "a task that failed because its worker died was submitted again",
    "blocks-placed": "blocks were moved: a worker is slow, silent, or has other threads",
    "poison-block": "several workers died while they computed the same block: the fit was stopped",
    "retries-exhausted": "blocks failed more often than `FaultPolicy.retries`: the fit was stopped",
    "workers-awaited": "the cluster has no workers, and the fit waits for some",
    "workers-paused": "all workers are paused because their memory is full, and the fit waits",
    "owner-awaited": "an owner has no workers, and the fit waits for some",
    "monitor-refused": "the scheduler accepts no plugin: the fit relies on Dask's own recovery",
    DISAGREE: "gradients from a worker are unlike those of most others",
    TOO_FAR: "steps of the fit were so long that the objective rose",
    TOO_LATE: "a worker was so slow that some changes it made to the parameters were left out",
    "blas-differs": "workers have different BLAS kernels: the last digits may vary between fits",
    "checkpoint-resumed": "the fit continued from a checkpoint",
}

# Kinds that say that a worker was lost, though nobody asked it to leave.
LOSSES = ("worker-lost", "worker-evicted")
# Kinds that are logged as warnings.
GRAVE = frozenset(
    {
        "worker-lost", "worker-suspected", "worker-evicted", "worker-draining",
        "workers-awaited", "workers-paused", "owner-awaited", DISAGREE,
    }
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class FaultEvent:
    """One event."""

    time_s: float  # time of detection, in seconds since 1970
    kind: str  # one of `KINDS`
    worker: str  # address of the worker; empty if the event concerns none
    evidence: str  # observations that led to the detection, such as missed probes
    action: str  # reaction of the fit
    cost_s: float = 0.0  # delay of the round, in seconds
    recomputed_blocks: int = 0  # number of blocks that had to be computed again
    run: str = ""  # identifier of the run; empty if the event concerns the whole cluster

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise ValueError(f"FaultEvent(kind={self.kind!r}) must be one of {', '.join(KINDS)}")

    def as_message(self) -> dict[str, Any]:
        """Convert to plain data, for a topic or a file."""
        return asdict(self)

    @classmethod
    def from_message(cls, message: Mapping[str, Any]) -> Self:
        """Convert back from `as_message`, ignoring unknown entries."""
        names = {field.name for field in fields(cls)}
        return cls(**{name: value for name, value in message.items() if name in names})
