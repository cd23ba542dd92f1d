"""Several models, fitted and measured on the same rows."""

from __future__ import annotations

import time
import warnings
from collections.abc import Mapping
from numbers import Integral
from typing import Any

import numpy as np
import pandas as pd
from sklearn.base import clone, is_classifier, is_regressor
from sklearn.exceptions import FitFailedWarning
from sklearn.model_selection import GroupKFold, StratifiedGroupKFold, check_cv
from sklearn.utils import _safe_indexing

from dask_dml._base.interop import takes_lazy_data, to_memory
from dask_dml._data.dask_collections import compute_known_columns
from dask_dml._data.inputs import open_rows, open_with_target
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics import evaluate
from dask_dml.metrics._evaluate import flatten_labels
from dask_dml.metrics._summary import is_known_class
from dask_dml.model_selection._cache import keep_rows
from dask_dml.model_selection._joblib_backend import as_indices
from dask_dml.wrappers import ParallelPostFit


def compare_models(
    models: Mapping[str, Any], X: Any, y: Any = None, *, cv: Any = 5, groups: Any = None
) -> pd.DataFrame:
    """Compare models by cross-validation: how good they are on held-out rows, and how fast.

    All models are fitted to the same folds. Lazy rows are read once.

    Parameters
    ----------
    models : dict of str to estimator
        Classifiers or regressors by name: estimators and pipelines of this package, of
        scikit-learn and of others like these. They stay as they are; copies are fitted. Models of
        other packages learn in this process, to which lazy rows are brought.
    X : array-like, dask array, DataFrame, dask DataFrame, Dataset, path or URL
        Rows of shape (n, p).
    y : array-like of shape (n,) or str, optional
        Their target, or its column in X; left out with a dataset, which brings its own.
    cv : int, splitter or iterable of (train, test)
        Number of folds, or a splitter of `dask_dml.model_selection`, such as ``TimeSeriesSplit()``
        if the models are to predict what comes later. Folds of a number are neighbouring rows, with
        equal shares of the classes, as in scikit-learn.
    groups : array-like of shape (n,) or str, optional
        Group labels, such as patient ids, or the name of their column in X; see ``GroupKFold``.
        If `cv` is a number, the folds keep the rows of each group together.

    Returns
    -------
    DataFrame
        A row for each model, with the metrics of `dask_dml.metrics.evaluate` and their standard
        errors, such as ``roc_auc`` and ``roc_auc_se``; and ``fit_s``, the median seconds of a fit.
        ``log_loss_behind``, or ``rmse_behind`` of regressors, is the distance from the best model.
        Its standard error tells whether a difference is more than chance. It is mostly smaller than
        those of the two models, because a difficult fold is difficult for both.
        `dask_dml.metrics.plot_comparison` draws the table.

    Raises
    ------
    IncompatibleError
        If some models are classifiers and others regressors.

    Warns
    -----
    FitFailedWarning
        If a model fails. Its row is empty, and the others go on. If all fail, the error of the
        first one is raised.

    See Also
    --------
    dask_dml.compare : Compares two datasets.
    dask_dml.model_selection.GridSearchCV : Compares parameters of one model.

    References
    ----------
    Standard errors allow for folds that share training rows: Nadeau & Bengio 2003, "Inference for
    the generalization error".

    Examples
    --------
    >>> import dask_dml as dml
    >>> import numpy as np
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from sklearn.dummy import DummyClassifier
    >>> x = np.arange(100.0)[:, None] % 10
    >>> models = {"linear": LogisticRegression(), "constant": DummyClassifier()}
    >>> dml.compare_models(models, x, x[:, 0] > 4)["accuracy"]
    linear      1.0
    constant    0.5
    Name: accuracy, dtype: float64
    """
    is_of_classes = _check_models(models)
    X, y = open_with_target(X, y)
    if isinstance(groups, str):
        if groups not in getattr(X, "columns", ()):
            raise DataError(f"X has no column {groups!r}: give groups a column's name or values")
        groups = X[groups]
    if groups is not None and isinstance(cv, Integral):
        cv = (StratifiedGroupKFold if is_of_classes else GroupKFold)(cv)
    with keep_rows(X, y, groups) as (X, y, groups):
        return _compare(models, X, y, groups, cv=cv, is_of_classes=is_of_classes)


