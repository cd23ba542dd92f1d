"""Generates a click log shaped like Criteo's.

It has 13 skewed counts with missing values, and 26 columns of hashed ids with Criteo's
cardinalities and Zipf's frequencies. Every id has its own effect on the label, and two pairs of
columns interact. The effects do not depend on the seed, so another seed gives a test set.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray
from scipy.special import expit, ndtri

TARGET = "label"
N_COUNTS = 13
CARDINALITIES = (
    1460, 583, 10_131_227, 2_202_608, 305, 24, 12_517, 633, 3, 93_145, 5683, 8_351_593, 3194,
    27, 14_992, 5_461_306, 10, 5652, 2173, 4, 7_046_547, 18, 15, 286_181, 105, 142_572,
)  # fmt: skip
# The standard deviation of the ids' effects on the log odds, by the index of their column.
_STRONG_EFFECTS = {2: 0.5, 6: 0.5, 9: 0.5, 14: 0.4, 23: 0.4}
_WEAK_EFFECT = 0.1
_MISSING_COUNT_FRACTIONS = (0.0, 0.2, 0.45, 0.75)


def make_clicks(n_rows: int, seed: int | Sequence[int] = 0) -> tuple[pa.Table, NDArray[np.float64]]:
    """Return a table, and the true probability of a click in each row."""
    rng = np.random.default_rng(seed)
    columns = {}
    log_odds = np.full(n_rows, -1.6)

    latent = rng.normal(size=(N_COUNTS, n_rows))
    for j, values in enumerate(latent):
        is_missing = rng.random(n_rows) < _MISSING_COUNT_FRACTIONS[j % 4]
        counts = np.exp(1 + j % 5 + 1.5 * values).astype(np.int64)
        columns[f"I{j + 1}"] = pa.array(counts, mask=is_missing)
        log_odds += (-1) ** j * np.where(is_missing, 0.05, 0.25 * np.tanh(values))

    ids = [((size + 1) ** rng.random(n_rows)).astype(np.int64) for size in CARDINALITIES]
    for j, values in enumerate(ids):
        is_missing = rng.random(n_rows) < (0.3 if j % 7 == 4 else 0.0)
        columns[f"C{j + 1}"] = _as_hex(_hash(values, salt=j), is_missing)
        effects = _STRONG_EFFECTS.get(j, _WEAK_EFFECT) * _compute_effects(values, salt=100 + j)
        log_odds += np.where(is_missing, 0.0, effects)

    log_odds += 0.3 * _compute_effects(ids[5] * 100 + ids[16], salt=200)
    log_odds += 0.3 * np.sign(latent[0]) * _compute_effects(ids[13], salt=201)
    probabilities = expit(log_odds)
    labels = (rng.random(n_rows) < probabilities).astype(np.int8)
    return pa.table({TARGET: labels, **columns}), probabilities


def write_clicks(folder: Path, n_rows: int, n_files: int, seed: int = 0) -> float:
    """Write Parquet files. Returns the log loss of the true probabilities, which no model beats."""
    folder.mkdir(parents=True, exist_ok=True)
    losses = []
    for number in range(n_files):
        table, probabilities = make_clicks(n_rows // n_files, [seed, number])
        pq.write_table(table, folder / f"part-{number:05}.parquet")
        likelihoods = np.where(table[TARGET].to_numpy(), probabilities, 1 - probabilities)
        losses.append(-np.log(likelihoods).mean())
    return float(np.mean(losses))


def _hash(ids: NDArray[np.int64], salt: int) -> NDArray[np.uint64]:
    """Hash integers with SplitMix64."""
    bits = ids.astype(np.uint64) + np.uint64(0x9E3779B97F4A7C15 * (salt + 1) % 2**64)
    bits = (bits ^ bits >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    bits = (bits ^ bits >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return bits ^ bits >> np.uint64(31)


def _compute_effects(ids: NDArray[np.int64], salt: int) -> NDArray[np.float64]:
    """Return a standard normal number that depends only on the id and the salt."""
    return ndtri(((_hash(ids, salt) >> np.uint64(12)) + 0.5) / 2**52)


def _as_hex(hashes: NDArray[np.uint64], is_missing: NDArray[np.bool_]) -> pa.Array:
    digits = np.frombuffer(hashes.astype(">u4").tobytes().hex().encode(), "S8")
    return pa.array(digits, pa.binary(), mask=is_missing).cast(pa.string())
