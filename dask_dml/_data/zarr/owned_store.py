"""A wrapper that locks the Zarr store of a party."""

from __future__ import annotations

from multiprocessing import parent_process
from typing import Any, NoReturn

from zarr.abc.store import Store
from zarr.storage import MemoryStore, WrapperStore

from dask_dml._data.blocks.parties.access import Locked, access_error, require_access
from dask_dml._data.zarr.locations import RemoteStore
from dask_dml._faults.client import has_cluster
from dask_dml.errors import StoreError


class OwnedStore(Locked, WrapperStore[Store]):
    """A store that can be read only through `unlock`. It stays locked when it is pickled."""

    def __init__(self, store: Store, party: str) -> None:
        super().__init__(store)
        self.party = party
        self._was_pickled_with_cluster = False

    def __getstate__(self) -> dict[str, Any]:
        is_for_cluster = has_cluster()
        whole = self._store.whole if isinstance(self._store, RemoteStore) else self._store
        if is_for_cluster and isinstance(whole, MemoryStore):  # Each task would hold all its rows.
            raise in_memory_error(self.party, whole)
        return vars(self) | {"_was_pickled_with_cluster": is_for_cluster}

    def unlock(self) -> Store:
        """Return the wrapped store, or raise IncompatibleError if the caller may not read it."""
        is_child = parent_process() is not None
        require_access(self.party, is_child_of_client=is_child and self._was_pickled_with_cluster)
        return self._store

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        raise access_error(self.party)

    # Zarr reads in a thread of its own, where nobody has access.
    get = _refuse
    get_partial_values = _refuse
    _get_many = _refuse


def in_memory_error(party: str, store: object) -> StoreError:
    """Return the error for a party's store that only this process has."""
    return StoreError(
        f"the store of party {party!r} is in the memory of this process, {store}, where its "
        "workers cannot read it: pass a path or URL that they can reach"
    )
