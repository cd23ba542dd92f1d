"""Fit named cases and print a hash of each, so that two commits can be compared bit for bit.

PYTHONPATH=CHECKOUT python tests/fingerprints.py [PART_OF_A_NAME ...]

A hash covers the public fitted attributes, the rounds of ``history_``, and the model's output for
its training data. The cases use only the public API, so that they run against other commits too.
Most come from the fuzzer's catalog, which a test keeps complete.
"""

from __future__ import annotations

import hashlib
import sys
import warnings
from contextlib import suppress
from functools import partial
from tempfile import TemporaryDirectory

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import scipy.sparse
from distributed import Client
from fuzzing.programs.catalog import FEATURES, MODELS, OURS, SEARCHES, build
from fuzzing.programs.tables import NUMBERS, make_table
from sklearn.base import BaseEstimator, is_classifier
from sklearn.pipeline import Pipeline
from support.networks import nn

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.optimize import Minimizer
from dask_dml.recommendation import ALS

# These attributes describe a run, and not its result. So does any name that contains "_time".
OF_THE_RUN = ("environment_", "faults_")
# Sums over more than eight partitions take several levels of tasks.
N_PARTITIONS = 11


def serialize(value):
    """Yield the bytes of the data in a value, without the names of any classes."""
    if dask.is_dask_collection(value):
        yield from serialize(value.compute())
    elif isinstance(value, Pipeline):
        yield from serialize(value.steps)
    elif isinstance(value, BaseEstimator):
        yield from serialize(get_fitted_attributes(value))
    elif isinstance(value, dict | pd.DataFrame):
        names = [name for name in sorted(value, key=str) if "_time" not in str(name)]
        yield from serialize([(name, value[name]) for name in names])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from serialize(item)
    elif scipy.sparse.issparse(value):
        yield from serialize(value.toarray())
    elif (array := np.asarray(value)).dtype != object:
        yield f"{array.dtype}{array.shape}".encode() + array.tobytes()
    elif array.ndim:
        yield from serialize(array.tolist())
    # Other objects are internals. They count through the model's output.


def get_fitted_attributes(model):
    names = [name for name in dir(model) if name.endswith("_") and not name.startswith("_")]
    fitted = {name: getattr(model, name, None) for name in names if name not in OF_THE_RUN}
    if isinstance(history := fitted.get("history_"), pd.DataFrame):
        fitted["history_"] = history.filter(["what", "objective"])
    return {name: value for name, value in fitted.items() if value is not None}


def fingerprint(result) -> str:
    return hashlib.sha256(b"".join(serialize(result))).hexdigest()[:16]


def fit(model, X, *y, **options):
    """Return the fitted model, and its output for X."""
    model.fit(X, *y, **options)
    methods = ("predict_proba", "predict", "transform")
    return model, [getattr(model, name)(X) for name in methods if hasattr(model, name)]


def make_frame():
    return dd.from_pandas(make_table(np.random.default_rng(0)), npartitions=N_PARTITIONS)


def fit_frame(model, columns=NUMBERS):
    frame = make_frame()
    X = frame[columns]
    y = frame["label" if is_classifier(model) else "amount"]
    return fit(model, X, y), model.score(X, y)


def fit_pipeline(features, model):
    return fit_frame(build(OURS, FEATURES[features], MODELS[model]), FEATURES[features].columns)


def fit_search(name):
    return fit_frame(SEARCHES[name](OURS, OURS.Ridge(), MODELS["Ridge"].grid, 2))


