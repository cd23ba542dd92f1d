"""Settings for fault tolerance, and restrictions on which workers a fit may use."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

import dask
from distributed.comm import get_address_host, parse_address

from dask_dml._utils.compat.distributed import WorkerState
from dask_dml._utils.param_validation import wrong_argument
from dask_dml.errors import IncompatibleError


@dataclass(frozen=True)
class FaultPolicy:
    """Fault tolerance settings: failure detection, retries, speculative execution and replicas.

    An unresponsive worker first becomes *suspect*: it receives no new tasks, and its running tasks
    are duplicated on other workers. It is declared *dead* and evicted if its process is stopped or
    has exited, or if it stays unreachable for too long. A worker remains merely suspect while its
    nanny reports that it is busy, swapping or halted in a debugger.

    Parameters
    ----------
    monitor : bool
        Whether to watch the workers with a scheduler plugin. If False, fits rely on Dask's own
        recovery.
    pause_s : float
        Seconds of silence that are tolerated on top of the usual heartbeat interval.
    confirm_s : float
        Seconds after which a worker is declared dead if its nanny sees that its process is stopped.
    unreachable_s : float
        Seconds after which a worker is declared dead if neither it nor its nanny can be reached.
    loss_probability : float
        If a worker's predicted probability of being lost within 30 s reaches this threshold, its
        data is copied to other workers and it is retired, unless no other worker may do its work.
    predictor : object, optional
        The model that predicts the probability of losing a worker. It must have a `probabilities`
        method. By default, a pretrained model that ships with the package is used.
    restart : bool
        Whether the nanny of an evicted worker starts a new one, and whether a worker that Dask has
        paused because a task leaks memory is restarted.
    speculation_factor : float
        A slow task is duplicated on another worker once it has run for ``speculation_factor`` times
        the median task duration, plus the time needed to send its blocks to that worker.
    retries : int
        Number of times that the same blocks are retried within one round after their worker died or
        ran out of memory. One more failure raises a `FitError`. Duplicates of straggling tasks do
        not count as retries.
    poison_deaths : int
        A call fails if this many workers in a row die while computing the same block or task, and
        the deaths stop while that work is held back. After the first pass over the data, it takes
        two more deaths.
    replicas : int
        Number of copies to keep of data sent with `Client.scatter`, which Dask cannot recompute.
    wait_for_workers_s : float
        Seconds that a call waits if the cluster has no workers or all of them are paused. It waits
        as long for a scheduler that does not answer, but at least `unreachable_s`.
    audit : float
        Share of a fit's answers that a second worker computes again, in order to catch a worker
        that miscalculates: 1.0 for every block of every round. Above 0, each worker's last answers
        are audited too. The fit then starts again without a faulty worker. Even at 0, a worker is
        caught if it alone returns NaN.

    Raises
    ------
    TypeError
        If a value has the wrong type.
    ValueError
        If a threshold is out of range or contradicts another one.

    References
    ----------
    Hayashibara et al. 2004 (phi accrual); Das, Gupta & Motivala 2002 (SWIM).

    Examples
    --------
    Tolerate longer pauses, and keep two copies of scattered data:

    >>> from dask_dml import FaultPolicy, Runtime
    >>> from dask_dml.linear_model import LogisticRegression
    >>> policy = FaultPolicy(confirm_s=5.0, replicas=2)
    >>> model = LogisticRegression(runtime=Runtime(faults=policy))
    >>> policy.confirm_s, policy.unreachable_s
    (5.0, 15.0)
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
    audit: float = 0.0

    def __post_init__(self) -> None:
        for name in ("monitor", "restart"):
            if not isinstance(getattr(self, name), bool):
                raise wrong_argument(self, name, "True or False", TypeError)
        for name in ("pause_s", "confirm_s", "unreachable_s", "wait_for_workers_s"):
            self._check_number(name, above=0.0)
        self._check_number("loss_probability", above=0.0, at_most=1.0)
        self._check_number("speculation_factor", above=1.0)
        if isinstance(self.audit, bool) or not isinstance(self.audit, int | float):
            raise wrong_argument(self, "audit", "a number from 0 to 1", TypeError)
        if not 0.0 <= self.audit <= 1.0:
            raise wrong_argument(self, "audit", "from 0 (no audits) to 1 (every answer)")
        self._check_integer("retries", minimum=0)
        self._check_integer("poison_deaths", minimum=1)
        self._check_integer("replicas", minimum=1)
        if self.confirm_s > self.unreachable_s:
            raise ValueError(
                f"FaultPolicy(confirm_s={self.confirm_s}, unreachable_s={self.unreachable_s}): a "
                "worker that is known to be stopped should be declared dead no later than one that "
                "is merely unreachable: make confirm_s the smaller one"
            )
        if self.predictor is not None and not hasattr(self.predictor, "probabilities"):
            raise wrong_argument(
                self, "predictor", "a model with a method `probabilities`", TypeError
            )

    def _check_integer(self, name: str, minimum: int) -> None:
        value = getattr(self, name)
        if isinstance(value, bool) or not isinstance(value, int):
            raise wrong_argument(self, name, "an integer", TypeError)
        if value < minimum:
            raise wrong_argument(self, name, f"at least {minimum}")

    def _check_number(self, name: str, above: float, at_most: float = math.inf) -> None:
        value = getattr(self, name)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise wrong_argument(self, name, "a number", TypeError)
        if not (math.isfinite(value) and above < value <= at_most):
            expected = f"finite, above {above:g}"
            if math.isfinite(at_most):
                expected += f" and at most {at_most:g}"
            raise wrong_argument(self, name, expected)

    @property
    def scheduler_silence_s(self) -> float:
        """Seconds after which a call gives up on a scheduler that does not answer."""
        return max(self.wait_for_workers_s, self.unreachable_s)

    def most_patient(self, other: FaultPolicy) -> FaultPolicy:
        """Combine the policies of two fits on one cluster, using the more lenient thresholds.

        If both policies have a ``predictor``, the one from ``self`` is used.
        """
        combined: dict[str, Any] = {
            "monitor": self.monitor or other.monitor,
            "predictor": self.predictor or other.predictor,
            "restart": self.restart and other.restart,
        }
        thresholds = [setting.name for setting in fields(self) if setting.name not in combined]
        for name in thresholds:
            combined[name] = max(getattr(self, name), getattr(other, name))
        return FaultPolicy(**combined)


