"""Metrics of predictions are those of scikit-learn."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sklearn import metrics

from dask_dml.errors import DataError
from dask_dml.metrics._plan import ScoredSamples
from dask_dml.metrics._summary import Outputs, compute_metrics


def regression_metrics(y, predicted, weight=None):
    return compute_metrics(Outputs(), ScoredSamples(y, predicted, weight))


def classification_metrics(classes, y, scores, weight=None):
    outputs = Outputs(classes, has_probabilities=True)
    return compute_metrics(outputs, ScoredSamples(y, scores, weight))


def weights(rng, weighted):
    return rng.uniform(0.1, 3.0, 60) if weighted else None


def of_predictions(y, predicted, weight, average):
    """Metrics of scikit-learn by our names."""
    options = {"sample_weight": weight}
    by_class = options | {"average": average, "zero_division": 0}
    return {
        "accuracy": metrics.accuracy_score(y, predicted, **options),
        "balanced_accuracy": metrics.balanced_accuracy_score(y, predicted, **options),
        "precision": metrics.precision_score(y, predicted, **by_class),
        "recall": metrics.recall_score(y, predicted, **by_class),
        "f1": metrics.f1_score(y, predicted, **by_class),
    }


@pytest.mark.slow
@given(st.integers(0, 10_000), st.booleans())
def test_metrics_of_two_classes(seed, weighted):
    rng = np.random.default_rng(seed)
    classes = np.array(["late", "on time"], dtype=object)
    y = classes[np.r_[0, 1, rng.integers(0, 2, 58)]]
    scores = np.round(rng.normal(0, 3, 60), 1)
    weight = weights(rng, weighted)
    found = classification_metrics(classes, y, scores, weight)
    p = 1 / (1 + np.exp(-scores))
    positive = y == "on time"
    assert found == pytest.approx(
        {
            "n_rows": 60,
            "log_loss": metrics.log_loss(positive, p, sample_weight=weight),
            "brier": metrics.brier_score_loss(positive, p, sample_weight=weight),
            "roc_auc": metrics.roc_auc_score(positive, scores, sample_weight=weight),
            "average_precision": metrics.average_precision_score(
                positive, scores, sample_weight=weight
            ),
            **of_predictions(positive, scores > 0, weight, average="binary"),
        }
    )


@pytest.mark.slow
@given(st.integers(0, 10_000), st.booleans())
def test_metrics_of_several_classes(seed, weighted):
    rng = np.random.default_rng(seed)
    classes = np.array([2, 5, 7, 11])
    y = rng.choice(classes, 60)
    scores = rng.normal(0, 3, (60, 4))
    weight = weights(rng, weighted)
    found = classification_metrics(classes, y, scores, weight)
    p = np.exp(scores)
    p /= p.sum(axis=1, keepdims=True)
    hits = classes[scores.argmax(axis=1)]
    assert found == pytest.approx(
        {
            "n_rows": 60,
            "log_loss": metrics.log_loss(y, p, sample_weight=weight, labels=classes),
            "brier": metrics.brier_score_loss(y, p, sample_weight=weight, labels=classes),
            **of_predictions(y, hits, weight, average="macro"),
        }
    )


@pytest.mark.slow
@given(st.integers(0, 10_000), st.booleans())
def test_regression_metrics_of_targets_far_from_zero(seed, weighted):
    rng = np.random.default_rng(seed)
    y = 1e6 + rng.normal(size=60)
    predicted = y + rng.normal(size=60)
    weight = weights(rng, weighted)
    found = regression_metrics(y, predicted, weight)
    squared = metrics.mean_squared_error(y, predicted, sample_weight=weight)
    assert found == pytest.approx(
        {
            "n_rows": 60,
            "r2": metrics.r2_score(y, predicted, sample_weight=weight),
            "rmse": np.sqrt(squared),
            "mae": metrics.mean_absolute_error(y, predicted, sample_weight=weight),
            "mape": metrics.mean_absolute_percentage_error(y, predicted, sample_weight=weight),
            "poisson_deviance": metrics.mean_poisson_deviance(y, predicted, sample_weight=weight),
            "gamma_deviance": metrics.mean_gamma_deviance(y, predicted, sample_weight=weight),
        }
    )


def test_a_confident_wrong_score_has_a_finite_loss():
    found = classification_metrics(np.array([0, 1]), np.array([0, 1]), np.array([800.0, 800.0]))
    assert found["log_loss"] == pytest.approx(metrics.log_loss([0, 1], [1.0, 1.0]))


def test_the_auc_of_one_class_is_nan():
    found = classification_metrics(np.array([0, 1]), np.array([1, 1]), np.array([0.5, -0.5]))
    assert np.isnan(found["roc_auc"])


def test_the_r2_of_a_constant_is_0_unless_it_is_predicted_exactly():
    found = regression_metrics(np.array([2.0, 2.0]), np.array([2.0, 1.0]))
    assert found["r2"] == 0.0
    assert found["mae"] == 0.5


@pytest.mark.parametrize(("classes", "y"), [([0, 1], [0, 2]), ([1, 2], [0, 1])])
def test_a_label_that_the_model_does_not_know_is_named(classes, y):
    with pytest.raises(DataError, match=r"y contains \[(2|0)\], which the model does not know"):
        classification_metrics(np.array(classes), np.array(y), np.zeros(2))
