"""What a user waits for on an ordinary day: a first script, and fits of small tables.

Each ratio is the median of five turns, in which we and the peers alternate. Unless a figure says
otherwise, it is of CPU time, including that of all workers, with ``OMP_NUM_THREADS=1``.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import dask.dataframe as dd
from billion import CHUNK_ROWS, make_rows
from everyday_fit import MODELS, Case, prepare_fit, time_fit
from figures import Figure, Part
from parquet import compare_cpu, measure_cpu_s, read_cpu_s, temporary_folder
from sklearn.pipeline import make_pipeline
from works import cluster

from dask_dml.datasets import flights
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import StandardScaler

N_TURNS = 5
ONE_THREAD = os.environ | {"OMP_NUM_THREADS": "1"}
ALL_CORES = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}


def compare_turns(what: str, turns: list[tuple[float, float]], target: float) -> Figure:
    """Summarize pairs of our seconds and the peer's."""
    ratio = statistics.median(our_s / peer_s for our_s, peer_s in turns)
    our_s, peer_s = map(statistics.median, zip(*turns, strict=True))
    return Figure(what, ratio, "x", target, f"{our_s:.3g} s against {peer_s:.3g} s")


# -- first scripts --------------------------------------------------------------------------------

FIT_SCRIPT = """
import numpy as np
from {library}.{module} import {name}
X = np.random.default_rng(0).normal(size=(20_000, 10))
{name}().fit(X, X[:, 0] * X[:, 1] + X[:, 2] > 0).predict(X)
"""
PIPELINE_SCRIPT = """
import dask.dataframe as dd
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import TableVectorizer
from sklearn.pipeline import make_pipeline
train, test = train_test_split(dd.read_parquet("flights"), test_size=0.2, time="scheduled")
model = make_pipeline(TableVectorizer(), LogisticRegression())
model.fit(train.drop(columns="late"), train["late"]).score(test, test["late"])
"""
PIPELINE_PEER_SCRIPT = """
from glob import glob
import pandas as pd
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
X = pd.read_parquet(glob("flights/**/part*.parquet", recursive=True)).sort_values("scheduled")
y, times, n = X.pop("late"), X.pop("scheduled").dt, len(X) * 4 // 5
X = X.assign(hour=times.hour.astype(str), weekday=times.weekday.astype(str))
numbers = make_pipeline(SimpleImputer(add_indicator=True), StandardScaler())
columns = make_column_transformer(
    (numbers, make_column_selector(dtype_include="number")),
    remainder=OneHotEncoder(handle_unknown="ignore"),
)
make_pipeline(columns, LogisticRegression(max_iter=1000)).fit(X[:n], y[:n]).score(X[n:], y[n:])
"""
# The peer starts the same cluster and leaves it idle, so that only our share is compared.
CLUSTER_SCRIPT = """
from distributed import Client, LocalCluster
with LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=":0") as c, Client(c):
    exec({script!r})
"""


class Scripts(NamedTuple):
    """The same work with us and with scikit-learn."""

    title: str
    ours: str
    theirs: str
    target: float

    def on_cluster(self) -> Scripts:
        ours, theirs = (CLUSTER_SCRIPT.format(script=each) for each in (self.ours, self.theirs))
        return Scripts(f"{self.title}, with two workers", ours, theirs, math.inf)


def write_fit_scripts(model: str, target: float) -> Scripts:
    module, name, _ = MODELS[model]
    write = partial(FIT_SCRIPT.format, module=module, name=name)
    return Scripts(f"`{name}`", write(library="dask_dml"), write(library="sklearn"), target)


def run_script(script: str, folder: Path) -> str:
    command = [sys.executable, "-W", "ignore", "-c", script]
    done = subprocess.run(
        command, env=ONE_THREAD, cwd=folder, capture_output=True, text=True, check=True
    )
    return done.stdout


