"""The cores and the memory that this process may use, with the limits of its container."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import dask.system
import psutil


def n_cores() -> int:
    """Count the cores that this process may use, as Dask does: by affinity and container quota."""
    return int(dask.system.CPU_COUNT)


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory that this process may use at most.

    - ``root``: folder with ``proc`` and ``sys``.
    """
    return min([_dask_limit_bytes(), *(limit for limit, _ in _memory_groups(root))])


def free_memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory that this process can still take; see `memory_bytes`."""
    free = int(psutil.virtual_memory().available)
    own = _dask_limit_bytes() - int(psutil.Process().memory_info().rss)
    left = (limit - used for limit, used in _memory_groups(root))
    return max(min([free, own, *left]), 0)


def _dask_limit_bytes() -> int:
    """Return the limit that Dask found: of the machine, a container or ``ulimit -m``."""
    import distributed.system  # late, as it starts much

    return int(distributed.system.MEMORY_LIMIT)


def _memory_groups(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the limits of the control groups (version 2) of this process, and what these use."""
    top, own = root / "sys/fs/cgroup", "/"
    with suppress(OSError):  # no Linux
        own = (root / "proc/self/cgroup").read_text(encoding="utf-8").rpartition("::")[2].strip()
    folder = top / own.lstrip("/")
    # The limits of all parent groups apply too. In a container the top is its own group.
    for group in (folder, *folder.parents):
        with suppress(OSError, ValueError):  # no such file, or "max"
            limit_bytes = int((group / "memory.max").read_text(encoding="ascii"))
            used_bytes = int((group / "memory.current").read_text(encoding="ascii"))
            lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
            # The system frees the file cache when memory is needed.
            cached_bytes = int(dict(line.split(maxsplit=1) for line in lines)["inactive_file"])
            yield limit_bytes, used_bytes - cached_bytes
        if group == top:
            break
