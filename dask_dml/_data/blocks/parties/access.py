"""Decides who may read a party's data: tasks of this package, on that party's workers.

Every read of a party's store calls `require_access`. If there is a cluster at that moment, it fails
unless `granting_access` is in effect. Code that knows nothing of parties therefore fails, wherever
Dask happens to run it, and whenever the store was opened.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from dask_dml._faults.client import has_cluster
from dask_dml._utils.context import set_within
from dask_dml._utils.party_names import party_worker_addresses
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    from distributed import Worker

_reading_worker: ContextVar[Worker | None] = ContextVar("reading_worker", default=None)
_is_for_any_worker = ContextVar("is_for_any_worker", default=False)

# Sums over a group of rows, such as a k-means cluster, may leave a party only if the group has at
# least this many rows. Sums over one or two rows would reveal the individual values.
MIN_GROUP_ROWS = 3
# Whole numbers may be amounts rather than classes if they span more than this many values.
MAX_INTEGER_CLASSES = 10


class Locked:
    """Base class for the locked store of a party; see `packing_for_any_worker`."""

    party: str

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        if _is_for_any_worker.get():
            raise access_error(self.party)
        return super().__reduce_ex__(protocol)


def packing_for_any_worker() -> AbstractContextManager[None]:
    """Refuse to pickle a party's store. Its task would fail, but show which rows it reads."""
    return set_within(_is_for_any_worker, True)


def granting_access(worker: Worker) -> AbstractContextManager[None]:
    """Allow the enclosed code, which runs on ``worker``, to read the data of that worker's parties.

    The caller is responsible for keeping the rows out of Dask's reach; see `sealed`.
    """
    return set_within(_reading_worker, worker)


def require_access(party: str, is_child_of_client: bool = False) -> None:
    """Raise IncompatibleError unless the calling code may read the data of ``party``.

    A process that works for a client, as those of joblib do, cannot see that there is a cluster.
    """
    worker = _reading_worker.get()
    if worker is None:
        if is_child_of_client or has_cluster():
            raise access_error(party)
        return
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


def require_enough_rows(party: str, n_rows: int, where: str) -> None:
    """Raise IncompatibleError if sums over a party's rows would reveal them."""
    if n_rows < MIN_GROUP_ROWS:
        raise IncompatibleError(
            f"party {party!r} has only {n_rows} of the {MIN_GROUP_ROWS} rows that it needs "
            f"{where}, so their sums would reveal them: wait until it has more, or leave it out"
        )


def are_amounts(values: NDArray[Any], counts: NDArray[np.intp]) -> bool:
    """Whether the distinct values of a party's target must not leave it as a list of classes.

    Whole numbers are amounts if they span a wide range, and more than two of them are rare. As
    many leave any numeric target, as its minimum and maximum.
    """
    if values.dtype.kind not in "iuf":
        return False
    is_wide = np.ptp(values.astype(float)) >= MAX_INTEGER_CLASSES
    n_rare = np.count_nonzero(counts < MIN_GROUP_ROWS)
    return bool(np.any(values != np.trunc(values)) or (is_wide and n_rare > 2))


def amounts_error(party: str, operation: str, advice: str) -> DataError:
    """Return the error for an attempt to list values for which `are_amounts` holds."""
    return DataError(
        f"{operation} needs class labels, but party {party!r} has amounts: continuous values, or "
        f"several whole numbers with fewer than {MIN_GROUP_ROWS} rows each, which a list of "
        f"classes would reveal. {advice}, or store the labels as text if they are classes"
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
