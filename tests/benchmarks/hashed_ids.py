"""Measures linear models of the click log's hashed ids: their CPU, traffic, memory and faults."""

from __future__ import annotations

import math
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import psutil
import scipy.sparse
import sklearn.linear_model
from figures import Figure, Part
from works import cluster

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.linear_model import LogisticRegression, SGDClassifier

sys.path.insert(0, str(Path(__file__).parent.parent))
import re

import dask
from figures import say
from support.clicks import CARDINALITIES, TARGET, make_clicks

N_ROWS = 1_000_000
N_EPOCHS = 5
ALPHA = 1e-4
SGD = {"loss": "log_loss", "alpha": ALPHA, "max_iter": N_EPOCHS, "tol": None, "random_state": 0}


class Rows(NamedTuple):
    X: Any
    y: Any

    def compute_objective(self, coef: Any, intercept: Any) -> float:
        margins = (2 * self.y - 1) * (self.X @ np.ravel(coef) + intercept)
        return float(np.logaddexp(0.0, -margins).mean() + 0.5 * ALPHA * np.sum(coef**2))


class Cost(NamedTuple):
    cpu_s: float  # of all processes
    nbytes: int  # on the loopback interface
    objective: float


def hash_clicks(n_rows: int, n_bits: int) -> Rows:
    table, _ = make_clicks(n_rows)
    rows = []
    columns = []
    for j in range(len(CARDINALITIES)):
        codes, ids = pd.factorize(table[f"C{j + 1}"].to_pandas())
        hashes = np.array([int(digits, 16) % 2**n_bits for digits in ids.tolist()], np.int32)
        rows.append(np.flatnonzero(codes >= 0).astype(np.int32))
        columns.append(hashes[codes[codes >= 0]])
    entries = np.concatenate(rows), np.concatenate(columns)
    X = scipy.sparse.csr_array((np.ones(len(entries[0])), entries), (n_rows, 2**n_bits))
    return Rows(X, table[TARGET].to_numpy())


def read_counters() -> tuple[float, int]:
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    cpu_s = sum(sum(process.cpu_times()[:2]) for process in processes)
    return cpu_s, psutil.net_io_counters(pernic=True)["lo"].bytes_sent


def measure(model: Any, rows: Rows, dataset: object = None) -> Cost:
    start_s, start_bytes = read_counters()
    model.fit(*(rows if dataset is None else [dataset]))
    end_s, end_bytes = read_counters()
    return Cost(
        end_s - start_s,
        end_bytes - start_bytes,
        rows.compute_objective(model.coef_, model.intercept_),
    )


def make_models(n_rows: int) -> dict[str, Any]:
    return {
        "SGD with a server": SGDClassifier(**SGD, runtime=dml.Runtime(consistency="async")),
        "synchronous SGD": SGDClassifier(**SGD, runtime=dml.Runtime()),
        "LogisticRegression": LogisticRegression(C=1.0 / (ALPHA * n_rows), runtime=dml.Runtime()),
    }


def time_vowpal_wabbit(rows: Rows, folder: str, python: str) -> float:
    scipy.sparse.save_npz(f"{folder}/X.npz", rows.X, compressed=False)
    np.save(f"{folder}/y.npy", rows.y)
    script = Path(__file__).with_name("hashed_peer.py")
    return float(subprocess.check_output([python, script, folder, f"{N_EPOCHS}"]))


def compare(
    name: str, cost: Cost, peer: Cost, cpu_limit: float, objective_limit: float
) -> list[Figure]:
    seconds = f"{cost.cpu_s:.1f} s and {peer.cpu_s:.1f} s"
    objectives = f"{cost.objective:.7f} and {peer.objective:.7f}"
    return [
        Figure(f"{name}: CPU", cost.cpu_s / peer.cpu_s, "x scikit-learn", cpu_limit, seconds),
        Figure(
            f"{name}: objective",
            cost.objective / peer.objective,
            "x scikit-learn",
            objective_limit,
            objectives,
        ),
    ]


