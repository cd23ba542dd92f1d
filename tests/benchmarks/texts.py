"""The default pipeline on more text than two small workers hold, while one of them is killed."""

from __future__ import annotations

import os
import threading
import time

import numpy as np
import pandas as pd
from costs import PeakMemory
from figures import Figure, Part
from parquet import (
    FILE_ROWS,
    LIMIT_BYTES,
    PIPELINES,
    TARGET,
    fit,
    fit_with_a_killed_worker,
    kill,
    temporary_folder,
    workers_of,
)
from works import cluster

N_TEXTS = 5_000_000
N_WORDS = 500_000
TEXT_WORDS = 20


def make_texts(n_rows: int, seed: int) -> pd.DataFrame:
    """Draw words with Zipf's frequencies, each of which has its own effect on the label."""
    rng = np.random.default_rng(seed)
    used = (N_WORDS ** rng.random((n_rows, TEXT_WORDS))).astype(int)
    effects = np.random.default_rng(0).normal(0.0, 0.5, N_WORDS)
    texts = [" ".join(f"word{number}" for number in row) for row in used.tolist()]
    return pd.DataFrame(
        {"text": texts, TARGET: effects[used].sum(axis=1) > rng.logistic(size=n_rows)}
    )


def bench_texts(scale: float) -> Part:
    n_rows = int(scale * N_TEXTS)
    n_files = max(n_rows // FILE_ROWS, 2)
    undisturbed = PIPELINES["trees"]()
    recovered = PIPELINES["trees"]()
    with temporary_folder() as folder, cluster(memory_limit=f"{LIMIT_BYTES}B") as client:
        for number in range(n_files):
            make_texts(n_rows // n_files, seed=2 + number).to_parquet(folder / f"{number}.parquet")
        pids = client.run(os.getpid)
        start_s = time.perf_counter()
        with PeakMemory(pids.values()) as memory:
            fit(undisturbed, folder)
        fit_s = time.perf_counter() - start_s
        assert client.run(os.getpid) == pids, "a worker has died unasked"
        early_kill = threading.Timer(fit_s / 10, kill, [client, workers_of(client)[:1]])
        early_kill.start()
        fit_with_a_killed_worker(recovered, folder, client)
        early_kill.join()
    test = make_texts(20_000, seed=1)
    difference = np.abs(recovered.predict_proba(test) - undisturbed.predict_proba(test)).max()
    detail = (
        f"one kill after a tenth of the time, and one among the trees; undisturbed: {fit_s:.0f} s, "
        f"a worker's peak {max(memory.peak) / 1e6:.0f} MB, accuracy "
        f"{undisturbed.score(test, test[TARGET]):.3f}"
    )
    what = f"{n_rows:,} texts on two workers of 1 GB, difference of the probabilities after kills"
    return Part([Figure(what, float(difference), "", 0.0, detail)])


BENCHES = {"texts": bench_texts}
