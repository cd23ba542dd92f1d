"""The metrics that `evaluate` and reports take from the table, and their shared summaries."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, softmax

from dask_dml._engine.sums import add_all
from dask_dml._utils.objects import without_keys
from dask_dml.metrics._labels import is_known_class, name_class, unknown_classes_error
from dask_dml.metrics._outputs import Outputs, compute_class_indices
from dask_dml.metrics._plan import (
    Plan,
    ScoredSamples,
    check_weight,
    record_warnings,
    sum_in_batches,
)
from dask_dml.metrics._ranking import Tables, compute_areas, tabulate_scores
from dask_dml.metrics._reductions import LabelCounts, Metric, flatten_column
from dask_dml.metrics._table import METRICS

Totals = dict[str, Any]  # see `sum_metrics`

_CLASS_METRICS = ("precision", "recall", "f1")
_POINT_METRICS = {
    "r2": "r2_score",
    "rmse": "root_mean_squared_error",
    "mae": "mean_absolute_error",
    "mape": "mean_absolute_percentage_error",
    "poisson_deviance": "mean_poisson_deviance",
    "gamma_deviance": "mean_gamma_deviance",
}


def _select_metrics(outputs: Outputs) -> dict[str, Metric]:
    """Return a model's metrics except for the areas. Those of a classifier take class indices."""
    if outputs.classes is None:
        point_metrics = {key: METRICS[name] for key, name in _POINT_METRICS.items()}
        if outputs.quantile is None:
            return point_metrics
        quantile_metrics = {
            "pinball_loss": METRICS["mean_pinball_loss"].with_options(alpha=outputs.quantile),
            "coverage": METRICS["quantile_coverage"],
        }
        # A median is also a point prediction, which people compare with those of other models.
        return point_metrics | quantile_metrics if outputs.quantile == 0.5 else quantile_metrics
    indices = np.arange(len(outputs.classes))
    averaging = {"pos_label": outputs.positive_index} if len(indices) == 2 else {"average": "macro"}
    return {
        "log_loss": replace(METRICS["log_loss"], classes=indices),
        "brier": replace(METRICS["brier_score_loss"], classes=indices),
        "accuracy": METRICS["accuracy_score"],
        "balanced_accuracy": METRICS["balanced_accuracy_score"],
        "precision": METRICS["precision_score"].with_options(**averaging),
        "recall": METRICS["recall_score"].with_options(**averaging),
        "f1": METRICS["f1_score"].with_options(**averaging),
    }


def sum_metrics(plan: Plan, blocks: list[Any], outputs: Outputs) -> Any:
    """Reduce blocks of `ScoredSamples` to the totals that `finish_metrics` needs.

    For a binary classifier, they include the "areas" under the ROC and precision-recall curves.
    """
    totals = plan.sum(plan.map(sum_block, blocks, outputs))
    if outputs.pos_label is None:
        return totals
    areas = compute_areas(plan, plan.map(tabulate_binary, blocks, outputs))
    return plan.apply(add_all, totals, areas)


def sum_block(block: ScoredSamples, outputs: Outputs) -> Totals:
    """Return a block's part of the totals, except for the areas."""
    return sum_in_batches(block, _sum_batch, outputs)


def _sum_batch(block: ScoredSamples, outputs: Outputs) -> Totals:
    totals = {"n_rows": len(block.y), "weight": block.weight.sum()}
    metrics = _select_metrics(outputs)
    if outputs.classes is None:
        return totals | _sum_regression(block, metrics)
    return totals | _sum_classification(block, outputs.classes, metrics)


