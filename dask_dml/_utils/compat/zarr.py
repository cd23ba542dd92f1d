"""The internals of Zarr that this package uses.

The methods of a store are coroutines that must run in Zarr's own event loop, to which its network
sessions are bound. `sync` is the only way to run them there.
"""

from __future__ import annotations

from dask_dml._utils.compat.versions import internals_of

with internals_of("zarr"):
    from zarr.core.sync import sync


__all__ = ["sync"]
