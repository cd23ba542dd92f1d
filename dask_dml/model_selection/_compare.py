"""Comparison of several models by cross-validation on the same folds."""

from __future__ import annotations

import time
from collections.abc import Mapping
from numbers import Integral
from typing import Any

import numpy as np
import pandas as pd
from sklearn.base import BaseEstimator, clone, is_classifier, is_regressor
from sklearn.exceptions import FitFailedWarning
from sklearn.model_selection import GroupKFold, StratifiedGroupKFold, check_cv

from dask_dml._call.fit_wrapper import near_workers
from dask_dml._call.monitoring.stages import report_stage, track_fits
from dask_dml._data.collections.conversion import compute_known_columns
from dask_dml._data.collections.indexing import (
    count_samples,
    measure_row_chunks,
    take,
)
from dask_dml._data.collections.selection import (
    Cells,
    ChunkedColumn,
    Split,
)
from dask_dml._data.inputs.interop import takes_lazy_data, to_memory
from dask_dml._data.inputs.rows import open_rows, open_with_target
from dask_dml._data.parties.federated_dataset import PartyColumn
from dask_dml._distributed.cached_data import cache_data
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.metrics._evaluate import evaluate_outputs, flatten_labels
from dask_dml.metrics._labels import Label, check_pos_label, is_known_class
from dask_dml.metrics._nested_models import skip_batch_checks
from dask_dml.metrics._outputs import describe_outputs
from dask_dml.model_selection._candidate_fits import as_row_set
from dask_dml.model_selection._lazy_folds import count_classes
from dask_dml.model_selection._party_splits import resolve_cv
from dask_dml.wrappers import ParallelPostFit


@near_workers
def compare_models(
    models: Mapping[str, BaseEstimator],
    X: Any,
    y: Any = None,
    *,
    cv: Any = 5,
    groups: Any = None,
    pos_label: Label | None = None,
) -> pd.DataFrame:
    """Compare the validation metrics and fit times of several models by cross-validation.

    All models are fitted on the same folds. Lazy data is read only once.

    Parameters
    ----------
    models : dict of str to estimator
        Classifiers or regressors, keyed by name. They can be estimators or pipelines from this
        package, from scikit-learn or from any compatible library. They are cloned before fitting,
        so the originals are not modified. Models from other libraries are fitted in this process,
        and lazy data is loaded into memory for them.
    X : array-like, dask array, DataFrame, dask DataFrame, Dataset, path or URL
        Input data of shape (n, p).
    y : array-like of shape (n,) or str, optional
        The target, or the name of its column in X. Omit it for a dataset, which has its own target.
    cv : int, splitter or iterable of (train, test)
        Number of folds, or a splitter from `dask_dml.model_selection`, such as
        ``TimeSeriesSplit()`` if the models will predict the future. As in scikit-learn, an integer
        gives unshuffled folds, which are stratified for classifiers.
    groups : array-like of shape (n,) or str, optional
        Group labels, such as patient ids, or the name of their column in X; see ``GroupKFold``.
        If `cv` is an integer, all samples of a group are put in the same fold.
    pos_label : str, int, float or bool, optional
        For two classes, the one to which the precision and recall of all models refer. By default
        it is the one that the labels imply, such as 1 or "yes", or else each class gets its own.

    Returns
    -------
    DataFrame
        One row per model, with these columns:

        - The metrics of `dask_dml.metrics.evaluate`, such as ``roc_auc``, averaged over the folds.
        - ``log_loss_behind`` (``rmse_behind`` for regressors, ``pinball_loss_behind`` for
          quantiles other than the median): the model's loss minus the best model's loss.
        - The standard error of each column above, such as ``roc_auc_se``.
        - ``fit_s``: the median fit time in seconds.

        Use ``log_loss_behind_se`` to judge whether a model is significantly worse than the best.
        It is usually smaller than ``log_loss_se``, because both models are scored on the same
        folds, so the variation in difficulty between folds cancels out.
        Plot the table with `dask_dml.metrics.plot_comparison`.

    Raises
    ------
    IncompatibleError
        If some models are classifiers and others regressors, or if they predict different
        quantiles.
    ValueError
        If `pos_label` is not one of two classes.

    Warns
    -----
    FitFailedWarning
        If a model fails. Its row is left empty, and the comparison continues with the others. If
        all models fail, the error of the first one is raised.

    See Also
    --------
    dask_dml.compare : Compare two datasets.
    dask_dml.model_selection.GridSearchCV : Compare hyperparameters of one model.

    References
    ----------
    The standard errors are corrected for the overlap between training sets, following Nadeau &
    Bengio 2003, "Inference for the generalization error".

    Examples
    --------
    >>> import dask_dml as dml
    >>> import numpy as np
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from sklearn.dummy import DummyClassifier
    >>> x = np.arange(100.0)[:, None] % 10
    >>> models = {"linear": LogisticRegression(), "baseline": DummyClassifier()}
    >>> dml.compare_models(models, x, x[:, 0] > 4)["accuracy"].tolist()
    [1.0, 0.5]
    """
    is_classification = _check_models(models)
    X, y = open_with_target(X, y)
    if isinstance(groups, str):
        if groups not in getattr(X, "columns", ()):
            raise DataError(f"X has no column {groups!r}: groups must be a column name or an array")
        groups = X[groups]
    if groups is not None and isinstance(cv, Integral):
        cv = StratifiedGroupKFold(cv) if is_classification else GroupKFold(cv)
    with track_fits(compare_models), cache_data(X, y, groups) as (X, y, groups):
        return _compare(
            models, X, y, groups, cv=cv, pos_label=pos_label, is_classification=is_classification
        )


