"""Fit estimators with odd arguments to odd data: all end in a good model or a helpful error."""

from __future__ import annotations

import re
import warnings
from pathlib import Path

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import scipy.sparse as sp
from scipy.special import logsumexp, xlogy
from sklearn import linear_model as reference
from support.oracles import get_c, translated

from dask_dml import linear_model, preprocessing
from dask_dml.errors import DaskDMLError
from dask_dml.impute import SimpleImputer

# Values that some argument takes, and values that none should take.
ODD = (
    *(
        None,
        True,
        "auto",
        "",
        "l2",
        b"x",
        [],
        [0.1],
        (),
        {},
        {0: 1.0},
        object(),
        np.array([1.0, 2.0]),
    ),
    *(0, 1, -1, 3, 10**30, 0.0, 0.5, -0.5, 1e-300, 1e300, np.nan, np.inf, -np.inf, 1j),
    *(np.float32(0.5), np.int8(3), np.bool_(True), np.float64("nan"), np.str_("newton"), pd.NA),
)
SANE = {
    "alpha": (0.0, 1e-12, 1e-3, np.float32(0.1), 1, 100.0),
    "C": (1e-6, 1.0, np.float32(3.0), np.int64(2), 1e9, np.inf),
    "fit_intercept": (True, False, np.bool_(True)),
    "solver": ("auto", "auto", "newton", "lbfgs"),
    "l1_ratio": (0.0, 0.5, 1.0),
    "power": (0, 1, 1.5, 2.0, 3),
    "max_iter": (100, np.int32(50)),
    "positive": (False, False, True),
    "quantile": (0.5, 0.1),
    "epsilon": (1.35, 2),
}
# Patterns of what an error names, beside arguments.
KNOWN = (
    *("X", "[yY]", "target", "rows?", "columns?", "samples?", "features?", "[cx]\\d", "labels?"),
    *("sample_weight", "class", "classes", "dense data", "data type"),
)
CLASSIFIERS = ("LinearSVC", "LogisticRegression", "LogisticRegressionCV", "SGDClassifier")
DEVIANCES = ("GammaRegressor", "PoissonRegressor", "TweedieRegressor")
TRANSFORMERS = ("MinMaxScaler", "OneHotEncoder", "OrdinalEncoder", "RobustScaler", "StandardScaler")


def attempt(random: np.random.Generator, folder: Path) -> None:
    """Draw an estimator, arguments and data, and check what comes of them."""
    models = [name for name in linear_model.__all__ if hasattr(getattr(linear_model, name), "fit")]
    others = [*TRANSFORMERS, "TableVectorizer", "SimpleImputer"]
    name = str(random.choice(models if random.random() < 0.85 else others))
    module = linear_model if name in models else preprocessing
    kind = SimpleImputer if name == "SimpleImputer" else getattr(module, name)
    arguments = draw_arguments(random, kind)
    rows = draw_rows(random)
    target = draw_target(random, name, rows)
    X, y = pack(random, rows, target)
    case = f"{name}({arguments}) on {type(X).__name__} {rows.shape} {rows.dtype}"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            model = kind(**arguments).fit(X, y)
            found = model.predict(X) if name in models else model.transform(X)
        except Exception as error:  # noqa: BLE001 - all kinds are judged
            check_error(error, kind, case)
            return
    if name not in models:
        return
    found = np.asarray(found)
    assert len(found) == len(rows), f"{case}: {len(found)} predictions"
    warned = any("onverge" in str(each.message) or "gap" in str(each.message) for each in caught)
    if warned or name.startswith("SGD"):
        return
    coef = np.atleast_2d(model.coef_).astype(float)
    assert np.isfinite(coef).all(), f"{case}: coefficients {coef}"
    if found.dtype.kind == "f" and name not in CLASSIFIERS:
        assert np.isfinite(found).all(), f"{case}: predictions are not finite"
    check_objective(name, model, rows, target, case)


