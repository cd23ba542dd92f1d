"""Test metrics, error analysis and decision thresholds for the model report, as plain data."""

from __future__ import annotations

import warnings
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.metrics import confusion_matrix

from dask_dml._utils.typing import Array
from dask_dml.inspection._evaluation_pass import EvaluationData, FittedSteps
from dask_dml.inspection._importance import compute_feature_importance
from dask_dml.metrics._evaluate import ScoredSamples
from dask_dml.metrics._plot import calibration_points
from dask_dml.metrics._summary import (
    classification_metrics,
    compute_class_indices,
    count_by_class,
    regression_metrics,
)

_MAX_GROUPS = 12
# A category is reported as biased if its mean residual exceeds this many standard errors.
_Z_THRESHOLD = 4.0
# A category with fewer rows than this is never reported as biased, because its standard error is
# unreliable.
_MIN_GROUP_ROWS = 33
# The confusion matrix shows at most this many classes, and omits the rarest.
_MAX_CLASSES = 8
_MAX_PERIODS = 60
# The periods by which a time plot can be grouped: (length in days, pandas frequency, display name).
_PERIODS = (
    (1 / 24, "h", "hour"),
    (1.0, "D", "day"),
    (7.0, "W", "week"),
    (30.0, "M", "month"),
    (91.0, "Q", "quarter"),
    (365.0, "Y", "year"),
)
_METRICS = {
    "accuracy": ("accuracy", "fraction of predictions that are correct"),
    "balanced_accuracy": ("balanced accuracy", "accuracy with equal weight for each class"),
    "roc_auc": ("AUC", "how often a positive row outranks a negative one; 0.5 is chance"),
    "average_precision": ("average precision", "precision over all thresholds; 1 is best"),
    "log_loss": ("log loss", "penalises confident but wrong predictions; 0 is best"),
    "brier": ("Brier score", "mean squared error of the probabilities; 0 is best"),
    "mae": ("mean absolute error", "in the units of the target"),
    "rmse": ("root mean squared error", "in the same units, but more sensitive to large errors"),
    "r2": ("R²", "fraction of the target's variance that is explained; 1 is best"),
}
_PROBABILITY_METRICS = ("log_loss", "brier")


def analyse_test_set(
    steps: FittedSteps, tested: EvaluationData, target: str, n_fitted: int | None
) -> dict[str, Any]:
    """Compute all the test set results that `report.html` displays."""
    # The metrics and the feature importance take about equally long, so they run concurrently.
    with warnings.catch_warnings(), ThreadPoolExecutor(1) as pool:
        # Ignore warnings. `run_test_pass` has already warned about the data, and warnings from the
        # bootstrap refits behind the error bands say nothing about the user's model.
        warnings.simplefilter("ignore")
        measured = pool.submit(_analyse_predictions, steps, tested, target)
        importance = None
        if tested.sample is not None and _has_one_target(steps, tested.scored):
            importance = compute_feature_importance(steps, tested.sample, n_fitted)
        return measured.result() | ({} if importance is None else {"drivers": importance})


def _has_one_target(steps: FittedSteps, scored: ScoredSamples) -> bool:
    return scored.y.ndim == 1 and (scored.scores.ndim == 1 or steps.is_classifier)


def _analyse_predictions(steps: FittedSteps, tested: EvaluationData, target: str) -> dict[str, Any]:
    scored = tested.scored
    # Sort the rows by the model's output. `_count_by_threshold` and `_describe_errors` rely on this
    # order, and metrics that sort internally, such as AUC, run faster.
    if scored.scores.ndim == 1:
        order = np.argsort(scored.scores)
        scored = ScoredSamples._make(None if each is None else each[order] for each in scored)
    metrics, baseline = _compare_with_baseline(steps, scored)
    loss, is_worse = _compare_losses(metrics)
    is_missing = pd.isna(tested.left_out)
    quantity = _name_predicted_quantity(steps, target)
    results: dict[str, Any] = {
        "target": target,
        "answer": quantity,
        "summary": _summarise(metrics, baseline, len(scored.y)),
        "metrics": metrics,
        "constant": baseline,
        "rows": len(scored.y),
        "missing": int(is_missing.sum()),
        "unknown": Counter(map(str, tested.left_out[~is_missing])).most_common(),
        "loss": loss,
        "is_worse": is_worse,
        "is_weighted": scored.sample_weight is not None,
    }
    if not _has_one_target(steps, scored):
        return results
    if tested.groups is not None:
        results["groups"] = _detect_biased_groups(tested.groups)
    if tested.times is not None:
        results["times"] = {"column": tested.time, **_average_by_period(tested.times)}
    weight = np.ones(len(scored.y)) if scored.sample_weight is None else scored.sample_weight
    predicted, actual = steps.compare(scored)
    if not steps.is_classifier:
        return results | {"errors": _describe_errors(predicted, actual)}
    if len(steps.last.classes_) > 2:
        return results | {"classes": _describe_classes(steps.last.classes_, scored, weight)}
    has_probabilities = hasattr(steps.last, "predict_proba")
    values = predicted if has_probabilities else scored.scores
    results["thresholds"] = _count_by_threshold(values, actual, weight, has_probabilities)
    if has_probabilities and 0.0 < actual.mean() < 1.0:
        results["calibration"] = calibration_points(actual, predicted)
    return results


