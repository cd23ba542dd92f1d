"""The `dask dml` commands for clusters: doctor, chaos and faults."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

import click
import numpy as np
from dask.utils import format_bytes
from distributed import Client, Worker, connect

from dask_dml._base.runtime import Runtime
from dask_dml._cli.common import (
    cluster_options,
    json_option,
    open_cluster,
    print_result,
    print_status,
    use_cluster,
    wants_json,
)
from dask_dml._compat.distributed import fetch_workers, get_versions, is_connected
from dask_dml._data.dataset import Dataset, open_single_dataset
from dask_dml._data.io.write_dataset import write_dataset
from dask_dml._data.parties.federated_dataset import require_features
from dask_dml._distributed.link import measure_link
from dask_dml._supervision.client import SCHEDULER_ERRORS, current_client
from dask_dml._supervision.fault_events import LOSSES, TOPIC, FaultEvent
from dask_dml._supervision.policy import FaultPolicy
from dask_dml._supervision.scope import Scope
from dask_dml._utils.resources import memory_bytes
from dask_dml.chaos import DEFAULT_KINDS, KINDS, compare
from dask_dml.linear_model import LinearRegression, LogisticRegression

_PACKAGES = ("dask-dml", "dask", "distributed", "numpy", "numba", "scikit-learn", "zarr")
_CONNECT_S = 3.0
# Each worker tests its connection to this many other workers.
_NEIGHBORS = 3
# Clocks may differ by at most this much, because event timestamps are compared across machines.
_MAX_CLOCK_SKEW_S = 1.0
# Below this speed, in bytes per second, reading the data takes longer than the fit's computation.
_SLOW_READING = 100e6
# `faults --follow` polls for new events at this interval.
_FOLLOW_S = 0.5
# These are the row formats of the tables that `chaos` and `faults` print.
_TRIAL = "{:<6}{:<32}{:>8}{:>6}  {}"
_EVENT = "{:<8}  {:<18} {:<27} {:>6} {:>6}  {}"

# The result of one `doctor` check: what it observed, and a remedy ("" if there is no problem).
Finding: TypeAlias = tuple[str, str]


@click.command("doctor")
@click.argument("dataset", required=False)
@cluster_options
@json_option
def doctor_command(dataset: str | None) -> None:
    """Check whether a cluster, and optionally a DATASET, are ready for training.

    Checks package versions, plugins, ports, the link to the workers, clocks, memory, read speed and
    block sizes. A remedy is printed for each problem, and the exit status is 1 if there is any.
    """
    opened = None if dataset is None else open_single_dataset(dataset)
    if opened is not None:
        require_features(opened)
    findings = []
    for subject, (observation, remedy) in _examine(use_cluster() or current_client(), opened):
        findings.append({"subject": subject, "found": observation, "remedy": remedy})
        if not wants_json():
            click.echo(f"{'problem' if remedy else 'fine':<9}{subject:<10}{observation}")
            if remedy:
                click.echo(f"{'':<19}{remedy}")
    if wants_json():
        print_result({"findings": findings})
    if any(each["remedy"] for each in findings):
        sys.exit(1)


def _examine(client: Client | None, dataset: Dataset | None) -> Iterator[tuple[str, Finding]]:
    with Scope() as scope:
        yield from _run_checks(client, dataset)
    # A check that waits for a frozen worker has it replaced, and then passes.
    for event, _ in scope.list_faults():
        if event.kind in LOSSES:
            observation = f"{event.worker} was lost during these checks: {event.evidence}"
            yield "workers", (observation, "look at its logs and its machine, and check again")


def _run_checks(client: Client | None, dataset: Dataset | None) -> Iterator[tuple[str, Finding]]:
    yield "versions", _check_versions(client)
    if client is None:
        print_status(
            "only this process is checked: specify a cluster with --scheduler or --workers"
        )
    else:
        yield "plugins", _check_plugins(client)
        yield "ports", _check_ports(client)
        yield "link", _check_link(client)
        yield "clocks", _check_clocks(client)
        yield "memory", _check_memory(client)
    if dataset is not None:
        yield "reading", _check_reading(client, dataset)
        n_rows, n_columns = dataset.grid.shape
        observation = f"{dataset.layout}, {n_rows} x {n_columns}"
        yield "blocks", (observation, "; ".join(dataset.overview().advice))


def _on_all(client: Client, function: Callable[..., Any], *arguments: Any) -> dict[str, Any]:
    """Run a function on every worker, and return each worker's result or exception."""
    results: dict[str, Any] = client.run(function, *arguments, on_error="return")
    return results


def _check_versions(client: Client | None) -> Finding:
    here = _read_versions(get_versions(_PACKAGES))
    ours = ", ".join(here)
    if client is None:
        return ours, ""
    reported: Any = client.get_versions(packages=_PACKAGES)
    processes = {"the scheduler": reported["scheduler"], **reported["workers"]}
    for process, versions in processes.items():
        if others := [each for each in _read_versions(versions) if each not in here]:
            return (
                f"{process} has {', '.join(others)}, but this process has {ours}",
                "install the same versions everywhere, ideally from one container image",
            )
    return f"identical on {len(processes) + 1} processes: {ours}", ""


