"""The commands of `dask dml` on clusters: doctor, chaos, faults."""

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
from distributed import Client, Worker
from distributed.comm.core import connect
from distributed.versions import get_versions

from dask_dml._base.runtime import Runtime
from dask_dml._cli.common import (
    cluster_options,
    json_option,
    open_cluster,
    print_result,
    say,
    use_cluster,
    wants_json,
)
from dask_dml._data.compute import fetch_workers
from dask_dml._data.dataset import Dataset, open_dataset
from dask_dml._data.io.write_dataset import write_dataset
from dask_dml._distributed.client import REFUSALS, current_client
from dask_dml._engine.fault_events import TOPIC, FaultEvent
from dask_dml._utils.resources import memory_bytes
from dask_dml.chaos import KINDS, compare
from dask_dml.linear_model import LinearRegression, LogisticRegression

_PACKAGES = ("dask-dml", "dask", "distributed", "numpy", "numba", "scikit-learn", "zarr")
_CONNECT_S = 3.0
# Workers that each worker tries to reach.
_NEIGHBOURS = 3
# Times of events are compared between machines.
_LARGEST_SHIFT_S = 1.0
# Reading slower than this takes longer than a fit computes.
_SLOW_READING = 100e6
# Interval between two requests for new events.
_FOLLOW_S = 0.5
# Columns of the tables that `chaos` and `faults` print.
_TRIAL = "{:<6}{:<32}{:>8}{:>6}  {}"
_EVENT = "{:<8}  {:<18} {:<27} {:>6} {:>6}  {}"

# The finding of a check, and the remedy, which is empty if all is well.
Finding: TypeAlias = tuple[str, str]


@click.command("doctor")
@click.argument("dataset", required=False)
@cluster_options
@json_option
def doctor_command(dataset: str | None) -> None:
    """Check whether a cluster, and a DATASET if given, are ready for fits.

    Looks at versions, plugins, ports, clocks, memory, the speed of reading and the size of blocks.
    Each problem comes with its remedy, and the exit status is 1 if there is one.
    """
    opened = None if dataset is None else open_dataset(dataset)
    findings = []
    for subject, (found, remedy) in _examine(use_cluster() or current_client(), opened):
        findings.append({"subject": subject, "found": found, "remedy": remedy})
        if not wants_json():
            click.echo(f"{'problem' if remedy else 'fine':<9}{subject:<10}{found}")
            if remedy:
                click.echo(f"{'':<19}{remedy}")
    if wants_json():
        print_result({"findings": findings})
    if any(each["remedy"] for each in findings):
        sys.exit(1)


def _examine(client: Client | None, dataset: Dataset | None) -> Iterator[tuple[str, Finding]]:
    yield "versions", _check_versions(client)
    if client is None:
        say("only this process is checked: name a cluster with --scheduler or --workers")
    else:
        yield "plugins", _check_plugins(client)
        yield "ports", _check_ports(client)
        yield "clocks", _check_clocks(client)
        yield "memory", _check_memory(client)
    if dataset is not None:
        yield "reading", _check_reading(client, dataset)
        n_rows, n_columns = dataset.grid.shape
        found = f"{dataset.layout}, {n_rows} x {n_columns}"
        yield "blocks", (found, "; ".join(dataset.overview().advice))


def _on_all(client: Client, function: Callable[..., Any], *arguments: Any) -> dict[str, Any]:
    """Call a function on all workers; return its results, or its errors."""
    found: dict[str, Any] = client.run(function, *arguments, on_error="return")
    return found


def _check_versions(client: Client | None) -> Finding:
    here = _read_versions(get_versions(_PACKAGES))
    ours = ", ".join(here)
    if client is None:
        return ours, ""
    found: Any = client.get_versions(packages=_PACKAGES)
    places = {"the scheduler": found["scheduler"], **found["workers"]}
    for place, versions in places.items():
        if others := [each for each in _read_versions(versions) if each not in here]:
            return (
                f"{place} has {', '.join(others)}, and this process {ours}",
                "have the same versions everywhere, best by one container image",
            )
    return f"alike on {len(places) + 1} processes: {ours}", ""


def _read_versions(found: Mapping[str, Any]) -> list[str]:
    """Name the versions that Dask has found in a process."""
    versions = found["packages"]
    python = versions["python"].removesuffix(".final.0")
    return [f"python {python}", *(f"{name} {versions[name] or 'missing'}" for name in _PACKAGES)]


def _check_plugins(client: Client) -> Finding:
    try:
        client.run_on_scheduler(int)
    except REFUSALS as error:
        return (
            f"the scheduler runs no code of clients: {error}",
            "set distributed.scheduler.pickle to true there, so that hung workers are found soon",
        )
    return "the scheduler accepts them", ""


def _check_ports(client: Client) -> Finding:
    addresses = list(fetch_workers(client))
    for worker, missed in _on_all(client, _reach, addresses).items():
        if isinstance(missed, Exception) or missed:
            return (
                f"{worker} cannot connect to {missed}",
                "open their ports, which `dask worker --worker-port 40000:40100` chooses",
            )
    return f"{len(addresses)} workers reach each other", ""


async def _reach(addresses: Sequence[str], dask_worker: Worker) -> list[str]:
    """Return the next workers that this one cannot connect to."""
    own = addresses.index(dask_worker.address)
    missed = []
    for address in [*addresses[own + 1 :], *addresses[:own]][:_NEIGHBOURS]:
        options = dask_worker.security.get_connection_args("worker")
        try:
            comm = await asyncio.wait_for(connect(address, **options), _CONNECT_S)
        except (OSError, TimeoutError):
            missed.append(address)
        else:
            await comm.close()
    return missed


