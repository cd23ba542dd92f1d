"""One small model of each kind that can be saved, and the script that stores them as fixtures.

After a deliberate change of the saved format, run this file and commit the new archive:

    python tests/support/saved_models.py
"""

from __future__ import annotations

import json
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.compose import make_column_transformer
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestRegressor
from dask_dml.feature_extraction.text import TfidfVectorizer
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import MinMaxScaler, OneHotEncoder, StandardScaler, TableVectorizer

ARCHIVE = Path(__file__).with_suffix(".zip")

# The data comes from integer arithmetic, so it is the same with every CPU and NumPy version.
ROW = np.arange(120)
X = np.column_stack([ROW * 37 % 101, ROW * 53 % 89, ROW * 29 % 97]) / 32.0
Y = X @ [1.0, -2.0, 0.5] + ROW % 3 + ROW * 7 % 11 / 8
LABELS = np.where(Y > 1.0, "high", "low")
TABLE = pd.DataFrame(
    {
        "amount": np.where(ROW % 10 == 0, np.nan, X[:, 0]),
        "km": X[:, 1],
        "pet": pd.Categorical(np.array(["cat", "dog", "owl"])[ROW % 3]),
        "day": np.datetime64("2024-01-01") + ROW * np.timedelta64(5, "D"),
        "note": np.array(["very good", "not good", "very late", "late"])[ROW % 4],
    }
)
CUSTOMERS = TABLE[["km"]].assign(customer=[f"customer {row % 57}" for row in ROW])
COLUMNS = make_column_transformer(
    (make_pipeline(SimpleImputer(), StandardScaler()), ["amount"]),
    (MinMaxScaler(), ["km"]),
    (OneHotEncoder(), ["pet"]),
    (TfidfVectorizer(), "note"),
)
PARTIES = {"bank": slice(0, 2), "shop": slice(2, 3)}

# Each entry holds an estimator, its X and y, and the method whose output is recorded.
MODELS = {
    "linear": (LogisticRegression(), X, LABELS, "predict_proba"),
    "trees": (
        HistGradientBoostingClassifier(max_iter=2, max_bins=8, min_samples_leaf=10),
        TABLE[["amount", "km", "pet"]],
        LABELS,
        "predict_proba",
    ),
    "forest": (RandomForestRegressor(n_estimators=2, max_depth=2, max_bins=8), X, Y, "predict"),
    "kmeans": (KMeans(2, random_state=0), X, None, "transform"),
    "pca": (PCA(2), X, None, "transform"),
    "bayes": (GaussianNB(), X, LABELS, "predict_proba"),
    "table": (make_pipeline(TableVectorizer(), Ridge()), TABLE, Y, "predict"),
    "ids": (make_pipeline(TableVectorizer(min_frequency=3), Ridge()), CUSTOMERS, Y, "predict"),
    "columns": (make_pipeline(COLUMNS, Ridge()), TABLE, Y, "predict"),
    "slices": (Ridge(), X, Y, "predict"),
}


def fit_and_save(name: str, folder: Path):
    """Fit a model, save it as one or more stores in ``folder / name``, and return it."""
    estimator, features, target, _ = MODELS[name]
    (folder / name).mkdir()
    if name != "slices":
        model = clone(estimator).fit(features, target)
        dml.save(model, folder / name / "model.zarr")
        return model
    stores = [folder / f"{party}.zarr" for party in PARTIES]
    for store, columns, y in zip(stores, PARTIES.values(), (None, target), strict=True):
        names = [f"x{j}" for j in range(columns.start, columns.stop)]
        dml.write_dataset(store, features[:, columns], y, ids=ROW, feature_names=names)
    model = clone(estimator).fit(dml.open_dataset(stores, join="id"))
    for party in PARTIES:
        model.save(folder / name / f"{party}.zarr", owner=party)
    return model


def predict(name: str, model) -> np.ndarray:
    """Return the output of a model for the first rows of its data."""
    _, features, _, method = MODELS[name]
    return np.asarray(getattr(model, method)(features[:8]))


def regenerate() -> None:
    """Replace the archive with models that are fitted and saved by the present code."""
    with TemporaryDirectory() as directory, zipfile.ZipFile(ARCHIVE, "w") as archive:
        folder = Path(directory)
        expected = {}
        for name in MODELS:
            expected[name] = predict(name, fit_and_save(name, folder)).tolist()
            for file in sorted(filter(Path.is_file, (folder / name).rglob("*"))):
                archive.write(file, file.relative_to(folder), zipfile.ZIP_DEFLATED)
        archive.writestr("expected.json", json.dumps(expected), zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    regenerate()