def bench_costs(scale: float, python: str) -> Part:
    """CPU and traffic on three workers, with 2^20 features."""
    n_rows = int(scale * N_ROWS)
    rows = hash_clicks(n_rows, 20)
    X = rows.X
    spread = rows._replace(
        X=scipy.sparse.csr_array((X.data, 16 * X.indices, X.indptr), (n_rows, 2**24))
    )
    their_sgd = measure(sklearn.linear_model.SGDClassifier(**SGD), rows)
    lbfgs = sklearn.linear_model.LogisticRegression(
        C=1.0 / (ALPHA * n_rows), tol=1e-6, max_iter=1000
    )
    their_exact = measure(lbfgs, rows)
    limits = [(their_sgd, 5.0, 1.01), (their_sgd, math.inf, 1.01), (their_exact, 1.0, 1.0)]
    figures = []
    with tempfile.TemporaryDirectory() as folder:
        wabbit_s = time_vowpal_wabbit(rows, folder, python)
        dataset = dml.write_dataset(f"{folder}/narrow", *rows)
        wide = dml.write_dataset(f"{folder}/wide", *spread)
        with cluster(n_workers=3):
            costs = []
            for (name, model), limit in zip(make_models(n_rows).items(), limits, strict=True):
                wide_cost = measure(model, spread, wide)  # This also imports the modules.
                cost = measure(model, rows, dataset)
                costs.append(cost)
                figures += compare(name, cost, *limit)
                detail = f"{wide_cost.nbytes / 1e6:,.0f} MB and {cost.nbytes / 1e6:,.0f} MB in all"
                what = f"{name}: bytes with the same columns among 2^24"
                figures.append(
                    Figure(what, wide_cost.nbytes / cost.nbytes, "x those among 2^20", 1.2, detail)
                )
            server, *_ = make_models(n_rows).values()
            longer = measure(server.set_params(max_iter=2 * N_EPOCHS), rows, dataset)
    n_blocks = int(re.findall(r"\d+", server.history_.attrs["why"])[0])
    n_keys = sum(
        np.count_nonzero(np.bincount(X[first::n_blocks].indices)) for first in range(n_blocks)
    )
    key_bytes = (longer.nbytes - costs[0].nbytes) / (N_EPOCHS * n_keys)
    detail = f"with replicas and snapshots; {n_rows:,} rows in {n_blocks} blocks"
    figures.append(Figure("a pull and a push", key_bytes, "bytes for each key", 40.0, detail))
    what = "Vowpal Wabbit, from its cache and without a penalty: CPU"
    detail = f"{wabbit_s:.1f} s and {their_sgd.cpu_s:.1f} s"
    figures.append(Figure(what, wabbit_s / their_sgd.cpu_s, "x scikit-learn", math.inf, detail))
    return Part(figures)


def bench_memory(scale: float) -> Part:
    """Fits and predictions with 2^24 features on three workers of 1 GB."""
    rows = hash_clicks(int(scale * N_ROWS), 24)
    figures = []
    with tempfile.TemporaryDirectory() as folder, cluster("1GB", n_workers=3) as client:
        dataset = dml.write_dataset(f"{folder}/rows", *rows)
        for name, model in make_models(len(rows.y)).items():
            workers = set(client.nthreads())
            model.fit(dataset).predict_proba(dataset).compute()
            n_killed = len(workers - set(client.nthreads()))
            detail = f"{np.count_nonzero(model.coef_):,} of 2^24 features occur"
            figures.append(
                Figure(f"{name} and predictions, on 1 GB", n_killed, "workers killed", 0, detail)
            )
    return Part(figures)


def kill_after(n_epochs: int, pids: list[int]) -> Callable[[object], None]:
    def kill(event: object) -> None:
        while isinstance(event, RoundEnded) and event.n_iter >= n_epochs and pids:
            os.kill(pids.pop(), signal.SIGKILL)

    return kill


def bench_faults(scale: float) -> Part:
    """The objective of SGD with a server, if one or two of four workers are killed."""
    rows = hash_clicks(int(scale * N_ROWS), 20)
    model, *_ = make_models(len(rows.y)).values()
    objectives = []
    n_rollbacks = 0
    # Dask would give up a nanny whose worker takes long to start again.
    patience = dask.config.set({"distributed.deploy.lost-worker-timeout": "1h"})
    with patience, tempfile.TemporaryDirectory() as folder, cluster("4GB", n_workers=4) as client:
        dataset = dml.write_dataset(f"{folder}/rows", *rows)
        undisturbed = measure(model, rows, dataset).objective
        for seed in range(10):
            client.wait_for_workers(4)
            drawn = random.Random(seed)
            pids = drawn.sample(sorted(client.run(os.getpid).values()), 1 + seed % 2)
            model.set_params(callbacks=[kill_after(drawn.randrange(1, N_EPOCHS), pids)]).fit(
                dataset
            )
            objectives.append(rows.compute_objective(model.coef_, model.intercept_))
            n_rollbacks += "parameters-lost" in set(model.faults_["kind"])
            say(f"schedule {seed}: {objectives[-1] / undisturbed:.4f} x")
        client.wait_for_workers(4)
    detail = f"{len(rows.y):,} rows; {n_rollbacks} of the fits returned to a snapshot"
    what = "worst objective of 10 fits in which one or two of four workers are killed"
    return Part([Figure(what, max(objectives) / undisturbed, "x undisturbed", 1.01, detail)])


BESIDE = {"hashed": bench_costs}
BENCHES = {"hashed-memory": bench_memory, "hashed-faults": bench_faults}
