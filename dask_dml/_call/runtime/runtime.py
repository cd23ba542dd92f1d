"""`Runtime`, which configures where and how a fit runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, fields
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self

import dask
from distributed import Client, secede

from dask_dml._call.runtime.study import get_site
from dask_dml._data.blocks.block_source import DaskSource, Source, merge_column_blocks
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.parties.results import Placement
from dask_dml._data.blocks.shuffle.plan import ShufflePlan
from dask_dml._data.collections.base_dataset import Parties
from dask_dml._distributed.first_read import Inspect, LoadedSource, load_source
from dask_dml._distributed.load_balancer import USUAL_ROUNDS
from dask_dml._distributed.loading import annotations_of
from dask_dml._distributed.topologies.topology import TrainingPlan, check_groups
from dask_dml._engine.executor import Executor
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._faults.client import current_client, is_in_task, require_synchronous
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scope import current_policy, is_local_call
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml._utils.objects import is_estimator, join_reprs
from dask_dml._utils.param_validation import wrong_argument
from dask_dml._utils.resources import memory_bytes
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:  # Workers import this module, and do without scikit-learn.
    from sklearn.base import BaseEstimator


class Arrange(Enum):
    """What to do with data that is chunked by columns."""

    WHOLE_ROWS = auto()  # Bring all features of a sample to one worker.
    AS_STORED = auto()  # Leave the chunks apart, since the user chose a solver that supports them.
    FASTEST = auto()  # Do whichever is expected to be faster.


@dataclass(frozen=True)
class ColumnRequest:
    """How a fit needs its columns to be arranged."""

    arrange: Arrange
    requester: str = ""  # the estimator or setting that needs it, for messages


@dataclass(frozen=True, repr=False)
class Runtime:
    """Where and how a fit runs: on a Dask cluster or in this process.

    Parameters
    ----------
    client : distributed.Client, "local" or None
        A client runs the fit on its cluster. "local" runs it in this process, on all cores. None
        uses the current client if there is one, otherwise this process; a fit that is itself a
        Dask task runs in its worker's process. Pickling a runtime replaces its client with None.
    faults : FaultPolicy, optional
        How to handle workers that become unresponsive, die or leave. This policy, also if it is the
        default one, overrides that of an enclosing `supervise`.
    topology : {"master-worker", "peer-to-peer", "hybrid"}
        The communication pattern. "master-worker" sums the gradients centrally. In "peer-to-peer",
        every worker has its own copy of the parameters and exchanges it with a few neighbors. In
        "hybrid", each group of workers sums its gradients, and the groups act as peers.
    consistency : {"sync", "bounded", "async"}
        "sync": all workers finish a round before the next one starts. "async": workers never wait,
        and a parameter server (hosted on two workers) applies each block's gradient as it arrives.
        "bounded": like "async", but no block may get more than `staleness` gradient evaluations
        ahead of the slowest block.
    transport : {"tcp", "udp", "mq"}
        How processes communicate in an asynchronous or peer-to-peer fit. With "mq" (NATS), they all
        connect to a broker, so none of them needs an open port. "udp" is for SGD with a parameter
        server, which tolerates lost datagrams.
    staleness : int, optional
        With ``consistency="bounded"``, how many gradient evaluations a block may be ahead of the
        slowest block. Must be at least 1.
    rule : {"tracking", "plain"}
        The update rule of the peers. Only "tracking" (gradient tracking) reaches the optimum when
        the data is not identically distributed across workers.
    mixing : None, "metropolis" or array-like of shape (n_peers, n_peers), optional
        The mixing matrix: the weights with which each peer averages its neighbors' values. By
        default, peers form a ring, and each is linked to those at distances 1, 2, 4, and so on.
    groups : list of lists of str, optional
        The workers in each group of the "hybrid" topology. By default, each host forms a group.
    compression : {None, "int8"}
        "int8" quantizes each value of an update to one byte instead of eight. The rounding error is
        carried over to the next update (error feedback). Only for asynchronous SGD.
    driver : {"auto", "client", "worker"}
        Where the solver runs, which exchanges messages with the workers in every round. "auto"
        measures the link to the workers: if it is slow or closed, as from a laptop to a cloud, the
        fit runs on a worker and the client only watches. A worker with the Dask resource
        ``dml-driver`` is preferred. Fits on the data of several parties are always driven by the
        client. ``history_.attrs["driver"]`` records the choice.

    Raises
    ------
    TypeError
        If `client` or `faults` has the wrong type.
    IncompatibleError
        If the arguments are incompatible with each other.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression(runtime=dml.Runtime(client="local"))
    >>> model.fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]).history_.attrs["where"]
    'in this process'
    """

    client: Client | Literal["local"] | None = None
    faults: FaultPolicy = field(default_factory=FaultPolicy)
    topology: str = TrainingPlan.topology
    consistency: str = TrainingPlan.consistency
    transport: str = TrainingPlan.transport
    staleness: int | None = TrainingPlan.staleness
    rule: str = TrainingPlan.rule
    mixing: Any = TrainingPlan.mixing
    groups: Sequence[Sequence[str]] | None = TrainingPlan.groups
    compression: str | None = TrainingPlan.compression
    driver: str = "auto"
    plan: TrainingPlan = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        names = (setting.name for setting in fields(TrainingPlan))
        plan = TrainingPlan(**{name: getattr(self, name) for name in names})
        object.__setattr__(self, "plan", plan)
        if not (self.client is None or self.client == "local" or isinstance(self.client, Client)):
            raise TypeError(
                "Runtime(client=...) must be a distributed.Client, 'local' or None, got "
                f"{type(self.client).__name__}"
            )
        if not isinstance(self.faults, FaultPolicy):
            raise TypeError(
                "Runtime(faults=...) must be a dask_dml.FaultPolicy, got "
                f"{type(self.faults).__name__}"
            )
        if not (isinstance(self.driver, str) and self.driver in ("auto", "client", "worker")):
            raise wrong_argument(self, "driver", "'auto', 'client' or 'worker'")
        if self.driver == "worker" and self.client == "local":
            raise IncompatibleError(
                "Runtime(driver='worker') runs the fit on a worker, but client='local' needs it in "
                "this process: remove one of the two"
            )

    @property
    def stays_in_client(self) -> bool:
        """Whether these settings rule out a driver on a worker."""
        return self.driver == "client" or self.client == "local"

    def __repr__(self) -> str:
        default = Runtime()
        names = [parameter.name for parameter in fields(self) if parameter.repr]
        changed = []
        for name in names:
            # The texts are compared, since `mixing` may be an array.
            text = repr(getattr(self, name))
            if text != repr(getattr(default, name)):
                changed.append(f"{name}={text}")
        return f"Runtime({', '.join(changed)})"

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        # sklearn.clone deep-copies parameters, but clones must share the client's connection.
        return self

    def __copy__(self) -> Self:
        return self

    def __getstate__(self) -> dict[str, object]:
        # A client cannot be pickled, and a fitted model must be able to outlive its cluster.
        state = dict(vars(self))
        if isinstance(self.client, Client):
            state["client"] = None
        return state

    def _create_cache(self, is_owned: bool) -> FitCache:
        """Return the disk cache for a fit, which the caller has to close.

        If the data ``is_owned`` by parties, workers do not read each other's files.
        """
        return FitCache(self._cluster_client(), is_shared=not is_owned)

    def _load(
        self,
        source: Source,
        cache: FitCache,
        is_used_twice: bool = False,
        inspect: Inspect | None = None,
    ) -> AbstractContextManager[LoadedSource]:
        """Return a context manager for a source whose lengths are known; see `load_source`."""
        self._secede_if_waiting(source)
        return load_source(source, cache, is_used_twice, inspect)

    def executor(
        self,
        source: Source,
        run_id: str,
        expected_rounds: int = USUAL_ROUNDS,
        cache: FitCache | None = None,
    ) -> Executor:
        """Create the executor that runs a fit on ``source``, in this process or on the cluster.

        ``expected_rounds`` is an estimate of how many rounds the fit will take. Blocks that do not
        fit in memory go to ``cache``, if there is one.

        Raises `IncompatibleError` if audits are asked for, but the columns are split.
        """
        if source.columns.is_owned and (site := get_site()) is not None:
            open_own = partial(
                self.executor, run_id=run_id, expected_rounds=expected_rounds, cache=cache
            )
            return site.open_executor(source, open_own)
        client = self._cluster_client()
        self._secede_if_waiting(source)
        if self.groups is not None:
            check_groups(self.groups, _fetch_worker_addresses(client))
        if client is None:
            return LocalExecutor(source, cache=cache)
        has_whole_rows = source.columns.n_parts == 1
        if self.faults.audit and not has_whole_rows:
            raise IncompatibleError(
                f"FaultPolicy(audit={self.faults.audit}) has a second worker evaluate whole rows, "
                f"but this fit keeps the columns of X in {source.columns.n_parts} parts: set "
                "audit=0 or, unless they belong to parties, join them with X.rechunk({1: -1})"
            )
        # Imported lazily: this loads a quarter of the package, which local fits do not need.
        from dask_dml._distributed.audit.executor import AuditedExecutor
        from dask_dml._distributed.executor import ClusterExecutor

        with dask.annotate(**annotations_of(source)):
            executor = ClusterExecutor(
                client, source, run_id, self.faults, expected_rounds=expected_rounds, cache=cache
            )
        return AuditedExecutor(executor) if has_whole_rows else executor

    def _shuffle(
        self, source: Source, plan: ShufflePlan, cache: FitCache
    ) -> AbstractContextManager[Source]:
        """Return a context manager for the shuffled rows."""
        from dask_dml._distributed.shuffling import open_shuffled

        self._secede_if_waiting(source)
        return open_shuffled(source, plan, cache)

    def _secede_if_waiting(self, source: Source) -> None:
        """Leave the worker's thread pool if this task will wait for others, which need a thread."""
        is_data_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        if is_in_task() and (self._cluster_client() is not None or is_data_on_cluster):
            with suppress(KeyError, AttributeError):  # raised if the task has already seceded
                secede()

    def arrange_columns(self, source: Source, request: ColumnRequest) -> tuple[Source, str]:
        """Decide whether to merge data that is chunked by columns into blocks of complete rows.

        Returns the source, merged or not, and a short explanation of the decision.

        Raises `IncompatibleError` if complete rows are needed, but the columns belong to different
        parties or the rows are too large.
        """
        needs_whole_rows = request.arrange is Arrange.WHOLE_ROWS
        columns = source.columns
        party_names = join_reprs(filter(None, columns.all_parties))
        # The data of parties is never merged, whether it is split by rows or by columns.
        if columns.has_owned_rows:
            return source, f"rows of {party_names} stay with their parties"
        if columns.has_whole_rows or not isinstance(source, DaskSource):
            return source, ""
        if columns.is_owned:
            if needs_whole_rows:
                raise IncompatibleError(
                    f"{request.requester} needs products of all columns of a row, and those of "
                    f"{party_names} may not be brought together: use solver='auto', 'lbfgs', "
                    "'block-newton' or 'gd', of an estimator that has them, with the default "
                    "topology and consistency"
                )
            return source, f"columns of {party_names} stay with their parties"
        from dask_dml._distributed.locality import arrange, describe_fleet, describe_grid

        if request.arrange is Arrange.AS_STORED:
            why = f"{describe_grid(source)} stays as it is, which {request.requester} supports"
            return source, why
        fleet = describe_fleet(self._cluster_client(), self.faults.wait_for_workers_s)
        who_needs_rows = request.requester if needs_whole_rows else ""  # "" makes merging optional.
        arrangement = arrange(source, fleet, who_needs_rows)
        if not arrangement.is_together:
            return source, arrangement.why
        return merge_column_blocks(source, arrangement.is_recut), arrangement.why

    def _fetch_memory_bytes(self) -> float:
        """Return the smallest memory limit among this process and the workers."""
        client = self._cluster_client()
        workers = {} if client is None else fetch_workers(client)
        limits_bytes = [worker["memory_limit"] for worker in workers.values()]
        return float(min([memory_bytes(), *filter(None, limits_bytes)]))

    def place(self, parties: Parties) -> Placement:
        """Return where the results for the rows of parties are computed.

        That is on each party's own workers, or in this process if there is no cluster.
        """
        # Imported lazily: the storage code is slow to import.
        from dask_dml._distributed.party_workers import pinned_site

        reader = get_site() or pinned_site(parties.names, self._cluster_client(), self.faults)
        return Placement(reader, parties.by_chunk)

    def _cluster_client(self) -> Client | None:
        """Return the client on whose cluster a fit runs, or None if it runs in this process."""
        client = self._client()
        return client if isinstance(client, Client) else None

    def _client(self) -> Client | Literal["local"] | None:
        """Return `client`, with None replaced by the place of the call unless it is a Dask task."""
        if self.client is None and not is_in_task():
            return "local" if is_local_call() else current_client()
        return self.client


