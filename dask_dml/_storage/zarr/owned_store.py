"""A wrapper that locks the Zarr store of a party."""

from __future__ import annotations

from typing import NoReturn

from zarr.abc.store import Store
from zarr.storage import WrapperStore

from dask_dml._partitions.blocks.parties.access import Locked, access_error, require_access


class OwnedStore(Locked, WrapperStore[Store]):
    """A store that can be read only through `unlock`. It stays locked when it is pickled."""

    def __init__(self, store: Store, party: str) -> None:
        super().__init__(store)
        self.party = party

    def unlock(self) -> Store:
        """Return the wrapped store, or raise IncompatibleError if the caller may not read it."""
        require_access(self.party)
        return self._store

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        raise access_error(self.party)

    # Zarr reads in a thread of its own, where nobody has access.
    get = _refuse
    get_partial_values = _refuse
    _get_many = _refuse
