"""Network namespaces, which stand for machines of their own."""

from __future__ import annotations

import ipaddress
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@contextmanager
def network_namespace(number: int = 0) -> Iterator[tuple[str, str, str]]:
    """A network namespace and a virtual cable to it: its name, and the addresses of both ends.

    A test that has several gives them numbers, up to 3. They have no route to each other.
    """
    name = f"dml{os.getpid()}-{number}"
    # From 198.18.0.0/15, which is reserved for tests of networks.
    first = int(ipaddress.ip_address("198.18.0.0")) + (os.getpid() % 2**13 * 4 + number) * 4
    here, there = map(str, ipaddress.ip_network((first, 30)).hosts())
    try:
        ip("netns", "add", name)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"network namespaces need root and iproute2: {error}")
    try:
        ip("link", "add", name, "type", "veth", "peer", "name", "cable", "netns", name)
        ip("addr", "add", f"{here}/30", "dev", name)
        ip("link", "set", name, "up")
        ip("-n", name, "addr", "add", f"{there}/30", "dev", "cable")
        ip("-n", name, "link", "set", "cable", "up")
        yield name, here, there
    finally:
        # The kernel would remove the cable only later, when the next test may need its name.
        subprocess.run(["ip", "link", "del", name], check=False, capture_output=True)
        ip("netns", "del", name)
