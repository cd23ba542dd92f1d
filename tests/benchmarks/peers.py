"""Fits one task with one other program, in a process of its own; started by comparison.py.

    python tests/benchmarks/peers.py FOLDER PEER

FOLDER holds X.npy, y.npy and task.json; see `read_features` for other forms of X. Everything but
the fit comes first: reading the data, handing it to the program as its users would, and a fit of a
few rows, so that what is loaded at first use is loaded. Then a line of JSON says that it is ready,
and each line that comes on stdin is answered by one fit: a line of JSON with the seconds it took,
and its coefficients in PEER.npz.
Needs NumPy and the one program, and nothing of dask_dml.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from functools import cache, partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

WARM_UP_ROWS = 20_000
DASK_CHUNKS = 16
# Beyond, its Newton's method takes longer than its L-BFGS.
DASK_NEWTON_COLUMNS = 100
SPARK_MEMORY = "8g"


class Task(NamedTuple):
    """The objective, as in scikit-learn's estimator for the loss.

    Attributes
    ----------
    loss : {"logistic", "multinomial", "poisson", "gamma", "squares", "mean squares"}
        The last is halved, as that of the lasso.
    strength : float
        C of the logistic losses, otherwise alpha.
    absolute : bool
        Whether the penalty is of absolute values instead of squares.
    fit_intercept : bool
    """

    loss: str
    strength: float
    absolute: bool = False
    fit_intercept: bool = True

    @property
    def is_logistic(self) -> bool:
        return self.loss in ("logistic", "multinomial")

    def mean_strength(self, n_rows: int) -> float:
        """Strength of the penalty beside the mean of losses (of half the squares)."""
        if self.is_logistic:
            return 1.0 / (self.strength * n_rows)
        return self.strength / n_rows if self.loss == "squares" else self.strength


class Model(NamedTuple):
    """Result of a fit."""

    coef: Any
    intercept: Any
    n_iter: int


class Table(NamedTuple):
    """Numbers (n, m), codes (n, k) of categories, and the number of categories in each group.

    It stands for a matrix with an indicator column for each category, after the numbers.
    """

    numbers: Any
    codes: Any
    sizes: tuple[int, ...]

    @property
    def offsets(self) -> Any:
        """Column of each group's first category."""
        return self.numbers.shape[1] + np.cumsum((0, *self.sizes[:-1]))

    def take(self, rows: slice) -> Table:
        """Select rows."""
        return Table(self.numbers[rows], self.codes[rows], self.sizes)

    def to_csr(self) -> Any:
        """Convert to a sparse matrix in float64."""
        from scipy.sparse import csr_matrix

        n, m = self.numbers.shape
        k = self.codes.shape[1]
        columns = np.empty((n, m + k), np.int32)
        values = np.ones((n, m + k))
        columns[:, :m] = np.arange(m)
        values[:, :m] = self.numbers
        columns[:, m:] = self.codes + self.offsets
        ends = np.arange(n + 1) * (m + k)
        return csr_matrix((values.ravel(), columns.ravel(), ends), (n, m + sum(self.sizes)))

    def to_tabmat(self) -> Any:
        """Convert to the form that glum is fastest with."""
        import tabmat
        from pandas import Categorical

        groups = zip(self.codes.T, self.sizes, strict=True)
        return tabmat.SplitMatrix(
            [
                tabmat.DenseMatrix(np.asfortranarray(self.numbers, dtype=np.float64)),
                *(
                    tabmat.CategoricalMatrix(Categorical.from_codes(codes, range(size)))
                    for codes, size in groups
                ),
            ]
        )


def read_features(folder: Path) -> Any:
    """Open X: an array in X.npy, a sparse matrix in X.npz, or a `Table` in three files."""
    if (folder / "X.npz").exists():
        from scipy.sparse import load_npz

        return load_npz(folder / "X.npz")
    if (folder / "X.npy").exists():
        return np.load(folder / "X.npy", mmap_mode="r")
    numbers, codes = (np.load(folder / f"{name}.npy", mmap_mode="r") for name in Table._fields[:2])
    return Table(numbers, codes, tuple(np.load(folder / "sizes.npy").tolist()))


class Rows(NamedTuple):
    """The data, and where a program that reads files may put it."""

    X: Any
    y: Any
    folder: Path


Fit = Callable[[], Model]


class UnsupportedError(Exception):
    """The program has no such model."""


def _fit_estimator(estimator: Any, rows: Rows) -> Fit:
    """The fit of an estimator with scikit-learn's attributes."""
    y = rows.y.astype(getattr(rows.X, "dtype", np.float64))

    def fit() -> Model:
        estimator.fit(rows.X, y)
        n_iter = getattr(estimator, "n_iter_", None)
        rounds = 1 if n_iter is None else int(np.max(n_iter))
        return Model(estimator.coef_, estimator.intercept_, rounds)

    return fit


