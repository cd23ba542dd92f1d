"""The default `score` of supervised models: accuracy for classifiers, and R2 for regressors."""

from __future__ import annotations

from numpy.typing import ArrayLike
from sklearn.base import is_classifier

from dask_dml import metrics
from dask_dml.core._estimator import Estimator


def compute_score(estimator: Estimator, X: object, y: object, sample_weight: object) -> float:
    """Return the accuracy or the R2 for any input of `score`, including federated data."""
    features, target, weight = estimator._open_rows(X, y, sample_weight).to_score(estimator)
    predictions = estimator._pin_to_parties(estimator.predict(features), features)
    return score_predictions(estimator, target, predictions, weight)


def score_predictions(
    estimator: Estimator, y: ArrayLike, predictions: ArrayLike, sample_weight: ArrayLike | None
) -> float:
    """Return the accuracy or the R2 of predictions, which may be lazy or held by parties."""
    metric = metrics.accuracy_score if is_classifier(estimator) else metrics.r2_score
    return float(metric(y, predictions, sample_weight=sample_weight))