def _read_versions(reported: Mapping[str, Any]) -> list[str]:
    """Format the versions that Dask reports for one process as "name version" strings."""
    versions = reported["packages"]
    python = versions["python"].removesuffix(".final.0")
    return [f"python {python}", *(f"{name} {versions[name] or 'missing'}" for name in _PACKAGES)]


def _check_plugins(client: Client) -> Finding:
    try:
        client.run_on_scheduler(int)
    except SCHEDULER_ERRORS as error:
        return (
            f"the scheduler does not run client code: {error}",
            "set distributed.scheduler.pickle to true on it, to detect hung workers quickly",
        )
    return "the scheduler accepts them", ""


def _check_ports(client: Client) -> Finding:
    addresses = list(fetch_workers(client))
    for worker, missed in _on_all(client, _list_unreachable, addresses).items():
        if isinstance(missed, Exception) or missed:
            return (
                f"{worker} cannot connect to {missed}",
                "open the workers' ports; set them with `dask worker --worker-port 40000:40100`",
            )
    return f"{len(addresses)} workers can reach each other", ""


async def _list_unreachable(addresses: Sequence[str], dask_worker: Worker) -> list[str]:
    """Try to connect to the next few workers in the list, and return those that are unreachable."""
    own = addresses.index(dask_worker.address)
    missed = []
    for address in [*addresses[own + 1 :], *addresses[:own]][:_NEIGHBORS]:
        options = dask_worker.security.get_connection_args("worker")
        try:
            comm = await asyncio.wait_for(connect(address, **options), _CONNECT_S)
        except (OSError, TimeoutError):
            missed.append(address)
        else:
            await comm.close()
    return missed


def _check_link(client: Client) -> Finding:
    link = measure_link(client)
    # A slow link needs no remedy, since fits avoid it by themselves.
    verdict = (
        "fits are driven from here"
        if link.is_near
        else "the link is slow or closed, so workers drive fits"
    )
    return f"{link}: {verdict}", ""


def _check_clocks(client: Client) -> Finding:
    started_s = time.time()
    times = _on_all(client, time.time)
    ended_s = time.time()
    for worker, at in times.items():
        # The worker read its clock while ours was between `started_s` and `ended_s`. If the reading
        # lies outside that interval, the clock is off by at least the excess.
        skew_s = max(started_s - at, at - ended_s) if isinstance(at, float) else 0.0
        if skew_s > _MAX_CLOCK_SKEW_S:
            remedy = "run a time service such as chrony on each machine"
            return f"the clock of {worker} is {skew_s:.1f} s off", remedy
    return "synchronized to within a second", ""


def _check_memory(client: Client) -> Finding:
    machines = _on_all(client, memory_bytes)
    by_host: Counter[str] = Counter()
    for worker, info in fetch_workers(client).items():
        limit = info["memory_limit"]
        host = info["host"]
        by_host[host] += limit
        if not limit:
            return (
                f"{worker} has no memory limit, so the operating system may kill it",
                "start workers with --memory-limit",
            )
        # A worker that has just joined, or whose reply was an error, has no known machine size.
        if isinstance(machines.get(worker), int) and by_host[host] > 1.05 * machines[worker]:
            return (
                f"workers on {host} may use more than its {format_bytes(machines[worker])}",
                "lower --memory-limit, or start fewer workers there",
            )
        if info["metrics"]["memory"] > 0.5 * limit:
            return (
                f"{worker} has used more than half of its memory limit",
                "release data with `del` or client.restart()",
            )
    return f"{format_bytes(by_host.total())} on {len(machines)} workers", ""


def _check_reading(client: Client | None, dataset: Dataset) -> Finding:
    speed = (
        _measure_read_speed(dataset)
        if client is None
        else client.submit(_measure_read_speed, dataset, pure=False).result()
    )
    remedy = "keep the dataset near the workers, or give them enough memory to cache it"
    observation = f"{format_bytes(int(speed))}/s per thread"
    return observation, remedy if speed < _SLOW_READING else ""


def _measure_read_speed(dataset: Dataset) -> float:
    """Read the first block, and return the read speed in bytes per second."""
    speeds = []
    # The block is read twice, because the first read includes the time to import the codecs.
    for _ in range(2):
        started_s = time.perf_counter()
        block = dataset.X.blocks[0].compute(scheduler="synchronous")
        speeds.append(block.nbytes / (time.perf_counter() - started_s))
    return float(max(speeds))


def _parse_seeds(value: str) -> range:
    first, dash, last = value.partition("-")
    if not first.isdecimal() or (dash and not last.isdecimal()):
        raise click.BadParameter(f"{value!r} is not a number or a range such as 0-19")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise click.BadParameter(f"{value!r} ends before it begins")
    return seeds


def _parse_kinds(value: str) -> tuple[str, ...]:
    kinds = tuple(value.split(","))
    if unknown := [kind for kind in kinds if kind not in KINDS]:
        raise click.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(KINDS)}")
    return kinds


