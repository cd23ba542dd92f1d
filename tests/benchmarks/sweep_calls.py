"""The calls of the sweep. As a program, this times those that standard input names, for one side.

    python sweep_calls.py dask_dml|sklearn SCALE

"sklearn" stands for all other libraries. Where we get lazy data, they get it in memory, and where
we get a store, they load NumPy's files.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
import warnings
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from itertools import product
from typing import Any, NamedTuple

import dask
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import scipy.sparse
import scipy.stats
import sweep_data as data
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

SMALL_ROWS = 1_000
MIN_TIMED_S = 0.02
OURS = "dask_dml"
IN_MEMORY = ("NumPy", "pandas", "polars")
EVERY_INTERFACE = (*IN_MEMORY, *data.LAZY)
FRAMES = ("pandas", "polars", "Dask frame")

Job = Callable[[], object]


class Call(NamedTuple):
    name: str
    n_rows: int
    prepare: Callable[[str], Job]  # takes the side
    peer: str = "scikit-learn"


class Estimator(NamedTuple):
    """A class of both libraries, unless `PEERS` has a faster one, and what it is timed on."""

    path: str
    make_data: Callable[[int], data.Pair]
    methods: str
    options: tuple[tuple[str, Any], ...] = ()
    interfaces: tuple[str, ...] = ("NumPy",)
    large_rows: int = 200_000


def look_up(side: str, path: str) -> Any:
    module, _, name = f"{side}.{path}".rpartition(".")
    return getattr(import_module(module), name)


def make_lightgbm(max_iter: int = 100, **_: object) -> Any:
    return import_module("lightgbm").LGBMClassifier(n_estimators=max_iter, n_jobs=1, verbose=-1)


def make_xgboost(**_: object) -> Any:
    options = {"max_leaves": 31, "max_depth": 0, "grow_policy": "lossguide"}
    return import_module("xgboost").XGBClassifier(n_estimators=100, n_jobs=1, **options)


def make_skrub(**_: object) -> Any:
    skrub = import_module("skrub")
    codes = skrub.ToCategorical()
    return skrub.TableVectorizer(low_cardinality=codes, high_cardinality=codes)


def make_skrub_pipeline(**_: object) -> Any:
    # LightGBM cannot read the categories of polars.
    to_pandas = FunctionTransformer(lambda X: X.to_pandas() if isinstance(X, pl.DataFrame) else X)
    return make_pipeline(make_skrub(), to_pandas, make_lightgbm())


BOOSTING = "ensemble.HistGradientBoostingClassifier"
HUNDRED_TREES = (("max_iter", 100), ("early_stopping", False))
PEERS = {
    (BOOSTING, "fit"): ("LightGBM", make_lightgbm),
    (BOOSTING, "predict_proba"): ("XGBoost", make_xgboost),
    ("preprocessing.TableVectorizer", "fit_transform"): ("skrub", make_skrub),
    ("tabular_pipeline", "fit"): ("skrub with LightGBM", make_skrub_pipeline),
    ("tabular_pipeline", "predict_proba"): ("skrub with LightGBM", make_skrub_pipeline),
}
TRANSFORMS = "fit transform"
CLASSIFIES = "fit predict_proba"
ESTIMATORS = [
    Estimator(BOOSTING, data.numbers, CLASSIFIES, HUNDRED_TREES, EVERY_INTERFACE, 50_000),
    Estimator(
        "ensemble.RandomForestClassifier", data.numbers, CLASSIFIES, (("n_estimators", 10),),
        large_rows=20_000,
    ),
    Estimator(
        "tabular_pipeline", data.table, CLASSIFIES, (("estimator", "classifier"), *HUNDRED_TREES),
        FRAMES, 50_000,
    ),
    Estimator("linear_model.LogisticRegression", data.numbers, CLASSIFIES, (), EVERY_INTERFACE),
    Estimator("linear_model.Ridge", data.numbers, "fit predict"),
    Estimator("linear_model.Lasso", data.numbers, "fit", (("alpha", 0.01),)),
    Estimator("linear_model.PoissonRegressor", data.numbers, "fit"),
    Estimator("linear_model.SGDClassifier", data.numbers, "fit", large_rows=50_000),
    Estimator("cluster.KMeans", data.clusters, "fit predict", (("random_state", 1),)),
    Estimator("cluster.KMeans", data.clusters, "fit", (("random_state", 1),), large_rows=10_000),
    Estimator("cluster.KMeans", data.embeddings, "fit", (("random_state", 1),)),
    Estimator("decomposition.PCA", data.numbers, TRANSFORMS, (("n_components", 5),)),
    Estimator("decomposition.PCA", data.embeddings, TRANSFORMS, (("n_components", 5),)),
    Estimator(
        "decomposition.TruncatedSVD", data.counts, TRANSFORMS, (("n_components", 10),),
        ("sparse",), 20_000,
    ),
    Estimator("naive_bayes.GaussianNB", data.numbers, CLASSIFIES, (), EVERY_INTERFACE),
    Estimator("naive_bayes.MultinomialNB", data.counts, CLASSIFIES, (), ("sparse",), 20_000),
    Estimator("preprocessing.StandardScaler", data.numbers, TRANSFORMS, (), EVERY_INTERFACE),
    Estimator("preprocessing.MinMaxScaler", data.numbers, TRANSFORMS),
    Estimator("preprocessing.RobustScaler", data.numbers, TRANSFORMS),
    Estimator("preprocessing.QuantileTransformer", data.few_numbers, TRANSFORMS),
    Estimator("preprocessing.PolynomialFeatures", data.few_numbers, TRANSFORMS),
    Estimator("preprocessing.SplineTransformer", data.few_numbers, TRANSFORMS),
    Estimator("preprocessing.OneHotEncoder", data.categories, TRANSFORMS, (), FRAMES),
    Estimator("preprocessing.OrdinalEncoder", data.categories, TRANSFORMS, (), ("pandas",)),
    Estimator("preprocessing.TargetEncoder", data.categories, TRANSFORMS, (), ("pandas",)),
    Estimator(
        "preprocessing.TableVectorizer", data.table, "fit_transform", (("for_trees", True),), FRAMES
    ),
    Estimator("impute.SimpleImputer", data.gaps, TRANSFORMS),
    Estimator("feature_selection.VarianceThreshold", data.numbers, TRANSFORMS),
    Estimator("feature_selection.SelectKBest", data.numbers, TRANSFORMS),
    *(
        Estimator(
            f"feature_extraction.text.{kind}Vectorizer", data.documents, "fit_transform", (),
            ("a list",), 10_000,
        )
        for kind in ("Count", "Tfidf", "Hashing")
    ),
]  # fmt: skip
LABEL_METRICS = ("accuracy_score", "f1_score", "confusion_matrix")
SCORE_METRICS = ("log_loss", "roc_auc_score", "average_precision_score")
ERROR_METRICS = ("mean_squared_error", "r2_score", "median_absolute_error")


def open_input(side: str, pair: data.Pair, interface: str) -> Callable[[], tuple[Any, ...]]:
    """Return a function that gives the arguments of `fit`. It is timed, and so only opens."""
    if interface == "store" and side == OURS:
        dml = import_module(OURS)
        dml.write_dataset(data.locate("rows.zarr"), *pair, overwrite=True)
        return lambda: (dml.open_dataset(data.locate("rows.zarr")),)
    if interface == "store":
        X, y = pair
        np.save(data.locate("rows.npy"), X)
        return lambda: (np.load(data.locate("rows.npy")), y)
    is_lazy = interface in data.LAZY
    X = data.convert(pair[0], "NumPy" if is_lazy and side != OURS else interface)
    y = data.convert(pair[1], interface) if is_lazy and side == OURS else pair[1]
    return lambda: (X, y)


def prepare_method(spec: Estimator, method: str, n_rows: int, interface: str, side: str) -> Job:
    has_peer = side != OURS and (spec.path, method) in PEERS
    make = PEERS[spec.path, method][1] if has_peer else look_up(side, spec.path)
    model = make(**dict(spec.options))
    get_arguments = open_input(side, spec.make_data(n_rows), interface)
    if method.startswith("fit"):
        return lambda: dask.compute(getattr(model, method)(*get_arguments()), traverse=False)
    model.fit(*get_arguments())
    return lambda: dask.compute(getattr(model, method)(get_arguments()[0]), traverse=False)


def prepare_metric(name: str, n_rows: int, interface: str, side: str) -> Job:
    X, y = data.few_numbers(n_rows)
    scores = 1 / (1 + np.exp(-X[:, 0]))
    columns = y, (scores > 0.5).astype(int) if name in LABEL_METRICS else scores
    given = [data.convert(each, interface if side == OURS else "NumPy") for each in columns]
    return partial(look_up(side, f"metrics.{name}"), *given)


def prepare_split(n_rows: int, interface: str, side: str) -> Job:
    X, y = open_input(side, data.table(n_rows), interface)()
    split = look_up(side, "model_selection.train_test_split")
    return lambda: dask.compute(*split(X, y, stratify=y, random_state=0), traverse=False)


@cache
def fit_trees(side: str) -> Any:
    model = look_up(side, BOOSTING)(**dict(HUNDRED_TREES)) if side == OURS else make_xgboost()
    return model.fit(*data.numbers(10_000))


def prepare_search(n_rows: int, side: str) -> Job:
    model = look_up(side, BOOSTING)(max_iter=20) if side == OURS else make_lightgbm(20)
    grid = {"learning_rate": [0.05, 0.1, 0.2]}
    search = look_up(side, "model_selection.GridSearchCV")(model, grid, cv=3)
    return partial(search.fit, *data.numbers(n_rows))


def prepare_shap(n_rows: int, side: str) -> Job:
    X, _ = data.numbers(n_rows)
    if side == OURS:
        return partial(fit_trees(side).shap_values, X)
    matrix = import_module("xgboost").DMatrix
    return lambda: fit_trees(side).get_booster().predict(matrix(X), pred_contribs=True)


def prepare_importance(n_rows: int, side: str) -> Job:
    measure = look_up(side, "inspection.permutation_importance")
    options = {"n_repeats": 2, "scoring": "neg_log_loss"}
    return partial(measure, fit_trees(side), *data.numbers(n_rows), **options)


def prepare_profile(n_rows: int, side: str) -> Job:
    X, _ = data.table(n_rows)
    if side == OURS:
        return partial(look_up(side, "profile"), X)
    frame = pl.from_pandas(X)
    return lambda: (frame.describe(), [each.value_counts() for each in frame.select("^c.*$")])


def read_with_polars(path: str) -> pl.DataFrame:
    is_csv = path.endswith(".csv")
    return pl.read_csv(path, try_parse_dates=True) if is_csv else pl.read_parquet(path)


def prepare_read(suffix: str, n_rows: int, side: str) -> Job:
    path = data.write_table(n_rows, suffix)
    if side == OURS:
        return lambda: look_up(side, "read_frame")(path).compute()
    return lambda: read_with_polars(path).to_pandas()


def prepare_ingest(suffix: str, n_rows: int, side: str) -> Job:
    path = data.write_table(n_rows, suffix)
    if side == OURS:
        return partial(look_up(side, "ingest"), path, data.locate("x.zarr"), "y", overwrite=True)
    return lambda: read_with_polars(path).write_parquet(data.locate("copy.parquet"))


def prepare_command(n_rows: int, side: str) -> Job:
    """Score a CSV file with a saved pipeline, in a new process."""
    path = data.write_table(n_rows, "csv")
    saved = data.locate("model")
    out = data.locate("scored.csv")
    X, y = data.table(10_000)
    if side == OURS:
        model = look_up(side, "tabular_pipeline")("classifier", **dict(HUNDRED_TREES))
        look_up(side, "save")(model.fit(X, y), saved, overwrite=True)
        words = ["-m", "dask", "dml", "predict", saved, path, "--out", out, "--overwrite"]
    else:
        import_module("joblib").dump(make_pipeline(make_skrub(), make_lightgbm()).fit(X, y), saved)
        script = (
            f"import joblib, pandas as pd; X = pd.read_csv({path!r}, parse_dates=['time']); "
            f"scores = joblib.load({saved!r}).predict_proba(X.drop(columns='y')); "
            f"pd.DataFrame(scores).to_csv({out!r})"
        )
        words = ["-c", script]
    return partial(subprocess.run, [sys.executable, *words], check=True, capture_output=True)


def prepare_network(n_rows: int, side: str) -> Job:
    """Train one hidden layer for two epochs, with Adam."""
    X, y = data.numbers(n_rows)
    if side != OURS:
        model = look_up(side, "neural_network.MLPClassifier")((256,), batch_size=256, max_iter=2)
        return partial(model.fit, X.astype(np.float32), y)
    nn = import_module("torch.nn")
    model = look_up(side, "neural_network.TorchClassifier")(
        lambda: nn.Sequential(nn.Linear(X.shape[1], 256), nn.ReLU(), nn.Linear(256, 2)),
        batch_size=256,
        epochs=2,
    )
    return partial(model.fit, X.astype(np.float32), y)


def prepare_als(n_rows: int, side: str) -> Job:
    events = data.purchases(n_rows)
    if side == OURS:
        return partial(look_up(side, "recommendation.ALS")(n_factors=32, max_iter=5).fit, events)
    make = import_module("implicit.als").AlternatingLeastSquares

    def fit() -> None:
        cells = [events[name].factorize()[0] for name in ("user", "item")]
        matrix = scipy.sparse.csr_matrix((np.ones(n_rows, np.float32), cells))
        make(32, iterations=5, num_threads=1).fit(matrix, show_progress=False)

    return fit


def prepare_grid(n_rows: int, side: str) -> Job:
    """Fit to the pixels of a square image, and classify them."""
    width = math.isqrt(n_rows)
    X, y = data.few_numbers(width**2)
    bands = np.ascontiguousarray(X.T)
    model = look_up(side, "naive_bayes.GaussianNB")()
    if side != OURS:
        return lambda: model.fit(bands.T, y).predict(bands.T).reshape(width, width)
    xarray = import_module("xarray")
    image = xarray.DataArray(bands.reshape(-1, width, width), dims=("band", "y", "x"))
    labels = xarray.DataArray(y.reshape(width, width), dims=("y", "x"))
    gridded = look_up(side, "wrappers.Gridded")(model)
    return lambda: gridded.fit(image, labels).predict(image).to_numpy()


def prepare_export(file_name: str, n_rows: int, side: str) -> Job:
    if side != OURS:
        return make_skrub_pipeline().fit(*data.table(n_rows))[-1].booster_.dump_model
    model = look_up(side, "tabular_pipeline")("classifier", **dict(HUNDRED_TREES))
    model.fit(*data.table(n_rows))
    options = {"dialect": "duckdb", "table": "rows"} if file_name.endswith(".sql") else {}
    return partial(look_up(side, "export"), model, data.locate(file_name), **options)


def prepare_drift(n_rows: int, side: str) -> Job:
    X, _ = data.table(n_rows)
    old = X.iloc[: n_rows // 2]
    new = X.iloc[n_rows // 2 :]
    if side == OURS:
        return partial(look_up(side, "compare"), old, new)

    def test_column(name: str) -> object:
        if X[name].dtype != "str":
            return scipy.stats.ks_2samp(
                *(part[name].dropna().to_numpy(float) for part in (old, new))
            )
        counts = pd.concat([part[name].value_counts() for part in (old, new)], axis=1)
        return scipy.stats.chi2_contingency(counts.fillna(0))

    return lambda: list(map(test_column, X.columns))


def prepare_private_fit(n_rows: int, side: str) -> Job:
    X, y = data.numbers(n_rows)
    if side != OURS:
        return partial(look_up(side, "linear_model.LogisticRegression")().fit, X, y)
    frame = data.convert(X, "pandas")
    schema = dict.fromkeys(frame.columns, (-4.0, 4.0)) | {"y": [0, 1]}
    budget = {"ledger": data.locate(f"ledger-{n_rows}"), "epsilon": 100.0}
    table = look_up(side, "privacy.PrivateTable")(frame.assign(y=y), schema, **budget)
    return partial(look_up(side, "privacy.LogisticRegression")(effects="linear").fit, table, "y")


def prepare_distances(n_rows: int, side: str) -> Job:
    X, _ = data.clusters(n_rows)
    nearest = look_up(side, "metrics.pairwise_distances_argmin_min")
    return partial(nearest, X, X[:100])


def prepare_columns(n_rows: int, side: str) -> Job:
    X, _ = data.table(n_rows)
    transformer = look_up(side, "compose.make_column_transformer")(
        (look_up(side, "preprocessing.StandardScaler")(), list(X.filter(regex="^x"))),
        (look_up(side, "preprocessing.OneHotEncoder")(), list(X.filter(regex="^c"))),
    )
    return partial(transformer.fit_transform, X)


def prepare_validation(n_rows: int, side: str) -> Job:
    model = look_up(side, "linear_model.LogisticRegression")()
    return partial(look_up(side, "model_selection.cross_validate"), model, *data.numbers(n_rows))


# A title, a function of the rows and the side, the rows of a large input, and the peer.
OTHERS = [
    ("`GridSearchCV` of boosting", prepare_search, 30_000, "LightGBM"),
    ("`shap_values` of boosting", prepare_shap, 2_000, "XGBoost"),
    ("`permutation_importance` of boosting", prepare_importance, 10_000, "XGBoost"),
    ("`profile`", prepare_profile, 200_000, "polars, without histograms or checks"),
    ("`read_frame` of CSV", partial(prepare_read, "csv"), 200_000, "polars, without checks"),
    ("`read_frame` of Parquet", partial(prepare_read, "parquet"), 200_000, "polars"),
    ("`ingest` of CSV", partial(prepare_ingest, "csv"), 200_000, "polars, which only copies"),
    (
        "`ingest` of Parquet",
        partial(prepare_ingest, "parquet"),
        200_000,
        "polars, which only copies",
    ),
    ("`TorchClassifier.fit`", prepare_network, 50_000, "scikit-learn"),
    ("`ALS.fit`", prepare_als, 200_000, "implicit"),
    ("`Gridded` naive Bayes", prepare_grid, 500_000, "scikit-learn on a reshaped array"),
    ("`export` to ONNX", partial(prepare_export, "model.onnx"), 10_000, "LightGBM's dump of trees"),
    ("`export` to SQL", partial(prepare_export, "model.sql"), 10_000, "LightGBM's dump of trees"),
    ("`compare`", prepare_drift, 200_000, "SciPy's tests, column by column"),
    ("private `LogisticRegression`", prepare_private_fit, 200_000, "scikit-learn, not private"),
    ("`pairwise_distances_argmin_min`", prepare_distances, 200_000, "scikit-learn"),
    ("`ColumnTransformer.fit_transform`", prepare_columns, 200_000, "scikit-learn"),
    ("`cross_validate` of `LogisticRegression`", prepare_validation, 200_000, "scikit-learn"),
    ("`dask dml predict`", prepare_command, 200_000, "a script with skrub and LightGBM"),
]


def list_calls(scale: float) -> list[Call]:
    """List each call for a small and for a large input."""

    def list_sizes(large_rows: int) -> tuple[int, int]:
        return SMALL_ROWS, max(int(scale * large_rows), SMALL_ROWS + 1)

    calls = []
    for spec in ESTIMATORS:
        title = spec.path.rpartition(".")[2]
        what = spec.make_data.__name__.replace("_", " ")
        sizes = list_sizes(spec.large_rows)
        for method, n_rows, interface in product(spec.methods.split(), sizes, spec.interfaces):
            peer, _ = PEERS.get((spec.path, method), ("scikit-learn", None))
            name = f"`{title}.{method}`, {n_rows:,} rows of {what}, {interface}"
            prepare = partial(prepare_method, spec, method, n_rows, interface)
            calls.append(Call(name, n_rows, prepare, peer))
    metrics = LABEL_METRICS + SCORE_METRICS + ERROR_METRICS
    for name, n_rows, interface in product(metrics, list_sizes(10**6), ("NumPy", "Dask array")):
        prepare = partial(prepare_metric, name, n_rows, interface)
        calls.append(Call(f"`{name}`, {n_rows:,} rows, {interface}", n_rows, prepare))
    for n_rows, interface in product(list_sizes(200_000), FRAMES):
        name = f"`train_test_split`, {n_rows:,} rows, {interface}"
        calls.append(Call(name, n_rows, partial(prepare_split, n_rows, interface)))
    for title, prepare, large_rows, peer in OTHERS:
        calls += [
            Call(f"{title}, {n_rows:,} rows", n_rows, partial(prepare, n_rows), peer)
            for n_rows in list_sizes(large_rows)
        ]
    return list({call.name: call for call in calls}.values())


def read_cpu_s() -> float:
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def time_job(job: Job) -> float:
    """Return the CPU seconds of a call. A quick one is repeated."""
    start_s = read_cpu_s()
    n_calls = 0
    while read_cpu_s() - start_s < MIN_TIMED_S:
        job()
        n_calls += 1
    return (read_cpu_s() - start_s) / n_calls


def main(side: str, scale: str) -> None:
    if hasattr(os, "sched_setaffinity"):  # Every library then sees a single core.
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    pa.set_cpu_count(1)
    dask.config.set(scheduler="synchronous")
    warnings.simplefilter("ignore")
    calls = {call.name: call for call in list_calls(float(scale))}
    last_name = None
    for name in map(str.strip, sys.stdin):
        if name != last_name:
            job = calls[name].prepare(side)
            last_name = name
        sys.stdout.write(f"{time_job(job)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
