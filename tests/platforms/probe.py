"""Fit small models, and compare them with those of another platform; see `make test-platforms`.

    python probe.py FOLDER

The first run writes its results to FOLDER. Later runs compare theirs with them, and exit with
status 1 if any differ. The data needs only integers and basic arithmetic, so it has the same bits
everywhere.
"""

from __future__ import annotations

import platform
import sys
import tempfile
from pathlib import Path
from unittest import mock

import dask
import dask.array as da
import numpy as np
import pandas as pd
from distributed import Client, LocalCluster
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml._data.blocks.cache.store import BlockStore
from dask_dml._data.memory.buffer_manager import BufferManager
from dask_dml._engine.solvers.linear_sums.dense_sums import sum_dense_rows
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import compiled_loss
from dask_dml._math.loss.losses import LogisticLoss
from dask_dml.callbacks import RoundEnded
from dask_dml.cluster import KMeans
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

NUMBERS = np.random.default_rng(0).integers(0, 2**20, (4_000, 7)) / 2**19 - 1.0
X = NUMBERS[:, :6].copy()
Y = (2 * X[:, 0] - X[:, 1] + 3 * X[:, 2] * X[:, 3] + 1.5 * NUMBERS[:, 6] > 0).astype(np.int64)
TABLE = pd.DataFrame(
    {
        "amount": np.where(X[:, 4] > 0.8, np.nan, X[:, 0]),
        "city": np.array(["Köln", "Łódź", "東京", "Oslo"])[(2 * X[:, 1] + 2).astype(int)],
        "time": pd.to_datetime((X[:, 5] * 2**24).astype(np.int64) + 1_700_000_000, unit="s"),
    }
)


def trees(folder):
    return HistGradientBoostingClassifier(max_iter=20).fit(X, Y).decision_function(X)


def trees_from_disk(folder):
    """Move all blocks and training states to files, which must be gone afterwards."""
    lazy = da.from_array(X, (2_000, -1)), da.from_array(Y, 2_000)
    model = HistGradientBoostingClassifier(max_iter=5)
    expected = model.fit(*lazy).decision_function(X)
    with (
        tempfile.TemporaryDirectory() as scratch,
        dask.config.set({"dml.cache.directory": scratch}),
        mock.patch.object(BufferManager, "is_full", return_value=True),
        mock.patch.object(
            BlockStore, "map_pages", autospec=True, side_effect=BlockStore.map_pages
        ) as map_pages,
    ):
        model.fit(*lazy)
        assert map_pages.called
        assert not list(Path(scratch).iterdir())
    np.testing.assert_array_equal(model.decision_function(X), expected)
    return expected


def forest(folder):
    return RandomForestClassifier(5, random_state=0).fit(X, Y).predict_proba(X)


def k_means(folder):
    return KMeans(4, n_init=1).fit(X).cluster_centers_


def linear_sums(folder):
    """Unlike a whole linear fit, its sums over the rows do not depend on BLAS."""
    loss = compiled_loss(LogisticLoss())
    theta = NUMBERS[:1]
    center = np.zeros(X.shape[1])
    results = []
    for dtype in (np.float32, np.float64):
        rows = (X / 3).astype(dtype)
        results += sum_dense_rows(loss, theta, center, 1.0, rows, Y.astype(np.float64), None)
    return np.concatenate(results, axis=None)


def pipeline(folder):
    """Fit on a CSV file, and save the model over an older one, all through file:// URLs."""
    with tempfile.TemporaryDirectory() as scratch:
        TABLE.to_csv(Path(scratch, "rows.csv"), index=False)
        rows = dml.read_frame(Path(scratch, "rows.csv").as_uri()).compute()
        model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(rows, Y)
        for name in ("model.zarr", "model.zarr", "model.zip", "model.zip"):
            dml.save(model, Path(scratch, name).as_uri(), overwrite=True)
            loaded = dml.load_model(Path(scratch, name))
            np.testing.assert_array_equal(loaded.predict_proba(rows), model.predict_proba(rows))
    if not (folder / "model.zip").exists():
        dml.save(model, folder / "model.zip")
    return model.predict_proba(TABLE)


def model_of_first_platform(folder):
    return dml.load_model(folder / "model.zip").predict_proba(TABLE)


def trees_with_a_killed_worker(folder):
    import psutil

    options = {"n_workers": 2, "threads_per_worker": 1, "dashboard_address": ":0"}
    with LocalCluster(**options, silence_logs=50) as cluster, Client(cluster) as client:

        def kill(event):
            if isinstance(event, RoundEnded) and event.round == 5:
                psutil.Process(cluster.workers[0].pid).kill()

        model = HistGradientBoostingClassifier(
            max_iter=20, runtime=dml.Runtime(client), callbacks=[kill]
        ).fit(da.from_array(X, (500, -1)), da.from_array(Y, 500))
    assert model.history_.attrs["where"] == "on a cluster"
    assert len(model.faults_)
    return model.decision_function(X)


# The difference that each result may have. Linear models depend on the platform's BLAS.
TOLERANCES = {
    trees: 0.0,
    trees_from_disk: 0.0,
    forest: 0.0,
    k_means: 0.0,
    linear_sums: 0.0,
    pipeline: 1e-6,
    model_of_first_platform: 1e-12,
    trees_with_a_killed_worker: 0.0,
}


def main(folder):
    print(sys.platform, platform.machine(), "Python", platform.python_version(), flush=True)
    folder.mkdir(exist_ok=True)
    n_failed = 0
    for step, tolerance in TOLERANCES.items():
        result = step(folder)
        file = folder / f"{step.__name__}.npy"
        if not file.exists():
            np.save(file, result)
        difference = np.abs(result - np.load(file)).max()
        n_failed += not difference <= tolerance
        print(f"  {step.__name__:28} differs by {difference:g}, allowed {tolerance:g}", flush=True)
    print("failed" if n_failed else "passed", "with", kernels.INSTRUCTION_SET)
    return int(n_failed > 0)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