def choose_estimator(linear_model: Any, task: Task, **options: Any) -> Any:
    """The estimator for a task, of scikit-learn or a package with the same names."""
    options["fit_intercept"] = task.fit_intercept
    if task.is_logistic:
        return linear_model.LogisticRegression(
            C=task.strength, l1_ratio=float(task.absolute), max_iter=1000, **options
        )
    if task.loss == "poisson":
        return linear_model.PoissonRegressor(alpha=task.strength, max_iter=1000, **options)
    if task.loss == "gamma":
        return linear_model.GammaRegressor(alpha=task.strength, max_iter=1000, **options)
    if task.loss == "squares":
        return linear_model.Ridge(alpha=task.strength, **options)
    return linear_model.Lasso(alpha=task.strength, max_iter=10_000, **options)


def sklearn(task: Task, rows: Rows, **options: Any) -> Fit:
    from sklearn import linear_model

    if isinstance(rows.X, Table):
        rows = rows._replace(X=rows.X.to_csr())
    return _fit_estimator(choose_estimator(linear_model, task, **options), rows)


def intelex(task: Task, rows: Rows) -> Fit:
    from sklearnex import linear_model

    if task.loss in ("poisson", "mean squares"):
        name = "Poisson regression" if task.loss == "poisson" else "lasso"
        raise UnsupportedError(f"has no {name} of its own")
    if task.is_logistic and task.absolute:
        raise UnsupportedError("has no absolute values in logistic regression")
    return _fit_estimator(choose_estimator(linear_model, task), rows)


def glum(task: Task, rows: Rows) -> Fit:
    from glum import GeneralizedLinearRegressor

    if task.loss == "multinomial":
        raise UnsupportedError("has no multinomial regression")
    if isinstance(rows.X, Table):
        rows = rows._replace(X=rows.X.to_tabmat())
    families = {"logistic": "binomial", "poisson": "poisson", "gamma": "gamma"}
    estimator = GeneralizedLinearRegressor(
        alpha=task.mean_strength(len(rows.y)),
        l1_ratio=float(task.absolute),
        family=families.get(task.loss, "normal"),
        fit_intercept=task.fit_intercept,
        copy_X=False,
    )
    return _fit_estimator(estimator, rows)


@cache
def dask_client() -> Any:
    from distributed import Client, LocalCluster

    return Client(
        LocalCluster(n_workers=2, threads_per_worker=1, memory_limit="8GB", dashboard_address=":0")
    )


def _dask_part(path: Path, start: int, stop: int) -> Any:
    return np.load(path, mmap_mode="r")[start:stop].copy()


