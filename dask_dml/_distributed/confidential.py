"""The answers of parties with different rows, which only the driver may get.

Dask may copy the result of a task to any worker, for example when it retires one. It gets only an
empty `Envelope`, and the driver asks the party's worker for the content.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from dask.typing import Key
from distributed import Client, Future, Worker, WorkerPlugin, get_worker

from dask_dml._faults.worker_plugins import ensure_plugin
from dask_dml._utils.compat.distributed import gather_shielded
from dask_dml.errors import ClusterError


class ResultLostError(ClusterError):
    """The worker that had an envelope's content is gone."""


@dataclass(frozen=True)
class Envelope:
    """Stands for a result that ``worker`` keeps out of Dask's reach until the driver takes it."""

    worker: str


class _Envelopes(WorkerPlugin):
    """Holds the contents of a worker's envelopes, by the keys of their tasks."""

    name = "dml-envelopes"

    def __init__(self) -> None:
        self.contents: dict[Key, object] = {}


def call_in_envelope(function: Callable[..., object], *arguments: object) -> Envelope | None:
    """Call a function in a task, and set its result aside if it has one."""
    content = function(*arguments)
    if content is None:
        return None
    worker = get_worker()
    contents = ensure_plugin(worker, _Envelopes.name, _Envelopes).contents
    for key in list(contents):
        if key not in worker.state.tasks:  # The driver has given up that task.
            contents.pop(key, None)
    contents[worker.get_current_task()] = content
    return Envelope(worker.address)


async def fetch_content(client: Client, future: Future[Envelope | None]) -> object:
    """Return what a task has put into an envelope, or raise `ResultLostError`."""
    # The envelope takes the route of its content, so that a closed one is not taken for a loss.
    (envelope,) = await gather_shielded(client, [future], direct=False)
    if envelope is None:
        return None
    key = future.key
    replies = await client.run(_take_content, key, workers=[envelope.worker], on_error="return")
    content = replies.get(envelope.worker)
    if content is None or isinstance(content, BaseException):
        raise ResultLostError(f"worker {envelope.worker} no longer has the result of {key}")
    return content


def _take_content(key: Key, dask_worker: Worker) -> object:
    envelopes = dask_worker.plugins.get(_Envelopes.name)
    return envelopes.contents.pop(key, None) if isinstance(envelopes, _Envelopes) else None