def bench_scripts(scale: float) -> Part:
    """Time whole scripts in new processes, with their imports."""
    local = [
        write_fit_scripts("logistic", target=2.0),
        write_fit_scripts("boosting", target=1.6),
        Scripts("the linear pipeline", PIPELINE_SCRIPT, PIPELINE_PEER_SCRIPT, target=2.1),
    ]
    figures = []
    with temporary_folder() as folder:
        flights.write(folder / "flights", days=60)
        time_script = partial(measure_cpu_s, partial(run_script, folder=folder))
        for scripts in [*local, *map(Scripts.on_cluster, local)]:
            turns = [
                (time_script(scripts.ours), time_script(scripts.theirs)) for _ in range(N_TURNS)
            ]
            what = f"a first script, {scripts.title}, CPU time over scikit-learn's"
            figures.append(compare_turns(what, turns, scripts.target))
    return Part(figures)


# -- the memory of a worker -----------------------------------------------------------------------

WORKER_SCRIPT = """
import numpy as np, psutil
from distributed import Client
import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
X = np.random.default_rng(0).normal(size=(20_000, 10))
with Client(n_workers=2, threads_per_worker=1, dashboard_address=":0") as client:
    LogisticRegression(runtime=dml.Runtime(client=client)).fit(X, X[:, 0] > X[:, 1] ** 2)
    print(max(client.run(lambda: psutil.Process().memory_info().rss).values()))
"""


def bench_worker(scale: float) -> Part:
    """Measure what a worker's libraries take, before it holds any large data."""
    with temporary_folder() as folder:
        n_bytes = int(run_script(WORKER_SCRIPT, folder))
    what = "a worker's memory after a small linear fit on an array"
    return Part([Figure(what, n_bytes / 1e6, "MB", 140.0, "resident, with Dask and NumPy")])


# -- later fits -----------------------------------------------------------------------------------

SIZES = (1_000, 20_000, 200_000)
CASES = [
    *(Case(model, n_rows) for model in MODELS for n_rows in SIZES),
    *(Case("logistic", n_rows, is_search=True) for n_rows in SIZES),
    *(Case("boosting", n_rows, is_search=True) for n_rows in SIZES[:2]),
]
BOOSTING = [Case("boosting", n_rows) for n_rows in SIZES]
CPU_TARGETS = dict(zip(BOOSTING, (1.4, 1.2, 0.9), strict=True))
WALL_TARGETS = dict(zip(BOOSTING, (1.5, 1.3, 1.0), strict=True))


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float


TimeFit = Callable[[Case], Cost]


@contextmanager
def start_libraries(peer_python: str, environment: dict[str, str]) -> Iterator[dict[str, TimeFit]]:
    """Start a process for each library, and yield the functions that time a fit there."""

    def ask(process: subprocess.Popen[str], case: Case) -> Cost:
        print(json.dumps(case), file=process.stdin, flush=True)
        return Cost(*json.loads(process.stdout.readline()))

    script = Path(__file__).with_name("everyday_fit.py")
    pythons = {"dask_dml": sys.executable, "sklearn": peer_python, "lightgbm": peer_python}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        timers = {}
        for library, python in pythons.items():
            process = subprocess.Popen([python, script, library], env=environment, **pipes)
            timers[library] = partial(ask, stack.enter_context(process))
        yield timers


def compare_fits(timers: dict[str, TimeFit], case: Case, clock: str, target: float) -> Figure:
    """Compare a field of `Cost` with that of the fastest peer."""
    peers = ["sklearn", "lightgbm"] if case in BOOSTING else ["sklearn"]
    times_s = {library: list[float]() for library in ["dask_dml", *peers]}
    for _ in range(N_TURNS):
        for library, own_times_s in times_s.items():
            own_times_s.append(getattr(timers[library](case), clock))
    peer = min(peers, key=lambda library: statistics.median(times_s[library]))
    measure = {"cpu_s": "CPU time on one thread", "wall_s": "wall time on all cores"}[clock]
    what = f"{case.describe()}, {measure} over {peer}"
    return compare_turns(what, list(zip(times_s["dask_dml"], times_s[peer], strict=True)), target)