def _compare(
    models: Mapping[str, BaseEstimator],
    X: object,
    y: object,
    groups: object,
    *,
    cv: object,
    pos_label: Label | None,
    is_classification: bool,
) -> pd.DataFrame:
    """Split the cached data, score every model on every split, and return the result table."""
    rows = open_rows(X, y)
    first_model = next(iter(models.values()))
    target, _ = rows.target_and_weight(first_model)
    if not takes_lazy_data(models):
        rows.require_poolable("an estimator of another package")
    cv = resolve_cv(cv, first_model, X, target, groups)
    if rows.pinned is not None:
        classes = rows.pinned.classes if is_classification else None
        splits = cv
        y = PartyColumn.wrap(y, rows.pinned)
    else:
        splits = _make_splits(first_model, X, target, groups, cv=cv)
        row_chunks = measure_row_chunks(X) or (count_samples(X),)
        cells = count_classes(target, row_chunks) if is_classification else None
        classes = None
        if cells is not None:
            classes = np.sort(cells.classes)
            splits = _without_unknown_classes(splits, cells.labels)
    check_pos_label(classes, pos_label)
    scores = _score_on_splits(
        models, X, y, splits=splits, pos_label=pos_label, is_lazy=rows.is_lazy
    )
    by_fold = pd.concat(scores, names=["model", "fold"]).drop(columns="quantile", errors="ignore")
    main_metric = next((name for name in ("rmse", "pinball_loss") if name in by_fold), "log_loss")
    # Reindexing restores the order of the models, and adds an empty row for each that has failed.
    return _summarize(by_fold, splits, main_metric).reindex(list(models))


def _make_splits(
    model: BaseEstimator, X: object, y: object, groups: object, *, cv: Any
) -> list[Split]:
    if not isinstance(cv, list):
        labels = flatten_labels(model, compute_known_columns(y=y)["y"])
        groups_argument = {} if groups is None else {"groups": to_memory(groups)[0]}
        splitter = check_cv(cv, labels, classifier=is_classifier(model))
        cv = splitter.split(X, labels, **groups_argument)
    return [
        (as_row_set(train, is_lazy=False), as_row_set(test, is_lazy=False)) for train, test in cv
    ]


def _score_on_splits(
    models: Mapping[str, BaseEstimator],
    X: object,
    y: object,
    *,
    splits: list[Split],
    pos_label: Label | None,
    is_lazy: bool,
) -> dict[str, pd.DataFrame]:
    """Return a table of metrics by fold for each model.

    A model that fails is left out with a warning. If all fail, the first model's error is raised.
    """
    scores: dict[str, list[dict[str, float]]] = {name: [] for name in models}
    errors: dict[str, Exception] = {}
    for fold, split in enumerate(splits):
        for n_done, (name, model) in enumerate(models.items(), fold * len(models)):
            report_stage("fitting the folds", n_done, len(splits) * len(models))
            if name in errors:
                continue
            prepared, train, test = _prepare_fit(model, X, y, split=split, is_lazy=is_lazy)
            try:
                scores[name].append(_fit_and_evaluate(clone(prepared), train, test, pos_label))
            except Exception as error:  # noqa: BLE001 - other libraries may raise anything
                errors[name] = error
                if len(errors) == len(models):
                    first_name = next(iter(models))
                    raise errors[first_name] from None
                message = f"{name!r} failed, so its row is empty. {type(error).__name__}: {error}"
                warn_at_call_site(message, FitFailedWarning)
        _check_same_quantile(scores)
    return {name: pd.DataFrame(records) for name, records in scores.items() if name not in errors}


def _prepare_fit(
    model: BaseEstimator, X: object, y: object, *, split: Split, is_lazy: bool
) -> tuple[BaseEstimator, tuple[Any, Any], tuple[Any, Any]]:
    """Return a model that accepts the data, and the training and the test set as (X, y)."""
    stays_lazy = is_lazy and takes_lazy_data(model)
    if is_lazy and not stays_lazy:
        model = ParallelPostFit(model)  # fits in memory, and predicts block by block
    sets = [as_row_set(rows, stays_lazy) for rows in split]
    train, test = [(take(X, rows), take(y, rows)) for rows in sets]
    return model, train, test


