"""The choice of a wire by the name that users give as `transport`."""

from __future__ import annotations

from distributed.security import Security

from dask_dml._asynchronous.transport.message import Handler, Wire
from dask_dml._asynchronous.transport.nats import MQWire
from dask_dml._asynchronous.transport.sockets import TCPWire, UDPWire
from dask_dml.errors import IncompatibleError


def open_wire(
    transport: str,
    host: str,
    handler: Handler,
    *,
    security: Security | None = None,
    key: bytes = b"",
    url: str = "",
) -> Wire:
    """Open this process's end of a wire: "tcp", "udp" or "mq".

    - ``host``: address on which other processes reach this one; "mq" needs none.
    - ``handler``: answers messages.
    - ``security``: the cluster's own, which says whether messages are encrypted.
    - ``key``: key of the run, up to 64 bytes. Processes with another key are not heard.
    - ``url``: address of the broker, for "mq"; see `open_broker`.

    WireError says that no port can be opened, or the broker cannot be used. IncompatibleError says
    that the cluster encrypts its messages, and the wire cannot.
    """
    server_tls = client_tls = None
    if security is not None:
        server_tls = security.get_listen_args("worker").get("ssl_context")
        client_tls = security.get_connection_args("worker").get("ssl_context")
    if transport == "tcp":
        return TCPWire(host, handler, key, server_tls, client_tls)
    if transport == "mq":
        if client_tls is not None and not url.startswith("tls://"):
            raise IncompatibleError(
                "this cluster uses TLS, so transport='mq' needs a broker that does: name one by a "
                "`tls://` URL, as `dml.mq.url` in Dask's configuration"
            )
        return MQWire(url, handler, key, client_tls)
    if client_tls is not None:
        raise IncompatibleError(
            "transport='udp' does not encrypt, and this cluster uses TLS; use transport='tcp'"
        )
    return UDPWire(host, handler, key)
