"""Metrics of predictions."""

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
    answers: NDArray[Any] | None = None,
) -> dict[str, float]:
    """Compute the metrics of a classifier with sorted ``classes``, by name.

    Scores have shape (n,) for two classes, else (n, K). The metrics are n_rows, log_loss, brier,
    accuracy, balanced_accuracy, precision, recall and f1, and with two classes roc_auc and
    average_precision. With more classes, precision, recall and f1 are means over the classes. Areas
    are nan where all rows have one class. See `find_answers` for ``answers``.
    """
    n_rows, predicted = len(y), find_answers(classes, scores, answers)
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
    hits, came, answered = count_answers(codes, predicted, sample_weight, len(classes))
    precision, recall = divide(hits, answered), divide(hits, came)
    f1, has_rows = divide(2.0 * hits, came + answered), came + answered > 0.0
    chosen = np.array([False, True]) if is_binary else has_rows
    values = {
        "log_loss": np.average(losses, weights=sample_weight),
        "brier": np.average(squares, weights=sample_weight),
        "accuracy": hits.sum() / came.sum(),
        "balanced_accuracy": recall[came > 0.0].mean(),
        "precision": precision[chosen].mean(),
        "recall": recall[chosen].mean(),
        "f1": f1[chosen].mean(),
    }
    if is_binary:
        values["roc_auc"], values["average_precision"] = _find_areas(codes, scores, sample_weight)
    return {"n_rows": n_rows} | {name: float(value) for name, value in values.items()}


def _find_areas(codes: NDArray[np.intp], scores: Array, weight: Array | None) -> tuple[Any, Any]:
    """Return the ROC AUC and the average precision, for which rows are sorted only once."""
    if codes.min() == codes.max():
        return np.nan, np.nan
    _, false, _, true, _ = metrics.confusion_matrix_at_thresholds(
        codes == 1, scores, pos_label=True, sample_weight=weight
    )
    recall = np.append(0.0, true / true[-1])
    auc = np.trapezoid(recall, np.append(0.0, false / false[-1]))
    return auc, np.diff(recall) @ (true / (true + false))


def find_answers(
    classes: NDArray[Any], scores: Array, answers: NDArray[Any] | None = None
) -> NDArray[np.intp]:
    """Return the number of each row's predicted class: by ``answers``, or by the highest score."""
    if answers is not None:
        return np.searchsorted(classes, np.ravel(answers))
    return (scores > 0.0).astype(np.intp) if scores.ndim == 1 else scores.argmax(axis=1)


def is_known_class(classes: NDArray[Any], y: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which labels are among the classes of a model."""
    if y.dtype.kind in "biuf" and classes.dtype.kind in "biuf":
        return np.isin(y, classes)
    return np.asarray(pd.Index(y, dtype=object).isin(classes.tolist()))  # NumPy is slow for objects


def unknown_classes_error(classes: NDArray[Any], labels: NDArray[Any]) -> DataError:
    """Make the error for labels that are not among the classes of a model."""
    more = f" and {len(classes) - 10} more" if len(classes) > 10 else ""
    return DataError(
        f"y holds {sorted(set(labels.tolist()))[:5]}, which the model does not know: it was fitted "
        f"on the classes {classes[:10].tolist()}{more}. Leave out the rows of other classes, or "
        "fit the model on rows of all classes"
    )


def count_answers(
    codes: NDArray[np.intp], predicted: NDArray[np.intp], weight: Array | None, n_classes: int
) -> tuple[Array, Array, Array]:
    """Return the right answers, the rows and the answers of each class, each of shape (K,)."""
    is_right = codes == predicted
    of_right = None if weight is None else weight[is_right]
    given = ((codes[is_right], of_right), (codes, weight), (predicted, weight))
    hits, came, answered = (np.bincount(each, w, n_classes).astype(np.float64) for each, w in given)
    return hits, came, answered


def divide(part: Array, whole: Array) -> Array:
    """Divide counts; a share of nothing is 0."""
    return np.divide(part, whole, out=np.zeros(len(whole)), where=whole > 0.0)


def regression_metrics(
    y: NDArray[Any], predicted: Array, sample_weight: Array | None = None
) -> dict[str, float]:
    """Compute the metrics of a regressor, by name.

    These are n_rows, r2, rmse, mae and mape (mean absolute percentage error), and the mean Poisson
    and gamma deviances. R2 is nan where y is constant, and a deviance where a target or a
    prediction is out of its range.
    """
    is_positive = np.all(predicted > 0.0)
    found = {
        "r2": (metrics.r2_score, np.ptp(y) > 0.0),
        "rmse": (metrics.root_mean_squared_error, True),
        "mae": (metrics.mean_absolute_error, True),
        "mape": (metrics.mean_absolute_percentage_error, True),
        "poisson_deviance": (metrics.mean_poisson_deviance, is_positive and np.all(y >= 0.0)),
        "gamma_deviance": (metrics.mean_gamma_deviance, is_positive and np.all(y > 0.0)),
    }
    return {"n_rows": len(y)} | {
        name: float(metric(y, predicted, sample_weight=sample_weight)) if is_defined else np.nan
        for name, (metric, is_defined) in found.items()
    }