def draw_arguments(random, kind) -> dict:
    """Draw sane arguments, and sometimes one that may be wrong."""
    names = [name for name in kind().get_params() if name not in ("runtime", "checkpoint")]
    arguments = {
        name: SANE[name][random.integers(len(SANE[name]))]
        for name in names
        if name in SANE and random.random() < 0.5 and "SGD" not in kind.__name__
    }
    if "Quantile" in kind.__name__ or "Huber" in kind.__name__:
        arguments.pop("solver", None)
    # Other transformers check their arguments as scikit-learn does.
    if random.random() < 0.4 and kind.__name__ not in (*TRANSFORMERS, "SimpleImputer"):
        arguments[str(random.choice(names))] = ODD[random.integers(len(ODD))]
    return arguments


def draw_rows(random) -> np.ndarray:
    """Draw a matrix, with columns that are hard for floating-point numbers."""
    n = int(random.choice([0, 1, 2, 7, 40, 200, 200]))
    p = int(random.choice([0, 1, 3, 3, 8]))
    X = random.normal(size=(n, p))
    if not X.size:
        return X
    for _ in range(random.integers(3)):
        column, other = random.integers(p, size=2)
        how = random.integers(9)
        if how == 0:
            X[:, column] *= 10.0 ** random.choice([-300, -165, -100, -9, 9, 100, 150, 200])
        elif how == 1:
            X[:, column] += 10.0 ** random.choice([3, 8, 13, 17])
        elif how == 2:
            X[:, column] = X[:, other] * 1.8 + 32.0
        elif how == 3:
            X[:, column] = X[:, other] + 10.0 ** random.integers(-12, 0) * X[:, column]
        elif how == 4:
            X[:, column] = random.choice([0.0, 1.0, -7.5])
        elif how == 5:
            X[:, column] = X[:, column] > 1.0
        elif how == 6:
            X[:, column] = X.sum(axis=1)
        elif how == 7:
            X[random.integers(n), column] = random.choice([np.nan, np.inf, -np.inf, 1e300])
        else:
            X = X.round(1)
    with np.errstate(all="ignore"):
        return X.astype(random.choice(["f8", "f8", "f8", "f4", "f2", "i4", "i8", "u1", "?"]))


def draw_target(random, name, rows) -> np.ndarray:
    """Draw a target that suits the estimator, or one that may not."""
    n = len(rows)
    with np.errstate(all="ignore"):
        score = np.nan_to_num(rows[:, :1].astype(float).sum(axis=1), posinf=0.0, neginf=0.0)
        score = np.clip((score - score.mean()) / (score.std() or 1.0), -3.0, 3.0) if n else score
    noisy = score + random.normal(size=n)
    if name in CLASSIFIERS:
        y = np.digitize(noisy, [0.0, 1.0][: random.integers(1, 3)])
        labels = (
            [0, 1, 2],
            ["no", "yes", "maybe"],
            [-1.0, 1.0, 5.0],
            [False, True, True],
            [7, 7, 7],
        )
        y = np.array(labels[random.choice(5, p=[0.4, 0.3, 0.1, 0.1, 0.1])])[y]
    elif name in DEVIANCES:
        y = random.poisson(np.exp(0.5 * score)) + (0.5 if random.random() < 0.5 else 0.0)
    else:
        y = noisy
    if random.random() < 0.2 and n and y.dtype.kind == "f":
        how = random.integers(5)
        if how == 0:
            y = y * 10.0 ** random.choice([-200, -100, 100, 200, 307])
        elif how == 1:
            y = y + 10.0 ** random.choice([6, 10, 14])
        elif how == 2:
            y[random.integers(n)] = random.choice([np.nan, np.inf])
        elif how == 3:
            y = np.full(n, random.choice([0.0, 2.0]))
        else:
            y = y.astype(str)
    if random.random() < 0.05:
        y = y[:-1] if random.random() < 0.5 else np.stack([y, y], axis=1)
    return y


