"""A satellite scene is classified from Zarr to Zarr by small workers, one of which is killed."""

from __future__ import annotations

import math
import os
import tempfile
import time
from pathlib import Path
from typing import Any

import dask.array as da
import numpy as np
import psutil
import xarray as xr
from costs import PeakMemory
from figures import Figure, Part
from works import cluster

import dask_dml as dml
from dask_dml.ensemble import RandomForestClassifier
from dask_dml.wrappers import Gridded

N_BANDS = 6
N_CLASSES = 4
CHUNK_PIXELS = 1_000  # along each side
LABELED = 0.01
SEA = -1


def bench_cube(scale: float) -> Part:
    """Fit a forest and write its map, undisturbed and with a worker killed in each step."""
    side = max(round(10 * math.sqrt(scale)), 2) * CHUNK_PIXELS
    with tempfile.TemporaryDirectory() as name, cluster(memory_limit="1GB") as client:
        folder = Path(name)
        _make_scene(side).to_zarr(folder / "scene.zarr", consolidated=False)
        pids = set(client.run(os.getpid).values())
        with PeakMemory([os.getpid()]) as watch:
            calm_s, _ = _classify(folder, "calm.zarr", is_disturbed=False)
            n_died = len(pids - set(client.run(os.getpid).values()))
            disturbed_s, n_killed = _classify(folder, "disturbed.zarr", is_disturbed=True)
        calm, disturbed = (_open(folder / name).predict for name in ("calm.zarr", "disturbed.zarr"))
        n_different = int((calm.fillna(SEA) != disturbed.fillna(SEA)).sum())
        labels = _open(folder / "scene.zarr").labels
        accuracy = float((calm == labels).sum() / labels.count())
    what = f"{side**2:,} pixels of {N_BANDS} bands, two workers of 1 GB"
    growth_mb = (watch.peak[0] - watch.first[0]) / 1e6
    calm_detail = f"{calm_s:.3g} s from Zarr to Zarr; accuracy {accuracy:.3f} on the labels"
    kill_detail = f"{n_killed} kills, in the fit and in the map; {disturbed_s:.3g} s"
    return Part(
        [
            Figure(f"{what}, workers that ran out of memory", n_died, "", 0, calm_detail),
            Figure(f"{what}, pixels that a killed worker changes", n_different, "", 0, kill_detail),
            Figure(f"{what}, growth of the client", growth_mb, "MB", 200, "peak of both runs"),
        ]
    )


def _open(store: Path) -> xr.Dataset:
    return xr.open_zarr(store, consolidated=False)


def _classify(folder: Path, output: str, is_disturbed: bool) -> tuple[float, int]:
    """Return the seconds from the scene to the stored map, and the number of kills."""
    start_s = time.perf_counter()
    scene = _open(folder / "scene.zarr")
    bands = scene.drop_vars("labels")
    fitted = _with_kill(bands, folder / "killed-in-fit") if is_disturbed else bands
    mapped = _with_kill(bands, folder / "killed-in-map") if is_disturbed else bands
    forest = RandomForestClassifier(5, max_depth=5, random_state=0)
    model = Gridded(forest).fit(fitted, scene.labels)
    with dml.supervise():
        model.predict(mapped).to_zarr(folder / output, consolidated=False)
    return time.perf_counter() - start_s, len(list(folder.glob("killed-*")))


def _with_kill(bands: xr.Dataset, mark: Path) -> xr.Dataset:
    """Have the first worker that reads the middle chunk killed."""
    band = bands.band_0.data
    middle = tuple(n // 2 for n in band.numblocks)

    def read(chunk: Any, block_id: Any = None) -> Any:
        if block_id == middle and not mark.exists():
            mark.touch()
            psutil.Process().kill()
        return chunk

    return bands.assign(band_0=bands.band_0.copy(data=band.map_blocks(read, meta=band._meta)))


def _make_scene(side: int) -> xr.Dataset:
    """Return bands and labels that are stored as small integers. The west is sea."""
    n_chunks = side // CHUNK_PIXELS
    layers = da.map_blocks(
        _make_chunk,
        chunks=((N_BANDS + 1,), (CHUNK_PIXELS,) * n_chunks, (CHUNK_PIXELS,) * n_chunks),
        meta=np.empty((0, 0, 0), np.int16),
    )
    names = [*(f"band_{number}" for number in range(N_BANDS)), "labels"]
    variables = {
        name: (("y", "x"), layers[number], {"_FillValue": SEA}) for number, name in enumerate(names)
    }
    return xr.Dataset(variables, {"y": -10.0 * np.arange(side), "x": 10.0 * np.arange(side)})


def _make_chunk(block_id: Any = None) -> Any:
    rng = np.random.default_rng(block_id)
    shape = (CHUNK_PIXELS, CHUNK_PIXELS)
    cover = rng.integers(N_CLASSES, size=shape, dtype=np.int16)
    layers = rng.integers(16, size=(N_BANDS + 1, *shape), dtype=np.int16)
    for band in range(N_CLASSES):
        layers[band] += 12 * (cover == band)
    layers[-1] = np.where(rng.random(shape) < LABELED, cover, SEA)
    if block_id[2] == 0:
        layers[:, :, : CHUNK_PIXELS // 2] = SEA
    return layers


BENCHES = {"cube": bench_cube}
