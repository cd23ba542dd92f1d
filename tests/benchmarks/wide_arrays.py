"""Peak memory of two workers of 1 GB that predict from a Zarr array of 4 GB in column chunks.

Usage: python tests/benchmarks/wide_arrays.py N_ROWS CHUNK_COLUMNS [zarr] [dask] [xarray]

It fails if a worker dies or a result is wrong.
"""

import resource
import sys
import time
from tempfile import TemporaryDirectory

import dask.array as da
import numpy as np
import xarray as xr
import zarr
from distributed import Client

from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA

N_VALUES = 500_000_000
N_FITTED = 50
OPENERS = {
    "zarr": lambda path: zarr.open_array(path, path="field", mode="r"),
    "dask": lambda path: da.from_zarr(path, component="field"),
    "xarray": lambda path: xr.open_zarr(path, consolidated=False)["field"],
}


def write_field(path, n_rows, chunk_columns):
    """Write the array, and return its first rows."""
    n_chunks = N_VALUES // (n_rows * chunk_columns)
    field = zarr.open_group(path).create_array(
        "field",
        shape=(n_rows, n_chunks * chunk_columns),
        chunks=(n_rows, chunk_columns),
        dtype=np.float64,
        compressors=None,
        dimension_names=("time", "cell"),
    )
    rng = np.random.default_rng(0)
    first = []
    for j in range(n_chunks):
        chunk = rng.random(field.chunks)
        field.blocks[0, j] = chunk
        first.append(chunk[:N_FITTED].copy())
    return np.hstack(first)


def get_peak_bytes():
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def measure(n_rows, chunk_columns, kinds):
    options = {"threads_per_worker": 1, "memory_limit": "1 GB", "dashboard_address": ":0"}
    with TemporaryDirectory() as path, Client(n_workers=2, **options) as client:
        workers = set(client.nthreads())
        first = write_field(path, n_rows, chunk_columns)
        methods = PCA(3).fit(first).transform, KMeans(8).fit(first).predict
        for kind in kinds:
            for method in methods:
                start_s = time.perf_counter()
                result = method(OPENERS[kind](path)).compute()
                time_s = time.perf_counter() - start_s
                np.testing.assert_allclose(result[:N_FITTED], method(first), atol=1e-9)
                peaks_bytes = client.run(get_peak_bytes)
                assert set(peaks_bytes) == workers, "a worker has died"
                peak = f"{max(peaks_bytes.values()) / 1e6:.0f} MB"
                print(f"{kind} {method.__name__}: {time_s:.0f} s, peak so far {peak}", flush=True)


if __name__ == "__main__":
    measure(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:] or [*OPENERS])