def load_on_workers(client: Any, rows: Rows) -> tuple[Any, Any]:
    """Have workers read X and y from the folder, each an equal share."""
    import dask
    import dask.array as da
    from distributed import wait

    n_rows, n_columns = rows.X.shape
    height = -(-n_rows // DASK_CHUNKS)
    xs = []
    ys = []
    workers = sorted(client.nthreads())
    # Read by the workers: a graph with all the rows in it would take long to send.
    part = dask.delayed(_dask_part, pure=False)
    for start in range(0, n_rows, height):
        stop = min(start + height, n_rows)
        with dask.annotate(workers=[workers[start // height % len(workers)]]):
            x, target = (part(rows.folder / f"{name}.npy", start, stop) for name in ("X", "y"))
            xs.append(da.from_delayed(x, (stop - start, n_columns), dtype=rows.X.dtype))
            ys.append(da.from_delayed(target, (stop - start,), dtype=rows.y.dtype))
    arrays = [da.concatenate(xs), da.concatenate(ys).astype(np.float64)]
    X, y = client.persist(arrays, optimize_graph=False)
    wait([X, y])
    return X, y


def dask_ml(task: Task, rows: Rows) -> Fit:
    from dask_ml import linear_model

    if task.loss == "multinomial":
        raise UnsupportedError("has two classes only")
    X, y = load_on_workers(dask_client(), rows)
    n_rows, n_columns = X.shape
    # Sums, and half the squares or the absolute values of coefficients, over C.
    multiplier = task.strength if task.is_logistic else 1.0 / task.mean_strength(n_rows) / n_rows
    smooth = "newton" if task.loss == "logistic" and n_columns < DASK_NEWTON_COLUMNS else "lbfgs"
    model = {"logistic": "LogisticRegression", "poisson": "PoissonRegression"}
    estimator = getattr(linear_model, model.get(task.loss, "LinearRegression"))(
        penalty="l1" if task.absolute else "l2",
        # Its squares are not halved.
        C=0.5 * multiplier if task.loss.endswith("squares") else multiplier,
        solver="proximal_grad" if task.absolute else smooth,
        fit_intercept=task.fit_intercept,
        max_iter=200,
    )

    def fit() -> Model:
        estimator.fit(X, y)
        return Model(estimator.coef_, estimator.intercept_, 0)

    return fit


def spark(task: Task, rows: Rows) -> Fit:
    from pyspark.ml.functions import array_to_vector
    from pyspark.sql import SparkSession

    session = (
        SparkSession.builder.master("local[2]")
        .config("spark.driver.memory", SPARK_MEMORY)
        .config("spark.ui.enabled", "false")
        .getOrCreate()
    )
    session.sparkContext.setLogLevel("ERROR")
    path = rows.folder / f"rows-{len(rows.y)}.parquet"
    if not path.exists():
        _write_parquet(path, rows)
    frame = session.read.parquet(str(path)).repartition(8)
    frame = frame.select(array_to_vector("x").alias("features"), "label").cache()
    frame.count()
    estimator = _spark_estimator(task, len(rows.y))

    def fit() -> Model:
        model = estimator.fit(frame)
        if task.is_logistic:
            matrix = model.coefficientMatrix.toArray()
            intercept = model.interceptVector.toArray()
            return Model(matrix, intercept, model.summary.totalIterations)
        is_counted = hasattr(model.summary, "totalIterations")
        rounds = model.summary.totalIterations if is_counted else model.summary.numIterations
        return Model(model.coefficients.toArray(), model.intercept, rounds)

    return fit


def _write_parquet(path: Path, rows: Rows) -> None:
    import pyarrow as pa
    from pyarrow.parquet import ParquetWriter

    schema = pa.schema([("x", pa.list_(pa.float32())), ("label", pa.float64())])
    with ParquetWriter(path, schema) as writer:
        for start in range(0, len(rows.y), 100_000):
            part = rows.X[start : start + 100_000]
            offsets = np.arange(len(part) + 1, dtype=np.int32) * part.shape[1]
            columns = [
                pa.ListArray.from_arrays(offsets, part.ravel()),
                rows.y[start : start + 100_000].astype(np.float64),
            ]
            writer.write_batch(pa.record_batch(columns, schema=schema))


def _spark_estimator(task: Task, n_rows: int) -> Any:
    from pyspark.ml import classification, regression

    settings = {
        "regParam": task.mean_strength(n_rows),
        "fitIntercept": task.fit_intercept,
        "maxIter": 500,
        "tol": 1e-8,
    }
    if task.loss == "poisson":
        return regression.GeneralizedLinearRegression(family="poisson", **settings)
    settings |= {"standardization": False, "elasticNetParam": float(task.absolute)}
    if task.is_logistic:
        family = "binomial" if task.loss == "logistic" else "multinomial"
        return classification.LogisticRegression(family=family, **settings)
    return regression.LinearRegression(**settings)


# For each program, the function that prepares a fit, and its package.
PEERS: dict[str, tuple[Callable[[Task, Rows], Fit], str]] = {
    "scikit-learn": (sklearn, "scikit-learn"),
    "scikit-learn, precompute": (partial(sklearn, precompute=True), "scikit-learn"),
    "scikit-learn-intelex": (intelex, "scikit-learn-intelex"),
    "glum": (glum, "glum"),
    "dask-ml": (dask_ml, "dask-ml"),
    "Spark MLlib": (spark, "pyspark"),
}
PEERS |= {
    solver: (partial(sklearn, solver=solver), "scikit-learn")
    for solver in ("lbfgs", "newton-cholesky", "liblinear", "saga")
}


def answer_fits(
    path: Path,
    package: str,
    prepare: Callable[[slice], Callable[[], Any]],
    finish: Callable[[Any], dict[str, Any]],
) -> None:
    """Say that a program is ready, and answer each line on stdin by a fit.

    ``prepare`` makes a fit of some rows, and ``finish`` the arrays of a fitted model, which are
    kept in an npz file.
    """
    # Output of the programs themselves, also of compiled code, must not mix with the lines of JSON.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)

    def answer(**what: Any) -> None:
        answers.write(f"{json.dumps(what)}\n")
        answers.flush()

    try:
        prepare(slice(WARM_UP_ROWS))()
        fit = prepare(slice(None))
        answer(release=f"{package} {version(package)}")
        for _ in sys.stdin:
            start_s = time.perf_counter()
            model = fit()
            seconds = time.perf_counter() - start_s
            np.savez(path, **finish(model))
            answer(seconds=seconds, n_iter=getattr(model, "n_iter", None))
    except UnsupportedError as error:
        answer(problem=str(error))
    except Exception as error:  # noqa: BLE001 - whatever a peer fails by is what is to be told
        answer(problem=f"failed: {error!r:.200}")


def main() -> int:
    folder = Path(sys.argv[1])
    peer = sys.argv[2]
    task = Task(**json.loads((folder / "task.json").read_text()))
    X = read_features(folder)
    y = np.load(folder / "y.npy")
    X = np.array(X) if isinstance(X, np.ndarray) else X
    fit, package = PEERS[peer]

    def prepare(part: slice) -> Fit:
        return fit(task, Rows(X.take(part) if isinstance(X, Table) else X[part], y[part], folder))

    def finish(model: Model) -> dict[str, Any]:
        coef = np.atleast_2d(np.asarray(model.coef, dtype=np.float64))
        intercept = np.atleast_1d(np.asarray(model.intercept, dtype=np.float64))
        return {"coef": coef, "intercept": intercept}

    answer_fits(folder / f"{peer}.npz", package, prepare, finish)
    return 0


if __name__ == "__main__":
    sys.exit(main())