# The Dask annotations that restrict where a task may run.
ANNOTATIONS = ("workers", "resources", "allow_other_workers")


@dataclass(frozen=True)
class Restriction:
    """The workers to which `dask.annotate` restricts a fit."""

    workers: tuple[str, ...] = ()  # addresses, names or hosts; empty means any worker
    # Dask resources that each task needs.
    resources: Mapping[str, float] = field(default_factory=dict)
    allow_other_workers: bool = False  # if True, `workers` is a preference, not a requirement

    @classmethod
    def current(cls) -> Self:
        """Build the restriction from the currently active Dask annotations."""
        annotations = dask.get_annotations().items()
        active = {name: value for name, value in annotations if name in ANNOTATIONS}
        for name, value in active.items():
            if callable(value):
                raise IncompatibleError(
                    f"dask.annotate({name}=...) with a function cannot be used around a fit, which "
                    "chooses a worker for each block itself: pass the workers or resources directly"
                )
        workers = active.get("workers") or ()
        if isinstance(workers, str | int):
            workers = (workers,)
        return cls(
            workers=tuple(map(str, workers)),
            resources=dict(active.get("resources") or {}),
            allow_other_workers=bool(active.get("allow_other_workers", False)),
        )

    @property
    def is_strict(self) -> bool:
        """Whether the restriction excludes workers, rather than only expressing a preference."""
        requires_named_workers = bool(self.workers) and not self.allow_other_workers
        return requires_named_workers or bool(self.resources)

    def __str__(self) -> str:
        arguments = [f"{name}={value!r}" for name, value in asdict(self).items() if value]
        return f"dask.annotate({', '.join(arguments)})"

    def threads(self, address: str, worker: Mapping[str, Any]) -> int:
        """Return how many tasks a worker can run at once, or 0 if the worker is excluded.

        ``worker`` is the dict that describes the worker in `Client.scheduler_info`.
        """
        if not (self.allow_other_workers or self.is_named(address, worker)):
            return 0
        threads = int(worker["nthreads"])
        available = worker.get("resources") or {}
        for name, needed in self.resources.items():
            if needed > 0:
                threads = min(threads, int(available.get(name, 0) // needed))
        return threads

    def allows(self, worker: WorkerState) -> bool:
        """Whether a worker may be used."""
        return not self.is_strict or self.threads(worker.address, worker.identity()) > 0

    def is_named(self, address: str, worker: Mapping[str, Any]) -> bool:
        """Whether `workers` is empty or lists this worker by address, host or name."""
        if not self.workers:
            return True
        scheme, location = parse_address(address)
        host = "" if scheme == "inproc" else get_address_host(address)
        aliases = (address, location, host, str(worker.get("name", "")))
        return any(alias in self.workers for alias in aliases)
