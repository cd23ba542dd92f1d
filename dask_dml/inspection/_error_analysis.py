"""How good a model is on test rows, where it errs, and which threshold suits, as plain data."""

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
from dask_dml.inspection._importance import find_drivers
from dask_dml.inspection._test_pass import FittedSteps, TestedRows
from dask_dml.metrics._evaluate import ScoredRows
from dask_dml.metrics._plot import calibration_points
from dask_dml.metrics._summary import (
    classification_metrics,
    count_answers,
    find_answers,
    regression_metrics,
)

_MOST_GROUPS = 12
# Groups count as wrong if their error is larger than this many standard errors.
_CERTAIN = 4.0
# In smaller groups, the standard error is itself too uncertain.
_FEWEST_ROWS = 33
# Classes of a confusion matrix; the rarest others are left out.
_MOST_CLASSES = 8
_MOST_PERIODS = 60
# Lengths of periods in days, with their names for pandas and for people.
_PERIODS = (
    (1 / 24, "h", "hour"),
    (1.0, "D", "day"),
    (7.0, "W", "week"),
    (30.0, "M", "month"),
    (91.0, "Q", "quarter"),
    (365.0, "Y", "year"),
)
_METRICS = {
    "accuracy": ("right answers", "share of the rows"),
    "balanced_accuracy": ("balanced accuracy", "right answers, where each class counts the same"),
    "roc_auc": ("AUC", "how often the likelier of two rows is the right one; 0.5 is chance"),
    "average_precision": ("average precision", "precision over all thresholds; 1 is best"),
    "log_loss": ("log loss", "punishes answers that are sure and wrong; 0 is best"),
    "brier": ("Brier score", "mean squared error of the probabilities; 0 is best"),
    "mae": ("mean absolute error", "in the units of the target"),
    "rmse": ("root mean squared error", "the same, where large errors count more"),
    "r2": ("R²", "share of the target's variance that is explained; 1 is best"),
}
_OF_PROBABILITIES = ("log_loss", "brier")


def find_results(
    steps: FittedSteps, tested: TestedRows, target: str, n_fitted: int | None
) -> dict[str, Any]:
    """Return everything that `report.html` draws of test rows."""
    # Metrics and drivers take about equally long, so they are computed side by side.
    with warnings.catch_warnings(), ThreadPoolExecutor(1) as pool:
        # The pass over all rows has warned of the rows already, and small fits warn in vain.
        warnings.simplefilter("ignore")
        measured = pool.submit(_measure_all_rows, steps, tested, target)
        drivers = None
        if tested.sample is not None and _has_one_target(steps, tested.scored):
            drivers = find_drivers(steps, tested.sample, n_fitted)
        return measured.result() | ({} if drivers is None else {"drivers": drivers})


def _has_one_target(steps: FittedSteps, scored: ScoredRows) -> bool:
    return scored.y.ndim == 1 and (scored.scores.ndim == 1 or steps.is_classifier)


def _measure_all_rows(steps: FittedSteps, tested: TestedRows, target: str) -> dict[str, Any]:
    scored = tested.scored
    if scored.scores.ndim == 1:  # all that sort them again are faster then
        order = np.argsort(scored.scores)
        scored = ScoredRows._make(None if each is None else each[order] for each in scored)
    metrics, constant = _compare_with_constant(steps, scored)
    loss, is_worse = _compare_losses(metrics)
    is_missing = pd.isna(tested.left_out)
    answer = _name_answer(steps, target)
    found: dict[str, Any] = {
        "target": target,
        "answer": answer,
        "summary": _summarise(metrics, constant, len(scored.y)),
        "metrics": metrics,
        "constant": constant,
        "rows": len(scored.y),
        "missing": int(is_missing.sum()),
        "unknown": Counter(map(str, tested.left_out[~is_missing])).most_common(),
        "loss": loss,
        "is_worse": is_worse,
        "is_weighted": scored.sample_weight is not None,
    }
    if not _has_one_target(steps, scored):
        return found
    if tested.groups is not None:
        found["groups"] = _find_wrong_groups(tested.groups)
    if tested.times is not None:
        found["times"] = {"column": tested.time, **_find_periods(tested.times)}
    weight = np.ones(len(scored.y)) if scored.sample_weight is None else scored.sample_weight
    predicted, actual = steps.compare(scored)
    if not steps.is_classifier:
        return found | {"errors": _describe_errors(predicted, actual)}
    if len(steps.last.classes_) > 2:
        return found | {"classes": _count_answers(steps.last.classes_, scored, weight)}
    has_probabilities = hasattr(steps.last, "predict_proba")
    values = predicted if has_probabilities else scored.scores
    found["thresholds"] = _count_by_threshold(values, actual, weight, has_probabilities)
    if has_probabilities and 0.0 < actual.mean() < 1.0:
        found["calibration"] = calibration_points(actual, predicted)
    return found