def _compare(
    models: Any, X: Any, y: Any, groups: Any, *, cv: Any, is_of_classes: bool
) -> pd.DataFrame:
    main = "log_loss" if is_of_classes else "rmse"
    rows = open_rows(X, y)
    first = next(iter(models.values()))
    target, _ = rows.target_and_weight(first)
    labels = flatten_labels(first, compute_known_columns(y=target)["y"])
    splitter = check_cv(cv, labels, classifier=is_of_classes)
    by_group = {} if groups is None else {"groups": to_memory(groups)[0]}
    splits = [(*map(as_indices, split),) for split in splitter.split(X, labels, **by_group)]
    if is_of_classes:
        splits = _without_unknown_classes(splits, labels)
    found: dict[str, list[dict[str, float]]] = {name: [] for name in models}
    errors: dict[str, Exception] = {}
    for split in splits:
        for name, model in models.items():
            if name in errors:
                continue
            numbers = split
            if rows.is_lazy and takes_lazy_data(model):
                numbers = (*map(np.sort, split),)  # each partition is read once
            elif rows.is_lazy:
                model = ParallelPostFit(model)
            parts = [
                (_safe_indexing(X, part), None if y is None else _safe_indexing(y, part))
                for part in numbers
            ]
            try:
                found[name].append(_measure(clone(model), *parts))
            except Exception as error:  # noqa: BLE001 - any kind, of any package
                errors[name] = error
                if len(errors) == len(models):
                    raise errors[next(iter(models))] from None
                words = f"{name} failed, and its row is empty. {type(error).__name__}: {error}"
                warnings.warn(words, FitFailedWarning, stacklevel=3)
    kept = {name: pd.DataFrame(own) for name, own in found.items() if name not in errors}
    folds = pd.concat(kept, names=["model", "fold"])
    return _summarise(folds, splits, main).reindex([*models])


def _without_unknown_classes(splits: list[Any], labels: Any) -> list[Any]:
    """Leave out test rows whose class the training rows lack: no model has a loss for them."""
    known = [is_known_class(pd.unique(labels[train]), labels[test]) for train, test in splits]
    known = [own if own.any() else ~own for own in known]  # `evaluate` says what is wrong
    left_out = np.concatenate(
        [labels[test[~own]] for (_, test), own in zip(splits, known, strict=True)]
    )
    if len(left_out):
        warnings.warn(
            f"Test rows whose class is not in the training rows do not count: {len(left_out):,} of "
            f"{sorted({*left_out.tolist()})[:5]}. To count them, merge rare classes",
            UserWarning,
            stacklevel=4,
        )
    return [(train, test[own]) for (train, test), own in zip(splits, known, strict=True)]


def _check_models(models: Any) -> bool:
    """Refuse what cannot be compared, and return whether the models are classifiers."""
    if not isinstance(models, Mapping) or not models:
        raise TypeError(
            "compare_models(models=...) takes a dict of names and estimators, such as "
            f"{{'linear': LogisticRegression()}}, and got {models!r}"
        )
    kinds = {}
    for name, model in models.items():
        if isinstance(model, type) or not hasattr(model, "fit"):
            raise TypeError(f"compare_models: {name!r} must be an estimator, and is {model!r}")
        kinds[name] = "classifier" if is_classifier(model) else "regressor"
        if kinds[name] == "regressor" and not is_regressor(model):
            raise IncompatibleError(
                f"compare_models: {name!r} is neither a classifier nor a regressor, so it has no "
                "predictions to compare with y"
            )
    if len({*kinds.values()}) > 1:
        listed = ", ".join(f"{name!r} is a {kind}" for name, kind in kinds.items())
        raise IncompatibleError(
            f"compare_models: {listed}: compare classifiers and regressors separately"
        )
    return "classifier" in kinds.values()


def _measure(model: Any, train: tuple[Any, Any], test: tuple[Any, Any]) -> dict[str, float]:
    started = time.perf_counter()
    model.fit(*train)
    seconds = time.perf_counter() - started
    metrics = evaluate(model, *test)
    del metrics["n_rows"]
    return metrics | {"fit_s": seconds}


def _summarise(folds: pd.DataFrame, splits: list[Any], main: str) -> pd.DataFrame:
    """Return means over the folds, and their standard errors."""
    best = folds[main].groupby("model").mean().fillna(np.inf).idxmin()
    behind = folds[main].sub(folds[main].xs(best, level="model"), level="fold")
    folds.insert([*folds].index(main) + 1, f"{main}_behind", behind)
    seconds = folds.pop("fit_s").groupby("model").median()
    by_model = folds.groupby("model")
    share = np.mean([len(test) / len(train) for train, test in splits])
    means, errors = by_model.mean(), by_model.std() * np.sqrt(1.0 / len(splits) + share)
    found: dict[str, pd.Series[Any]] = {}
    for name in map(str, folds):
        found |= {name: means[name], f"{name}_se": errors[name]}
        if name.endswith("_behind"):
            found["fit_s"] = seconds
    return pd.DataFrame(found).rename_axis(None)