def _name_predicted_quantity(steps: FittedSteps, target: str) -> str:
    """Return the label of the predicted quantity, for use in captions and on axes."""
    if not steps.is_classifier:
        return target
    classes = steps.last.classes_
    return f"{target} = {classes[1]}" if len(classes) == 2 else "correct predictions"


def _compare_with_baseline(steps: FittedSteps, scored: ScoredSamples) -> tuple[list[Any], str]:
    """Compare the model with the best constant prediction, which is the baseline.

    Returns one row per metric (name, description, the model's value, the baseline's value) and a
    description of the baseline.
    """
    y, scores, weight, _ = scored
    if steps.is_classifier:
        classes = steps.last.classes_
        own = classification_metrics(classes, *scored)
        counts = np.bincount(np.searchsorted(classes, y), weight, len(classes)).astype(np.float64)
        # The baseline predicts the same for every row, so one weighted row per class is enough to
        # compute its metrics.
        log_priors = np.log(np.maximum(counts / counts.sum(), np.finfo(float).eps))
        baseline_scores = np.tile(log_priors, (len(classes), 1))
        baseline_scores = (
            baseline_scores[:, 1] - baseline_scores[:, 0] if len(classes) == 2 else baseline_scores
        )
        baseline = classification_metrics(classes, classes, baseline_scores, counts)
        description = f"always {classes[counts.argmax()]}"
        if not hasattr(steps.last, "predict_proba"):
            own = {name: value for name, value in own.items() if name not in _PROBABILITY_METRICS}
    else:
        y = y.astype(np.float64)
        mean = np.average(y, axis=0, weights=weight)
        own = regression_metrics(y, scores, weight)
        baseline = regression_metrics(y, np.zeros_like(y) + mean, weight)
        description = (
            f"always the mean, {_format(float(mean))}" if y.ndim == 1 else "always the means"
        )
    rows = [[*_METRICS[name], own[name], baseline[name]] for name in _METRICS if name in own]
    return rows, description


def _compare_losses(metrics: list[Any]) -> tuple[str, bool]:
    """Return the name of the model's loss, and whether it is worse than the baseline's.

    Classifiers without probabilities are compared by error rate. A baseline with zero loss means
    that the test target is constant. In that case the model is never reported as worse.
    """
    values = {name: np.array([own, baseline]) for name, _, own, baseline in metrics}
    names = [_METRICS[key][0] for key in ("log_loss", "rmse") if _METRICS[key][0] in values]
    own, baseline = values[names[0]] if names else 1.0 - values[_METRICS["accuracy"][0]]
    return names[0] if names else "error rate", bool(own > baseline > 1e-12)


