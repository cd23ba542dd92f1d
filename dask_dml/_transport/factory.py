"""Creates the transport that the user selected with ``Runtime(transport=...)``."""

from __future__ import annotations

from distributed import Security

from dask_dml._transport.message import Handler, Transport
from dask_dml._transport.nats import MQTransport
from dask_dml._transport.tcp_udp import TCPTransport, UDPTransport
from dask_dml.errors import IncompatibleError


def open_transport(
    transport: str,
    host: str,
    handler: Handler,
    *,
    security: Security | None = None,
    key: bytes = b"",
    url: str = "",
) -> Transport:
    """Open this process's endpoint of a transport: "tcp", "udp" or "mq".

    - ``host``: the address at which other processes can reach this one. It is unused for "mq".
    - ``handler``: computes the reply to each incoming message.
    - ``security``: the cluster's security settings, which determine whether TLS is used.
    - ``key``: the run's secret key, up to 64 bytes. Messages sent with another key are rejected.
    - ``url``: the address of the broker, for "mq"; see `open_broker`.

    Raises `TransportError` if no port can be opened or the broker is unusable, and
    `IncompatibleError` if the cluster uses TLS but the transport does not support it.
    """
    server_tls = None
    client_tls = None
    if security is not None:
        server_tls = security.get_listen_args("worker").get("ssl_context")
        client_tls = security.get_connection_args("worker").get("ssl_context")
    if transport == "tcp":
        return TCPTransport(host, handler, key, server_tls=server_tls, client_tls=client_tls)
    if transport == "mq":
        if client_tls is not None and not url.startswith("tls://"):
            raise IncompatibleError(
                "this cluster uses TLS, so transport='mq' needs a broker that does too: set a "
                "`tls://` URL as `dml.mq.url` in Dask's configuration"
            )
        return MQTransport(url, handler, key, client_tls)
    if client_tls is not None:
        raise IncompatibleError(
            "transport='udp' does not encrypt, and this cluster uses TLS; use transport='tcp'"
        )
    return UDPTransport(host, handler, key)