def _sum_regression(rows: ScoredSamples, metrics: dict[str, Metric]) -> Totals:
    """Summarize a block for each metric, and always for R2, which has the targets' moments."""
    sums = {"r2": METRICS["r2_score"].summarize(rows)}  # This also refuses invalid values.
    n_undefined = dict.fromkeys(metrics, 0)
    for key in sorted(metrics.keys() - {"r2"}):
        try:
            sums[key] = metrics[key].summarize(rows)
        except ValueError:  # The values are outside the metric's domain, such as a deviance's.
            # The summary keeps its form, which in a study must be the same at all sites.
            ones = np.ones(1)
            sums[key] = metrics[key].summarize(ScoredSamples(ones, ones))
            n_undefined[key] = 1
    if "mape" in metrics:
        # scikit-learn divides by a tiny number in place of a target of 0.
        n_undefined["mape"] += int(np.any(rows.y[rows.weight != 0.0] == 0.0))
    return sums | {"n_undefined": n_undefined}


def _sum_classification(
    block: ScoredSamples, classes: NDArray[Any], metrics: dict[str, Metric]
) -> Totals:
    """Summarize a block. All metrics of predicted labels share the summary "labels"."""
    rows = block._replace(y=flatten_column(block.y))
    is_known = is_known_class(classes, rows.y)
    unknown = rows.y[~is_known & (rows.weight != 0.0)]
    if len(unknown):
        raise unknown_classes_error(classes, unknown)
    if not is_known.any():
        return {}
    y, scores, weight, predicted_labels = rows.take(is_known)
    codes = np.searchsorted(classes, y)
    predicted = compute_class_indices(classes, scores, predicted_labels)
    scores = scores.astype(np.float64)
    probabilities = expit(scores) if scores.ndim == 1 else softmax(scores, axis=1)
    return {"labels": metrics["f1"].summarize(ScoredSamples(codes, predicted, weight))} | {
        key: metric.summarize(ScoredSamples(codes, probabilities, weight))
        for key, metric in metrics.items()
        if not isinstance(metric, LabelCounts)
    }


def tabulate_binary(block: ScoredSamples, outputs: Outputs) -> Tables:
    """Tabulate a block's scores for the areas under the ROC and precision-recall curves."""
    is_positive = block.y.ravel() == outputs.pos_label
    scores = outputs.orient(block.scores)
    return {"areas": tabulate_scores(scores, is_positive, block.compact_weight)}


def finish_metrics(totals: Totals, outputs: Outputs) -> dict[str, float]:
    """Return the metrics by name; see `evaluate`."""
    check_weight(totals["weight"])
    values = {"n_rows": totals["n_rows"]}
    for key, metric in _select_metrics(outputs).items():
        if key == "pinball_loss":
            values["quantile"] = outputs.quantile
        total = totals["labels" if isinstance(metric, LabelCounts) else key]
        # The user has asked for no metric in particular, so an undefined one gives no warning.
        is_undefined = totals.get("n_undefined", {}).get(key)
        values[key] = np.nan if is_undefined else float(record_warnings(metric.finish, total)[0])
    if outputs.classes is not None and not outputs.has_probabilities:
        values |= {"log_loss": np.nan, "brier": np.nan}
    if areas := totals.get("areas"):
        values |= {"roc_auc": areas.roc_auc, "average_precision": areas.average_precision}
    if outputs.classes is not None and outputs.is_positive_open:
        values = without_keys(values, [*_CLASS_METRICS, "average_precision"])
        values |= _name_by_class(totals, outputs, outputs.classes)
    return values


def _name_by_class(totals: Totals, outputs: Outputs, classes: NDArray[Any]) -> dict[str, float]:
    """Return the metrics of each of two classes, under names such as "recall_fraud"."""
    values = {}
    for index, label in enumerate(classes.tolist()):
        metrics = _select_metrics(replace(outputs, positive_index=index))
        for key in _CLASS_METRICS:
            value, _ = record_warnings(metrics[key].finish, totals["labels"])
            values[f"{key}_{name_class(label)}"] = float(value)
    return values


def compute_metrics(outputs: Outputs, scored: ScoredSamples) -> dict[str, float]:
    """Compute the metrics of rows in memory, whose scores are those of `compute_scores`."""
    plan = Plan()
    blocks = [scored if len(scored.y) else None]  # None stands for a block without rows.
    totals = plan.compute(sum_metrics(plan, blocks, outputs))
    return finish_metrics(totals, outputs)
