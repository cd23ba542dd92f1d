"""Recipe for the orders of an online shop: dates, categories as text, and missing values.

The table is random, and its size is free. The workers that will use it generate it: each segment of
10,000 rows has a random stream of its own, as in `synthetic`. The rows are in the order of time.
Some merchants sell for the first time late in the table, and some have only a few orders.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from operator import getitem
from typing import Any, NamedTuple

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask.base import tokenize
from dask.delayed import delayed
from dask.highlevelgraph import HighLevelGraph
from numpy.typing import NDArray

from dask_dml._matrix.categorical import CategoricalBlock

__all__ = ["encoded_orders", "orders"]

SEGMENT_ROWS = 10_000
FIRST_DAY = pd.Timestamp("2023-01-01")
N_DAYS = 730
N_MERCHANTS = 1_000

# Names of the categories besides merchants, and the share of orders without one.
_CATEGORIES = {
    "country": ((
        "DE", "FR", "GB", "NL", "PL", "ES", "IT", "SE", "BE", "AT", "CH", "DK", "CZ", "FI", "NO",
        "PT", "IE", "HU", "RO", "GR", "SK", "BG", "HR", "LT", "SI", "LV", "EE", "LU", "CY", "MT",
        "IS", "US", "CA", "JP", "AU", "KR", "SG", "NZ", "MX",
    ), 0.02),
    "department": ((
        "clothes", "shoes", "books", "toys", "garden", "kitchen", "music", "sports", "beauty",
        "pets", "office", "phones",
    ), 0.0),
    "payment": (("card", "invoice", "transfer", "wallet", "voucher"), 0.0),
    "device": (("phone", "computer", "tablet", "app"), 0.06),
    "carrier": (("post", "express", "pickup"), 0.1),
}  # fmt: skip
# For each number: whether its logarithm is fitted, the mean and spread after that, and the share of
# orders where it is missing.
_NUMBERS = {
    "amount": (True, 3.6, 0.9, 0.0),
    "items": (False, 2.2, 1.1, 0.0),
    "discount": (False, 0.08, 0.14, 0.0),
    "shipping": (False, 4.0, 2.0, 0.0),
    "weight_kg": (True, 0.3, 0.6, 0.1),
    "distance_km": (True, 5.0, 1.0, 0.05),
    "age": (False, 42.0, 13.0, 0.22),
    "account_days": (True, 5.8, 1.2, 0.0),
    "previous_orders": (True, 1.2, 0.8, 0.0),
}
_TARGETS = ("returned", "calls", "delivery_days")


class _Orders(NamedTuple):
    """Some rows of the table: numbers and codes as they are, nan and -1 where they are missing."""

    time: NDArray[np.float64]  # from 0 to 1
    numbers: dict[str, NDArray[np.float64]]
    codes: dict[str, NDArray[np.int64]]
    targets: dict[str, NDArray[np.float64]]


def orders(n_rows: int, seed: int = 0, chunk_rows: int = 250_000) -> dd.DataFrame:
    """Make the table as a dask DataFrame with 20 columns; ``.compute()`` gives it as pandas.

    ``returned`` (0 or 1), ``calls`` (a count) and ``delivery_days`` (positive) can be the target.
    """
    starts = range(0, n_rows, chunk_rows)
    make = partial(_frame, n_rows=n_rows, seed=seed)
    stops = [min(start + chunk_rows, n_rows) for start in starts]
    meta = make(0, 1).iloc[:0]
    frame: dd.DataFrame = dd.from_map(make, list(starts), stops, meta=meta, label="orders")
    return frame


def encoded_orders(
    n_rows: int,
    target: str = "returned",
    seed: int = 0,
    chunk_rows: int = 250_000,
    n_merchants: int = N_MERCHANTS,
) -> tuple[da.Array, da.Array]:
    """Make the table as models use it: 14 numbers, and the codes of 6 categories.

    Returns X, whose chunks are `CategoricalBlock`, and y. Numbers are float32 and standardised,
    with 0 where they are missing. A missing category is a category of its own.
    """
    if target not in _TARGETS:
        raise ValueError(f"target must be one of {', '.join(_TARGETS)}, got {target!r}")
    token = tokenize(n_rows, target, seed, chunk_rows, n_merchants)
    edges = [*range(0, n_rows, chunk_rows), n_rows]
    make = delayed(_encoded, pure=False)
    pairs = [
        make(*rows, target, n_rows, seed, n_merchants, dask_key_name=f"orders-{token}-{rows[0]}")
        for rows in pairwise(edges)
    ]
    arrays = []
    first: tuple[Any, ...] = _encoded(0, 1, target, n_rows, seed, n_merchants)
    for part, like in enumerate(first):
        name, across = f"orders-{token}-{'Xy'[part]}", (0,) * (like.ndim - 1)
        tasks: dict[Any, Any] = {
            (name, i, *across): (getitem, pair.key, part) for i, pair in enumerate(pairs)
        }
        graph = HighLevelGraph.from_collections(name, tasks, dependencies=pairs)
        chunks = (tuple(np.diff(edges).tolist()), *((n,) for n in like.shape[1:]))
        arrays.append(da.Array(graph, name, chunks, meta=like, dtype=like.dtype))
    return arrays[0], arrays[1]


def _frame(start: int, stop: int, n_rows: int, seed: int) -> pd.DataFrame:
    rows = _draw(start, stop, n_rows, seed, N_MERCHANTS)
    seconds = np.round(rows.time * N_DAYS * 86_400).astype("timedelta64[s]")
    columns: dict[str, Any] = {
        "order_id": np.arange(start, stop) + 10_000_000,
        "ordered_at": FIRST_DAY.to_datetime64() + seconds,
    }
    for name, codes in rows.codes.items():
        levels = [f"shop {number:04d}" for number in range(N_MERCHANTS)]
        if name in _CATEGORIES:
            levels = list(_CATEGORIES[name][0])
        columns[name] = pd.array(levels, dtype="str").take(codes, allow_fill=True)
    columns |= {name: np.round(values, 2) for name, values in rows.numbers.items()}
    whole = {name: rows.targets[name].astype(np.int64) for name in ("returned", "calls")}
    return pd.DataFrame(columns | whole | {"delivery_days": rows.targets["delivery_days"]})


def _encoded(
    start: int, stop: int, target: str, n_rows: int, seed: int, n_merchants: int
) -> tuple[CategoricalBlock, NDArray[np.float64]]:
    rows = _draw(start, stop, n_rows, seed, n_merchants)
    sizes = (n_merchants, *(len(names) + (rare > 0) for names, rare in _CATEGORIES.values()))
    codes = [
        np.where(own < 0, size - 1, own)
        for own, size in zip(rows.codes.values(), sizes, strict=True)
    ]
    numbers = np.column_stack(_features(rows)).astype(np.float32)
    X = CategoricalBlock(numbers, np.column_stack(codes).astype(np.int32), sizes)
    return X, rows.targets[target]


def _features(rows: _Orders) -> list[NDArray[np.float64]]:
    """Return standardised numbers, with 0 where they are missing."""
    found = []
    for name, (is_log, mean, spread, _) in _NUMBERS.items():
        values = np.log1p(rows.numbers[name]) if is_log else rows.numbers[name]
        found.append(np.nan_to_num((values - mean) / spread))
    day = rows.time * N_DAYS
    # The first day is a Sunday.
    is_weekend = np.floor(day) % 7 % 6 == 0
    return [
        *found,
        np.isnan(rows.numbers["age"]) - 0.22,
        3.5 * (rows.time - 0.5),
        1.4 * np.cos(2.0 * np.pi * day / 365.25),
        2.2 * (is_weekend - 2.0 / 7.0),
        3.5 * (day % 1.0 - 0.5),
    ]


def _draw(start: int, stop: int, n_rows: int, seed: int, n_merchants: int) -> _Orders:
    """Draw the orders from ``start`` to ``stop`` - 1, from the segments that contain them."""
    parts = []
    for segment in range(start // SEGMENT_ROWS, -(-stop // SEGMENT_ROWS)):
        first = segment * SEGMENT_ROWS
        drawn = _draw_segment(segment, n_rows, seed, n_merchants)
        own = slice(max(start - first, 0), stop - first)
        parts.append([{name: v[own] for name, v in group.items()} for group in drawn])
    time, *groups = (
        {name: np.concatenate([part[i][name] for part in parts]) for name in parts[0][i]}
        for i in range(4)
    )
    return _Orders(time["time"], *groups)


def _draw_segment(
    segment: int, n_rows: int, seed: int, n_merchants: int
) -> tuple[dict[str, NDArray[Any]], ...]:
    rng = _generator(seed, 1, segment)
    n = SEGMENT_ROWS
    time = (segment * n + np.arange(n) + rng.random(n)) / n_rows
    codes = {"merchant": _draw_merchants(rng, time, n_merchants)}
    for name, (levels, rare) in _CATEGORIES.items():
        shares = 1.0 / np.arange(2, len(levels) + 2)
        own = np.searchsorted(np.cumsum(shares / shares.sum())[:-1], rng.random(n))
        codes[name] = np.where(rng.random(n) < rare, -1, own)
    amount = np.exp(3.5 + 0.9 * rng.standard_normal(n)) * (1.0 + 0.15 * time)
    discounted = rng.random(n) < 0.3
    numbers = {
        "amount": amount,
        "items": 1.0 + rng.poisson(1.2, n),
        "discount": np.where(discounted, rng.uniform(0.05, 0.5, n), 0.0),
        "shipping": np.where(amount > 50.0, 2.9, 4.9) + rng.exponential(0.5, n),
        "weight_kg": 0.01 * amount + rng.exponential(0.3, n),
        "distance_km": np.exp(5.0 + rng.standard_normal(n)),
        "age": np.clip(np.round(42.0 + 13.0 * rng.standard_normal(n)), 16, 95),
        "account_days": rng.exponential(500.0, n),
        "previous_orders": np.floor(rng.exponential(4.0, n)),
    }
    for name, (_, _, _, rare) in _NUMBERS.items():
        if rare:
            numbers[name][rng.random(n) < rare] = np.nan
    score = _score(_Orders(time, numbers, codes, {}), seed, n_merchants)
    days = rng.gamma(4.0, np.exp(1.0 + 0.3 * score) / 4.0)
    targets = {
        "returned": (rng.logistic(size=n) < score - 1.5).astype(np.float64),
        "calls": rng.poisson(np.exp(0.5 * score - 1.5)).astype(np.float64),
        "delivery_days": np.maximum(np.round(days, 1), 0.1),
    }
    return {"time": time}, numbers, codes, targets


def _draw_merchants(
    rng: np.random.Generator, time: NDArray[np.float64], n_merchants: int
) -> NDArray[np.int64]:
    """Draw merchants of very different size; the second half opens one after the other."""
    number = np.arange(n_merchants)
    shares = np.exp(-7.0 * number / n_merchants) / (number + 5.0)
    drawn = np.searchsorted(np.cumsum(shares / shares.sum())[:-1], rng.random(len(time)))
    half = n_merchants // 2
    is_closed = drawn - half > n_merchants * time
    return np.where(is_closed, drawn - half, drawn)


def _score(rows: _Orders, seed: int, n_merchants: int) -> NDArray[np.float64]:
    """Return a score for each order, which all targets depend on."""
    rng = _generator(seed, 0)
    score = np.zeros(len(rows.time))
    for weight, values in zip(0.25 * rng.standard_normal(14), _features(rows), strict=True):
        score += weight * values
    for name, codes in rows.codes.items():
        n_levels = n_merchants if name == "merchant" else len(_CATEGORIES[name][0])
        # The last effect is that of a missing category.
        score += (0.5 * rng.standard_normal(n_levels + 1))[codes]
    return score


def _generator(seed: int, *key: int) -> np.random.Generator:
    """Return a generator of its own for each key: 0 for effects, and 1 and its number a segment."""
    return np.random.default_rng(np.random.SeedSequence(seed, spawn_key=key))


def __dir__() -> list[str]:
    return __all__
