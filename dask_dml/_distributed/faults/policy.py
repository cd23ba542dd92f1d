"""How a fit deals with workers that fall silent, die or leave, and which workers it may use."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

import dask
import dask.array as da
from distributed.comm.addressing import get_address_host, parse_address
from distributed.scheduler import WorkerState

from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class FaultPolicy:
    """Detectors and their thresholds, retries, speculation and replicas.

    A silent worker is first *suspect*: it gets no more tasks, and others do its work as well. It is
    *dead*, and evicted, if its process is stopped or gone, or if it cannot be reached for long. A
    worker stays suspect while its nanny reports that it is busy, swapping or in a debugger.

    Parameters
    ----------
    monitor : bool
        Watch the workers with a plugin on the scheduler. Without it a fit relies on Dask's own
        recovery.
    pause_s : float
        Acceptable silence in addition to the usual interval.
    confirm_s : float
        Time after which a worker is dead if its nanny sees that its process is stopped.
    unreachable_s : float
        Silence after which a worker is dead if neither it nor its nanny can be reached.
    loss_probability : float
        A worker is drained if it will be lost within 30 s with at least this probability.
    predictor : object, optional
        Model for that probability, with a method `probabilities`; by default the one that comes
        with the package.
    restart : bool
        Have the nanny of an evicted worker start a new one.
    speculation_factor : float
        A task is a straggler if it takes this many times the median, plus the time to send its
        blocks to another worker.
    retries : int
        How often the same blocks may fail in one round, because their workers died or ran out of
        memory, and be given to another worker. After one failure more, the fit ends with a
        `FitError`. Tasks of stragglers that are repeated do not count.
    poison_deaths : int
        A fit fails if this many workers in a row die while they work on the same block.
    replicas : int
        Number of copies of data that cannot be made again (scattered by the client).
    wait_for_workers_s : float
        Time that a fit waits for workers if there are none, or if all are paused.

    Raises
    ------
    TypeError
        If a value has the wrong type.
    ValueError
        If a threshold is out of range, or contradicts another one.

    References
    ----------
    Hayashibara et al. 2004 (phi accrual); Das, Gupta & Motivala 2002 (SWIM).
    """

    monitor: bool = True
    pause_s: float = 1.5
    confirm_s: float = 3.0
    unreachable_s: float = 15.0
    loss_probability: float = 0.9
    predictor: Any = None
    restart: bool = True
    speculation_factor: float = 1.5
    retries: int = 10
    poison_deaths: int = 3
    replicas: int = 1
    wait_for_workers_s: float = 300.0

    def __post_init__(self) -> None:
        for name in ("monitor", "restart"):
            if not isinstance(getattr(self, name), bool):
                raise TypeError(self._wrong(name, "True or False"))
        for name in ("pause_s", "confirm_s", "unreachable_s", "wait_for_workers_s"):
            self._check_number(name, 0.0, math.inf)
        self._check_number("loss_probability", 0.0, 1.0)
        self._check_number("speculation_factor", 1.0, math.inf)
        for name, least in (("retries", 0), ("poison_deaths", 1), ("replicas", 1)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int):
                raise TypeError(self._wrong(name, "an integer"))
            if value < least:
                raise ValueError(self._wrong(name, f"at least {least}"))
        if self.confirm_s > self.unreachable_s:
            raise ValueError(
                f"FaultPolicy(confirm_s={self.confirm_s}, unreachable_s={self.unreachable_s}): a "
                "worker that is seen stopped is surer to be dead than one that nobody can reach: "
                "make confirm_s the smaller one"
            )
        if not (self.predictor is None or hasattr(self.predictor, "probabilities")):
            raise TypeError(self._wrong("predictor", "a model with a method `probabilities`"))

    def _check_number(self, name: str, above: float, below: float) -> None:
        value = getattr(self, name)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise TypeError(self._wrong(name, "a number"))
        if not (math.isfinite(value) and above < value <= below):
            limits = f"above {above:g}" + ("" if math.isinf(below) else f" and at most {below:g}")
            raise ValueError(self._wrong(name, f"finite, {limits}"))

    def _wrong(self, name: str, expected: str) -> str:
        return f"FaultPolicy({name}=...) must be {expected}, got {getattr(self, name)!r}"

    def most_patient(self, other: FaultPolicy) -> FaultPolicy:
        """Combine the policies of two fits on one cluster, with the more patient thresholds.

        The predictor of this policy takes precedence.
        """
        combined: dict[str, Any] = {
            "monitor": self.monitor or other.monitor,
            "predictor": self.predictor or other.predictor,
            "restart": self.restart and other.restart,
        }
        for name in {each.name for each in fields(self)} - combined.keys():
            combined[name] = max(getattr(self, name), getattr(other, name))
        return FaultPolicy(**combined)


# Annotations of Dask that restrict the workers of a task.
ANNOTATIONS = ("workers", "resources", "allow_other_workers")


@dataclass(frozen=True)
class Restriction:
    """The restriction of a fit to some workers, as in `dask.annotate`."""

    workers: tuple[str, ...] = ()  # addresses, names or hosts; empty for any
    # Dask resources that each task needs.
    resources: Mapping[str, float] = field(default_factory=dict)
    allow_other_workers: bool = False  # whether `workers` are only preferred

    @classmethod
    def current(cls) -> Self:
        """Read the annotations that are in force."""
        annotations = dask.get_annotations().items()
        found = {name: value for name, value in annotations if name in ANNOTATIONS}
        for name, value in found.items():
            if callable(value):
                raise IncompatibleError(
                    f"dask.annotate({name}=...) of a function and a fit do not go together, as the "
                    "fit chooses a worker for each block: give the workers or resources themselves"
                )
        workers = found.get("workers") or ()
        if isinstance(workers, str | int):
            workers = (workers,)
        return cls(
            tuple(map(str, workers)),
            dict(found.get("resources") or {}),
            bool(found.get("allow_other_workers", False)),
        )

    @property
    def is_strict(self) -> bool:
        """Whether some workers must not be used."""
        return bool(self.resources) or (bool(self.workers) and not self.allow_other_workers)

    def __str__(self) -> str:
        given = {name: value for name, value in asdict(self).items() if value}
        return f"dask.annotate({', '.join(f'{name}={value!r}' for name, value in given.items())})"

    def threads(self, address: str, worker: Mapping[str, Any]) -> int:
        """Count the tasks that a worker, by its identity, can run at once; 0 if it is excluded."""
        if not (self.allow_other_workers or self.is_named(address, worker)):
            return 0
        threads = int(worker["nthreads"])
        has = worker.get("resources") or {}
        for name, needed in self.resources.items():
            if needed > 0:
                threads = min(threads, int(has.get(name, 0) // needed))
        return threads

    def allows(self, worker: WorkerState) -> bool:
        """Whether a worker may be used."""
        return not self.is_strict or self.threads(worker.address, worker.identity()) > 0

    def is_named(self, address: str, worker: Mapping[str, Any]) -> bool:
        """Whether `workers` is empty or has this worker."""
        host = "" if parse_address(address)[0] == "inproc" else get_address_host(address)
        known = {address, parse_address(address)[1], host, str(worker.get("name", ""))}
        return not self.workers or not known.isdisjoint(self.workers)


def annotations_of(arrays: Iterable[da.Array]) -> dict[str, Any]:
    """Collect the restrictions under which lazy arrays were made, for `dask.annotate`.

    Annotations that are in force now take precedence.
    """
    found: dict[str, Any] = {}
    open_names = set(ANNOTATIONS) - dask.get_annotations().keys()
    for layer in (layer for array in arrays for layer in array.dask.layers.values()):
        for name in open_names & (layer.annotations or {}).keys():
            value = layer.annotations[name]
            if found.setdefault(name, value) != value:
                raise IncompatibleError(
                    f"the data was made under dask.annotate({name}=...) of {found[name]!r} and of "
                    f"{value!r}, and a fit takes one of them: put dask.annotate around fit, or "
                    "give X.persist() and y.persist()"
                )
    return found