@click.command("chaos")
@click.option(
    "--seeds",
    default="0-4",
    metavar="A-B",
    type=_parse_seeds,
    help="Seeds of the fault schedules; the same seed gives the same schedule.",
)
@click.option(
    "--kinds",
    metavar="KIND,...",
    type=_parse_kinds,
    default=",".join(DEFAULT_KINDS),
    help=f"Kinds of fault to draw from: {', '.join(KINDS)}.",
)
@click.option(
    "--corrupt-rate",
    type=click.FloatRange(0.0, 1.0, min_open=True),
    default=1.0,
    help="Fraction of a corrupt worker's answers that are wrong; below 1, use --audit 1.",
)
@click.option(
    "--audit",
    type=click.FloatRange(0.0, 1.0),
    default=FaultPolicy.audit,
    help="Fraction of the work that a second worker does again.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0.0, min_open=True),
    default=10.0,
    help="Duration of each fault schedule.",
)
@click.option("--store", metavar="STORE", help="Dataset to fit; random data by default.")
@cluster_options
@json_option
def chaos_command(
    seeds: range,
    kinds: tuple[str, ...],
    corrupt_rate: float,
    audit: float,
    seconds: float,
    store: str | None,
) -> None:
    """Fit a model while workers are killed, stopped, slowed down or corrupted.

    Faults are injected into the cluster at --scheduler, and affect everyone who uses that cluster.
    Without --scheduler, new workers are started on this machine (three by default).

    The model is first fitted without faults. Each seed then generates a schedule of faults, during
    which the model is refitted repeatedly. Prints one row per seed, or one object per line with
    --json. The exit status is 1 if a fit fails or is not bit-for-bit identical to the first fit.
    """
    client: Any = use_cluster(default_workers=3)
    with TemporaryDirectory("-dml-chaos") as folder:
        job = partial(_fit, store or _write_random_dataset(folder), FaultPolicy(audit=audit))
        if not wants_json():
            click.echo(_TRIAL.format("seed", "faults", "seconds", "fits", "same"))
        are_same = True
        for trial in compare(job, client, seeds, seconds, kinds, corrupt_rate):
            are_same &= trial.is_same
            counts = Counter(fault.kind for fault in trial.faults)
            faults = ", ".join(f"{n} {kind}" for kind, n in counts.items())
            same = "yes" if trial.is_same else "NO"
            row = _TRIAL.format(trial.seed, faults, f"{trial.seconds:.1f}", trial.n_runs, same)
            click.echo(json.dumps(asdict(trial)) if wants_json() else row)
    if not are_same:
        sys.exit(1)


def _write_random_dataset(folder: str) -> str:
    rng = np.random.default_rng(0)
    X = rng.normal(size=(60_000, 20))
    y = (X.sum(axis=1) + rng.logistic(size=len(X)) > 0.0).astype(np.int64)
    return write_dataset(Path(folder, "random.zarr"), X, y, chunks=(4_000, 20)).url


def _fit(path: str, policy: FaultPolicy, client: Client) -> tuple[Any, ...]:
    """Fit a linear model on a dataset, and return its coefficients and objective history."""
    dataset = open_single_dataset(path)
    kind = LogisticRegression if dataset.classes is not None else LinearRegression
    model = kind(solver="lbfgs", tol=1e-10, runtime=Runtime(client, faults=policy)).fit(dataset)
    return model.coef_, model.intercept_, model.history_["objective"].to_numpy()


@click.command("faults")
@click.option("--scheduler", metavar="ADDRESS", required=True, help="Scheduler of the cluster.")
@click.option("--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@json_option
def faults_command(scheduler: str, follow: bool) -> None:
    """Print the worker fault events that a cluster recorded during fits.

    Each event shows its time, kind and worker, the delay it caused in seconds, the number of
    recomputed blocks, the evidence and the action taken. --json prints one object per line.
    """
    with open_cluster(scheduler, None) as client, suppress(KeyboardInterrupt):
        for number, message in enumerate(_read_events(client, follow)):
            if wants_json():
                click.echo(json.dumps(message, default=str))
                continue
            if number == 0:
                click.echo(_EVENT.format("when", "kind", "worker", "cost s", "blocks", "what"))
            event = FaultEvent.from_message(message)
            when = time.strftime("%H:%M:%S", time.localtime(event.time_s))
            cost = f"{event.cost_s:.1f}" if event.cost_s else "-"
            blocks = event.recomputed_blocks or "-"
            what = f"{event.evidence}; {event.action}"
            click.echo(_EVENT.format(when, event.kind, event.worker or "-", cost, blocks, what))


def _read_events(client: Client, follow: bool) -> Iterator[Mapping[str, Any]]:
    """Yield past events and, with ``follow``, new ones until the scheduler shuts down.

    We poll instead of using `Client.subscribe_topic`, because a subscription starts after a delay
    and would miss the events in between.
    """
    last_s = 0.0
    while is_connected(client):
        try:
            events = client.get_events(TOPIC)
        except OSError:
            return
        yield from (message for time_s, message in events if time_s > last_s)
        if not follow:
            return
        last_s = max((time_s for time_s, _ in events), default=last_s)
        time.sleep(_FOLLOW_S)
