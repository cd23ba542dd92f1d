"""The standard sets of classification and regression metrics, computed from sums over blocks."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, logsumexp, softmax
from sklearn import metrics

from dask_dml._engine.sums import add_all
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import Plan, ScoredSamples
from dask_dml.metrics._ranking import Tables, compute_areas, divide, tabulate_scores
from dask_dml.metrics._reductions import compute_r2, compute_target_moments, sum_errors, sum_squares

# The error about unknown classes names at most this many of them.
_MAX_NAMED = 5


def sum_metrics(plan: Plan, blocks: list[Any], outputs: Outputs) -> Any:
    """Reduce blocks of `ScoredSamples` to the totals that `finish_metrics` needs.

    For a binary classifier, they include the "areas" under the ROC and precision-recall curves.
    """
    totals = plan.sum(plan.map(sum_block, blocks, outputs))
    if outputs.classes is None or len(outputs.classes) > 2:
        return totals
    areas = compute_areas(plan, plan.map(tabulate_binary, blocks, outputs))
    return plan.apply(add_all, totals, areas)


def sum_block(block: ScoredSamples, outputs: Outputs) -> dict[str, Any]:
    """Return a block's part of the totals, except for the areas."""
    if outputs.classes is None:
        return _sum_regression(block, outputs.quantile)
    return _sum_classification(block, outputs.classes)


def finish_metrics(totals: dict[Any, Any], outputs: Outputs) -> dict[str, float]:
    """Return the metrics by name; see `evaluate`."""
    check_totals(totals, outputs.classes)
    if outputs.classes is None:
        values = _finish_regression(totals, outputs.quantile)
    else:
        values = _finish_classification(totals, outputs.positive_index)
        if not outputs.has_probabilities:
            values |= {"log_loss": np.nan, "brier": np.nan}
    return {"n_rows": totals["n_rows"]} | {name: float(value) for name, value in values.items()}


def check_totals(totals: dict[Any, Any], classes: NDArray[Any] | None) -> None:
    """Raise DataError if the result of `sum_metrics` defines no metrics."""
    if classes is not None and totals["unknown"]:
        raise unknown_classes_error(classes, np.array(list(totals["unknown"]), object))
    if totals["weight"] == 0.0:
        raise DataError("sample_weight adds up to 0: give at least one sample a positive weight")


def classification_metrics(
    classes: NDArray[Any],
    y: NDArray[Any],
    scores: Array,
    sample_weight: Array | None = None,
    positive_index: int = 1,
) -> dict[str, float]:
    """Compute the metrics of a classifier whose sorted labels are ``classes``.

    ``scores`` holds log-odds of shape (n,) for two classes, or log-probabilities of shape (n, K).

    The result has the keys n_rows, log_loss, brier, accuracy, balanced_accuracy, precision, recall
    and f1. For multiclass, precision, recall and f1 are macro averages. For two classes, the result
    also has roc_auc and average_precision, which are NaN if y contains only one class.
    """
    rows = ScoredSamples(y, scores, sample_weight)
    outputs = Outputs(classes, has_probabilities=True, positive_index=positive_index)
    return finish_metrics(sum_metrics(Plan(), [rows], outputs), outputs)


def _select_counted(rows: ScoredSamples) -> ScoredSamples:
    """Return the rows that have a positive weight, with a column vector of labels flattened."""
    if rows.y.shape[1:] == (1,):
        rows = rows._replace(y=rows.y[:, 0])
    return rows if rows.sample_weight is None else rows.take(rows.weight > 0.0)


