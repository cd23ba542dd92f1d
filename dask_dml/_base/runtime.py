"""`Runtime` says where a fit runs; callbacks receive the events that this module exports."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, Self

import dask
from distributed import Client, secede

from dask_dml._asynchronous.topology import TrainingPlan, check_groups
from dask_dml._data.block_source import DaskSource, Source, merge_column_blocks
from dask_dml._data.compute import require_synchronous
from dask_dml._distributed.client import current_client, is_in_task
from dask_dml._distributed.faults.policy import FaultPolicy, annotations_of
from dask_dml._distributed.load_balancer import USUAL_ROUNDS
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, StageStarted
from dask_dml._engine.query import Executor
from dask_dml._utils.paths import refuse_url
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:
    from dask_dml._data.parties.federated_dataset import Owner
    from dask_dml._data.parties.join import Site

__all__ = ["Event", "FitEnded", "FitStarted", "RoundEnded", "Runtime", "StageStarted"]


@dataclass(frozen=True, repr=False)
class Runtime:
    """Place of a fit: a Dask cluster or this process.

    Parameters
    ----------
    client : distributed.Client, "local" or None
        A client: on its cluster. "local": in this process, with all its cores. None: on the
        cluster of the current client if there is one, otherwise in this process; a fit that is
        itself a Dask task runs in its process. In a pickle, a client becomes None.
    faults : FaultPolicy, optional
        Handling of workers that fall silent, die or leave.
    topology : {"master-worker", "peer-to-peer", "hybrid"}
        Who sends what to whom. "master-worker" adds up gradients in one place. In "peer-to-peer",
        every worker has its own parameters and exchanges them with a few others. In "hybrid",
        groups of workers add up their gradients, and the groups are peers.
    consistency : {"sync", "bounded", "async"}
        "sync": all workers finish a round before the next. "async": nobody waits, and a parameter
        server on two of the workers updates the parameters after each gradient of a block.
        "bounded": the same, but no block may be more than `staleness` gradients ahead.
    transport : {"tcp", "udp", "mq"}
        How the processes of such a fit reach each other. With "mq" (NATS), all connect to a broker,
        and none needs an open port. "udp" is for `SGDClassifier` and `SGDRegressor`, whose result
        does not suffer from lost datagrams.
    staleness : int, optional
        For ``consistency="bounded"``, at least 1.
    rule : {"tracking", "d-psgd", "plain"}
        Update rule of peers. Only "tracking" (gradient tracking) reaches the optimum if the workers
        have unlike rows.
    mixing : None, "metropolis" or array-like of shape (n_peers, n_peers), optional
        Weights with which peers mix what they receive. By default each peer has a few neighbours,
        at distances 1, 2, 4, and so on.
    groups : list of lists of str, optional
        Workers of each group in "hybrid". By default the workers of a host are a group.
    compression : {None, "int8"}
        With "int8", each number of an update takes one byte instead of eight. What is rounded away
        is sent with the next update. For stochastic gradients, out of step.
    aggregation : {"sum", "trimmed-mean"}
        "sum" adds the gradients of all rows. "trimmed-mean" estimates that sum so that wrong
        gradients of up to a quarter of the rows hardly matter. It needs rows in random order, and
        cannot know the gap.
    journal : str or Path, optional
        File for the order in which gradients arrive. If it exists, the fit follows it and has the
        same bits, on any number of workers. For "bounded" and "async".

    Raises
    ------
    TypeError
        If `client` or `faults` is none of these.
    IncompatibleError
        If arguments do not go together.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression(runtime=dml.Runtime(client="local"))
    """

    client: Client | Literal["local"] | None = None
    faults: FaultPolicy = field(default_factory=FaultPolicy)
    topology: str = "master-worker"
    consistency: str = "sync"
    transport: str = "tcp"
    staleness: int | None = None
    rule: str = "tracking"
    mixing: Any = None
    groups: Sequence[Sequence[str]] | None = None
    compression: str | None = None
    aggregation: str = "sum"
    journal: str | PathLike[str] | None = None
    plan: TrainingPlan = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        names = (given.name for given in fields(TrainingPlan))
        plan = TrainingPlan(**{name: getattr(self, name) for name in names})
        object.__setattr__(self, "plan", plan)
        if not (self.client is None or self.client == "local" or isinstance(self.client, Client)):
            raise TypeError(
                "Runtime(client=...) must be a distributed.Client, 'local' or None, got "
                f"{type(self.client).__name__}"
            )
        refuse_url(self.journal, "Runtime(journal=...)")
        if not isinstance(self.faults, FaultPolicy):
            raise TypeError(
                "Runtime(faults=...) must be a dask_dml.FaultPolicy, got "
                f"{type(self.faults).__name__}"
            )

    def __repr__(self) -> str:
        given, usual = (
            [f"{each.name}={getattr(runtime, each.name)!r}" for each in fields(self) if each.repr]
            for runtime in (self, Runtime())
        )
        return f"Runtime({', '.join(text for text in given if text not in usual)})"

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        # sklearn.clone copies arguments deeply; a connection is shared, not copied.
        return self

    def __copy__(self) -> Self:
        return self

    def __getstate__(self) -> dict[str, Any]:
        # A connection cannot be pickled, and a fitted model outlives its cluster.
        return vars(self) | ({"client": None} if isinstance(self.client, Client) else {})

    def executor(
        self, source: Source, run_id: str, expected_rounds: int = USUAL_ROUNDS
    ) -> Executor:
        """Make an executor for a source, for a fit of so many rounds."""
        client = self._client()
        is_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        if is_in_task() and (isinstance(client, Client) or is_on_cluster):
            # This task will wait for others, and may hold the only thread of the worker.
            with suppress(KeyError, AttributeError):  # the task has given up its thread before
                secede()
        if self.groups is not None:
            cluster = _cluster(client)
            require_synchronous(cluster)
            check_groups(self.groups, () if cluster is None else tuple(cluster.nthreads()))
        if client is None or client == "local":
            return LocalExecutor(source)
        # Annotations of data that is on the cluster already do not restrict the fit.
        lazy = source.arrays if isinstance(source, DaskSource) and not is_on_cluster else ()
        # Late, since fits in this process do without a quarter of the package.
        from dask_dml._distributed.executor import ClusterExecutor

        with dask.annotate(**annotations_of(lazy)):
            return ClusterExecutor(client, source, run_id, self.faults, expected_rounds)

    def dashboard_client(self) -> Client | None:
        """Return the client whose cluster shows the fit on its dashboard, if there is one.

        Fits that are tasks are not shown, as there may be thousands.
        """
        client = None if is_in_task() else _cluster(self._client())
        return None if client is None or client.asynchronous else client

    def arrange_columns(
        self, source: Source, needs_rows: str, stays_for: str
    ) -> tuple[Source, str]:
        """Join the columns of a source into whole rows, or leave them apart, and say why.

        ``needs_rows`` is the method that needs whole rows, and ``stays_for`` the one that was asked
        for and works on columns apart; empty for none. IncompatibleError says that whole rows are
        needed, but columns have owners or rows are too large.
        """
        columns = source.columns
        owners = ", ".join(map(repr, filter(None, columns.all_owners)))
        if columns.block_owners:
            return source, f"rows of {owners} stay with their owners"
        if columns.n_parts == 1 or not isinstance(source, DaskSource):
            return source, ""
        if columns.is_owned:
            if needs_rows:
                raise IncompatibleError(
                    f"{needs_rows} needs products of all columns of a row, and those of {owners} "
                    "may not be brought together: use solver='auto', 'lbfgs', 'block-newton', "
                    "'gd' or 'sgd', of an estimator that has them"
                )
            return source, f"columns of {owners} stay with their owners"
        from dask_dml._distributed.locality import arrange, describe_fleet, describe_grid

        if stays_for:
            why = f"{describe_grid(source)} stays as it is, which {stays_for} can do with"
            return source, why
        fleet = describe_fleet(_cluster(self._client()), self.faults.wait_for_workers_s)
        chosen = arrange(source, fleet, needs_rows)
        if not chosen.is_together:
            return source, chosen.why
        return merge_column_blocks(source, chosen.is_recut), chosen.why

    def site(self, owners: Sequence[Owner]) -> Site:
        """Return the place where the data of some owners may be read.

        That is on the owners' workers if the owners are pinned and there is a cluster.
        """
        # Late, since workers import this file: stores take long to import.
        from dask_dml._data.parties.join import Site
        from dask_dml._distributed.party_workers import pinned_site

        if not any(owner.is_pinned for owner in owners):
            return Site(is_pinned=False)
        names, client = [owner.name for owner in owners], _cluster(self._client())
        return pinned_site(names, client, self.faults.wait_for_workers_s)

    def _client(self) -> Client | Literal["local"] | None:
        if self.client is None and not is_in_task():
            return current_client()
        return self.client


def _cluster(client: Client | Literal["local"] | None) -> Client | None:
    return client if isinstance(client, Client) else None
