"""Measures k-means beside scikit-learn's."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any

import dask.array as da
import numpy as np
from distributed import wait
from figures import Figure, Part
from growth import seconds_of
from sklearn.cluster import KMeans as SklearnKMeans
from works import cluster

from dask_dml.cluster import KMeans

N_GROUPS = 20
N_COLUMNS = 28
STARTS = 10


def draw_groups(n_rows: int) -> np.ndarray[Any, Any]:
    """Draw rows in groups of unlike size and spread."""
    rng = np.random.default_rng(0)
    group = rng.choice(N_GROUPS, n_rows, p=rng.dirichlet(np.full(N_GROUPS, 0.7)))
    centers = 3 * rng.normal(size=(N_GROUPS, N_COLUMNS))
    spread = rng.uniform(0.3, 3, N_GROUPS)
    return centers[group] + rng.normal(size=(n_rows, N_COLUMNS)) * spread[group][:, None]


def bench_groups(scale: float) -> Part:
    """Compare inertia and the time of a round with scikit-learn's in one process."""
    n_rows = int(2_000_000 * scale)
    X = draw_groups(n_rows)
    found = []
    ours_s = []
    theirs_s = []
    fits_s = []
    with cluster() as client:
        rows = client.persist(da.from_array(X, chunks=(n_rows // 16, N_COLUMNS)))
        wait(rows)
        KMeans(N_GROUPS, max_iter=2).fit(rows)
        for seed in range(STARTS):
            theirs = SklearnKMeans(N_GROUPS, random_state=seed)
            theirs_s.append(seconds_of(lambda model=theirs: model.fit(X)) / theirs.n_iter_)
            found.append(theirs.inertia_)
            ours = KMeans(N_GROUPS)
            fits_s.append(seconds_of(lambda model=ours: model.fit(rows)))
            rounds = ours.history_[ours.history_["what"] == "rows assigned to centers"]
            ours_s.append(rounds["seconds"].median())
    title = f"KMeans, {n_rows:,} x {N_COLUMNS}, {N_GROUPS} groups of unlike size and spread"
    detail = (
        f"{ours.inertia_:.6g} against {min(found):.6g}, the best of {STARTS} runs with other "
        f"seeds, whose worst was {max(found):.6g}; a fit took {statistics.median(fits_s):.3g} s"
    )
    round_s = statistics.median(ours_s)
    other_s = statistics.median(theirs_s)
    rounds = f"{1e3 * round_s:.3g} ms on two workers against {1e3 * other_s:.3g} ms on two threads"
    ratio = ours.inertia_ / min(found)
    return Part(
        [
            Figure(f"{title}, inertia over scikit-learn's", ratio, "x", 1.01, detail),
            Figure(f"{title}, a round over scikit-learn's", round_s / other_s, "x", 1.0, rounds),
        ]
    )


BENCHES: dict[str, Callable[[float], Part]] = {"groups": bench_groups}
