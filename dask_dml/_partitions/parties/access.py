"""Decides who may read a party's data: tasks of this package, on that party's workers.

Every read of a party's store calls `require_access`, which fails unless `granting_access` is in
effect. Code that knows nothing of parties therefore fails, wherever Dask happens to run it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from dask_dml._utils.context import set_within
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    from distributed import Worker

_reading_worker: ContextVar[Worker | None] = ContextVar("reading_worker", default=None)

# Characters that may separate a party's name from the rest of a worker's name, as in "bank-0".
NAME_SEPARATORS = ("-", "_", ".", "/")
# Sums over a group of rows, such as a k-means cluster, may leave a party only if the group has at
# least this many rows. Sums over one or two rows would reveal the individual values.
MIN_GROUP_ROWS = 3


class Locked:
    """Marks the locked store of a party, so that it can be recognized without importing Zarr."""

    party: str


def party_worker_addresses(party: str, workers: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the addresses of a party's workers, given the scheduler's information on all workers.

    A party's workers are those that provide a Dask resource with its name. If there are none, they
    are the workers named after the party: ``bank``, ``bank-0``, ``bank_0``, ``bank.0`` or
    ``bank/0``.

    Examples
    --------
    >>> party_worker_addresses("bank", {"tcp://a": {"name": "bank-0"}, "tcp://b": {"name": "b"}})
    ['tcp://a']
    """
    by_resource = [
        address
        for address, worker in workers.items()
        if (worker.get("resources") or {}).get(party, 0) > 0
    ]
    if by_resource:
        return by_resource
    names = {address: str(worker.get("name", "")) for address, worker in workers.items()}
    prefixes = tuple(party + separator for separator in NAME_SEPARATORS)
    return [
        address for address, name in names.items() if name == party or name.startswith(prefixes)
    ]


def granting_access(worker: Worker) -> AbstractContextManager[None]:
    """Allow the enclosed code, which runs on ``worker``, to read the data of that worker's parties.

    The caller is responsible for keeping the rows out of Dask's reach; see `sealed`.
    """
    return set_within(_reading_worker, worker)


def require_access(party: str) -> None:
    """Raise IncompatibleError unless the calling code may read the data of ``party``."""
    worker = _reading_worker.get()
    if worker is None:
        raise access_error(party)
    identity = {"name": worker.name, "resources": worker.state.total_resources}
    if not party_worker_addresses(party, {worker.address: identity}):
        raise IncompatibleError(
            f"worker {worker.name!r} does not belong to party {party!r}, and may not read its "
            "data: do not use one party's values as the target or the weights of another"
        )


def access_error(party: str) -> IncompatibleError:
    """Return the error for an attempt to use a party's data outside a federated computation."""
    return IncompatibleError(
        f"the data of party {party!r} was opened with owners=, so only that party's workers may "
        "read it, and only for a model: pass the joined dataset itself, or its party(...), to fit, "
        "predict, evaluate or profile, on the cluster and without Runtime(client='local'). Call "
        "compute() on the result of transform before you work with it"
    )


@contextmanager
def naming_party(party: str) -> Iterator[None]:
    """Say in a `DataError` whose data it is about, unless ``party`` is empty."""
    try:
        yield
    except DataError as error:
        if party:
            error.args = (f"at party {party!r}: {error}",)
        raise
