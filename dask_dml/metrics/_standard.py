"""scikit-learn's metrics and scorers, extended to lazy targets and predictions."""

from collections.abc import Callable
from typing import Any

import sklearn.metrics

from dask_dml.metrics._docstrings import with_example
from dask_dml.metrics._scorer import accept_lazy_inputs, get_scorer, list_scorer_names

# Input data for the docstring examples of the metrics below.
_LABELS = {"y_true": [0, 1, 1, 0], "y_pred": [0, 1, 0, 0]}
_PROBABILITIES = {"y_true": [0, 1, 1, 0], "y_pred": [0.1, 0.8, 0.3, 0.4]}
_AMOUNTS = {"y_true": [1.0, 2.0, 4.0, 8.0], "y_pred": [1.0, 3.0, 4.0, 6.0]}


def _wrap(
    metric: Callable[..., Any],
    inputs: dict[str, Any],
    output: str,
    call: str = "round(float({}(y_true, y_pred)), 3)",
) -> Callable[..., Any]:
    """Extend a metric to lazy inputs, and give it an example that prints ``output``."""
    return with_example(accept_lazy_inputs(metric), inputs, call, output)


accuracy_score = _wrap(sklearn.metrics.accuracy_score, _LABELS, "0.75")
average_precision_score = _wrap(sklearn.metrics.average_precision_score, _PROBABILITIES, "0.833")
balanced_accuracy_score = _wrap(sklearn.metrics.balanced_accuracy_score, _LABELS, "0.75")
brier_score_loss = _wrap(sklearn.metrics.brier_score_loss, _PROBABILITIES, "0.175")
classification_report = _wrap(
    sklearn.metrics.classification_report,
    _LABELS,
    "0.75",
    '{}(y_true, y_pred, output_dict=True)["accuracy"]',
)
confusion_matrix = _wrap(
    sklearn.metrics.confusion_matrix, _LABELS, "[[2, 0], [1, 1]]", "{}(y_true, y_pred).tolist()"
)
f1_score = _wrap(sklearn.metrics.f1_score, _LABELS, "0.667")
fbeta_score = _wrap(
    sklearn.metrics.fbeta_score, _LABELS, "0.556", "round(float({}(y_true, y_pred, beta=2)), 3)"
)
log_loss = _wrap(sklearn.metrics.log_loss, _PROBABILITIES, "0.511")
mean_absolute_error = _wrap(sklearn.metrics.mean_absolute_error, _AMOUNTS, "0.75")
mean_absolute_percentage_error = _wrap(
    sklearn.metrics.mean_absolute_percentage_error, _AMOUNTS, "0.188"
)
mean_gamma_deviance = _wrap(sklearn.metrics.mean_gamma_deviance, _AMOUNTS, "0.059")
mean_pinball_loss = _wrap(sklearn.metrics.mean_pinball_loss, _AMOUNTS, "0.375")
mean_poisson_deviance = _wrap(sklearn.metrics.mean_poisson_deviance, _AMOUNTS, "0.245")
mean_squared_error = _wrap(sklearn.metrics.mean_squared_error, _AMOUNTS, "1.25")
mean_squared_log_error = _wrap(sklearn.metrics.mean_squared_log_error, _AMOUNTS, "0.036")
mean_tweedie_deviance = _wrap(sklearn.metrics.mean_tweedie_deviance, _AMOUNTS, "1.25")
median_absolute_error = _wrap(sklearn.metrics.median_absolute_error, _AMOUNTS, "0.5")
precision_recall_curve = _wrap(
    sklearn.metrics.precision_recall_curve,
    _PROBABILITIES,
    "[1.0, 1.0, 0.5, 0.5, 0.0]",
    "{}(y_true, y_pred)[1].tolist()  # recalls",
)
precision_score = _wrap(sklearn.metrics.precision_score, _LABELS, "1.0")
r2_score = _wrap(sklearn.metrics.r2_score, _AMOUNTS, "0.826")
recall_score = _wrap(sklearn.metrics.recall_score, _LABELS, "0.5")
roc_auc_score = _wrap(sklearn.metrics.roc_auc_score, _PROBABILITIES, "0.75")
roc_curve = _wrap(
    sklearn.metrics.roc_curve,
    _PROBABILITIES,
    "[0.0, 0.5, 0.5, 1.0, 1.0]",
    "{}(y_true, y_pred)[1].tolist()  # true positive rates",
)
root_mean_squared_error = _wrap(sklearn.metrics.root_mean_squared_error, _AMOUNTS, "1.118")
top_k_accuracy_score = _wrap(
    sklearn.metrics.top_k_accuracy_score,
    {"y_true": [0, 1, 2], "y_pred": [[0.5, 0.3, 0.2], [0.6, 0.3, 0.1], [0.2, 0.7, 0.1]]},
    "0.667",
    "round({}(y_true, y_pred, k=2), 3)",
)

SCORERS = {name: get_scorer(name) for name in list_scorer_names()}
