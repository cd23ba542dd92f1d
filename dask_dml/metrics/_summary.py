"""The standard sets of classification and regression metrics, computed from in-memory arrays."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, logsumexp, softmax
from sklearn import metrics

from dask_dml.errors import DataError

Array = NDArray[np.float64]


def classification_metrics(
    classes: NDArray[Any],
    y: NDArray[Any],
    scores: Array,
    sample_weight: Array | None = None,
    predicted_labels: NDArray[Any] | None = None,
) -> dict[str, float]:
    """Compute the metrics of a classifier whose sorted labels are ``classes``.

    ``scores`` holds log-odds of shape (n,) for two classes, or log-probabilities of shape (n, K).
    ``predicted_labels`` defaults to the class with the highest score.

    The result has the keys n_rows, log_loss, brier, accuracy, balanced_accuracy, precision, recall
    and f1. For multiclass, precision, recall and f1 are macro averages. For two classes, the result
    also has roc_auc and average_precision, which are NaN if y contains only one class.
    """
    n_rows, predicted = len(y), compute_class_indices(classes, scores, predicted_labels)
    if sample_weight is not None:
        counted = sample_weight > 0.0
        y, scores, sample_weight = y[counted], scores[counted], sample_weight[counted]
        predicted = predicted[counted]
    known = is_known_class(classes, y)
    if not known.all():
        raise unknown_classes_error(classes, y[~known])
    codes = np.searchsorted(classes, y)
    is_binary, rows = scores.ndim == 1, np.arange(len(y))
    if is_binary:
        losses = np.logaddexp(0.0, np.where(codes == 1, -scores, scores))
        squares = (expit(scores) - codes) ** 2
    else:
        losses = logsumexp(scores, axis=1) - scores[rows, codes]
        errors = softmax(scores, axis=1)
        errors[rows, codes] -= 1.0
        squares = (errors**2).sum(axis=1)
    true_positives, support, n_predicted = count_by_class(
        codes, predicted, sample_weight, len(classes)
    )
    precision, recall = divide(true_positives, n_predicted), divide(true_positives, support)
    f1, is_present = (
        divide(2.0 * true_positives, support + n_predicted),
        support + n_predicted > 0.0,
    )
    chosen = np.array([False, True]) if is_binary else is_present
    values = {
        "log_loss": np.average(losses, weights=sample_weight),
        "brier": np.average(squares, weights=sample_weight),
        "accuracy": true_positives.sum() / support.sum(),
        "balanced_accuracy": recall[support > 0.0].mean(),
        "precision": precision[chosen].mean(),
        "recall": recall[chosen].mean(),
        "f1": f1[chosen].mean(),
    }
    if is_binary:
        values["roc_auc"], values["average_precision"] = _compute_areas(
            codes, scores, sample_weight
        )
    return {"n_rows": n_rows} | {name: float(value) for name, value in values.items()}


def _compute_areas(codes: NDArray[np.intp], scores: Array, weight: Array | None) -> tuple[Any, Any]:
    """Return the ROC AUC and the average precision, sorting the scores only once for both."""
    if codes.min() == codes.max():
        return np.nan, np.nan
    _, false, _, true, _ = metrics.confusion_matrix_at_thresholds(
        codes == 1, scores, pos_label=True, sample_weight=weight
    )
    recall = np.append(0.0, true / true[-1])
    auc = np.trapezoid(recall, np.append(0.0, false / false[-1]))
    return auc, np.diff(recall) @ (true / (true + false))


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
    return DataError(
        f"y contains {sorted(set(labels.tolist()))[:5]}, which the model does not know: it was "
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
    given = ((codes[is_correct], correct_weight), (codes, weight), (predicted, weight))
    true_positives, support, n_predicted = (
        np.bincount(each, w, n_classes).astype(np.float64) for each, w in given
    )
    return true_positives, support, n_predicted


def divide(numerator: Array, denominator: Array) -> Array:
    """Divide counts elementwise, returning 0 where the denominator is 0."""
    return np.divide(
        numerator, denominator, out=np.zeros(len(denominator)), where=denominator > 0.0
    )


def regression_metrics(
    y: NDArray[Any], predicted: Array, sample_weight: Array | None = None
) -> dict[str, float]:
    """Compute the metrics of a regressor.

    The result has n_rows, r2, rmse, mae, mape (mean absolute percentage error), and the mean
    Poisson and gamma deviances. R2 is NaN if y is constant, and a deviance is NaN if any target or
    prediction is outside its domain.
    """
    is_positive = np.all(predicted > 0.0)
    definitions = {
        "r2": (metrics.r2_score, np.ptp(y) > 0.0),
        "rmse": (metrics.root_mean_squared_error, True),
        "mae": (metrics.mean_absolute_error, True),
        "mape": (metrics.mean_absolute_percentage_error, True),
        "poisson_deviance": (metrics.mean_poisson_deviance, is_positive and np.all(y >= 0.0)),
        "gamma_deviance": (metrics.mean_gamma_deviance, is_positive and np.all(y > 0.0)),
    }
    return {"n_rows": len(y)} | {
        name: float(metric(y, predicted, sample_weight=sample_weight)) if is_defined else np.nan
        for name, (metric, is_defined) in definitions.items()
    }
