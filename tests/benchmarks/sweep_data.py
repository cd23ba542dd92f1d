"""The inputs of the sweep, from fixed seeds, and their conversion for each interface."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
from sklearn.datasets import make_blobs
from sklearn.feature_extraction.text import CountVectorizer

N_PARTITIONS = 8
LAZY = ("Dask array", "Dask frame", "store")
FOLDER = TemporaryDirectory(prefix="dml-bench-")

Pair = tuple[Any, Any]


def locate(name: str) -> str:
    return str(Path(FOLDER.name, name))


@cache
def numbers(n_rows: int, n_columns: int = 20) -> Pair:
    random = np.random.default_rng(0)
    X = random.normal(size=(n_rows, n_columns))
    score = X @ np.cos(np.arange(n_columns)) / 3 + X[:, 0] * X[:, 1] + np.sin(3 * X[:, 2])
    return X, (score + random.logistic(size=n_rows) > 0).astype(int)


def few_numbers(n_rows: int) -> Pair:
    return numbers(n_rows, 5)


def gaps(n_rows: int) -> Pair:
    X, y = numbers(n_rows)
    return np.where(X > 1.5, np.nan, X), y


@cache
def clusters(n_rows: int) -> Pair:
    return make_blobs(n_rows, 20, centers=30, cluster_std=4.0, random_state=0)


@cache
def embeddings(n_rows: int) -> Pair:
    X, y = make_blobs(n_rows, 384, centers=40, cluster_std=12.0, random_state=0)
    return X.astype(np.float32), y


@cache
def table(n_rows: int) -> Pair:
    """Return eight columns of numbers, four of categories and one of times."""
    X, y = gaps(n_rows)
    random = np.random.default_rng(1)
    frame = pd.DataFrame(X[:, :8]).add_prefix("x")
    for size in (3, 20, 200, 2_000):
        names = np.array([f"{size}-{7919 * code:x}" for code in range(size + 1)], object)
        frame[f"c{size}"] = pd.array(names[(size ** random.random(n_rows)).astype(int)], "str")
    frame["time"] = pd.Timestamp("2020") + pd.to_timedelta(random.integers(10**8, size=n_rows), "s")
    return frame, y


def categories(n_rows: int) -> Pair:
    X, y = table(n_rows)
    return X.filter(regex="^c"), y


@cache
def documents(n_rows: int) -> Pair:
    random = np.random.default_rng(0)
    words = np.array([f"w{7919 * code:x}" for code in range(30_000)])
    codes = (len(words) ** random.random((n_rows, 50))).astype(int) - 1
    return [" ".join(row) for row in words[codes]], numbers(n_rows)[1]


@cache
def counts(n_rows: int) -> Pair:
    texts, y = documents(n_rows)
    return CountVectorizer().fit_transform(texts), y


@cache
def purchases(n_rows: int) -> pd.DataFrame:
    random = np.random.default_rng(0)
    items = (n_rows // 50) ** random.random(n_rows)
    return pd.DataFrame({"user": random.integers(n_rows // 20, size=n_rows), "item": items // 1})


@cache
def write_table(n_rows: int, suffix: str) -> str:
    X, y = table(n_rows)
    path = locate(f"{n_rows}.{suffix}")
    frame = pl.from_pandas(X.assign(y=y))
    getattr(frame, f"write_{suffix}")(path)
    return path


def convert(values: Any, interface: str) -> Any:
    """Return features or a target for one of the interfaces other than a store."""
    if interface == "Dask array":
        return da.from_array(values, chunks={0: -(-len(values) // N_PARTITIONS)})
    if interface not in ("pandas", "polars", "Dask frame"):
        return values
    if isinstance(values, np.ndarray):
        values = pd.DataFrame(values).add_prefix("x") if values.ndim == 2 else pd.Series(values)
    if interface == "polars":
        return pl.from_pandas(values)
    return dd.from_pandas(values, N_PARTITIONS) if interface == "Dask frame" else values
