"""Runs Python in new namespaces and cgroups, in which `support.kubernetes` may start its node.

    python tests/support/sandbox.py -m pytest tests/deployments/test_kubernetes.py

Everything in there ends with this process, has no route out, and sees no credentials. Where the
machine cannot do this, Python runs as it is, and the tests are skipped with the reason.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

FOLDER_VARIABLE = "DML_TEST_SANDBOX"
CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "pids", "devices", "freezer", "blkio")
DEBIAN = Path(sys.prefix, "debian")
KUBERNETES = Path(sys.prefix, "kubernetes", "bin")
MEMORY_BYTES = 10_000_000_000
_UNSHARE = "unshare --net --mount --uts --ipc --cgroup --pid --fork --kill-child --mount-proc"
_REMOVAL_S = 60.0


def explain_obstacle() -> str:
    """Return why Kubernetes cannot run on this machine, or "" if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "Kubernetes needs Linux and root"
    if not (KUBERNETES / "kubelet").exists():
        return "Kubernetes is not installed: `make test-deployments` fetches it with micromamba"
    if not all(os.access(group, os.W_OK) for group in _locate_cgroups()):
        return "Kubernetes needs cgroups of version 1 here, each in a hierarchy of its own"
    if subprocess.run([*_UNSHARE.split(), "true"], check=False).returncode:
        return "this machine allows no new namespaces"
    return ""


def _locate_cgroups() -> list[Path]:
    lines = Path("/proc/self/cgroup").read_text().split()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    return [Path(f"/sys/fs/cgroup/{name}{paths.get(name, '/absent')}") for name in CONTROLLERS]


@contextmanager
def _child_cgroup(parent: Path, name: str) -> Iterator[Path]:
    """Create a cgroup below our own, so that the limits of that one still hold."""
    group = parent / name
    group.mkdir()
    try:
        for setting in ("cpuset.cpus", "cpuset.mems"):
            if (parent / setting).exists():
                (group / setting).write_text((parent / setting).read_text())
        if (limit := group / "memory.limit_in_bytes").exists():
            limit.write_text(str(MEMORY_BYTES))
        yield group
    finally:
        deadline_s = time.monotonic() + _REMOVAL_S
        while group.exists() and time.monotonic() < deadline_s:
            with suppress(OSError):  # Its processes may still be ending.
                for folder, _, _ in os.walk(group, topdown=False):
                    Path(folder).rmdir()
            time.sleep(0.1)


def main() -> int:
    python = [sys.executable, *sys.argv[1:]]
    if explain_obstacle():
        return subprocess.run(python, check=False).returncode
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dml-kube-")))
        groups = [stack.enter_context(_child_cgroup(own, folder.name)) for own in _locate_cgroups()]
        programs = [KUBERNETES, DEBIAN / "usr/bin", DEBIAN / "usr/sbin", DEBIAN / "bin"]
        environment = {
            FOLDER_VARIABLE: str(folder),
            "HOME": str(folder),
            "TMPDIR": str(folder),
            "KUBECONFIG": str(folder / "kubeconfig"),
            "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"], "/usr/sbin"]),
            "LD_LIBRARY_PATH": os.pathsep.join(map(str, DEBIAN.glob("usr/lib/*-linux-gnu"))),
        }
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        # `timeout` is the first process in there, since it adopts orphans and passes signals on.
        isolate = f'exec setpriv --pdeathsig KILL {_UNSHARE} timeout -s KILL 2h "$@"'
        command = ["sh", "-ec", enter + isolate, "sh", *python]
        return subprocess.run(command, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
