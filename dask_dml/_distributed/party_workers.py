"""Access to federated data, in which each party's data is only read on that party's workers."""

from __future__ import annotations

import asyncio
import functools
import logging
import pickle
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import dask
import dask.array as da
from dask.typing import Key
from distributed import Client, Scheduler, SchedulerPlugin, Worker
from distributed.comm import CommClosedError

from dask_dml._data.blocks.parties.access import granting_access
from dask_dml._data.blocks.parties.sealed import PartyGraph
from dask_dml._data.parties.join import PartyReader
from dask_dml._data.zarr.dataset import Dataset, lock_dataset, open_party_dataset
from dask_dml._data.zarr.locations import is_process_local, resolve_location
from dask_dml._data.zarr.owned_store import in_memory_error
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._faults.client import SCHEDULER_ERRORS
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scope import Scope, using_cluster
from dask_dml._faults.shortage import OPEN_THE_PORT, wait_for_workers
from dask_dml._faults.worker_demand import claim_cluster
from dask_dml._utils.compat.distributed import address_of
from dask_dml._utils.compat.scheduler import allow_worker
from dask_dml._utils.packing import as_layered, packed_import
from dask_dml._utils.party_names import party_worker_addresses
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import (
    ClusterError,
    DaskDMLError,
    IncompatibleError,
    NoWorkersError,
    StoreError,
)

logger = logging.getLogger(__name__)
Result = TypeVar("Result")

# Name of the task annotation that records which party owns the task's data.
_ANNOTATION = "dml-owner"


