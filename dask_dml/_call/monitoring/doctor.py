"""Checks whether a cluster and a dataset are ready for training."""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from os import PathLike
from typing import Any, TypeAlias

import pandas as pd
from dask.utils import format_bytes
from distributed import Client, Worker
from distributed.comm import get_address_host_port

from dask_dml._data.parties.federated_dataset import require_features
from dask_dml._data.zarr.dataset import Dataset, open_single_dataset
from dask_dml._distributed.link import measure_link
from dask_dml._faults.fault_events import LOSSES
from dask_dml._faults.monitor_client import MonitorClient
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._faults.python_versions import check_cluster_python
from dask_dml._faults.scope import Scope
from dask_dml._math.matrix.operations import matrix_nbytes
from dask_dml._utils.compat.distributed import fetch_workers, get_versions, using_client
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.resources import memory_bytes
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.errors import ClusterError, StoreError, WorkerPackageError

PROBLEM = "problem"

_PACKAGES = ("dask-dml", "dask", "distributed", "numpy", "scikit-learn", "zarr")
_CONNECT_S = 5.0
# Each worker tests its connection to this many other workers.
_NEIGHBORS = 3
# Clocks may differ by at most this much, because event timestamps are compared across machines.
_MAX_CLOCK_SKEW_S = 1.0
# The memory limits of a machine's workers may add up to this multiple of its memory.
_MAX_OVERCOMMIT = 1.05
# The best number of threads for a worker; see docs/distributed/clusters.md.
_BEST_THREADS = 4
# Below this speed, in bytes per second, reading the data takes longer than the fit's computation.
_MIN_READ_BYTES_PER_S = 100e6
# The speed does not matter if one thread reads the whole dataset within this time.
_BRIEF_READ_S = 5.0

# The result of one `doctor` check: what it observed, and a remedy ("" if there is no problem).
CheckResult: TypeAlias = tuple[str, str]


def doctor(
    client: Client | None, dataset: str | PathLike[str] | Dataset | None = None
) -> pd.DataFrame:
    """Check whether a cluster, and optionally a dataset, are ready for training.

    The checks cover package versions, plugins, ports, the link to the workers, clocks, memory and
    threads. ``dask dml doctor`` prints the same findings.

    Parameters
    ----------
    client : distributed.Client or None
        A client of the cluster. With None, only this process is checked.
    dataset : str, path or Dataset, optional
        A stored dataset. A worker reads its first block, and the sizes of its blocks are checked.

    Returns
    -------
    pandas.DataFrame
        One row for each check, with the text columns "check", "status" ("fine" or "problem"),
        "finding" and "remedy", which is empty unless there is a problem.

    Raises
    ------
    StoreError
        If this process cannot open the dataset.

    Examples
    --------
    >>> import dask_dml as dml
    >>> dml.doctor(None)[["check", "status"]]
          check status
    0  versions   fine
    """
    if client is not None and not isinstance(client, Client):
        raise TypeError(
            f"client must be a distributed.Client, got {type(client).__name__}: call "
            "doctor(Client(cluster), dataset)"
        )
    if dataset is not None and not isinstance(dataset, Dataset):
        dataset = open_single_dataset(dataset)
    if dataset is not None:
        require_features(dataset)
    with nullcontext() if client is None else using_client(client):
        rows = [
            (check, PROBLEM if remedy else "fine", finding, remedy)
            for check, (finding, remedy) in _examine(client, dataset)
        ]
    return pd.DataFrame(rows, columns=["check", "status", "finding", "remedy"])


def _examine(client: Client | None, dataset: Dataset | None) -> Iterator[tuple[str, CheckResult]]:
    """Yield the subject and result of each check, and then any worker lost during them."""
    with Scope() as scope:
        try:
            yield from _run_checks(client, dataset)
        except WorkerPackageError as error:
            remedy = "run this again afterwards, since the other checks were skipped"
            yield "python", (str(error), remedy)
    # A check that waits for a frozen worker has it replaced, and then passes.
    for event, _ in scope.list_faults():
        if event.kind in LOSSES:
            observation = f"{event.worker} was lost during these checks: {event.evidence}"
            yield "workers", (observation, "look at its logs and its machine, and check again")


