"""Saved files with flipped, cut, emptied, deleted or swapped parts.

They are refused by an error of this package, or read as they were written. Models are also forged,
with valid checksums, and trees are unpickled with altered arrays. Those may predict anything or
raise an error, also in a warm start, but must not crash or hang.
"""

from __future__ import annotations

import pickle
import shutil
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import scipy.sparse
from sklearn.pipeline import Pipeline, make_pipeline

import dask_dml as dml
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import SplineTransformer, StandardScaler, TableVectorizer

X = np.sin(np.arange(240.0) ** 1.1).reshape(80, 3)
Y = X[:, 0] > np.cos(np.arange(80.0))
TABLE = pd.DataFrame({"age": 44 + 9 * X[:, 0], "kind": ["dog", "cat", "owl", "eel"] * 20})
SPARSE = scipy.sparse.csr_array(np.where(X > 0.3, X, 0.0))
# Trees need two bytes for the 300 categories of the last column.
CODES = np.column_stack([np.sin(np.arange(600.0)), np.arange(600.0) % 300])
LOCAL = dml.Runtime(client="local")


def predict(rows) -> Callable[[Path], np.ndarray]:
    return lambda folder: dml.load_model(folder).predict_proba(rows)


def read_rows(folder: Path) -> np.ndarray:
    dataset = dml.open_dataset(folder)
    X = dataset.X.compute()
    sample = dataset.sample
    parts = [X, dataset.y.compute()[:, None], sample.X, sample.index[:, None]]
    return np.concatenate(
        [np.asarray(getattr(p, "toarray", lambda p=p: p)()).ravel() for p in parts]
    )


def resume(folder: Path) -> np.ndarray:
    """Go on from checkpoints of three rounds, which gives the same bits wherever it starts."""
    checkpoint = dml.Checkpoint(folder, every_rounds=1)
    model = LogisticRegression(solver="lbfgs", runtime=LOCAL, checkpoint=checkpoint)
    return model.fit(X, Y).coef_


# How each kind is saved, and read again as an array.
KINDS: dict[str, tuple[Callable[[Path], object], Callable[[Path], np.ndarray]]] = {
    "model": (lambda at: LogisticRegression(runtime=LOCAL).fit(X, Y).save(at), predict(X)),
    "regressor": (
        lambda at: Ridge(runtime=LOCAL).fit(X, X @ np.ones((3, 3))).save(at),
        lambda at: dml.load_model(at).predict(X),
    ),
    "table": (
        lambda at: dml.save(
            make_pipeline(TableVectorizer(), LogisticRegression(runtime=LOCAL)).fit(TABLE, Y), at
        ),
        predict(TABLE),
    ),
    "scaled": (
        lambda at: dml.save(
            make_pipeline(StandardScaler(), LogisticRegression(runtime=LOCAL)).fit(X, Y), at
        ),
        predict(X),
    ),
    "dense": (lambda at: dml.write_dataset(at, X, Y, chunks=(30, 3)), read_rows),
    "sparse": (lambda at: dml.write_dataset(at, SPARSE, Y, chunks=(30, 3)), read_rows),
    "checkpoint": (resume, resume),
}


@cache
def saved(kind: str) -> tuple[TemporaryDirectory, np.ndarray]:
    """Save something once, and return its folder, which goes at the end, and what it holds."""
    folder = TemporaryDirectory(prefix="fuzzing-")
    write, read = KINDS[kind]
    write(Path(folder.name, "saved"))
    return folder, read(Path(folder.name, "saved"))


