"""Decides who may read a party's data: tasks of this package, on that party's workers.

Every read of a party's store calls `require_access`, which fails unless `granting_access` is in
effect. Code that knows nothing of parties therefore fails, wherever Dask happens to run it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from dask_dml._utils.context import set_within
from dask_dml._utils.party_names import party_worker_addresses
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    from distributed import Worker

_reading_worker: ContextVar[Worker | None] = ContextVar("reading_worker", default=None)

# Sums over a group of rows, such as a k-means cluster, may leave a party only if the group has at
# least this many rows. Sums over one or two rows would reveal the individual values.
MIN_GROUP_ROWS = 3


class Locked:
    """Marks the locked store of a party, so that it can be recognized without importing Zarr."""

    party: str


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