class PartyTasksPlugin(SchedulerPlugin):
    """A scheduler plugin that lets a party's new workers run the party's existing tasks.

    Dask restricts tasks to worker addresses, and a restarted worker has a new address.
    """

    name = "dml-owners"
    idempotent = True

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Allow a new worker to run the existing tasks of every party that it belongs to."""
        identities = {address: state.identity() for address, state in scheduler.workers.items()}

        @functools.cache
        def serves(party: str) -> bool:
            return worker in party_worker_addresses(party, identities)

        for task in scheduler.tasks.values():
            party = (task.annotations or {}).get(_ANNOTATION)
            if party and serves(party):
                allow_worker(task, worker)


def pinned_site(names: Sequence[str], client: Client | None, policy: FaultPolicy) -> PartyReader:
    """Return a reader that accesses the data of each party in ``names`` on that party's workers.

    If ``client`` is None, the data is read in this process instead.
    """
    if client is None:
        return PartyReader(is_pinned=True)
    return PartyWorkers(client, names, policy)


class PartyWorkers(PartyReader):
    """Reads each party's data on that party's workers only.

    Functions are sent directly to a worker rather than submitted as tasks, because Dask might move
    a task to another worker if the first one fails. See `WorkerRegistry` for the errors raised if a
    party has no worker.
    """

    is_pinned = True

    def __init__(self, client: Client, names: Sequence[str], policy: FaultPolicy) -> None:
        self._client = client
        self._policy = policy
        with Scope(policy):
            self._registry = WorkerRegistry(client, policy.wait_for_workers_s, names)

    def open(self, party: str, store: Any, storage_options: Mapping[str, Any] | None) -> Dataset:
        """Check that all of a party's workers see the same dataset, and return it locked."""
        if not isinstance(store, str) and is_process_local(resolve_location(store).store):
            raise in_memory_error(party, store)
        opened = {}
        store_name = without_secrets(store)
        results = self._run_on(party, open_party_dataset, party, store, storage_options)
        for address, result in results.items():
            if isinstance(result, IncompatibleError):
                raise result
            if isinstance(result, BaseException):
                raise StoreError(
                    f"worker {address} of party {party!r} cannot read {store_name}: {result!r}. "
                    "Pass a path or URL at which all of the party's workers can reach the store"
                ) from result
            opened[address] = result
        (address, first), *others = opened.items()
        for other, dataset in others:
            if dataset.uid != first.uid:
                raise StoreError(
                    f"workers {address} and {other} of party {party!r} find different datasets at "
                    f"{store_name}: pass a path or URL that refers to the same location on both"
                )
        return lock_dataset(first, party)

    def run(self, party: str, function: Callable[..., Result], *arguments: object) -> Result:
        """Call a function on one of a party's workers.

        A `DaskDMLError` is re-raised unchanged. Other exceptions are wrapped in a `StoreError`.
        """
        ((worker, reply),) = self._run_on(party, function, *arguments, max_workers=1).items()
        if isinstance(reply, DaskDMLError):
            raise reply
        if isinstance(reply, Exception):
            raise StoreError(
                f"worker {worker} of party {party!r} could not read the party's data: {reply!r}"
            ) from reply
        result: Result = reply
        return result

    def pin(self, array: da.Array, chunk_parties: Sequence[str]) -> da.Array:
        """Persist each row chunk of an array on the workers of its party.

        The chunks' inputs are computed there too, as sealed values, unless they are already on the
        cluster. If a party loses its workers afterwards, Dask waits for a new one.
        """
        chunks = array.to_delayed().ravel()
        graph = PartyGraph(chunks)
        if not graph.list_needed(chunk.key for chunk in chunks):
            return array  # All chunks are on the cluster already.
        client = self._client
        try:
            client.register_plugin(PartyTasksPlugin(), name=PartyTasksPlugin.name)
        except SCHEDULER_ERRORS as error:
            logger.warning("a party's new workers will not be used for predictions: %r", error)
        with Scope() as scope:
            wait_for_workers(client, self._registry.shortage, scope.policy.wait_for_workers_s)

        name = f"{array.name}-pinned"
        # For each party, this maps the keys of its chunks to their keys in the pinned array.
        output_keys_by_party: dict[str, dict[Key, Key]] = {}
        for chunk, party in zip(chunks, chunk_parties, strict=True):
            output_keys_by_party.setdefault(party, {})[chunk.key] = (name, *chunk.key[1:])
        futures = []
        for party, output_keys in output_keys_by_party.items():
            sealed_keys = {key: _rename_for(party, key) for key in graph.list_needed(output_keys)}
            # The chunks themselves are among the needed tasks, but take their output keys instead.
            tasks = graph.seal(sealed_keys | output_keys, revealed=output_keys.keys())
            workers = self._registry.workers_of(party)
            with dask.annotate(workers=workers, allow_other_workers=False, **{_ANNOTATION: party}):
                futures += client.get(as_layered(tasks), list(output_keys.values()), sync=False)
        futures_by_key = {future.key: future for future in futures}
        return da.Array(futures_by_key, name, array.chunks, meta=array._meta)

    def _run_on(
        self,
        party: str,
        function: Callable[..., Any],
        *arguments: object,
        max_workers: int | None = None,
    ) -> dict[str, Any]:
        """Call a function in a thread on a party's workers, and return each result or exception.

        Workers that are lost meanwhile are left out. If all are, the call is repeated on others.
        """
        client = self._client
        call = partial(function, *arguments)
        unreachable: Counter[str] = Counter()
        with Scope(self._policy), using_cluster(client), claim_cluster(client):
            for _ in range(1 + self._policy.retries):
                wait_for_workers(client, self._registry.shortage, self._policy.wait_for_workers_s)
                workers = self._registry.workers_of(party)[:max_workers]
                # After two timeouts, a lost worker would no longer be listed.
                if all(unreachable[worker] >= 2 for worker in workers):
                    raise NoWorkersError(
                        f"the scheduler at {address_of(client)} cannot connect to worker "
                        f"{workers[0]} of party {party!r}: {OPEN_THE_PORT}"
                    )
                run_on_workers = partial(client.run, workers=workers, on_error="return")
                # The event loop unpickles the call, and must not import while a task does.
                import_trigger = packed_import(__name__, function.__module__)
                ready = _drop_lost(run_on_workers(asyncio.to_thread, pickle.loads, import_trigger))
                if not ready:
                    unreachable.update(workers)
                    continue
                replies = _drop_lost(run_on_workers(_call_with_access, call, workers=list(ready)))
                if replies:
                    return replies
        raise ClusterError(
            f"the workers of party {party!r} were lost {1 + self._policy.retries} times while they "
            f"read its store (FaultPolicy(retries=...)), last {', '.join(workers)}: check their "
            "logs, and whether the party's ids fit into their memory"
        )


async def _call_with_access(call: Callable[[], Result], dask_worker: Worker) -> Result:
    with granting_access(dask_worker):
        return await asyncio.to_thread(call)


def _rename_for(party: str, key: Key) -> Key:
    """Return the key of a party's own, sealed version of a task."""
    name, *index = key if isinstance(key, tuple) else (key,)
    return (f"{name}-sealed-{party}", *index)


def _drop_lost(replies: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the errors by which Dask says that it has no connection to a worker."""

    def is_lost(worker: str, reply: object) -> bool:
        is_unreachable = isinstance(reply, OSError) and f"connect to {worker}" in str(reply)
        return is_unreachable or isinstance(reply, CommClosedError)

    return {worker: reply for worker, reply in replies.items() if not is_lost(worker, reply)}