def bench_fits(scale: float, python: str) -> Part:
    """Time fits and searches of small tables in a process that has fitted before."""
    with start_libraries(python, ONE_THREAD) as timers:
        figures = [
            compare_fits(timers, case, "cpu_s", CPU_TARGETS.get(case, math.inf)) for case in CASES
        ]
    with start_libraries(python, ALL_CORES) as timers:
        figures += [compare_fits(timers, case, "wall_s", WALL_TARGETS[case]) for case in BOOSTING]
    return Part(figures)


def bench_client(scale: float) -> Part:
    """Time the same fits and searches with a client, whose cluster shares this machine's cores."""

    def time_cases() -> list[float]:
        return [time_fit(prepare_fit("dask_dml", case), read_cpu_s)[0] for case in CASES]

    # The two take turns, since a shared machine's speed changes from one minute to the next.
    turns_alone_s = []
    turns_with_client_s = []
    for _ in range(N_TURNS):
        turns_alone_s.append(time_cases())
        with cluster():
            turns_with_client_s.append(time_cases())
    alone_s = map(statistics.median, zip(*turns_alone_s, strict=True))
    with_client_s = map(statistics.median, zip(*turns_with_client_s, strict=True))
    figures = []
    for case, cpu_s, reference_s in zip(CASES, with_client_s, alone_s, strict=True):
        what = f"{case.describe()}, CPU time with a client over without"
        target = 1.3 if case == Case("logistic", 200_000) else math.inf
        figures.append(compare_cpu(what, cpu_s, reference_s, target))
    return Part(figures)


# -- a whole job ----------------------------------------------------------------------------------


def run_job(n_chunks: int, output: Path) -> Iterator[str]:
    """Run the steps of billion.py, and yield the name of each when it has ended."""
    X, y = make_rows(n_chunks)
    y.sum().compute()
    yield "generating"
    X_train, X_test, y_train, y_test = train_test_split(
        X, y, test_size=0.1, stratify=y, random_state=0
    )
    yield "stratified split"
    scaler = StandardScaler().fit(X_train)
    yield "scaler"
    pipeline = make_pipeline(scaler, LogisticRegression().fit(scaler.transform(X_train), y_train))
    yield "logistic regression"
    evaluate(pipeline, X_test, y_test)
    yield "`evaluate`"
    dd.from_dask_array(pipeline.predict_proba(X_test)[:, 1:], ["probability"]).to_parquet(output)
    yield "predictions to Parquet"


def bench_job(scale: float) -> Part:
    """Time each step of a job on two small workers, in one turn."""
    n_chunks = max(round(20 * scale), 2)
    steps_s = {}
    with temporary_folder() as folder, cluster(memory_limit="1GB"):
        list(run_job(n_chunks=2, output=folder / "warm-up"))
        start_s = read_cpu_s()
        for step in run_job(n_chunks, folder / "predictions"):
            steps_s[step] = read_cpu_s() - start_s
            start_s += steps_s[step]
    generating_s = steps_s.pop("generating")
    what = f"a job of {n_chunks * CHUNK_ROWS:,} rows, {{}}, CPU time over generating the rows"
    figures = [
        compare_cpu(what.format(step), cpu_s, generating_s, target=math.inf)
        for step, cpu_s in steps_s.items()
    ]
    total = compare_cpu(what.format("all steps"), sum(steps_s.values()), generating_s, target=7.5)
    return Part([*figures, total])


BENCHES = {
    "everyday-scripts": bench_scripts,
    "everyday-worker": bench_worker,
    "everyday-client": bench_client,
    "everyday-job": bench_job,
}
BESIDE = {"everyday-fits": bench_fits}
