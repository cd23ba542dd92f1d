"""Connects the commands to a cluster of dask-gateway."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import dask

from dask_dml._utils.lazy_import import import_extra
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import ClusterError

if TYPE_CHECKING:
    from dask_gateway import Gateway, GatewayCluster

_ADDRESS = re.compile(r"gateway://(?P<proxy>[^/@]+:\d+)/(?P<name>[\w.-]+)/?")


@contextmanager
def connect_to_gateway(address: str) -> Iterator[GatewayCluster]:
    """Connect to the cluster that has this ``scheduler_address``, and leave it running afterwards.

    The address is not enough for a client: the cluster's certificate comes from the gateway's API.
    """
    parts = _ADDRESS.fullmatch(address)
    if parts is None:
        raise ClusterError(
            f"expected an address like gateway://HOST:PORT/NAME, got {address}: use the "
            "scheduler_address of the cluster"
        )
    dask_gateway = import_extra("dask_gateway", "gateway", "a gateway:// address")
    api_url = choose_api_url(parts["proxy"])
    with ExitStack() as opened:
        gateway = dask_gateway.Gateway(api_url, proxy_address=f"gateway://{parts['proxy']}")
        opened.enter_context(gateway)
        _check_running(gateway, parts["name"])
        yield opened.enter_context(gateway.connect(parts["name"], shutdown_on_close=False))


def choose_api_url(proxy: str) -> str | None:
    """Return the URL of the gateway's API, or None if Dask's configuration has it.

    By default, a gateway serves its API and its schedulers on the same port.
    """
    if dask.config.get("gateway.address", None):
        return None
    if proxy.endswith(":443"):
        return f"https://{proxy}"
    auth = dask.config.get("gateway.auth", {})
    is_basic_auth = auth.get("type", "basic") == "basic"
    has_credentials = not is_basic_auth or "password" in auth.get("kwargs", {})
    if has_credentials:
        raise ClusterError(
            "Dask's configuration has gateway.auth but no gateway.address, and credentials are not "
            "sent unencrypted to a guessed URL: set gateway.address (DASK_GATEWAY__ADDRESS) to the "
            f"gateway's URL, such as https://{proxy}"
        )
    return f"http://{proxy}"


def _check_running(gateway: Gateway, name: str) -> None:
    url = without_secrets(gateway.address)
    try:
        names = [cluster.name for cluster in gateway.list_clusters()]
    except Exception as error:  # Some ways of logging in raise a plain Exception.
        raise ClusterError(
            f"cannot list the clusters of the gateway at {url} ({error}): check gateway.address "
            "and gateway.auth in Dask's configuration; see "
            "https://gateway.dask.org/configuration-user.html"
        ) from error
    if name not in names:
        raise ClusterError(
            f"the gateway at {url} runs no cluster {name!r} for you (it runs "
            f"{join_reprs(names) or 'none'}): check the address, or start a new cluster "
            "if this one has stopped"
        )
