"""Runs the steps of small_workers.py once, and prints what happened to the workers as JSON.

    python small_workers_run.py SOURCE OUTPUT TARGET N_TREES MEMORY_LIMIT N_THREADS [PARTITION_SIZE]

Local workers import the main script again, and run.py would take 200 MB of their memory.
"""

from __future__ import annotations

import json
import os
import sys

from distributed import Client

import dask_dml as dml


def main(
    source: str,
    output: str,
    target: str,
    n_trees: str,
    memory_limit: str,
    n_threads: str,
    partition_size: str | None = None,
) -> None:
    from costs import PeakMemory

    with Client(
        n_workers=2,
        threads_per_worker=int(n_threads),
        memory_limit=memory_limit,
        dashboard_address=":0",
    ) as client:
        pids = set(client.run(os.getpid).values())
        with PeakMemory(pids) as memory:
            table = dml.read_frame(source, partition_size=partition_size)
            features = table.drop(columns=target)
            dml.ingest(table, f"{output}/table.zarr", target)
            model = dml.tabular_pipeline("classifier", max_iter=int(n_trees))
            model.fit(features, table[target])
            probabilities = model.predict_proba(features).to_frame(["no_click", "click"])
            probabilities.to_parquet(f"{output}/predictions")
        lost = pids - set(client.run(os.getpid).values())
    print(json.dumps({"n_lost": len(lost), "peak_bytes": max(memory.peak)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
