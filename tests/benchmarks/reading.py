"""Times reading and decoding of blocks, by codec, block size, pipeline and kind of storage.

`write_dataset` follows these figures. The measurement is a process of the other programs'
interpreter, which has zarrs and nothing of dask_dml: `python reading.py FOLDER` reads each
NAME.npy in the folder, and prints a list of JSON objects.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import zarr
from figures import Contender, Figure, Part
from zarr.codecs import BloscCodec, Crc32cCodec, ZstdCodec
from zarr.storage import LocalStore, WrapperStore

# Decoded bytes of each kind of data.
NBYTES = 128_000_000
CODECS = {
    "none": [],
    "blosc-lz4": [BloscCodec(cname="lz4", shuffle="shuffle")],
    "blosc-zstd": [BloscCodec(cname="zstd", clevel=1, shuffle="shuffle")],
    "zstd": [ZstdCodec(level=1)],
}
PIPELINES = {
    "zarr": "zarr.core.codec_pipeline.BatchedCodecPipeline",
    "zarrs": "zarrs.ZarrsCodecPipeline",
}
BLOCKS_MB = (4, 32, 64)
DEFAULT = {"codec": "blosc-lz4", "block_mb": 32, "pipeline": "zarr"}
# Seconds until the first byte, bytes a second, and whether readers share that speed: a fast local
# disk, a cloud's network disk, and an object store with a connection for each reader.
STORAGE = {
    "memory": (0.0, np.inf, True),
    "disk, 2 GB/s": (1e-4, 2e9, True),
    "disk, 500 MB/s": (1e-3, 5e8, True),
    "object store": (0.03, 1e8, False),
}
# Two workers, each with a block in use and another that is read ahead.
READERS = 4
TURNS = 3


class SlowStore(WrapperStore[LocalStore]):
    """A local folder whose reads sleep as long as a disk or an object store would take."""

    def __init__(self, store: LocalStore, first_s: float, speed: float, is_shared: bool) -> None:
        super().__init__(store)
        self._first_s = first_s
        self._speed = speed
        self._is_shared = is_shared
        self._free_s = 0.0

    async def get(self, key: str, *args: Any, **options: Any) -> Any:
        value = await super().get(key, *args, **options)
        if value is not None:
            now_s = time.monotonic()
            # Readers that share the storage wait for each other's bytes.
            begin_s = max(now_s, self._free_s) if self._is_shared else now_s
            self._free_s = begin_s + len(value) / self._speed
            await asyncio.sleep(self._first_s + self._free_s - now_s)
        return value


def reading_times(array: zarr.Array[Any]) -> tuple[float, float]:
    """Read all blocks several times; return median seconds and least processor seconds."""
    height = array.chunks[0]
    blocks = [slice(start, start + height) for start in range(0, array.shape[0], height)]
    taken = []
    for _ in range(TURNS):
        start_s = time.perf_counter()
        cpu_s = time.process_time()
        with ThreadPoolExecutor(READERS) as readers:
            for _ in readers.map(array.__getitem__, blocks):
                pass
        taken.append((time.perf_counter() - start_s, time.process_time() - cpu_s))
    return float(np.median([wall for wall, _ in taken])), min(cpu for _, cpu in taken)


def measurements(folder: Path) -> Iterator[dict[str, Any]]:
    """Measure each matrix of the folder in all ways."""
    for path, (codec, compressors), block_mb in product(
        sorted(folder.glob("*.npy")), CODECS.items(), BLOCKS_MB
    ):
        X = np.load(path)
        n_blocks = max(round(X.nbytes / (block_mb * 1e6)), 1)
        store = LocalStore(folder / f"{path.stem}-{codec}-{block_mb}.zarr")
        zarr.create_array(
            store,
            data=X,
            chunks=(-(-len(X) // n_blocks), X.shape[1]),
            filters=None,
            compressors=[*compressors, Crc32cCodec()],
            config={"write_empty_chunks": True},
        )
        n_stored = sum(file.stat().st_size for file in store.root.rglob("*") if file.is_file())
        for (pipeline, name), (storage, speed) in product(PIPELINES.items(), STORAGE.items()):
            if storage != "memory" and (pipeline == "zarrs" or block_mb != DEFAULT["block_mb"]):
                continue
            with zarr.config.set({"codec_pipeline.path": name}):
                closed = LocalStore(store.root, read_only=True)
                # The pipeline of zarrs reads local folders by itself, past a wrapper.
                source = closed if storage == "memory" else SlowStore(closed, *speed)
                seconds, cpu_s = reading_times(zarr.open_array(source, mode="r"))
            yield {
                "data": path.stem,
                "codec": codec,
                "block_mb": block_mb,
                "pipeline": pipeline,
                "storage": storage,
                "ratio": X.nbytes / n_stored,
                "seconds": seconds / (X.nbytes / 1e9),
                "cpu_s": cpu_s / (X.nbytes / 1e9),
            }


def bench_codecs(scale: float, python: str) -> Part:
    """Read float32 noise and the flights' features from four kinds of storage."""
    from dask_dml.datasets import flights
    from dask_dml.preprocessing import TableVectorizer

    rng = np.random.default_rng(0)
    nbytes = int(NBYTES * scale)
    real = np.asarray(TableVectorizer().fit_transform(flights.load(0).train_X), np.float32)
    data = {
        "noise": rng.standard_normal((nbytes // 112, 28), dtype=np.float32),
        "flights": real[rng.integers(0, len(real), nbytes // real[0].nbytes)],
    }
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        for name, X in data.items():
            np.save(Path(folder) / f"{name}.npy", X)
        done = subprocess.run(
            [python, __file__, folder], stdout=subprocess.PIPE, text=True, check=True
        )
    found = json.loads(done.stdout)
    rows = [
        Contender(
            f"reading a gigabyte of {one['data']}, {one['storage']}",
            f"{one['codec']}, blocks of {one['block_mb']} MB, {one['pipeline']}'s pipeline",
            one["seconds"],
            None,
            f"{one['cpu_s']:.2f} s of computing, {one['ratio']:.2f} x smaller",
        )
        for one in found
        if one["storage"] == "object store"  # where clusters read, and codecs differ most
    ]
    return Part([_compare_default(found, name) for name in data], rows)


def _compare_default(found: list[dict[str, Any]], data: str) -> Figure:
    """Compare the default with the fastest codec, at the storage where it loses most."""
    ratios = {}
    for storage in STORAGE.keys() - {"memory"}:
        here = [one for one in found if one["storage"] == storage and one["data"] == data]
        best = min(here, key=lambda one: one["seconds"])
        (ours,) = (one for one in here if DEFAULT.items() <= one.items())
        ratios[f"{storage}; the fastest there is {best['codec']}"] = (
            ours["seconds"] / best["seconds"]
        )
    where = max(ratios, key=ratios.__getitem__)
    what = f"reading {data} as written by default, time over the fastest codec"
    return Figure(what, ratios[where], "x", 1.1, f"most of all at: {where}")


if __name__ == "__main__":
    print(json.dumps(list(measurements(Path(sys.argv[1])))))
