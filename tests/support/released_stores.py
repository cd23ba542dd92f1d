"""Stores and models as each release wrote them, and the script that adds those of a new release.

Run it with that release installed, and commit the archive. Never replace an archive:

    python tests/support/released_stores.py
"""

import json
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import scipy.sparse
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

ROW = np.arange(60)
X = np.column_stack([ROW * 37 % 101, ROW * 53 % 89 * (ROW % 2)]) / 32.0
LABELS = np.where(X[:, 0] + ROW % 3 > 2.5, "ill", "well")
PLAIN = pd.DataFrame(
    {"age": X[:, 0], "town": np.array(["Ulm", "Kiel", "Bonn"])[ROW % 3], "state": LABELS}
)
TABLE = PLAIN.assign(
    dose=pd.Series(np.array([0.1, 0.2, 0.5], np.float32)[ROW % 3]).astype("category"),
    card=2**60 + ROW,
    seen=pd.date_range("2026-03-28", periods=60, freq="h", tz="Europe/Berlin"),
    note=[None if row % 7 == 0 else f"note number {row}" for row in ROW],
)


def get_archive(version):
    return Path(__file__).with_name(f"stores_{version}.zip")


def write_all(folder, version):
    dml.write_dataset(folder / "dense.zarr", X, LABELS, chunks=25, ids=ROW, sample_weight=ROW)
    dml.write_dataset(folder / "sparse.zarr", scipy.sparse.csr_array(X), ROW % 2, chunks=25)
    for overwrite in (False, True):
        dml.write_dataset(folder / "replaced.zarr", X, X[:, 0], overwrite=overwrite)
    codes = dml.ingest(PLAIN, folder / "codes.zarr", "state", categorical=["town"], chunks=25)
    if version == "0.2":
        dml.ingest(PLAIN, folder / "one_hot.zarr", "state", one_hot=["town"])
    else:
        dml.ingest(TABLE, folder / "table.zarr", "state", chunks=25)
    trees = HistGradientBoostingClassifier(max_iter=3, min_samples_leaf=5)
    models = {
        "pipeline.zip": make_pipeline(TableVectorizer(), trees).fit(PLAIN[["age", "town"]], LABELS),
        "linear.zarr": LogisticRegression().fit(codes),
    }
    expected = {}
    for name, model in models.items():
        dml.save(model, folder / name)
        expected[name] = model.predict_proba(PLAIN[["age", "town"]]).tolist()
    (folder / "expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    release = dml.__version__.rpartition(".")[0]
    with TemporaryDirectory() as directory:
        write_all(Path(directory), release)
        shutil.make_archive(get_archive(release).with_suffix(""), "zip", directory)
