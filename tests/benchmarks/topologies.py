"""Times SGD with each topology and transport: on equal workers, with lost packets, and a slow one.

The fits run in a network namespace of their own, whose kernel drops the packets. That needs root,
iproute2 and nftables.
"""

from __future__ import annotations

import json
import logging
import math
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict

from distributed import Client, Nanny, Scheduler, SpecCluster
from figures import Figure, Part
from hashed_ids import SGD, Rows, hash_clicks

import dask_dml as dml
from dask_dml.linear_model import SGDClassifier

N_ROWS = 600_000
PARTIES = ["a", "b", "c"]
PLANS = {
    "synchronous": {},
    "server": {"consistency": "async"},
    "server, bounded": {"consistency": "bounded", "staleness": 2},
    "server, UDP": {"consistency": "async", "transport": "udp"},
    "server, queue": {"consistency": "async", "transport": "mq"},
    "peers": {"topology": "peer-to-peer"},
    "hybrid": {"topology": "hybrid"},
}
LOSE_PACKETS = """
    add table ip lossy
    add chain ip lossy input { type filter hook input priority 0; }
    add rule ip lossy input numgen random mod 100 < 5 drop
"""
SLOW_DOWN = "while kill -STOP $0; do sleep 0.09; kill -CONT $0; sleep 0.01; done"


def time_plans(situation: str, rows: Rows, dataset: object) -> Iterator[Figure]:
    for name, plan in PLANS.items():
        model = SGDClassifier(**SGD, runtime=dml.Runtime(**plan)).fit(dataset)
        detail = f"objective {rows.compute_objective(model.coef_, model.intercept_):.4f}"
        yield Figure(f"{situation}: {name}", model.history_["seconds"].sum(), "s", math.inf, detail)


def measure(n_rows: int, folder: str) -> Iterator[Figure]:
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    rows = hash_clicks(n_rows, n_bits=13)  # Larger updates would not go in datagrams.
    stores = [f"{folder}/{party}" for party in PARTIES]
    for first, store in enumerate(stores):
        dml.write_dataset(store, *(each[first :: len(stores)] for each in rows), chunks=n_rows // 6)
    options = {"host": "127.0.0.1", "dashboard_address": ":0"}
    workers = {party: {"cls": Nanny, "options": options | {"nthreads": 1}} for party in PARTIES}
    with (
        SpecCluster(
            workers, {"cls": Scheduler, "options": options}, silence_logs=logging.ERROR
        ) as cluster,
        Client(cluster),
    ):
        dataset = dml.open_dataset(stores, join="rows", owners=PARTIES)
        SGDClassifier(**SGD, runtime=dml.Runtime(consistency="async")).fit(dataset)  # warms up
        yield from time_plans("equal workers", rows, dataset)
        subprocess.run(["nft", LOSE_PACKETS], check=True)
        yield from time_plans("5 % of the packets lost", rows, dataset)
        subprocess.run(["nft", "delete table ip lossy"], check=True)
        pid = cluster.workers[PARTIES[-1]].pid
        with subprocess.Popen(["sh", "-c", SLOW_DOWN, str(pid)]) as brake:
            try:
                yield from time_plans("one party at a tenth of the speed", rows, dataset)
            finally:
                brake.kill()
                os.kill(pid, signal.SIGCONT)


def bench_topologies(scale: float) -> Part:
    """Seconds for five epochs on the hashed clicks of three parties."""
    output = subprocess.check_output(
        ["unshare", "--net", sys.executable, __file__, str(int(scale * N_ROWS))]
    )
    return Part([Figure(**fields) for fields in json.loads(output)])


BENCHES = {"topologies": bench_topologies}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        print(json.dumps(list(map(asdict, measure(int(sys.argv[1]), temporary)))))