def _sum_classification(block: ScoredSamples, classes: NDArray[Any]) -> dict[str, Any]:
    """Return a block's row count and weight, and its losses and counts by class if it has any.

    Rows whose label the model does not know are left out. A few such labels are listed under
    "unknown" for the error message, as the keys of a dict, so that adding blocks merges them.
    """
    counted = _select_counted(block)
    unknown = []
    is_known = is_known_class(classes, counted.y)
    if not is_known.all():
        unknown = sorted(set(counted.y[~is_known].tolist()))[:_MAX_NAMED]
        counted = counted.take(is_known)
    y = counted.y
    scores = np.asarray(counted.scores, np.float64)
    weight = counted.weight
    sums = {"n_rows": len(block.y), "weight": weight.sum(), "unknown": dict.fromkeys(unknown, 1)}
    if not len(y):
        return sums
    codes = np.searchsorted(classes, y)
    log_losses, brier_losses = _compute_log_and_brier_losses(scores, codes)
    predicted = compute_class_indices(classes, scores, counted.predicted_labels)
    return sums | {
        "log_loss": (weight * log_losses).sum(),
        "brier": (weight * brier_losses).sum(),
        "by_class": np.array(count_by_class(codes, predicted, weight, len(classes))),
    }


def _compute_log_and_brier_losses(scores: Array, codes: NDArray[np.intp]) -> tuple[Array, Array]:
    """Return both losses of each row. ``codes`` holds the index of its true class."""
    if scores.ndim == 1:
        log_losses = np.logaddexp(0.0, np.where(codes == 1, -scores, scores))
        return log_losses, (expit(scores) - codes) ** 2
    rows = np.arange(len(codes))
    log_losses = logsumexp(scores, axis=1) - scores[rows, codes]
    errors = softmax(scores, axis=1)
    errors[rows, codes] -= 1.0
    return log_losses, (errors**2).sum(axis=1)


def tabulate_binary(block: ScoredSamples, outputs: Outputs) -> Tables:
    """Tabulate a block's scores for the areas under the ROC and precision-recall curves.

    With more than two classes, the scores are a matrix, and there is no table.
    """
    rows = _select_counted(block)
    if rows.scores.ndim > 1:
        return {}
    is_positive = rows.y == outputs.pos_label
    return {"areas": tabulate_scores(outputs.orient(rows.scores), is_positive, rows.weight)}


def _finish_classification(totals: dict[str, Any], positive_index: int) -> dict[str, Any]:
    true_positives, support, n_predicted = totals["by_class"]
    areas = totals.get("areas")
    precision = divide(true_positives, n_predicted)
    recall = divide(true_positives, support)
    f1 = divide(2.0 * true_positives, support + n_predicted)
    is_binary = areas is not None
    occurs = support + n_predicted > 0.0
    # Report the positive class of two, and otherwise the mean over the classes that occur.
    averaged_classes = [positive_index] if is_binary else occurs
    values = {
        "log_loss": totals["log_loss"] / totals["weight"],
        "brier": totals["brier"] / totals["weight"],
        "accuracy": true_positives.sum() / support.sum(),
        "balanced_accuracy": recall[support > 0.0].mean(),
        "precision": precision[averaged_classes].mean(),
        "recall": recall[averaged_classes].mean(),
        "f1": f1[averaged_classes].mean(),
    }
    if areas is not None:
        has_both_classes = support.all()
        values["roc_auc"] = areas.roc_auc
        values["average_precision"] = areas.average_precision if has_both_classes else np.nan
    return values


def compute_class_indices(
    classes: NDArray[Any], scores: Array, predicted_labels: NDArray[Any] | None = None
) -> NDArray[np.intp]:
    """Return the index in ``classes`` of each sample's predicted class.

    The prediction is taken from ``predicted_labels`` if given, and from the highest score if not.
    """
    if predicted_labels is not None:
        return np.searchsorted(classes, np.ravel(predicted_labels))
    return (scores > 0.0).astype(np.intp) if scores.ndim == 1 else scores.argmax(axis=1)