def damage(random: np.random.Generator, folder: Path, may_swap: bool) -> str:
    """Damage a file, and say how."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    file, other = (files[i] for i in random.integers(len(files), size=2))
    content = bytearray(file.read_bytes())
    at = int(random.integers(max(1, len(content))))
    how = random.choice(["flip", "flip", "cut", "empty", "delete", "random", "swap"])
    if how == "delete":
        file.unlink()
    elif how == "swap" and may_swap:
        file.write_bytes(other.read_bytes())
        other.write_bytes(content)
    elif how == "random":
        file.write_bytes(content[:at] + random.bytes(8) + content[at + 8 :])
    elif how in ("flip", "swap") and content:
        content[at] ^= 1 << int(random.integers(8))
        file.write_bytes(content)
    else:
        file.write_bytes(content[: at if how == "cut" else 0])
    return f"{how} {file.relative_to(folder)} at {at}"


# Pipelines to forge, and the rows that they are fitted on and then used with.
FORGED = {
    "boosting": ([HistGradientBoostingClassifier(max_iter=4, min_samples_leaf=2)], SPARSE),
    "forest": ([TableVectorizer(for_trees=True), RandomForestClassifier(4)], TABLE),
    "categories": ([RandomForestClassifier(2, categorical_features=[1])], CODES),
    "linear": ([TableVectorizer(), LogisticRegression()], TABLE),
    "clusters": ([PCA(2), KMeans(3)], X),
    "sparse clusters": ([KMeans(3)], SPARSE),
    "splines": ([StandardScaler(), SplineTransformer(), GaussianNB()], X),
}
TREES = ("boosting", "forest", "categories")
ODD_NUMBERS = (-(2**31), -1, 0, 1, 2, 3, 7, 255, 65_536, 2**24, 2**62)


@cache
def fit_pipeline(kind: str) -> Pipeline:
    steps, rows = FORGED[kind]
    return make_pipeline(*steps).fit(rows, np.arange(rows.shape[0]) % 3)


@cache
def read_pipeline(kind: str) -> tuple[dict[str, np.ndarray], dict]:
    """Return the arrays and the attributes of a saved pipeline."""
    with TemporaryDirectory(prefix="fuzzing-") as folder:
        dml.save(fit_pipeline(kind), f"{folder}/model")
        return load_arrays(f"{folder}/model")


def list_places(data) -> list[tuple]:
    """Return the container and the key of every value in nested lists and dicts."""
    items = data.items() if isinstance(data, dict) else enumerate(data)
    nested = [(key, v) for key, v in items if key != "environment"]
    below = (list_places(value) for _, value in nested if isinstance(value, dict | list))
    return [(data, key) for key, _ in nested] + [place for places in below for place in places]


def alter(random: np.random.Generator, value):
    """Return a value of a similar kind with other entries, another size or another dtype."""
    odd = ODD_NUMBERS[random.integers(len(ODD_NUMBERS))]
    if isinstance(value, list):
        return value[:-1] if random.random() < 0.5 else value + value[-1:]
    if not isinstance(value, np.ndarray):
        return odd
    how = random.choice(["entry", "entry", "shift", "shuffle", "cut", "widen", "flatten"])
    if how in ("cut", "widen") and value.ndim:
        axis = int(random.integers(value.ndim))
        kept = np.arange(value.shape[axis] + (1 if how == "widen" else -1))
        return value.take(kept, axis, mode="wrap") if value.size else value
    flat = value.astype(np.int64 if value.dtype.kind in "iub" else np.float64).ravel()
    if how == "shuffle":
        random.shuffle(flat)
    elif flat.size:
        at = random.integers(flat.size)
        flat[at] = flat[at] + random.choice([-1, 1]) if how == "shift" else odd
    return flat if how == "flatten" else flat.reshape(value.shape)


def forge(random: np.random.Generator, folder: Path, kind: str) -> None:
    """Save a pipeline with altered contents, load it, and call all that reads them."""
    arrays, attributes = deepcopy(read_pipeline(kind))
    for _ in range(random.integers(1, 3)):
        places = list_places(arrays if random.random() < 0.5 else attributes)
        container, key = places[random.integers(len(places))]
        container[key] = alter(random, container[key])
    save_arrays(folder / "forged", arrays, attributes)
    try:
        model = dml.load_model(folder / "forged")
    except dml.errors.DaskDMLError:
        return
    use(model, kind)


def forge_pickle(random: np.random.Generator, kind: str) -> None:
    """Alter an array of pickled trees or of their bins, which no loading checks."""
    model = deepcopy(fit_pipeline(kind))
    ensemble = model[-1]._ensemble
    parts = [vars(part) for part in (ensemble, ensemble.binner, ensemble.trees)]
    places = [(part, key) for part in parts for key in part if isinstance(part[key], np.ndarray)]
    container, key = places[random.integers(len(places))]
    container[key] = alter(random, container[key]).astype(container[key].dtype)
    use(pickle.loads(pickle.dumps(model)), kind)  # noqa: S301


def use(model: Pipeline, kind: str) -> None:
    """Call all that reads the fitted attributes of a pipeline."""
    rows = FORGED[kind][1]
    try:
        last = model[-1]
        rows = model[:-1].transform(rows) if len(model) > 1 else rows
    except Exception:  # noqa: BLE001 - any error is allowed
        return
    for name in ("predict", "transform", "shap_values", "apply", "staged_predict"):
        for some_rows in (rows, rows[:3]):  # Trees treat a few rows differently.
            with suppress(Exception):
                list(getattr(last, name)(some_rows))
    if kind in TREES:
        with suppress(Exception):
            last.set_params(warm_start=True, **{last._max_iter_name: 5})
            last.fit(rows, np.arange(rows.shape[0]) % 3)


def attempt(random: np.random.Generator, folder: Path) -> None:
    choice = random.random()
    if choice < 0.4:
        forge(random, folder, str(random.choice(list(FORGED))))
        return
    if choice < 0.6:
        forge_pickle(random, str(random.choice(TREES)))
        return
    kind = str(random.choice(list(KINDS)))
    source, expected = saved(kind)
    copy = folder / "saved"
    shutil.copytree(Path(source.name, "saved"), copy)
    # Chunks of a dataset have no mark that tells where they belong.
    done = [
        damage(random, copy, kind not in ("dense", "sparse")) for _ in range(random.integers(1, 3))
    ]
    try:
        found = KINDS[kind][1](copy)
    except dml.errors.DaskDMLError:
        return
    assert np.array_equal(found, expected), f"{kind} differs after {done}"
