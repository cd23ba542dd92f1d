"""Test metrics, error analysis and decision thresholds for the model report, as plain data."""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, softmax

from dask_dml._utils.typing import Array
from dask_dml.metrics._plan import Plan, ScoredSamples
from dask_dml.metrics._ranking import Tables, compute_quantiles
from dask_dml.metrics._reductions import compute_target_moments, tabulate_errors
from dask_dml.metrics._summary import (
    check_totals,
    classification_metrics,
    compute_class_indices,
    finish_metrics,
    sum_metrics,
)

# The bins of the plots are chosen from a random sample of about this many rows.
_SAMPLE_ROWS, _SAMPLE_SEED = 100_000, 0x1F6C9D42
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


class Outputs(NamedTuple):
    """What a model's raw predictions mean. ``classes`` is None for a regressor."""

    classes: NDArray[Any] | None
    has_probabilities: bool

    def convert(self, scores: Array) -> Array:
        """Convert raw predictions to probabilities; a regressor's predictions are only reshaped.

        The result has shape (n, K). For binary classification, K is 1 and the column refers to the
        positive class. If the classifier has no `predict_proba`, the predicted class gets 1 and the
        others get 0.
        """
        if self.classes is None:
            return scores.reshape(len(scores), -1)
        is_binary, outputs = scores.ndim == 1, np.zeros((len(scores), *scores.shape[1:]))
        if self.has_probabilities:
            outputs[:] = expit(scores) if is_binary else softmax(scores, axis=1)
        elif is_binary:
            outputs[:] = scores > 0.0
        else:
            outputs[np.arange(len(scores)), scores.argmax(axis=1)] = 1.0
        return outputs[:, None] if is_binary else outputs

    def compare(self, scored: ScoredSamples) -> tuple[Array, Array]:
        """Return a predicted and an actual value for each row.

        If the model is well calibrated, the two have the same mean. They are:

        - Regression: the prediction and the target.
        - Two classes: the probability of the positive class, and the 0/1 label.
        - Multiclass: the predicted class's probability, and 1 if that class is correct, else 0.
        """
        y, outputs = scored.y, self.convert(scored.scores)
        if self.classes is None:
            return outputs[:, 0], y.astype(np.float64)
        classes = self.classes
        if len(classes) == 2:
            return outputs[:, 0], (y == classes[1]).astype(np.float64)
        predicted = compute_class_indices(classes, scored.scores, scored.predicted_labels)
        return outputs[np.arange(len(y)), predicted], (classes[predicted] == y).astype(np.float64)


def analyse_predictions(
    plan: Plan, blocks: list[Any], outputs: Outputs, overview: Any, target: str
) -> Any:
    """Compute the test set results that `report.html` displays, except for feature importance.

    ``blocks`` holds the `ScoredSamples` of each part of the test set. ``overview`` is a dict with
    the counts of excluded rows ("missing", "unknown") and the tables of sums by "groups" and
    "times". The result is None if no rows are left. All metrics and counts are exact.
    """
    totals = plan.apply(_check, sum_metrics(plan, blocks, outputs.classes), outputs)
    samples = [plan.apply(_sample, block, n, totals, outputs) for n, block in enumerate(blocks)]
    bins = plan.apply(_choose_bins, plan.sum(samples), totals, outputs)
    counts = plan.sum(plan.map(_count_in_bins, blocks, bins, outputs))
    baseline = within = None
    if outputs.classes is None:
        baseline = sum_metrics(plan, plan.map(_predict_mean, blocks, totals), None)
        within = compute_quantiles(plan, plan.map(_tabulate_errors, blocks), [0.5, 0.9])
    results = plan.apply(_describe_metrics, totals, baseline, overview, outputs, target)
    return plan.apply(_add_plots, results, totals, bins, counts, within, overview, outputs)


def _check(totals: dict[Any, Any], outputs: Outputs) -> dict[Any, Any]:
    check_totals(totals, outputs.classes)
    return totals


def _predict_mean(scored: ScoredSamples, totals: dict[Any, Any]) -> ScoredSamples:
    mean, _ = compute_target_moments(totals)
    return scored._replace(scores=np.zeros(scored.y.shape) + mean)


