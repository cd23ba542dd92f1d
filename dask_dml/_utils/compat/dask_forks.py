"""Keeps a forked process from waiting for Dask's threads, which exist only in its parent.

Dask's pools and clients are global, and any computation of ours or of a lazy result may use them.
Importing this module has each child forget them. The parent is not affected.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import dask.config
import dask.threaded
import dask.tokenize
import distributed.utils
from distributed import Client, Nanny

from dask_dml._utils.compat.versions import internals_of, require_attributes
from dask_dml._utils.forks import call_after_fork, freed_after_fork

with internals_of("dask"):
    require_attributes(dask.threaded, "default_pool", "pools")
    freed_after_fork(dask.threaded.pools_lock)
    freed_after_fork(dask.config.config_lock)
    freed_after_fork(dask.tokenize.tokenize_lock)

with internals_of("distributed"):
    from distributed.client import _current_client

    require_attributes(Client, "_instances")
    require_attributes(distributed.utils, "_offload_executor")


def _forget_pools() -> None:
    """Have Dask start new threads when it next needs some."""
    dask.threaded.default_pool = None
    dask.threaded.pools.clear()
    distributed.utils._offload_executor = ThreadPoolExecutor(1, thread_name_prefix="Dask-Offload")


def _forget_clients() -> None:
    """Count all clients as closed, without touching the connections that the parent still uses."""
    clients = [client for client in Client._instances if client.status != "closed"]
    for client in clients:
        client.status = "closed"
    _current_client.set(None)
    Nanny._instances.clear()
    if clients and dask.config.get("scheduler", None) == "dask.distributed":
        dask.config.set(scheduler=None)


call_after_fork(_forget_pools)
call_after_fork(_forget_clients)

# This process may itself be a child, which is the first to import the package.
_threads = getattr(dask.threaded.default_pool, "_threads", ())
if not all(thread.is_alive() for thread in list(_threads)):
    _forget_pools()
