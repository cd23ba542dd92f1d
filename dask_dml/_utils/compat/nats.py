"""What we need from the internals of nats-py."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from nats.aio.client import Client


def make_client(proxy: str) -> Client:
    """Return a client whose WebSockets go through an HTTP proxy, unless that is ""."""
    from nats.aio.client import Client
    from nats.aio.transport import WebSocketTransport

    class ProxiedClient(Client):
        def __setattr__(self, name: str, value: object) -> None:
            # Each attempt to connect makes a transport, and that an unused session without a proxy.
            if isinstance(value, WebSocketTransport):
                from aiohttp import ClientSession

                value._client.detach()
                value._client = ClientSession(proxy=proxy)
            super().__setattr__(name, value)

    return ProxiedClient() if proxy else Client()