def is_known_class(classes: NDArray[Any], y: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the labels in y that are among the model's classes."""
    if y.dtype.kind in "biuf" and classes.dtype.kind in "biuf":
        return np.isin(y, classes)
    # pandas is used here because `np.isin` is slow for object arrays.
    return np.asarray(pd.Index(y, dtype=object).isin(classes.tolist()))


def unknown_classes_error(classes: NDArray[Any], labels: NDArray[Any]) -> DataError:
    """Create the error for labels that are not among the model's classes."""
    more = f" and {len(classes) - 10} more" if len(classes) > 10 else ""
    named = sorted(set(labels.tolist()))[:_MAX_NAMED]
    return DataError(
        f"y contains {named}, which the model does not know: it was "
        f"fitted on the classes {classes[:10].tolist()}{more}. Drop the samples of other classes, "
        "or fit the model on samples of all classes"
    )


def count_by_class(
    codes: NDArray[np.intp], predicted: NDArray[np.intp], weight: Array | None, n_classes: int
) -> tuple[Array, Array, Array]:
    """Return the weighted true positives, support and number of predictions of each class.

    ``codes`` and ``predicted`` are the true and predicted class indices. Each of the three results
    has shape (n_classes,).
    """
    is_correct = codes == predicted
    correct_weight = None if weight is None else weight[is_correct]
    true_positives = np.bincount(codes[is_correct], correct_weight, n_classes).astype(np.float64)
    support = np.bincount(codes, weight, n_classes).astype(np.float64)
    n_predicted = np.bincount(predicted, weight, n_classes).astype(np.float64)
    return true_positives, support, n_predicted


def _sum_regression(rows: ScoredSamples, quantile: float | None) -> dict[Any, Any]:
    """Return a block's sums for `_finish_regression`. A model of the mean has no ``quantile``."""
    sums = {"n_rows": len(rows.y), "weight": rows.weight.sum()} | sum_squares(rows)
    y = rows.y.astype(np.float64, copy=False)
    # An undefined deviance stays NaN, and a NaN from a single block makes the total NaN.
    errors = {
        "mae": sum_errors(rows, metrics.mean_absolute_error),
        "mape": sum_errors(rows, metrics.mean_absolute_percentage_error),
        "poisson_deviance": np.nan,
        "gamma_deviance": np.nan,
    }
    has_one_target = len(sums["squares"]) == 1  # There is one sum for each target.
    if has_one_target and np.all(rows.scores > 0.0):
        if np.all(y >= 0.0):
            errors["poisson_deviance"] = sum_errors(rows, metrics.mean_poisson_deviance)
        if np.all(y > 0.0):
            errors["gamma_deviance"] = sum_errors(rows, metrics.mean_gamma_deviance)
    if quantile is not None:
        sums["pinball_loss"] = sum_errors(rows, partial(metrics.mean_pinball_loss, alpha=quantile))
        sums["coverage"] = sum_errors(rows, _compute_coverage)
    return sums | {"errors": errors}


def is_at_or_below(y: Array, predicted: Array) -> NDArray[np.bool_]:
    """Compare targets with quantiles up to rounding errors: a fit may give -1e-17 for 0."""
    scale = np.abs(y).mean(axis=0)
    tolerance = 1e-12 * np.where(scale > 0.0, scale, 1.0)
    return np.asarray(y - predicted <= tolerance)


def _compute_coverage(y: Array, predicted: Array, sample_weight: Array | None = None) -> float:
    return float(np.average(is_at_or_below(y, predicted), axis=0, weights=sample_weight).mean())


def _finish_regression(totals: dict[Any, Any], quantile: float | None) -> dict[str, Any]:
    _, scatter = compute_target_moments(totals)
    point_metrics = {
        "r2": compute_r2(totals).mean() if scatter.any() else np.nan,
        "rmse": np.sqrt(totals["squares"] / totals["weight"]).mean(),
    }
    for name, total in totals["errors"].items():
        point_metrics[name] = total / totals["weight"]
    if quantile is None:
        return point_metrics
    quantile_metrics = {
        "quantile": quantile,
        "pinball_loss": totals["pinball_loss"] / totals["weight"],
        "coverage": totals["coverage"] / totals["weight"],
    }
    # A median is also a point prediction, which people compare with those of other models.
    return point_metrics | quantile_metrics if quantile == 0.5 else quantile_metrics
