"""Bytes and sequential round trips on a local S3 server that delays each request by 50 ms."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import dask.dataframe as dd
import fsspec
import numpy as np
import pandas as pd
from figures import Figure, Part
from parquet import N_ROWS, PIPELINES, click_log
from works import cluster

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier

sys.path.append(str(Path(__file__).resolve().parent.parent))
from support.clicks import TARGET, make_clicks
from support.slow_s3 import SlowBucket, slow_bucket


def count_bytes(bucket: SlowBucket, scale: float) -> Iterator[Figure]:
    url = f"{bucket.url}/clicks.parquet"
    table = make_clicks(int(N_ROWS * scale))[0].to_pandas()
    content = table.to_parquet(row_group_size=50_000)
    fsspec.filesystem("s3").pipe(url, content)

    def download_mb(read, columns: list[str]) -> float:
        return bucket.count_bytes(lambda: read(url)[columns].count().compute()) / 1e6

    for what, columns in {"one pass": list(table), "one column": [TARGET]}.items():
        peer_mb = download_mb(dd.read_parquet, columns)
        yield Figure(
            f"downloaded for {what} of a Parquet file",
            download_mb(dml.read_frame, columns),
            unit="MB",
            target=1.1 * peer_mb + 1,
            detail=f"`dd.read_parquet`: {peer_mb:.3g} MB; the file has {len(content) / 1e6:.3g} MB",
        )


def count_round_trips(bucket: SlowBucket, scale: float) -> Iterator[Figure]:
    def count(what: str, call, target: float = math.inf) -> Figure:
        n_trips = bucket.count_round_trips(call)
        return Figure(what, n_trips, "round trips", target, f"{len(bucket.requests):,} requests")

    with click_log(int(N_ROWS * scale)) as folder:
        log = dml.read_frame(folder)
        pipeline = PIPELINES["linear"]().fit(log.drop(columns=TARGET), log[TARGET])
    save = partial(dml.save, pipeline, f"{bucket.url}/model", overwrite=True)
    yield count("saving the click log's pipeline", save, target=80)
    yield count("replacing it", save)
    yield count("loading it", partial(dml.load_model, f"{bucket.url}/model"), target=30)

    X = pd.DataFrame(np.random.default_rng(0).normal(size=(1_000, 4)), columns=list("abcd"))
    y = X["a"] > 0
    yield count("`write_dataset`", partial(dml.write_dataset, f"{bucket.url}/data", X, y))
    yield count("`open_dataset`", partial(dml.open_dataset, f"{bucket.url}/data"))

    n_files = max(int(1_000 * scale), 2)
    contents = {"Parquet": X[:20].to_parquet(), "CSV": X[:20].to_csv(index=False).encode()}
    for name, content in contents.items():
        url = f"{bucket.url}/{name}"
        paths = [f"{url}/day={day}/rows.{name.lower()}" for day in range(n_files)]
        fsspec.filesystem("s3").pipe(dict.fromkeys(paths, content))
        yield count(f"opening {n_files:,} {name} files", partial(dml.read_frame, url), target=100)

    trees = HistGradientBoostingClassifier(max_iter=10)
    with cluster():
        dml.submit(trees, X, y).result()  # A job would send heartbeats while it imports.
        job = partial(dml.submit, trees, X, y, output=f"{bucket.url}/job")
        yield count("a job of 10 trees with `output=`", lambda: job().result(), target=80)
    trees.set_params(checkpoint=f"{bucket.url}/checkpoints")
    yield count("10 trees with `checkpoint=`", partial(trees.fit, X, y))


def bench_storage(scale: float) -> Part:
    with slow_bucket() as bucket:
        return Part([*count_bytes(bucket, scale), *count_round_trips(bucket, scale)])


BENCHES = {"storage": bench_storage}