def _tabulate_errors(scored: ScoredSamples) -> Tables:
    return tabulate_errors(scored._replace(sample_weight=None)) if scored.y.ndim == 1 else {}


def _describe_metrics(
    totals: dict[Any, Any], of_mean: Any, overview: dict[str, Any], outputs: Outputs, target: str
) -> dict[str, Any]:
    metrics, baseline = _compare_with_baseline(totals, of_mean, outputs)
    loss, is_worse = _compare_losses(metrics)
    unknown = Counter({str(label): count for label, count in overview["unknown"].items()})
    return {
        "target": target,
        "answer": _name_predicted_quantity(outputs.classes, target),
        "summary": _summarise(metrics, baseline, totals["n_rows"]),
        "metrics": metrics,
        "constant": baseline,
        "rows": totals["n_rows"],
        "missing": overview["missing"],
        "unknown": unknown.most_common(),
        "loss": loss,
        "is_worse": is_worse,
    }


def _name_predicted_quantity(classes: NDArray[Any] | None, target: str) -> str:
    """Return the label of the predicted quantity, for use in captions and on axes."""
    if classes is None:
        return target
    return f"{target} = {classes[1]}" if len(classes) == 2 else "correct predictions"


def _compare_with_baseline(
    totals: dict[Any, Any], of_mean: Any, outputs: Outputs
) -> tuple[list[Any], str]:
    """Compare the model with the best constant prediction, which is the baseline.

    ``totals`` is the model's result of `sum_metrics`. For a regressor, ``of_mean`` is the result
    for always predicting the mean. Returns one row per metric (name, description, the model's
    value, the baseline's value) and a description of the baseline.
    """
    classes = outputs.classes
    own = finish_metrics(totals, classes)
    if classes is not None:
        _, counts, _ = totals["by_class"]
        # The baseline predicts the same for every row, so one weighted row per class is enough to
        # compute its metrics.
        log_priors = np.log(np.maximum(counts / counts.sum(), np.finfo(float).eps))
        baseline_scores = np.tile(log_priors, (len(classes), 1))
        baseline_scores = (
            baseline_scores[:, 1] - baseline_scores[:, 0] if len(classes) == 2 else baseline_scores
        )
        baseline = classification_metrics(classes, classes, baseline_scores, counts)
        description = f"always {classes[counts.argmax()]}"
        if not outputs.has_probabilities:
            own = {name: value for name, value in own.items() if name not in _PROBABILITY_METRICS}
    else:
        mean, _ = compute_target_moments(totals)
        baseline = finish_metrics(of_mean, None)
        # The R2 of the mean is 0, and should not be displayed as a rounding error such as -2e-16.
        baseline["r2"] = round(baseline["r2"], 9) + 0.0
        description = (
            f"always the mean, {_format(float(mean[0]))}" if len(mean) == 1 else "always the means"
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


def has_one_target(scored: ScoredSamples, outputs: Outputs) -> bool:
    """Whether the model predicts a single target, which the plots require."""
    return scored.y.ndim == 1 and (scored.scores.ndim == 1 or outputs.classes is not None)


def _compare_for_plots(scored: ScoredSamples, outputs: Outputs) -> tuple[Array, Array]:
    """Like `Outputs.compare`, but a binary classifier without probabilities keeps its scores."""
    predicted, actual = outputs.compare(scored)
    keeps_scores = scored.scores.ndim == 1 and not outputs.has_probabilities
    return scored.scores if keeps_scores else predicted, actual


def _sample(scored: ScoredSamples, number: int, totals: dict[Any, Any], outputs: Outputs) -> Any:
    """Return predicted and actual values of random rows, in a list that `Plan.sum` concatenates."""
    if not has_one_target(scored, outputs):
        return None
    draws = np.random.default_rng([_SAMPLE_SEED, number]).random(len(scored.y))
    sampled = scored.take(draws < _SAMPLE_ROWS / totals["n_rows"])
    return [np.stack(_compare_for_plots(sampled, outputs))] if len(sampled.y) else None


def _choose_bins(samples: list[Array], totals: dict[Any, Any], outputs: Outputs) -> dict[str, Any]:
    """Choose what the plots count: ranges of residuals, frequent classes, or thresholds."""
    predicted, actual = np.concatenate(samples, axis=1)
    if outputs.classes is None:
        errors = actual - predicted
        low, high = np.quantile(errors, [0.005, 0.995])
        edges = np.histogram_bin_edges(errors[(errors >= low) & (errors <= high)], 40)
        parts = np.array_split(np.argsort(predicted, kind="stable"), min(20, len(errors)))
        curve = [
            [predicted[part].mean(), actual[part].mean(), *np.quantile(actual[part], [0.1, 0.9])]
            for part in parts
        ]
        return {"edges": edges, "curve": np.array(curve)}
    if len(outputs.classes) > 2:
        counts = totals["by_class"][1:].max(axis=0)
        n_kept = min(_MAX_CLASSES, np.count_nonzero(counts))
        return {"kept": np.argsort(-counts, kind="stable")[:n_kept]}
    quantiles = np.quantile(predicted, np.linspace(0.0, 1.0, 101))
    round_values = np.linspace(0.01, 0.99, 99) if outputs.has_probabilities else 0.0
    thresholds = np.unique([float(f"{each:.3g}") for each in np.append(quantiles, round_values)])
    return {"thresholds": thresholds, "deciles": quantiles[10:100:10]}


def _count_in_bins(scored: ScoredSamples, bins: Any, outputs: Outputs) -> dict[str, Any] | None:
    if bins is None:
        return None
    classes, weight = outputs.classes, scored.weight
    if classes is not None and len(classes) > 2:
        # All classes that the confusion matrix omits share an extra row and column.
        size = len(bins["kept"]) + 1
        position = np.full(len(classes), size - 1)
        position[bins["kept"]] = np.arange(size - 1)
        rows = position[np.searchsorted(classes, scored.y)]
        columns = position[compute_class_indices(classes, scored.scores, scored.predicted_labels)]
        matrix = np.bincount(rows * size + columns, weight, size**2).reshape(size, size)
        return {"confusion": matrix[:-1, :-1]}
    predicted, actual = _compare_for_plots(scored, outputs)
    if classes is None:
        return {"residuals": np.histogram(actual - predicted, bins["edges"])[0]}
    thresholds, deciles = bins["thresholds"], np.searchsorted(bins["deciles"], predicted)
    n_reached = np.searchsorted(thresholds, predicted, side="right")
    by_threshold = [
        np.bincount(n_reached, w, len(thresholds) + 1) for w in (weight, weight * actual)
    ]
    by_decile = [np.bincount(deciles, values, 10) for values in (None, predicted, actual)]
    return {"by_threshold": np.array(by_threshold), "by_decile": np.array(by_decile)}


def _add_plots(
    results: dict[str, Any],
    totals: dict[Any, Any],
    bins: Any,
    counts: Any,
    within: Any,
    overview: dict[str, Any],
    outputs: Outputs,
) -> dict[str, Any]:
    if bins is None:
        return results
    plots: dict[str, Any] = {}
    if "groups" in overview:
        plots["groups"] = _detect_biased_groups(overview["groups"])
    for column, by_hour in [*overview.get("times", {}).items()][:1]:
        plots["times"] = {"column": column, **_average_by_period(by_hour)}
    if outputs.classes is None:
        plots["errors"] = bins | {"counts": counts["residuals"], "within": within[0]}
    elif len(outputs.classes) > 2:
        true_positives, support, n_predicted = totals["by_class"]
        plots["classes"] = {
            "names": [str(name) for name in outputs.classes],
            "kept": bins["kept"],
            "counts": counts["confusion"],
            "came": support,
            "answered": n_predicted,
            "hits": true_positives,
        }
    else:
        # The first entry counts all rows, and the others those at or above each threshold.
        flagged, hits = counts["by_threshold"][:, ::-1].cumsum(axis=1)[:, ::-1]
        plots["thresholds"] = {
            "at": bins["thresholds"],
            "flagged": flagged[1:],
            "hits": hits[1:],
            "all": flagged[0],
            "cases": hits[0],
            "usual": 0.5 if outputs.has_probabilities else 0.0,
        }
        n_rows, predicted, actual = counts["by_decile"][:, counts["by_decile"][0] > 0]
        if outputs.has_probabilities and 0.0 < actual.sum() < n_rows.sum():
            plots["calibration"] = np.column_stack([predicted / n_rows, actual / n_rows])
    return results | plots