def make_arrays(n_rows=600, n_columns=6, *, chunks=None, density=1.0, n_classes=2):
    random = np.random.default_rng(0)
    if density < 1.0:
        X = scipy.sparse.random(n_rows, n_columns, density, "csr", random_state=random)
    else:
        X = random.normal(size=(n_rows, n_columns))
    scores = X @ random.normal(size=(n_columns, n_classes)) / np.sqrt(density * n_columns)
    y = np.argmax(scores + random.gumbel(size=scores.shape), axis=1)
    X = da.from_array(X, chunks=chunks or (n_rows // 4, -1), asarray=False)
    return X, da.from_array(y, chunks=X.chunks[:1])


def fit_logistic(data, **parameters):
    return fit(OURS.LogisticRegression(**parameters), *make_arrays(**data))


def fit_asynchronously(data):
    """Return what does not depend on timing: the warm start's rounds, and the rounded optimum."""
    model, _ = fit_logistic(data, tol=1e-12, runtime=dml.Runtime(consistency="async"))
    is_warm_start = ~model.history_["what"].str.contains("asynchronous").cummax()
    return model.history_.loc[is_warm_start, ["what", "objective"]], model.coef_.round(3)


def fit_parties(data, **parameters):
    """Fit on the columns of two parties. Those of one party would be merged into whole rows."""
    X, y = dask.compute(*make_arrays(**data))
    X = pd.DataFrame(X).add_prefix("x")
    ids = np.arange(len(y))
    with TemporaryDirectory() as folder:
        stores = [f"{folder}/bank.zarr", f"{folder}/shop.zarr"]
        dml.write_dataset(stores[0], X.iloc[:, :3], y, ids=ids)
        dml.write_dataset(stores[1], X.iloc[:, 3:], None, ids=ids)
        dataset = dml.open_dataset(
            stores, join="id", owners=["bank", "shop"], key="a shared secret"
        )
        return OURS.LogisticRegression(**parameters).fit(dataset)


def fit_unequal_blocks(name):
    X, y = make_arrays(chunks=((400, 7, 0, 193), -1), n_classes=3)
    return fit(MODELS[name].make(OURS), X, y, sample_weight=1.0 + abs(X[:, 0]))


def fit_network(name, n_outputs):
    from dask_dml import neural_network

    make_module = partial(nn().Linear, 6, n_outputs)
    model = getattr(neural_network, name)(make_module, epochs=2, random_state=0)
    return fit(model, *make_arrays())


def fit_minimizer(solver):
    def squared_error(theta, X, y):
        errors = X @ theta - y
        return errors @ errors / 2, X.T @ errors

    model = Minimizer(squared_error, start=np.zeros(6), solver=solver, max_iter=5, random_state=0)
    return model.fit(*make_arrays())


def fit_recommender(**parameters):
    model = ALS(user="store", item="note", n_factors=3, max_iter=3, random_state=0, **parameters)
    return fit(model, make_frame())


def fit_resumed(name):
    def interrupt(event):
        if isinstance(event, RoundEnded) and event.round == 2:
            raise KeyboardInterrupt

    with TemporaryDirectory() as folder:
        model = (
            MODELS[name].make(OURS).set_params(checkpoint=dml.Checkpoint(folder, every_rounds=1))
        )
        with suppress(KeyboardInterrupt):
            model.set_params(callbacks=[interrupt]).fit(*make_arrays())
            raise AssertionError("the fit ended before it could be interrupted")
        result = fit(model.set_params(callbacks=[]), *make_arrays())
    assert "checkpoint-resumed" in model.faults_["kind"].tolist()
    return result


def list_solver_cases():
    """Yield a case for each branch of linear_model/_minimization/auto.py."""
    large = {"n_rows": 100_000, "n_columns": 40}
    grid = {"n_columns": 12}
    shapes = {
        "full Hessians": {},
        "short rows": {"n_rows": 2_000, "n_columns": 40, "density": 0.1},
        "many short rows": {"n_rows": 120_000, "n_columns": 50, "density": 0.6},
        "local sample": large,
        "growing samples": {"n_rows": 10_000, "n_columns": 150},
        "gradients or Hessians": {"n_rows": 4_000, "n_columns": 160},
        "too wide": {"n_columns": 110, "n_classes": 3},
        "too wide and large": {"n_rows": 2_000, "n_columns": 4_000, "density": 0.01},
    }
    for name, data in shapes.items():
        yield name, partial(fit_logistic, data, C=0.01)
    for name in ("newton", "block-newton", "lbfgs", "gd"):
        yield name, partial(fit_logistic, {}, solver=name, random_state=0)
    rare = {"n_rows": 600, "n_columns": 200, "density": 0.005}
    yield "rare features", partial(fit_logistic, rare, C=1e4)
    yield "too wide, few iterations", partial(fit_logistic, shapes["too wide"], max_iter=5)
    wide = {"n_rows": 1_100, "n_columns": 1_010, "n_classes": 4}
    yield "grid", partial(fit_parties, grid)
    yield "grid of few rows", partial(fit_parties, grid | {"n_rows": 10})
    yield "grid of narrow blocks", partial(fit_parties, {})
    yield "grid of wide blocks", partial(fit_parties, wide, C=0.01)
    yield "grid with L1", partial(fit_parties, grid, l1_ratio=1.0)
    yield "grid with gd", partial(fit_parties, grid, solver="gd", fit_intercept=False)
    yield "squared loss", partial(fit_frame, OURS.Ridge())
    yield "L1", partial(fit_logistic, {}, l1_ratio=1.0)
    yield "positive", partial(fit_frame, OURS.Lasso(0.01, positive=True))
    yield "asynchronous, rounded", partial(fit_asynchronously, {})
    yield "asynchronous and large, rounded", partial(fit_asynchronously, large)


def list_local_cases():
    for name, model in MODELS.items():
        features = "counts" if model.needs_positive else "numbers"
        yield f"model/{name}", partial(fit_pipeline, features, name)
    yield "model/TorchClassifier", partial(fit_network, "TorchClassifier", n_outputs=2)
    yield "model/TorchRegressor", partial(fit_network, "TorchRegressor", n_outputs=1)
    yield "model/Minimizer", partial(fit_minimizer, "lbfgs")
    yield "model/Minimizer by SGD", partial(fit_minimizer, "sgd")
    yield "model/ALS", fit_recommender
    yield "model/ALS of ratings", partial(fit_recommender, value="amount", implicit=False)
    for name, features in FEATURES.items():
        if name != "embeddings":  # a download
            last = "boosted classifier" if features.form == "categories" else "LogisticRegression"
            yield f"features/{name}", partial(fit_pipeline, name, last)
    yield "features/labels", lambda: fit(OURS.LabelEncoder(), make_frame()["grade"])
    for name in SEARCHES:
        yield f"search/{name}", partial(fit_search, name)
    for name in ("LogisticRegression", "SGDClassifier", "boosted classifier", "KMeans"):
        yield f"unequal/{name}", partial(fit_unequal_blocks, name)
    for name in ("LogisticRegression", "boosted classifier"):
        yield f"resumed/{name}", partial(fit_resumed, name)
    for name, case in list_solver_cases():
        yield f"auto/{name}", case


LOCAL_CASES = dict(list_local_cases())
ALSO_ON_A_CLUSTER = (
    "model/forest classifier",
    "model/ALS",
    "features/PCA",
    "features/table",
    "features/table for trees",
    "features/tf-idf",
    "search/grid",
    "unequal/SGDClassifier",
    "unequal/KMeans",
    "auto/local sample",
)
CLUSTER_CASES = {f"cluster/{name}": LOCAL_CASES[name] for name in ALSO_ON_A_CLUSTER}


def select(cases, parts):
    return {name: case for name, case in cases.items() if any(part in name for part in parts)}


def print_fingerprints(cases) -> None:
    for name, case in cases.items():
        print(fingerprint(case()), name, flush=True)


def main(parts) -> None:
    names = LOCAL_CASES | CLUSTER_CASES
    if not select(names, parts):
        sys.exit(f"no case matches {parts}: give a part of one of {[*names]}")
    print(f"fitting with {dml.__path__[0]}", file=sys.stderr)
    warnings.simplefilter("ignore")  # Some fits stop early, to save time.
    print_fingerprints(select(LOCAL_CASES, parts))
    if cases := select(CLUSTER_CASES, parts):
        # By default, such small data would be fitted in this process.
        dask.config.set({"dml.small-bytes": 0, "dml.preemption.provider": "none"})
        with Client(n_workers=2, threads_per_worker=1, dashboard_address=":0"):
            print_fingerprints(cases)


if __name__ == "__main__":
    main(sys.argv[1:] or [""])