def _run_checks(
    client: Client | None, dataset: Dataset | None
) -> Iterator[tuple[str, CheckResult]]:
    versions, remedy = _check_versions(client)
    yield "versions", (versions, remedy)
    if client is not None:
        check_cluster_python(client)
        yield "plugins", _check_plugins(client)
        if not fetch_workers(client):
            yield "workers", ("there are none", "start some, or call client.wait_for_workers")
            return
        yield "ports", _check_ports(client)
        yield "link", _check_link(client)
        yield "clocks", _check_clocks(client)
        yield "memory", _check_memory(client)
        yield "threads", _check_threads(client)
    if dataset is not None:
        if "dask-dml missing" not in versions:  # Otherwise, the cluster cannot unpickle the task.
            yield "reading", _check_reading(client, dataset)
        n_row_blocks, n_column_blocks = dataset.grid.shape
        observation = f"{dataset.layout}, {n_row_blocks} x {n_column_blocks}"
        yield "blocks", (observation, "; ".join(dataset.overview().advice))


def _run_on_workers(client: Client, function: Callable[..., Any]) -> dict[str, Any]:
    """Run a function on every worker, and return each worker's result or exception."""
    results: dict[str, Any] = client.run(function, on_error="return")
    return results


def _check_versions(client: Client | None) -> CheckResult:
    local_versions = _read_versions(get_versions(_PACKAGES))
    local_listing = ", ".join(local_versions)
    if client is None:
        return local_listing, ""
    cluster_versions: Any = client.get_versions(packages=_PACKAGES)
    processes = {"the scheduler": cluster_versions["scheduler"], **cluster_versions["workers"]}
    for process, report in processes.items():
        differing = [version for version in _read_versions(report) if version not in local_versions]
        if differing:
            return (
                f"{process} has {', '.join(differing)}, but this process has {local_listing}",
                "install the same versions everywhere, ideally from one container image",
            )
    return f"identical on {len(processes) + 1} processes: {local_listing}", ""


def _read_versions(reported: Mapping[str, Any]) -> list[str]:
    """Format the versions that Dask reports for one process as "name version" strings."""
    versions = reported["packages"]
    major, minor, *_ = versions["python"].split(".")  # Other patch releases can work together.
    python = f"{major}.{minor}"
    return [f"python {python}", *(f"{name} {versions[name] or 'missing'}" for name in _PACKAGES)]


def _check_plugins(client: Client) -> CheckResult:
    try:
        # A restriction to no existing worker keeps the monitor's helpers off all of them.
        MonitorClient(client, FaultPolicy(), "doctor", Restriction(workers=("none",))).close()
    except ClusterError as error:
        return str(error.__cause__), "install this version on the scheduler, and allow plugins"
    return "the scheduler accepts them", ""


def _check_ports(client: Client) -> CheckResult:
    addresses = list(fetch_workers(client))
    ports = {each: get_address_host_port(each) for each in addresses if "inproc" not in each}
    connect_s = _CONNECT_S
    n_neighbors = _NEIGHBORS

    # These are pickled by value, so that a fresh worker need not import the package for them.
    def is_open(address: str) -> bool:
        """The operating system completes a TCP handshake, however busy the two workers are."""
        try:
            with socket.create_connection(ports[address], connect_s):
                return True
        except OSError:
            return False

    async def list_unreachable(dask_worker: Worker) -> list[str]:
        others = sorted(ports.keys() - {dask_worker.address})
        following = sorted(others, key=lambda other: other < dask_worker.address)[:n_neighbors]
        return [other for other in following if not await asyncio.to_thread(is_open, other)]

    for worker, unreachable in _run_on_workers(client, list_unreachable).items():
        remedy = "open the workers' ports; set them with `dask worker --worker-port 40000:40100`"
        if isinstance(unreachable, Exception):
            return f"the scheduler cannot connect to {worker}: {unreachable}", remedy
        if unreachable:
            return f"{worker} cannot connect to {unreachable}", remedy
    return f"{format_count(len(addresses), 'worker')} can reach each other", ""


