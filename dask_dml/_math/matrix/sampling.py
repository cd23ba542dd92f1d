"""Random sampling of rows. The rows drawn depend on the seed, not on the cluster or on failures."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.typing import Array

SAMPLE_SEED = 20151
# When a fraction f of the rows is sampled to estimate a Gram matrix, every row is drawn with a
# probability of at least ``_MIN_PROBABILITY * f``.
_MIN_PROBABILITY = 0.5


def rank_rows(indices: NDArray[np.integer[Any]], seed: int = 0) -> NDArray[np.uint64]:
    """Hash row indices to pseudo-random ranks with splitmix64.

    A rank depends only on the row's index and the seed. The rows with the smallest ranks therefore
    form a random sample that does not depend on how the table is split into blocks.
    """
    ranks: NDArray[np.uint64] = np.array(indices, np.uint64, order="C")
    kernels.rank_rows(ranks.reshape(-1), _hash_seed(seed))
    return ranks


@lru_cache(maxsize=16)
def _hash_seed(seed: int) -> int:
    return int(np.random.default_rng(seed).integers(0, 2**64, dtype=np.uint64))


class Subsample(NamedTuple):
    """How a kernel tells the rows that `is_sampled` chooses."""

    offset: int  # of the generator's state
    limit: int  # The rows with lower ranks are chosen.

    @classmethod
    def of(cls, fraction: float, seed: int) -> Subsample | None:
        """Return the rule for a positive ``fraction``, or None if that means all rows."""
        return cls(_hash_seed(seed), int(fraction * 2.0**64)) if fraction < 1.0 else None


def is_sampled(first: int, n_rows: int, fraction: float, seed: int) -> NDArray[np.bool_]:
    """Return which rows are in a random subsample that has about ``fraction`` of all rows.

    The result covers ``n_rows`` consecutive rows, starting at the row index ``first``.
    """
    marks = np.full(n_rows, fraction > 0.0)
    if fraction > 0.0 and (subsample := Subsample.of(fraction, seed)) is not None:
        kernels.mark_sampled(subsample, first, marks)
    return marks


def choose_rows(ranks: NDArray[np.uint64], n_drawn: int) -> NDArray[np.intp]:
    """Return the positions of the `n_drawn` smallest values of `ranks`, as a sorted array."""
    if len(ranks) <= n_drawn:
        return np.arange(len(ranks))
    return np.sort(np.argpartition(ranks, n_drawn)[:n_drawn])


def draw_sample(row_chunks: Sequence[int], n_drawn: int, seed: int = 0) -> list[NDArray[np.int64]]:
    """Sample ``n_drawn`` rows of a table at random, independently of how it is chunked.

    The result has one sorted array of indices per chunk, relative to the start of that chunk.
    """
    starts = chunk_edges(row_chunks)
    rows = np.empty(0, np.int64)
    ranks = np.empty(0, np.uint64)
    # Keep the rows with the smallest hashes so far, so that only one chunk is hashed at a time.
    for start, stop in pairwise(starts):
        chunk = np.arange(start, stop)
        rows = np.append(rows, chunk)
        ranks = np.append(ranks, rank_rows(chunk, seed))
        kept = choose_rows(ranks, n_drawn)
        rows = rows[kept]
        ranks = ranks[kept]
    parts = np.split(rows, np.searchsorted(rows, starts[1:-1]))
    return [part - start for part, start in zip(parts, starts[:-1], strict=True)]


def lower_bound_factor(gram_fraction: float) -> float:
    """Return the factor that turns a sampled Gram matrix into a lower bound on the full one.

    Each sampled row is weighted by the inverse of its sampling probability. Multiplying by the
    smallest possible probability ensures that no row has a weight above 1.
    """
    return gram_fraction if gram_fraction == 1.0 else _MIN_PROBABILITY * gram_fraction


def sample_rows(
    n_rows: int, fraction: float, seed: int | Sequence[int] = SAMPLE_SEED
) -> NDArray[np.intp]:
    """Return the indices of a random sample that is spread evenly over the rows.

    The rows are split into ``ceil(fraction * n_rows)`` equal ranges, and each supplies one row.
    """
    n_drawn = math.ceil(fraction * n_rows)
    edges = np.arange(n_drawn + 1) * n_rows // max(n_drawn, 1)
    position_in_range = np.random.default_rng(seed).random(n_drawn)
    return edges[:-1] + (position_in_range * np.diff(edges)).astype(np.intp)


def draw_by_hessian(
    generator: np.random.Generator, fraction: float, hessian: Array, coupling: Array | None
) -> tuple[NDArray[np.intp], Array]:
    """Sample rows for a Gram matrix, and return their indices and importance weights.

    A row's sampling probability is an equal mix of a uniform term and a term proportional to its
    hessian. When most rows are predicted confidently, the few uncertain ones dominate the matrix
    and must not be missed. A hessian is ``diag(hessian) - outer(coupling, coupling)``, and its size
    is measured by its trace.
    """
    trace = hessian.sum(axis=1)
    if coupling is not None:
        trace -= (coupling * coupling).sum(axis=1)
    mean = float(trace.mean())
    relative = trace / mean if mean > 0.0 else np.ones_like(trace)
    probability = fraction * (_MIN_PROBABILITY + (1.0 - _MIN_PROBABILITY) * relative)
    probability = np.minimum(probability, 1.0)
    drawn = np.flatnonzero(generator.random(len(trace)) < probability)
    return drawn, 1.0 / probability[drawn]