def _name_answer(steps: FittedSteps, target: str) -> str:
    """Name the number that is predicted for each row, with its unit."""
    if not steps.is_classifier:
        return target
    classes = steps.last.classes_
    return f"{target} = {classes[1]}" if len(classes) == 2 else "right answers"


def _compare_with_constant(steps: FittedSteps, scored: ScoredRows) -> tuple[list[Any], str]:
    """Return names, meanings and values of metrics, beside those of the best constant answer."""
    y, scores, weight, _ = scored
    if steps.is_classifier:
        classes = steps.last.classes_
        own = classification_metrics(classes, *scored)
        counts = np.bincount(np.searchsorted(classes, y), weight, len(classes)).astype(np.float64)
        # The metrics of a constant follow from one row of each class.
        shares = np.log(np.maximum(counts / counts.sum(), np.finfo(float).eps))
        same = np.tile(shares, (len(classes), 1))
        same = same[:, 1] - same[:, 0] if len(classes) == 2 else same
        constant = classification_metrics(classes, classes, same, counts)
        answer = f"always {classes[counts.argmax()]}"
        if not hasattr(steps.last, "predict_proba"):
            own = {name: value for name, value in own.items() if name not in _OF_PROBABILITIES}
    else:
        y = y.astype(np.float64)
        mean = np.average(y, axis=0, weights=weight)
        own = regression_metrics(y, scores, weight)
        constant = regression_metrics(y, np.zeros_like(y) + mean, weight)
        answer = f"always the mean, {_format(float(mean))}" if y.ndim == 1 else "always the means"
    rows = [[*_METRICS[name], own[name], constant[name]] for name in _METRICS if name in own]
    return rows, answer


def _compare_losses(metrics: list[Any]) -> tuple[str, bool]:
    """Name the model's loss, and say whether it is larger than that of the constant answer.

    Models without probabilities are compared by their wrong answers. A constant without any loss
    has test rows of a single value, which tell nothing.
    """
    values = {name: np.array([own, constant]) for name, _, own, constant in metrics}
    names = [_METRICS[key][0] for key in ("log_loss", "rmse") if _METRICS[key][0] in values]
    own, constant = values[names[0]] if names else 1.0 - values[_METRICS["accuracy"][0]]
    return names[0] if names else "share of wrong answers", bool(own > constant > 1e-12)


