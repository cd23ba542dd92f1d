"""What ``FaultPolicy(audit=0.02)`` costs, against the default; run by run.py."""

from __future__ import annotations

import math
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import psutil
from distributed import Client, wait
from figures import Figure, Part
from trees import make_ours
from works import cluster

import dask_dml as dml
from dask_dml.datasets import synthetic
from dask_dml.linear_model import LogisticRegression

N_WORKERS = 2
BLOCK_ROWS = 100_000
N_TURNS = 5
SHARE = 0.02


class Cost(NamedTuple):
    cpu_s: float  # of the workers, the scheduler and the client
    sent_bytes: int  # between all of them


def read_counters(client: Client) -> Cost:
    cpu_s = time.process_time() + sum(client.run(time.process_time).values())
    return Cost(cpu_s, psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def measure(client: Client, model: Any, data: tuple[Any, ...], policy: dml.FaultPolicy) -> Cost:
    before = read_counters(client)
    model.set_params(runtime=dml.Runtime(faults=policy)).fit(*data)
    after = read_counters(client)
    return Cost(after.cpu_s - before.cpu_s, after.sent_bytes - before.sent_bytes)


def compare(client: Client, what: str, model: Any, data: tuple[Any, ...]) -> Iterator[Figure]:
    policies = dml.FaultPolicy(), dml.FaultPolicy(audit=SHARE)
    measure(client, model, data, policies[1])  # warms up
    turns = [[measure(client, model, data, each) for each in policies] for _ in range(N_TURNS)]
    plain, audited = (
        Cost(*map(statistics.median, zip(*costs, strict=True)))
        for costs in zip(*turns, strict=True)
    )
    yield Figure(
        f"{what}, CPU time with audits over without",
        audited.cpu_s / plain.cpu_s,
        "x",
        math.inf,
        f"{audited.cpu_s:.3g} s and {plain.cpu_s:.3g} s; {model.history_.attrs['audits']}",
    )
    yield Figure(
        f"{what}, bytes with audits over without",
        audited.sent_bytes / plain.sent_bytes,
        "x",
        math.inf,
        f"{audited.sent_bytes / 1e6:.3g} MB and {plain.sent_bytes / 1e6:.3g} MB, on all links",
    )


def bench_audits(scale: float) -> Part:
    """Fit on data that auditors read again, and on data of which they need copies."""
    fits = {
        "logistic regression": (LogisticRegression(), 8_000_000),
        "logistic regression by L-BFGS": (LogisticRegression(solver="lbfgs"), 8_000_000),
        "50 trees of 255 leaves": (make_ours(n_trees=50), 2_000_000),
    }
    figures: list[Figure] = []
    for name, (model, full_rows) in fits.items():
        n_rows = int(full_rows * scale)
        with cluster(n_workers=N_WORKERS) as client, tempfile.TemporaryDirectory() as folder:
            pair = tuple(client.persist(synthetic.higgs_like(n_rows, chunk_rows=BLOCK_ROWS)))
            wait(pair)
            dataset = dml.write_dataset(f"{folder}/rows.zarr", *pair, chunks=(BLOCK_ROWS, 28))
            for form, data in {"Zarr": (dataset,), "persisted": pair}.items():
                what = f"{name}, {n_rows:,} x 28, {form}"
                figures += compare(client, what, model, data)
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {"audits": bench_audits}
