"""The default `score` of supervised models: accuracy for classifiers, and R2 for regressors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import dask.array as da
from numpy.typing import ArrayLike
from sklearn.base import is_classifier

from dask_dml import metrics
from dask_dml._inputs.rows import get_parties
from dask_dml._partitions.compute import compute_number
from dask_dml.core._estimator import Estimator


def compute_score(estimator: Estimator, X: object, y: object, sample_weight: object) -> float:
    """Return the accuracy or the R2 for any input of `score`, including federated data."""
    features, target, weight = estimator._open_rows(X, y, sample_weight).to_score(estimator)
    if get_parties(features) is None:
        return score_predictions(estimator, target, estimator.predict(features), weight)
    # Only sums may leave a party, not its predictions.
    if is_classifier(estimator):
        return compute_lazy_accuracy(estimator, X, target, weight)
    return compute_explained_deviance(estimator, X, target, weight)


def score_predictions(
    estimator: Estimator, y: ArrayLike, predictions: ArrayLike, sample_weight: ArrayLike | None
) -> float:
    """Return the accuracy or the R2 of predictions, which may be lazy but not federated."""
    metric = metrics.accuracy_score if is_classifier(estimator) else metrics.r2_score
    return float(metric(y, predictions, sample_weight=sample_weight))


def compute_lazy_accuracy(
    classifier: Estimator, X: object, y: ArrayLike, sample_weight: ArrayLike | None
) -> float:
    """Return the accuracy on lazy data with aligned chunks. Only sums leave a party."""
    mean = classifier._choose_mean(X)
    is_correct = classifier.predict(X) == y
    return compute_number(mean(is_correct, sample_weight))


def _squared_error(y: Any, predicted: Any) -> Any:
    return (y - predicted) ** 2


def compute_explained_deviance(
    regressor: Estimator,
    X: object,
    y: Any,
    sample_weight: ArrayLike | None,
    deviance: Callable[[Any, Any], Any] = _squared_error,
) -> float:
    """Return 1 - (deviance of the model) / (deviance of a constant), averaged over the targets.

    By default, this is R2. Lazy data must have aligned chunks, and only sums leave a party. As in
    scikit-learn, a constant target scores 1 if the model predicts it exactly, and 0 otherwise.
    """
    predicted = regressor.predict(X)
    if y.ndim < predicted.ndim:
        y = y[:, None]
    weighted_mean = regressor._choose_mean(X)
    # Adding zeros gives the baseline the shape and chunks of `y`.
    baseline = weighted_mean(y, sample_weight) + 0.0 * y
    model_deviance = weighted_mean(deviance(y, predicted), sample_weight)
    null_deviance = weighted_mean(deviance(y, baseline), sample_weight)

    target_varies = null_deviance > 0.0
    safe_divisor = da.where(target_varies, null_deviance, 1.0)
    score_if_constant = da.where(model_deviance <= 0.0, 1.0, 0.0)
    explained = da.where(target_varies, 1.0 - model_deviance / safe_divisor, score_if_constant)
    return compute_number(explained.mean())
