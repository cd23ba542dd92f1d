"""The table of metrics. To add one, see "Adding a metric" in `docs/background/extending.md`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn import metrics

from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array
from dask_dml.metrics._reductions import (
    D2,
    R2,
    Accuracy,
    AllRows,
    AreaUnderCurve,
    BrierScore,
    Curve,
    LabelCounts,
    LogLoss,
    MeanError,
    MedianError,
    Metric,
    RowMeans,
    TopKAccuracy,
)


def is_at_or_below(y: Array, predicted: Array) -> NDArray[np.bool_]:
    """Compare targets with quantiles up to rounding errors: a fit may give -1e-17 for 0."""
    scale = np.abs(y).mean(axis=0)
    tolerance = 1e-12 * positive_or_one(scale)
    return np.asarray(y - predicted <= tolerance)


def quantile_coverage(y_true: Array, y_pred: Array) -> list[NDArray[np.bool_]]:
    """The fraction of targets at or below the predicted quantile."""
    return [is_at_or_below(y_true.astype(np.float64), y_pred)]


METRICS: dict[str, Metric] = {
    "accuracy_score": Accuracy(metrics.accuracy_score),
    "average_precision_score": AreaUnderCurve(metrics.average_precision_score),
    "balanced_accuracy_score": LabelCounts(metrics.balanced_accuracy_score),
    "brier_score_loss": BrierScore(metrics.brier_score_loss),
    "classification_report": LabelCounts(metrics.classification_report),
    "confusion_matrix": LabelCounts(metrics.confusion_matrix),
    "d2_tweedie_score": D2(metrics.d2_tweedie_score),
    "f1_score": LabelCounts(metrics.f1_score),
    "fbeta_score": LabelCounts(metrics.fbeta_score),
    "jaccard_score": LabelCounts(metrics.jaccard_score),
    "log_loss": LogLoss(metrics.log_loss),
    "matthews_corrcoef": LabelCounts(metrics.matthews_corrcoef),
    "mean_absolute_error": MeanError(metrics.mean_absolute_error),
    "mean_absolute_percentage_error": MeanError(metrics.mean_absolute_percentage_error),
    "mean_gamma_deviance": MeanError(metrics.mean_gamma_deviance),
    "mean_pinball_loss": MeanError(metrics.mean_pinball_loss),
    "mean_poisson_deviance": MeanError(metrics.mean_poisson_deviance),
    "mean_squared_error": MeanError(metrics.mean_squared_error),
    "mean_squared_log_error": MeanError(metrics.mean_squared_log_error),
    "mean_tweedie_deviance": MeanError(metrics.mean_tweedie_deviance),
    "median_absolute_error": MedianError(metrics.median_absolute_error),
    "precision_recall_curve": Curve(metrics.precision_recall_curve),
    "precision_score": LabelCounts(metrics.precision_score),
    "quantile_coverage": RowMeans(quantile_coverage),
    "r2_score": R2(metrics.r2_score),
    "recall_score": LabelCounts(metrics.recall_score),
    "roc_auc_score": AreaUnderCurve(metrics.roc_auc_score),
    "roc_curve": Curve(metrics.roc_curve),
    "root_mean_squared_error": MeanError(metrics.root_mean_squared_error, root=2),
    "root_mean_squared_log_error": MeanError(metrics.root_mean_squared_log_error, root=2),
    "top_k_accuracy_score": TopKAccuracy(metrics.top_k_accuracy_score),
}


def look_up_metric(function: Callable[..., Any]) -> Metric:
    """Return the entry for a metric of scikit-learn or of this package, or else `AllRows`."""
    inner = inspect.unwrap(function)
    return inner if isinstance(inner, Metric) else METRICS.get(inner.__name__, AllRows(function))