def _format(number: float) -> str:
    """Write a number with four digits, and without an exponent unless it is tiny."""
    rounded = float(f"{number:.4g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 1_000 else f"{rounded:g}"


def _summarise(metrics: list[Any], constant: str, n_rows: int) -> str:
    """Say in a sentence how good the model is."""
    _, _, own, other = metrics[0]
    if metrics[0][0] == "right answers":
        return (
            f"It is right for {100 * own:.1f} % of {n_rows:,} test rows; "
            f"the answer “{constant}” is right for {100 * other:.1f} %."
        )
    return (
        f"On {n_rows:,} test rows, it is off by {_format(own)} on average; "
        f"the answer “{constant}” is off by {_format(other)}."
    )


# -- where it errs ------------------------------------------------------------------------------


def _average(sums: pd.DataFrame) -> pd.DataFrame:
    weight = sums["weight"].where(sums["weight"] > 0.0)
    return sums[["predicted", "actual", "squares"]].div(weight, axis=0)


def _find_wrong_groups(groups: dict[str, pd.DataFrame]) -> dict[str, Any]:
    """Return the levels whose mean prediction is furthest from the truth, beyond chance."""
    found: list[list[Any]] = []
    groups = {column: sums for column, sums in groups.items() if len(sums) > 1}
    for column, sums in groups.items():
        means = _average(sums)
        gap = means["predicted"] - means["actual"]
        is_certain = gap.abs() > _CERTAIN * (means["squares"] / sums["rows"]) ** 0.5
        is_certain &= sums["rows"] >= _FEWEST_ROWS
        found += [
            [f"{column} = {level}", sums["rows"][level], *means.loc[level, ["predicted", "actual"]]]
            for level in sums.index[is_certain]
        ]
    found.sort(key=lambda row: -abs(row[2] - row[3]))
    return {
        "columns": [*groups],
        "worst": found[:_MOST_GROUPS],
        "count": len(found),
        "fewest": _FEWEST_ROWS,
    }


def _find_periods(by_hour: pd.DataFrame) -> dict[str, Any]:
    """Return mean predictions and targets by hours, days or longer periods."""
    known = by_hour[by_hour.index.notna()]
    hours = pd.DatetimeIndex(known.index)
    if not len(hours):
        return {"period": "", "days": [], "means": []}
    n_days = (hours[-1] - hours[0]).total_seconds() / 86_400
    unit, period = next(
        ((unit, name) for days, unit, name in _PERIODS if n_days / days <= _MOST_PERIODS),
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
    """Count the rows from some thresholds on, and those of them that are of the second class.

    ``values`` are sorted.
    """
    at = np.quantile(values, np.linspace(0.0, 1.0, 101))
    at = np.append(at, np.linspace(0.01, 0.99, 99) if has_probabilities else 0.0)
    at = np.unique([float(f"{each:.3g}") for each in at])
    first = np.searchsorted(values, at)

    def count(weights: Array) -> Array:
        """Return the sums of the rows from each threshold on."""
        below = np.concatenate([[0.0], np.cumsum(weights)])
        return np.asarray(below[-1] - below[first])

    return {
        "at": at,
        "flagged": count(weight),
        "hits": count(weight * actual),
        "all": weight.sum(),
        "cases": (weight * actual).sum(),
        "usual": 0.5 if has_probabilities else 0.0,
    }


def _count_answers(classes: NDArray[Any], scored: ScoredRows, weight: Array) -> dict[str, Any]:
    """Return the rows, answers and right answers of each class, and the confusion matrix."""
    codes = np.searchsorted(classes, scored.y)
    answers = find_answers(classes, scored.scores, scored.answers)
    hits, came, answered = count_answers(codes, answers, weight, len(classes))
    counts = np.maximum(came, answered)
    kept = np.argsort(-counts, kind="stable")[: min(_MOST_CLASSES, np.count_nonzero(counts))]
    return {
        "names": [str(name) for name in classes],
        "kept": kept,
        "counts": confusion_matrix(codes, answers, labels=kept, sample_weight=weight),
        "came": came,
        "answered": answered,
        "hits": hits,
    }


def _describe_errors(predicted: Array, actual: Array) -> dict[str, Any]:
    """Return actual values by prediction, and how the errors are distributed."""
    errors = actual - predicted
    parts = np.array_split(np.arange(len(errors)), min(20, len(errors)))  # they are sorted
    curve = [
        [predicted[part].mean(), actual[part].mean(), *np.quantile(actual[part], [0.1, 0.9])]
        for part in parts
    ]
    low, high = np.quantile(errors, [0.005, 0.995])
    inside = errors[(errors >= low) & (errors <= high)]
    counts, edges = np.histogram(inside, 40)
    within = np.quantile(np.abs(errors), [0.5, 0.9])
    return {"curve": curve, "counts": counts, "edges": edges, "within": within}