def _check_same_quantile(scores: dict[str, list[dict[str, float]]]) -> None:
    """Refuse models that predict different quantiles. A mean (None) counts as the median."""
    quantiles = {name: folds[-1].get("quantile") for name, folds in scores.items() if folds}
    if len({round(quantile or 0.5, 12) for quantile in quantiles.values()}) > 1:
        listed = ", ".join(
            f"{name!r} predicts the " + ("mean" if quantile is None else f"{quantile:g} quantile")
            for name, quantile in quantiles.items()
        )
        raise IncompatibleError(
            f"compare_models: {listed}: compare the models of each quantile separately, with "
            "DummyRegressor(strategy='quantile', quantile=...) as a baseline"
        )


def _without_unknown_classes(splits: list[Split], labels: ChunkedColumn) -> list[Split]:
    """Drop test samples whose class is not in the training set, as their loss is undefined."""
    kept_splits = []
    dropped_classes = set()
    n_dropped = 0
    for train, test in splits:
        tested = Cells.of_labels(labels.take(test))
        is_known = is_known_class(Cells.of_labels(labels.take(train)).classes, tested.classes)
        kept = test
        # If none is known, we keep them all, so that `evaluate` raises a clear error about them.
        if is_known.any() and not is_known.all():
            kept = test[tested.select_classes(is_known)]
            dropped_classes.update(tested.classes[~is_known].tolist())
            n_dropped += len(test) - len(kept)
        kept_splits.append((train, kept))
    if n_dropped:
        warn_at_call_site(
            "Test samples whose class is not in the training set are ignored: "
            f"{n_dropped:,} of {sorted(dropped_classes)[:5]}. To include them, merge rare classes",
            DataWarning,
        )
    return kept_splits


def _check_models(models: object) -> bool:
    """Check that the models can be compared, and return whether they are classifiers."""
    if not isinstance(models, Mapping) or not models:
        raise TypeError(
            "compare_models(models=...) takes a dict of names and estimators, such as "
            f"{{'linear': LogisticRegression()}}, got {models!r}"
        )
    kinds = {}
    for name, model in models.items():
        if isinstance(model, type) or not hasattr(model, "fit"):
            raise TypeError(f"compare_models: {name!r} must be an estimator, got {model!r}")
        if is_classifier(model):
            kinds[name] = "classifier"
        elif is_regressor(model):
            kinds[name] = "regressor"
        else:
            raise IncompatibleError(
                f"compare_models: {name!r} is neither a classifier nor a regressor, so it has no "
                "predictions to compare with y"
            )
    if len(set(kinds.values())) > 1:
        listed = ", ".join(f"{name!r} is a {kind}" for name, kind in kinds.items())
        raise IncompatibleError(
            f"compare_models: {listed}: compare classifiers and regressors separately"
        )
    return "classifier" in kinds.values()


def _fit_and_evaluate(
    model: BaseEstimator, train: tuple[Any, Any], test: tuple[Any, Any], pos_label: Label | None
) -> dict[str, float]:
    started_s = time.perf_counter()
    model.fit(*train)
    fit_s = time.perf_counter() - started_s
    skip_batch_checks(model)
    # The positive class is the same for all models, whatever their thresholds refer to.
    outputs = describe_outputs(model).with_positive(pos_label)
    metrics = evaluate_outputs(model, *test, outputs=outputs)
    del metrics["n_rows"]
    return metrics | {"fit_s": fit_s}


def _summarize(folds: pd.DataFrame, splits: list[Split], main_metric: str) -> pd.DataFrame:
    """Build the result table of `compare_models`; ``folds`` has one row per model and fold.

    Each model gets the mean and standard error of every metric and of ``<main_metric>_behind``
    (its difference from the best model), and its median fit time. ``folds`` is modified in place:
    it gains the ``_behind`` column and loses ``fit_s``.
    """
    folds[main_metric] = folds.get(main_metric, np.nan)  # `evaluate` omits an undefined metric.
    best_model = folds[main_metric].groupby("model").mean().fillna(np.inf).idxmin()
    best_by_fold = folds[main_metric].xs(best_model, level="model")
    behind = folds[main_metric].sub(best_by_fold, level="fold")
    folds.insert(list(folds).index(main_metric) + 1, f"{main_metric}_behind", behind)
    seconds = folds.pop("fit_s").groupby("model").median()
    by_model = folds.groupby("model")
    test_train_ratio = np.mean([len(test) / len(train) for train, test in splits])
    means = by_model.mean()
    # The ratio is Nadeau and Bengio's correction for overlapping training sets.
    standard_errors = by_model.std() * np.sqrt(1.0 / len(splits) + test_train_ratio)
    columns: dict[str, pd.Series[Any]] = {}
    for name in map(str, folds):
        columns |= {name: means[name], f"{name}_se": standard_errors[name]}
        if name.endswith("_behind"):  # Show the time right after the main metric.
            columns["fit_s"] = seconds
    return pd.DataFrame(columns).rename_axis(None)