def _check_link(client: Client) -> CheckResult:
    link = measure_link(client)
    # A slow link needs no remedy, since fits avoid it by themselves.
    verdict = (
        "fits are driven from here"
        if link.is_near
        else "the link is slow or closed, so workers drive fits"
    )
    return f"{link}: {verdict}", ""


def _check_clocks(client: Client) -> CheckResult:
    started_s = time.time()
    times = _run_on_workers(client, time.time)
    ended_s = time.time()
    for worker, clock_s in times.items():
        if isinstance(clock_s, Exception):
            continue
        # The worker read its clock while ours was between `started_s` and `ended_s`. If the reading
        # lies outside that interval, the clock is off by at least the excess.
        skew_s = max(started_s - clock_s, clock_s - ended_s)
        if skew_s > _MAX_CLOCK_SKEW_S:
            remedy = "run a time service such as chrony on each machine"
            return f"the clock of {worker} is {skew_s:.1f} s off", remedy
    return "synchronized to within a second", ""


def _check_memory(client: Client) -> CheckResult:
    machine_bytes_by_worker = _run_on_workers(client, memory_bytes)
    summed_limits: Counter[str] = Counter()
    for worker, info in fetch_workers(client).items():
        limit = info["memory_limit"]
        host = info["host"]
        summed_limits[host] += limit
        if not limit:
            return (
                f"{worker} has no memory limit, so the operating system may kill it",
                "start workers with --memory-limit",
            )
        # A worker that has just joined, or whose reply was an error, has no known machine size.
        machine_bytes = machine_bytes_by_worker.get(worker)
        if isinstance(machine_bytes, int) and summed_limits[host] > _MAX_OVERCOMMIT * machine_bytes:
            return (
                f"workers on {host} may use more than its {format_bytes(machine_bytes)}",
                "lower --memory-limit, or start fewer workers there",
            )
        if info["metrics"]["memory"] > 0.5 * limit:
            return (
                f"{worker} has used more than half of its memory limit",
                "release data with `del` or client.restart()",
            )
    workers = format_count(len(machine_bytes_by_worker), "worker")
    return f"{format_bytes(summed_limits.total())} on {workers}", ""


def _check_threads(client: Client) -> CheckResult:
    n_threads = max(client.nthreads().values(), default=0)
    observation = f"up to {n_threads} per worker; {_BEST_THREADS} suit a large cluster best"
    if n_threads > _BEST_THREADS:  # This costs speed, but is no reason to fail the check.
        observation += (
            ", since more wait for Python's GIL. Split such a machine with `dask worker "
            f"--nworkers {math.ceil(n_threads / _BEST_THREADS)} --nthreads {_BEST_THREADS}`"
        )
    return observation, ""


def _check_reading(client: Client | None, dataset: Dataset) -> CheckResult:
    try:
        block_bytes, block_s = (
            _time_first_block(dataset)
            if client is None
            else client.submit(_time_first_block, dataset, pure=False).result()
        )
    except StoreError as error:
        return str(error), "give the workers a role or storage_options with which they can read it"
    speed = block_bytes / block_s
    is_slow = (
        speed < _MIN_READ_BYTES_PER_S and block_s * dataset._matrix.npartitions > _BRIEF_READ_S
    )
    remedy = "keep the dataset near the workers, or give them enough memory to cache it"
    observation = f"{format_bytes(int(speed))}/s per thread"
    return observation, remedy if is_slow else ""


def _time_first_block(dataset: Dataset) -> tuple[int, float]:
    """Read the first block, and return its size in bytes and the seconds that it took."""
    durations_s = []
    # The block is read twice, because the first read includes the time to import the codecs.
    for _ in range(2):
        stopwatch = Stopwatch()
        block = dataset._matrix.blocks[0].compute(scheduler="synchronous")
        durations_s.append(stopwatch.seconds)
    return matrix_nbytes(block), min(durations_s)