def check_runtime_and_callbacks(estimator: BaseEstimator) -> None:
    """Raise TypeError if an estimator's ``runtime`` or ``callbacks`` is of the wrong type."""
    if not isinstance(estimator.runtime, Runtime | None):
        raise wrong_argument(estimator, "runtime", "a dask_dml.Runtime or None", TypeError)
    if not (isinstance(estimator.callbacks, Sequence) and all(map(callable, estimator.callbacks))):
        raise wrong_argument(estimator, "callbacks", "a list of functions of an event", TypeError)


def default_runtime() -> Runtime:
    """Return the runtime of an estimator that has none, with the enclosing scope's policy."""
    return Runtime(faults=current_policy())


def get_runtime(estimator: object) -> Runtime | None:
    """Return the runtime of an estimator or of one nested in it, or None if there is none.

    Of several, one that keeps the driver in the client wins, then one that puts it on a worker, and
    then one that names a client.
    """

    def rank(runtime: Runtime) -> tuple[bool, bool, bool]:
        return runtime.stays_in_client, runtime.driver == "worker", runtime.client is not None

    return max(_iter_runtimes(estimator), key=rank, default=None)


def _iter_runtimes(value: object) -> Iterator[Runtime]:
    """Yield the runtimes in an estimator, a pipeline, a search or a dict of these."""
    if isinstance(value, Runtime):
        yield value
    elif isinstance(value, Mapping):
        yield from _iter_runtimes(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _iter_runtimes(item)
    elif is_estimator(value):
        # Private and fitted attributes are skipped, which leaves the parameters.
        for name, attribute in list(vars(value).items()):
            if not (name.startswith("_") or name.endswith("_")):
                yield from _iter_runtimes(attribute)


def _fetch_worker_addresses(client: Client | None) -> tuple[str, ...]:
    if client is None:
        return ()
    require_synchronous(client)
    return tuple(client.nthreads())