def _check_clocks(client: Client) -> Finding:
    started_s = time.time()
    times = _on_all(client, time.time)
    ended_s = time.time()
    for worker, at in times.items():
        # An answer tells the time of a moment in between.
        shift_s = max(started_s - at, at - ended_s) if isinstance(at, float) else 0.0
        if shift_s > _LARGEST_SHIFT_S:
            remedy = "run a time service such as chrony on each machine"
            return f"that of {worker} is {shift_s:.1f} s off", remedy
    return "alike within a second", ""


def _check_memory(client: Client) -> Finding:
    machines = _on_all(client, memory_bytes)
    by_host: Counter[str] = Counter()
    for worker, info in fetch_workers(client).items():
        limit, host = info["memory_limit"], info["host"]
        by_host[host] += limit
        if not limit:
            return (
                f"{worker} has no limit, so its machine may kill it",
                "start workers with --memory-limit",
            )
        if by_host[host] > 1.05 * machines[worker]:
            return (
                f"workers on {host} may use more than its {format_bytes(machines[worker])}",
                "lower --memory-limit, or start fewer workers there",
            )
        if info["metrics"]["memory"] > 0.5 * limit:
            return (
                f"{worker} has used more than half of its limit",
                "release data with `del` or client.restart()",
            )
    return f"{format_bytes(by_host.total())} on {len(machines)} workers", ""


def _check_reading(client: Client | None, dataset: Dataset) -> Finding:
    speed = _read(dataset) if client is None else client.submit(_read, dataset, pure=False).result()
    remedy = "keep the dataset near the workers, or give them the memory to read it only once"
    found = f"{format_bytes(int(speed))}/s by a thread"
    return found, remedy if speed < _SLOW_READING else ""


def _read(dataset: Dataset) -> float:
    """Read the first block; return its bytes a second."""
    speeds = []
    for _ in range(2):  # the first reading also imports the codecs
        started_s = time.perf_counter()
        block = dataset.X.blocks[0].compute(scheduler="synchronous")
        speeds.append(block.nbytes / (time.perf_counter() - started_s))
    return float(max(speeds))


def _parse_seeds(value: str) -> range:
    first, dash, last = value.partition("-")
    if not first.isdecimal() or (dash and not last.isdecimal()):
        raise click.BadParameter(f"{value!r} is not a number, nor two as in 0-19")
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
    help="Seeds of the schedules; equal seeds give equal schedules.",
)
@click.option(
    "--kinds",
    metavar="KIND,...",
    type=_parse_kinds,
    default=",".join(KINDS),
    help="Kinds of fault to draw from.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(min=0.0, min_open=True),
    default=10.0,
    help="Length of a schedule.",
)
@click.option("--store", metavar="STORE", help="Dataset to fit; random data by default.")
@cluster_options
@json_option
def chaos_command(seeds: range, kinds: tuple[str, ...], seconds: float, store: str | None) -> None:
    """Fit a model while workers are killed, stopped and slowed down.

    Disturbs the cluster of --scheduler, for all its users, or else new workers on this machine, by
    default three. Fits once undisturbed, then repeatedly during the schedule of each seed, and
    prints a row for each schedule, or with --json an object on a line. The exit status is 1 if a
    fit fails or ends with other bits than the undisturbed one.
    """
    client: Any = use_cluster(default_workers=3)
    with TemporaryDirectory("-dml-chaos") as folder:
        job = partial(_fit, store or _write_random_dataset(folder))
        if not wants_json():
            click.echo(_TRIAL.format("seed", "faults", "seconds", "fits", "same"))
        are_same = True
        for trial in compare(job, client, seeds, seconds, kinds):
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


def _fit(path: str, client: Client) -> tuple[Any, ...]:
    """Fit a dataset, and return coefficients and history."""
    dataset = open_dataset(path)
    kind = LogisticRegression if dataset.classes is not None else LinearRegression
    model = kind(solver="lbfgs", tol=1e-10, runtime=Runtime(client=client)).fit(dataset)
    return model.coef_, model.intercept_, model.history_["objective"].to_numpy()


@click.command("faults")
@click.option("--scheduler", metavar="ADDRESS", required=True, help="Scheduler of the cluster.")
@click.option("--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@json_option
def faults_command(scheduler: str, follow: bool) -> None:
    """Print the events of a cluster's workers during fits.

    Each event has its time, kind and worker, the delay in seconds, the number of blocks that were
    computed again, and the evidence and reaction. With --json it is an object on a line.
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
            blocks, what = event.recomputed_blocks or "-", f"{event.evidence}; {event.action}"
            click.echo(_EVENT.format(when, event.kind, event.worker or "-", cost, blocks, what))


def _read_events(client: Client, follow: bool) -> Iterator[Mapping[str, Any]]:
    """Yield past events, and perhaps new ones until the scheduler is gone.

    This polls, since a subscription starts with a delay and would miss events.
    """
    last_s = 0.0
    while client.status == "running":
        try:
            events = client.get_events(TOPIC)
        except OSError:
            return
        yield from (message for time_s, message in events if time_s > last_s)
        if not follow:
            return
        last_s = max((time_s for time_s, _ in events), default=last_s)
        time.sleep(_FOLLOW_S)
