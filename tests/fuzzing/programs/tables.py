"""Random tables, the sources that they are read from, and everyday operations on them.

Each operation is applied to a dask frame and to the pandas frame that is its oracle. The column
``id`` identifies a row wherever it goes.
"""

from __future__ import annotations

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd

import dask_dml as dml

NUMBERS = ["a", "b", "c"]
N_STORES = 12
STORES = pd.DataFrame({"store": range(N_STORES), "area": np.linspace(1.0, 2.0, N_STORES)})


def choose(random, options):
    options = list(options)
    return options[random.integers(len(options))]


def make_table(random) -> pd.DataFrame:
    """Return a table in which numbers, categories and words each tell much of the targets."""
    n = int(random.integers(400, 900))
    a, b, c = random.normal(size=(3, n))
    signal = a - 0.5 * b
    grade = np.digitize(signal + 0.2 * random.normal(size=n), [-0.8, 0.0, 0.8])
    words = np.array(["poor", "fair", "good", "superb"])[grade]
    score = signal + 0.4 * random.normal(size=n)
    n_classes = choose(random, [2, 2, 3])
    classes = np.digitize(score, [0.0] if n_classes == 2 else [-0.5, 0.5])
    labels = choose(random, [[0, 1, 2], [3, 5, 9], ["no", "yes", "maybe"]])
    table = pd.DataFrame(
        {
            "id": np.arange(n),
            "a": a,
            "b": b,
            "c": c,
            "gappy": np.where(random.random(n) < 0.2, np.nan, a + 0.3 * c),
            "grade": words,
            "note": [f"{word} tea number{i % 7}" for i, word in enumerate(words)],
            "store": random.integers(0, N_STORES, n),
            "at": pd.Timestamp("2024-01-01") + pd.to_timedelta(random.permutation(n) * 5, "h"),
            "amount": np.maximum(6.0 + score, 0.1),
            "label": np.array(labels)[classes],
            "weight": random.uniform(0.5, 2.0, n),
        }
    )
    # Dask fuses more reads the more columns are left out.
    unused = {f"unused{j}": random.random(n) for j in range(choose(random, [0, 3, 20]))}
    return table.assign(**unused)


def _cut(table, random):
    """Cut a table into parts of uneven lengths."""
    n_parts = choose(random, [1, 2, 3, 5, 8])
    ends = np.sort(random.choice(np.arange(20, len(table) - 20, 20), n_parts - 1, replace=False))
    return [table.iloc[a:b] for a, b in zip([0, *ends], [*ends, len(table)], strict=True)]


def _write(table, random, folder, suffix):
    for number, part in enumerate(_cut(table, random)):
        getattr(part, f"to_{suffix}")(folder / f"part{number}.{suffix}", index=False)
    return folder


def _hive_folder(table, random, folder):
    for number, part in enumerate(_cut(table, random)):
        (folder / f"batch={number}").mkdir()
        part.to_parquet(folder / f"batch={number}" / "rows.parquet", index=False)
    return dd.read_parquet(folder)


def _indexed_parquet(table, random, folder):
    dd.from_pandas(table, npartitions=6).to_parquet(folder)
    return dd.read_parquet(folder, calculate_divisions=True)


SOURCES = {
    "from_pandas": lambda t, r, f: dd.from_pandas(t, npartitions=choose(r, [1, 3, 7])),
    "repeated index": lambda t, r, f: dd.from_pandas(t.set_axis(t["id"].to_numpy() // 9), 4),
    "from_delayed": lambda t, r, f: dd.from_delayed([*map(dask.delayed, _cut(t, r))], t.iloc[:0]),
    "Parquet": lambda t, r, f: dd.read_parquet(_write(t, r, f, "parquet")),
    "Parquet by Arrow": lambda t, r, f: dd.read_parquet(
        str(_write(t, r, f, "parquet")), filesystem="arrow"
    ),
    "Parquet with divisions": _indexed_parquet,
    "hive folder": _hive_folder,
    "CSV": lambda t, r, f: dd.read_csv(f"{_write(t, r, f, 'csv')}/*.csv", parse_dates=["at"]),
    "read_frame of CSV": lambda t, r, f: dml.read_frame(_write(t, r, f, "csv")),
    "read_frame of Parquet": lambda t, r, f: dml.read_frame(_write(t, r, f, "parquet")),
}


def _is_lazy(frame):
    return isinstance(frame, dd.DataFrame)


def _lazily(operation):
    """An operation that changes only the order of the rows or their partitions."""
    return lambda frame: operation(frame) if _is_lazy(frame) else frame


def _merge(frame, n_partitions=0, **options):
    stores = STORES
    if n_partitions and _is_lazy(frame):
        stores = dd.from_pandas(STORES, npartitions=n_partitions)
    return frame.merge(stores, on="store", **options).drop(columns="area")


def _concatenate(frame):
    halves = [frame[frame["id"] % 2 == 0], frame[frame["id"] % 2 == 1]]
    return (dd if _is_lazy(frame) else pd).concat(halves)


OPERATIONS = {
    "filter": lambda f: f[f["c"] > -1.0],
    "filter that empties partitions": lambda f: f[(f["id"] < 60) | (f["id"] >= 200)],
    "filter by text": lambda f: f[f["note"] != "good tea number3"],
    "dropna": lambda f: f.dropna(subset=["gappy"]),
    "assign": lambda f: f.assign(b=f["b"] * 2.0 + 1.0),
    "pick columns": lambda f: f[[name for name in f.columns if not name.startswith("unused")]],
    "merge with pandas": _merge,
    "merge with dask": lambda f: _merge(f, 3, how="left"),
    "concat": _concatenate,
    "reset_index": lambda f: f.reset_index(drop=True),
    "map_partitions": _lazily(lambda f: f.map_partitions(pd.DataFrame.copy)),
    "fewer partitions": _lazily(lambda f: f.repartition(npartitions=2)),
    "more partitions": _lazily(lambda f: f.repartition(npartitions=9)),
    "partitions by size": _lazily(lambda f: f.repartition(partition_size="20kB")),
    "sort_values": _lazily(lambda f: f.sort_values("weight")),
    "set_index": _lazily(lambda f: f.assign(key=f["weight"]).set_index("key")),
    "shuffle": _lazily(lambda f: f.shuffle("store")),
    "persist": _lazily(lambda f: f.persist()),
}
# Dask computes while it plans these. With a LocalCluster on Python 3.11, its own `compute` then
# often deadlocks: the client holds the lock of a cached property that the scheduler needs.
IN_PROCESS_ONLY = ("partitions by size", "sort_values", "set_index")