def pack(random, X, y) -> tuple:
    """Put rows and target into one of the containers that people have."""
    names = [f"c{i}" for i in range(X.shape[1])]
    how = random.integers(8)
    if how == 1 and X.dtype != np.float16:
        return sp.csr_matrix(X), y
    if how == 2:
        return pd.DataFrame(X, columns=names), pd.Series(y) if y.ndim == 1 else y
    if how == 3 and X.dtype != np.float16:
        return pl.DataFrame(X, schema=names), y
    if how == 4 and len(X):
        size = -(-len(X) // 3)
        return da.from_array(X, chunks=(size, -1)), da.from_array(y, chunks=size)
    if how == 5 and len(X) and y.ndim == 1 and len(y) == len(X):
        frame = dd.from_pandas(pd.DataFrame(X, columns=names).assign(target=y), npartitions=2)
        return frame[names], frame["target"]
    if how == 6:
        return X.tolist(), y.tolist()
    return np.asfortranarray(X) if how == 7 else X, y


def check_error(error: Exception, kind: type, case: str) -> None:
    """Refuse exceptions of other packages, and messages that do not say what is wrong."""
    said = str(error)
    known = [kind.__name__, *kind().get_params(), *KNOWN]
    names_it = re.search(rf"(?<!\w)({'|'.join(known)})(?!\w)", said)
    if not (isinstance(error, DaskDMLError | ValueError | TypeError) and names_it):
        raise AssertionError(f"{case}: {type(error).__name__}: {said}") from error


def objective(name, params, X, y, coef, intercept) -> float | None:
    """Compute what an estimator minimizes, as its docstring says; None if it is not known here."""
    z = X @ coef.T + intercept
    n = len(X)
    square = float((coef**2).sum())
    absolute = float(np.abs(coef).sum())
    if np.ndim(params.get("alpha", 0.0)):
        return None
    if name in ("LinearRegression", "Ridge"):
        return float(((y - z[:, 0]) ** 2).sum()) + float(params.get("alpha", 0.0)) * square
    if name in ("Lasso", "ElasticNet"):
        ratio = params.get("l1_ratio", 1.0)
        alpha = params["alpha"]
        loss = float(((y - z[:, 0]) ** 2).sum()) / (2 * n)
        return loss + alpha * ratio * absolute + 0.5 * alpha * (1.0 - ratio) * square
    if name == "PoissonRegressor":
        loss = np.exp(z[:, 0]) - y * z[:, 0] + xlogy(y, y) - y
        return float(loss.mean()) + 0.5 * params["alpha"] * square
    if name == "GammaRegressor":
        loss = z[:, 0] + y * np.exp(-z[:, 0]) - np.log(y) - 1.0
        return float(loss.mean()) + 0.5 * params["alpha"] * square
    if name == "LogisticRegression" and params["class_weight"] is None:
        classes, codes = np.unique(y, return_inverse=True)
        z = np.column_stack([np.zeros(n), z]) if len(classes) == 2 else z
        loss = float((logsumexp(z, axis=1) - z[np.arange(n), codes]).sum())
        ratio = params["l1_ratio"] or 0.0
        return loss + (ratio * absolute + 0.5 * (1.0 - ratio) * square) / params["C"]
    return None


def check_objective(name, model, X, y, case) -> None:
    """Compare the objective with that of scikit-learn's model, which may be less exact."""
    params = model.get_params()
    X = X.astype(float)
    if name == "LogisticRegression":
        params["C"] = get_c(model)
        del params["alpha"]
    elif name in DEVIANCES and params.pop("l1_ratio"):
        return  # scikit-learn 1.9 has no L1 penalty for these models
    if y.ndim > 1 or (X.size and np.abs(X).max() > 1e9):
        return  # the scores of such rows are rounded
    y = y if name in CLASSIFIERS else y.astype(float)
    coef = np.atleast_2d(model.coef_)
    intercept = np.atleast_1d(model.intercept_)
    with np.errstate(all="ignore"):
        found = objective(name, params, X, y, coef, intercept)
    if found is None or model.tol > 1e-6:
        return
    shared = ("alpha", "C", "fit_intercept", "l1_ratio", "positive")
    other = getattr(reference, name)(
        **translated(**{key: params[key] for key in shared if key in params})
    )
    with np.errstate(all="ignore"):
        try:
            other.fit(X, y)
        except (ValueError, FloatingPointError):
            return
        intercept = np.atleast_1d(other.intercept_)
        expected = objective(name, params, X, y, np.atleast_2d(other.coef_), intercept)
        least = 1e-12 * objective(name, params, X, y, 0.0 * coef, 0.0 * intercept)
    is_good = found <= expected * (1.0 + 1e-6) + least or not np.isfinite(expected)
    assert is_good, f"{case}: objective {found!r}, and scikit-learn has {expected!r}"
