"""A table in many forms, whose n-th read makes the worker fail that reads it."""

from __future__ import annotations

import itertools
import json
import os
import signal
import uuid
from functools import cached_property
from pathlib import Path

import dask.array as da
import dask.dataframe as dd
import fsspec
import numpy as np
import pandas as pd
from distributed import Status, Worker
from fsspec.implementations.local import LocalFileSystem
from zarr.storage import LocalStore, WrapperStore

import dask_dml as dml
from support.clusters import wait_until

N_PARTITIONS = 6
PARTITION_ROWS = 100
FEATURES = ["a", "b", "c"]
FAULTS = ("paused", "killed", "stopped", "retired", "replaced")


def make_partition(number):
    rng = np.random.default_rng(number)
    index = pd.RangeIndex(number * PARTITION_ROWS, (number + 1) * PARTITION_ROWS)
    table = pd.DataFrame(rng.uniform(size=(PARTITION_ROWS, 3)), index, FEATURES)
    shops = rng.choice(["north", "south", "east"], PARTITION_ROWS)
    return table.assign(
        amount=1.0 + table["a"] + rng.uniform(size=PARTITION_ROWS),
        label=(table["a"] > rng.uniform(size=PARTITION_ROWS)).astype(int),
        shop=shops,
        text=[f"sold in {shop}" for shop in shops],
        user=rng.integers(30, size=PARTITION_ROWS),
        item=rng.integers(40, size=PARTITION_ROWS),
    )


PARTITIONS = [make_partition(number) for number in range(N_PARTITIONS)]
TABLE = pd.concat(PARTITIONS)


def count_reads(folder):
    return sum(name.startswith("read-") for name in os.listdir(folder))  # noqa: PTH208 - faster


def note_read(folder):
    """Count a read by a worker, and make that worker fail if the plan in ``folder`` says so."""
    workers = [each for each in Worker._instances if each.status != Status.closed and each.nanny]
    if not workers:
        return
    for number in itertools.count(count_reads(folder)):
        try:
            Path(folder, f"read-{number}").touch(exist_ok=False)
        except FileExistsError:
            continue
        break
    plan = Path(folder, f"plan-{number}")
    if plan.exists():
        fail(workers[0], **json.loads(plan.read_text()))


def fail(worker, fault, pids=()):
    match fault:
        case "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        case "stopped":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "paused":
            worker.memory_manager.memory_pause_fraction = 1e-9
            wait_until(lambda: worker.status == Status.paused, "the worker is paused")
        case "retired":
            worker.loop.add_callback(worker.close_gracefully, restart=True)
            wait_until(lambda: worker.status != Status.running, "the worker is retiring")
        case "replaced":
            for pid in sorted(pids, key=os.getpid().__eq__):
                os.kill(pid, signal.SIGKILL)


def read_partition(number, folder):
    note_read(folder)
    return PARTITIONS[number].copy()


def read_block(block, folder):
    note_read(folder)
    return block


class TripwireFiles(LocalFileSystem):
    protocol = ("tripwire",)

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).removeprefix("tripwire://"))

    def _open(self, path, *args, **kwargs):
        note_read(Path(self._strip_protocol(path)).parents[1])
        return super()._open(path, *args, **kwargs)


class TripwireStore(WrapperStore):
    async def get(self, key, *args, **kwargs):
        if "X/c/" in key:
            note_read(self._store.root.parent)
        return await super().get(key, *args, **kwargs)


fsspec.register_implementation("tripwire", TripwireFiles, clobber=True)


class Source:
    """`TABLE` as lazy frames, arrays, files and a dataset, which count their reads in a folder."""

    def __init__(self, folder):
        folder.mkdir()
        self.folder = folder
        self.frame = dd.from_map(
            read_partition, range(N_PARTITIONS), args=[str(folder)], meta=TABLE.iloc[:0]
        )
        self.X = self.frame[FEATURES]

    @property
    def n_reads(self):
        return count_reads(self.folder)

    def plan(self, fault, read, pids=()):
        """Have the read with this number cause a fault. ``pids`` are those of all workers."""
        (self.folder / f"plan-{read}").write_text(json.dumps({"fault": fault, "pids": [*pids]}))

    def array(self, columns=FEATURES):
        values = da.from_array(TABLE[columns].to_numpy(), chunks={0: PARTITION_ROWS})
        return values.map_blocks(read_block, str(self.folder), meta=values._meta)

    def files(self, kind):
        folder = self.new_path()
        folder.mkdir()
        for number in range(N_PARTITIONS):
            write = getattr(PARTITIONS[number], f"to_{kind}")
            write(folder / f"{number}.{kind}", index=False)
        return f"tripwire://{folder}/*.{kind}"

    @cached_property
    def dataset(self):
        path = self.new_path(".zarr")
        dml.write_dataset(path, TABLE[FEATURES], TABLE["label"], chunks=(PARTITION_ROWS, 3))
        return dml.open_dataset(TripwireStore(LocalStore(path)))

    def new_path(self, suffix=""):
        return self.folder / f"{uuid.uuid4().hex}{suffix}"