def _format(number: float) -> str:
    """Format a number to four significant digits; only tiny numbers get scientific notation."""
    rounded = float(f"{number:.4g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1_000 else f"{rounded:g}"


def _summarise(metrics: list[Any], baseline: str, n_rows: int) -> str:
    """Summarise the model's performance against the baseline in one sentence."""
    _, _, own, other = metrics[0]
    if metrics[0][0] == "accuracy":
        return (
            f"Its accuracy is {100 * own:.1f} % on a test set of {n_rows:,} rows, "
            f"compared with {100 * other:.1f} % for the baseline “{baseline}”."
        )
    return (
        f"Its mean absolute error is {_format(own)} on a test set of {n_rows:,} rows, "
        f"compared with {_format(other)} for the baseline “{baseline}”."
    )


# -- error analysis -----------------------------------------------------------------------------


def _average(sums: pd.DataFrame) -> pd.DataFrame:
    weight = sums["weight"].where(sums["weight"] > 0.0)
    return sums[["predicted", "actual", "squares"]].div(weight, axis=0)


def _detect_biased_groups(groups: dict[str, pd.DataFrame]) -> dict[str, Any]:
    """Find the categories whose mean prediction differs significantly from their mean target.

    The result lists those with the largest differences.
    """
    biased: list[list[Any]] = []
    groups = {column: sums for column, sums in groups.items() if len(sums) > 1}
    for column, sums in groups.items():
        means = _average(sums)
        gap = means["predicted"] - means["actual"]
        is_significant = gap.abs() > _Z_THRESHOLD * (means["squares"] / sums["rows"]) ** 0.5
        is_significant &= sums["rows"] >= _MIN_GROUP_ROWS
        biased += [
            [
                f"{column} = {category}",
                sums["rows"][category],
                *means.loc[category, ["predicted", "actual"]],
            ]
            for category in sums.index[is_significant]
        ]
    biased.sort(key=lambda row: -abs(row[2] - row[3]))
    return {
        "columns": [*groups],
        "worst": biased[:_MAX_GROUPS],
        "count": len(biased),
        "fewest": _MIN_GROUP_ROWS,
    }


def _average_by_period(by_hour: pd.DataFrame) -> dict[str, Any]:
    """Return the mean prediction and mean target per hour, day or longer period."""
    known = by_hour[by_hour.index.notna()]
    hours = pd.DatetimeIndex(known.index)
    if not len(hours):
        return {"period": "", "days": [], "means": []}
    n_days = (hours[-1] - hours[0]).total_seconds() / 86_400
    unit, period = next(
        ((unit, name) for days, unit, name in _PERIODS if n_days / days <= _MAX_PERIODS),
        _PERIODS[-1][1:],
    )
    sums = known.groupby(hours.to_period(unit).start_time).sum()
    starts = pd.DatetimeIndex(sums.index).to_numpy("M8[h]").astype(np.int64) / 24
    means = _average(sums)
    return {
        "period": period,
        "days": starts,
        "predicted": means["predicted"].to_numpy(),
        "actual": means["actual"].to_numpy(),
        "rows": sums["rows"].to_numpy(),
    }


# -- thresholds, classes and errors -------------------------------------------------------------


def _count_by_threshold(
    values: Array, actual: Array, weight: Array, has_probabilities: bool
) -> dict[str, Any]:
    """For a range of thresholds, count the rows predicted positive and the true positives.

    ``values`` holds the probabilities or decision function values in ascending order, and
    ``actual`` the 0/1 labels. Besides the two counts, the result contains the thresholds tried, the
    default threshold, the total weight of all rows, and the total weight of the positive rows.
    """
    thresholds = np.quantile(values, np.linspace(0.0, 1.0, 101))
    thresholds = np.append(thresholds, np.linspace(0.01, 0.99, 99) if has_probabilities else 0.0)
    thresholds = np.unique([float(f"{each:.3g}") for each in thresholds])
    first = np.searchsorted(values, thresholds)

    def count(weights: Array) -> Array:
        """Return the total weight of the rows at or above each threshold."""
        below = np.concatenate([[0.0], np.cumsum(weights)])
        return np.asarray(below[-1] - below[first])

    return {
        "at": thresholds,
        "flagged": count(weight),
        "hits": count(weight * actual),
        "all": weight.sum(),
        "cases": (weight * actual).sum(),
        "usual": 0.5 if has_probabilities else 0.0,
    }


def _describe_classes(
    classes: NDArray[Any], scored: ScoredSamples, weight: Array
) -> dict[str, Any]:
    """Return the confusion matrix, and per-class counts of true, predicted and correct labels."""
    codes = np.searchsorted(classes, scored.y)
    predicted = compute_class_indices(classes, scored.scores, scored.predicted_labels)
    true_positives, support, n_predicted = count_by_class(codes, predicted, weight, len(classes))
    counts = np.maximum(support, n_predicted)
    kept = np.argsort(-counts, kind="stable")[: min(_MAX_CLASSES, np.count_nonzero(counts))]
    return {
        "names": [str(name) for name in classes],
        "kept": kept,
        "counts": confusion_matrix(codes, predicted, labels=kept, sample_weight=weight),
        "came": support,
        "answered": n_predicted,
        "hits": true_positives,
    }


def _describe_errors(predicted: Array, actual: Array) -> dict[str, Any]:
    """Return the data for two regression plots: actual versus predicted, and residual histogram."""
    errors = actual - predicted
    # The rows are already sorted by prediction, so equal slices of them are quantile bins.
    parts = np.array_split(np.arange(len(errors)), min(20, len(errors)))
    curve = [
        [predicted[part].mean(), actual[part].mean(), *np.quantile(actual[part], [0.1, 0.9])]
        for part in parts
    ]
    low, high = np.quantile(errors, [0.005, 0.995])
    inside = errors[(errors >= low) & (errors <= high)]
    counts, edges = np.histogram(inside, 40)
    within = np.quantile(np.abs(errors), [0.5, 0.9])
    return {"curve": curve, "counts": counts, "edges": edges, "within": within}
