"""Principal components beside scikit-learn, and the memory that singular vectors need."""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

import dask.array as da
import numpy as np
import scipy.sparse
import sklearn.decomposition
from costs import PeakMemory
from figures import Figure, Part
from growth import seconds_of
from works import cluster

from dask_dml.decomposition import PCA, TruncatedSVD

TURNS = 3
LIMIT_BYTES = 1_000_000_000
N_WORDS = 20_000
ROW_WORDS = 200
CHUNK_ROWS = 10_000


def bench_pca(scale: float) -> Part:
    """Ten components of rows in this process, beside scikit-learn's default solver."""
    n_rows = int(4_000_000 * scale)
    n_columns = 100
    rng = np.random.default_rng(0)
    mixing = rng.normal(size=(n_columns, n_columns)) * np.linspace(2.0, 1.0, n_columns)[:, None]
    X = np.empty((n_rows, n_columns))
    for rows in np.array_split(X, max(n_rows // 100_000, 1)):
        np.matmul(rng.standard_normal(rows.shape), mixing, out=rows)
    ours = PCA(10)
    theirs = sklearn.decomposition.PCA(10)
    ours.fit(X[:10_000])  # warms up
    pairs = [[seconds_of(partial(model.fit, X)) for model in (ours, theirs)] for _ in range(TURNS)]
    ours_s, theirs_s = map(statistics.median, zip(*pairs, strict=True))
    what = f"PCA(10) of {n_rows:,} x {n_columns}"
    detail = f"{ours_s:.3g} s against {theirs_s:.3g} s; median of {TURNS} turns"
    apart = float(np.abs(ours.components_ - theirs.components_).max())
    ratio = statistics.median(own / other for own, other in pairs)
    return Part(
        [
            Figure(f"{what}, time over scikit-learn", ratio, "x", 1.0, detail),
            Figure(f"{what}, largest difference of components", apart, "", 1e-8, ""),
        ]
    )


def bench_svd(scale: float) -> Part:
    """Memory of the workers for singular vectors of sparse rows that are made in each pass."""
    n_chunks = max(int(200_000 * scale) // CHUNK_ROWS, 2)
    shape = n_chunks * CHUNK_ROWS, N_WORDS
    X: Any = da.zeros(shape, chunks=(CHUNK_ROWS, N_WORDS)).map_blocks(
        _make_words, dtype=float, meta=scipy.sparse.csr_array((0, 0))
    )
    with cluster(memory_limit=f"{LIMIT_BYTES}B") as client:
        pids = client.run(os.getpid)
        model = TruncatedSVD(10)
        with PeakMemory(pids.values()) as watch:
            fit_s = seconds_of(lambda: model.fit(X))
        is_whole = client.run(os.getpid) == pids
    what = f"TruncatedSVD(10) of {shape[0]:,} x {N_WORDS:,} sparse, up to {ROW_WORDS} values a row"
    detail = f"{fit_s:.3g} s, {model.n_passes_:.3g} passes, {'no' if is_whole else 'a'} worker died"
    peak = max(watch.peak) / LIMIT_BYTES
    return Part([Figure(f"{what}, a worker's memory over 1 GB", peak, "x", 1.0, detail)])


def _make_words(_: Any, block_info: Any = None) -> Any:
    rng = np.random.default_rng(block_info[None]["chunk-location"][0])
    words = (N_WORDS * rng.random((CHUNK_ROWS, ROW_WORDS)) ** 3).astype(np.int32)
    places = np.arange(0, words.size + 1, ROW_WORDS)
    values = np.ones(words.size), words.ravel(), places
    rows = scipy.sparse.csr_array(values, (CHUNK_ROWS, N_WORDS))
    rows.sum_duplicates()
    return rows


BENCHES: dict[str, Callable[[float], Part]] = {"pca": bench_pca, "svd": bench_svd}
