"""Reads the data of each owner on the owner's workers only."""

from __future__ import annotations

import asyncio
import functools
import logging
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import dask
import dask.array as da
from distributed import Client
from distributed.diagnostics.plugin import SchedulerPlugin
from distributed.scheduler import Scheduler

from dask_dml._data.compute import PATIENCE_S, packed_function
from dask_dml._data.dataset import Dataset, open_dataset
from dask_dml._data.parties.federated_dataset import owned_workers
from dask_dml._data.parties.join import Site
from dask_dml._data.zarr.locations import find_place, is_process_local
from dask_dml._distributed.client import REFUSALS
from dask_dml._distributed.worker_registry import WorkerRegistry, claim_cluster
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import DaskDMLError, StoreError

logger = logging.getLogger(__name__)
Result = TypeVar("Result")

# Annotation of a task with the owner of its data.
_ANNOTATION = "dml-owner"


class OwnerTasks(SchedulerPlugin):
    """Lets new workers run the tasks of their owners.

    Dask restricts tasks to addresses of workers, and a restarted worker has a new address.
    """

    name = "dml-owners"
    idempotent = True

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Allow a new worker to run its owners' tasks; Dask then schedules these again."""
        who = {address: state.identity() for address, state in scheduler.workers.items()}

        @functools.cache
        def is_of(owner: str) -> bool:
            return worker in owned_workers(owner, who)

        for task in scheduler.tasks.values():
            owner = (task.annotations or {}).get(_ANNOTATION)
            if owner and task.worker_restrictions and is_of(owner):
                task.worker_restrictions.add(worker)


def pinned_site(
    names: Sequence[str], client: Client | None, patience_s: float = PATIENCE_S
) -> Site:
    """Return the place where the data of some owners may be read: this process without a client."""
    if client is None:
        return Site(is_pinned=True)
    return OwnedWorkers(client, names, patience_s)


class OwnedWorkers(Site):
    """Reads the data of each owner on the owner's workers only.

    Calls go straight to a worker. Dask might run a task on another one if the first one fails.
    `WorkerRegistry` names the errors if an owner has no worker.
    """

    is_pinned = True

    def __init__(
        self, client: Client, names: Sequence[str], patience_s: float = PATIENCE_S
    ) -> None:
        self._client = client
        registry = WorkerRegistry(client, patience_s, names)
        self._workers = {name: registry.workers_of(name) for name in names}

    def open(self, owner: str, store: Any, storage_options: Mapping[str, Any] | None) -> Dataset:
        """Open the store of an owner on each of its workers, and return it."""
        if not isinstance(store, str) and is_process_local(find_place(store).store):
            raise StoreError(
                f"the store of owner {owner!r} is in the memory of this process, {store}, where "
                f"its workers cannot read it: give a path or a URL that they reach"
            )
        opened, shown = {}, without_secrets(store)
        # A new worker may still be importing this package in another thread. Importing Zarr at the
        # same time could get a module that is not complete, so this waits for that thread.
        self._ask(self._workers[owner], pickle.loads, packed_function(int))
        answers = self._ask(self._workers[owner], open_dataset, store, storage_options)
        for address, answer in answers.items():
            if not isinstance(answer, Dataset):
                raise StoreError(
                    f"worker {address} of owner {owner!r} cannot read {shown}: {answer!r}. Give "
                    "the store's path or URL as all workers of the owner reach it"
                ) from answer
            opened[address] = answer
        (address, first), *others = opened.items()
        for other, dataset in others:
            if dataset.uid != first.uid:
                raise StoreError(
                    f"workers {address} and {other} of owner {owner!r} find different datasets at "
                    f"{shown}: give a path or URL that is the same place for both"
                )
        return first

    def run(self, owner: str, function: Callable[..., Result], *arguments: Any) -> Result:
        """Call a function on a worker of an owner.

        Errors of this package that the function raises stay as they are.
        """
        worker = self._workers[owner][0]
        answer = self._ask([worker], function, *arguments)[worker]
        if isinstance(answer, DaskDMLError):
            raise answer
        if isinstance(answer, Exception):
            raise StoreError(
                f"worker {worker} of owner {owner!r} could not read the owner's data: {answer!r}"
            ) from answer
        result: Result = answer
        return result

    def pin(self, owner: str, array: da.Array) -> da.Array:
        """Compute an array on the workers of an owner, and keep it there.

        Its inputs are computed there too, unless they are on the cluster already. Without any of
        these workers, Dask waits for one.
        """
        try:
            self._client.register_plugin(OwnerTasks(), name=OwnerTasks.name)
        except REFUSALS as error:
            logger.warning("new workers of owners cannot help to predict: %r", error)
        with dask.annotate(**{_ANNOTATION: owner}):
            made: da.Array = self._client.persist(
                array, workers=self._workers[owner], allow_other_workers=False
            )
        return made

    def _ask(
        self, workers: Sequence[str], function: Callable[..., Any], *arguments: Any
    ) -> Mapping[str, Any]:
        """Call a function in a thread of some workers; return its result or exception for each."""
        with claim_cluster(self._client):
            answers: Mapping[str, Any] = self._client.run(
                asyncio.to_thread, function, *arguments, workers=list(workers), on_error="return"
            )
        return answers
