"""The default `score` of supervised models: accuracy for classifiers, and R2 for regressors."""

from __future__ import annotations

from numpy.typing import ArrayLike
from sklearn.base import is_classifier

from dask_dml import metrics
from dask_dml._data.compute import compute_number
from dask_dml.core._estimator import Estimator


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
