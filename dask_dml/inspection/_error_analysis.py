"""Test metrics, error analysis and decision thresholds for the model report, as plain data."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._engine.sums import Collected
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.html.formats import format_number, format_percent
from dask_dml._utils.typing import Array
from dask_dml.inspection._error_checks import name_measure
from dask_dml.inspection._group_errors import average_terms, compare_outputs
from dask_dml.inspection._weak_spots import list_weak_spots
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import Plan, ScoredSamples, check_weight
from dask_dml.metrics._ranking import Tables, compute_exact_quantiles, tabulate_columns
from dask_dml.metrics._summary import (
    compute_metrics,
    finish_metrics,
    sum_metrics,
)
from dask_dml.metrics._table import METRICS

# The bins of the plots are chosen from a random sample of about this many rows.
_SAMPLE_ROWS = 100_000
_SAMPLE_SEED = 0x1F6C9D42
# The confusion matrix shows at most this many classes, and omits the rarest.
_MAX_CLASSES = 8
N_RESIDUAL_BINS = 40
_N_CURVE_POINTS = 20
_MAX_PERIODS = 60
# A class is rare if it has less than this fraction of the rows of the largest one.
RARE_SHARE = 0.2
# The periods by which a time plot can be grouped: (length in days, pandas frequency, display name).
_PERIODS = (
    (1 / 24, "h", "hour"),
    (1.0, "D", "day"),
    (7.0, "W", "week"),
    (30.0, "M", "month"),
    (91.0, "Q", "quarter"),
    (np.inf, "Y", "year"),  # for any longer span
)
METRIC_TEXTS = {
    "accuracy": ("accuracy", "fraction of predictions that are correct"),
    "balanced_accuracy": ("balanced accuracy", "accuracy with equal weight for each class"),
    "roc_auc": ("AUC", "how often a positive row outranks a negative one; 0.5 is chance"),
    "average_precision": ("average precision", "precision over all thresholds; 1 is best"),
    "log_loss": ("log loss", "penalizes confident but wrong predictions; 0 is best"),
    "brier": ("Brier score", "mean squared error of the probabilities; 0 is best"),
    "pinball_loss": ("pinball loss", "the error of a quantile, in the target's units; 0 is best"),
    "coverage": ("coverage", "fraction of targets at or below the prediction"),
    "mae": ("mean absolute error", "in the units of the target"),
    "rmse": ("root mean squared error", "in the same units, but more sensitive to large errors"),
    "r2": ("R²", "fraction of the target's variance that is explained; 1 is best"),
}
_PROBABILITY_METRICS = ("log_loss", "brier")


class _MetricRow(NamedTuple):
    """A row of the report's table of metrics."""

    name: str
    description: str
    model: float
    baseline: float


def analyze_predictions(
    plan: Plan, blocks: list[Any], outputs: Outputs, overview: Any, target: str
) -> Any:
    """Compute the test set results that `report.html` displays, except for feature importance.

    ``blocks`` holds the `ScoredSamples` of each part of the test set. ``overview`` is a dict with
    the counts of excluded rows ("missing", "unknown", "uncompared"), the tables of sums by
    "groups" and "times", and the rows that are "searched" for weak spots. The result is None if no
    rows are left. All metrics are exact.
    """
    # `plan.apply(f, x, ...)` calls f now or in a Dask task, but gives None if x is None.
    totals = plan.apply(complete_totals, sum_metrics(plan, blocks, outputs), outputs)
    samples = [
        plan.apply(partial(_sample, number=number), block, totals, outputs)
        for number, block in enumerate(blocks)
    ]
    bins = plan.apply(_choose_bins, plan.sum(samples), totals, outputs)
    counts = plan.sum(plan.map(_count_in_bins, blocks, bins, outputs))
    baseline = None
    error_quantiles = None
    if outputs.classes is None:
        baseline = _evaluate_constant(plan, blocks, totals, outputs)
        errors = plan.map(_tabulate_errors, blocks)
        error_quantiles = compute_exact_quantiles(plan, errors, [0.5, 0.9])
    describe = partial(describe_metrics, outputs=outputs, target=target)
    results = plan.apply(describe, totals, baseline, overview)
    return plan.apply(add_plots, results, totals, bins, counts, error_quantiles, overview, outputs)


def complete_totals(totals: dict[Any, Any], outputs: Outputs) -> dict[Any, Any]:
    """Check the totals, and add "by_class": the true positives, support and predictions of each."""
    check_weight(totals["weight"])
    if outputs.classes is None:
        return totals
    pairs = totals["labels"].table
    count = partial(np.bincount, minlength=len(outputs.classes))
    by_class = [
        count(pairs.y, pairs.weight * (pairs.y == pairs.scores)),
        count(pairs.y, pairs.weight),
        count(pairs.scores, pairs.weight),
    ]
    return totals | {"by_class": np.array(by_class)}


class Constant(NamedTuple):
    """A regressor's baseline: a value for each target, and its result of `sum_metrics`."""

    values: Array
    totals: dict[Any, Any]
    median: Constant | None = None  # beside the mean, as the baseline of the absolute error

    def describe(self, statistic: str) -> str:
        """Return a text such as "always the mean, 3.5"."""
        if len(self.values) > 1:
            return f"always the {statistic}s"
        return f"always the {statistic}, {format_number(self.values[0])}"


def _evaluate_constant(plan: Plan, blocks: list[Any], totals: Any, outputs: Outputs) -> Any:
    """Return the `Constant` that always predicts the mean, or the quantile, of the targets."""

    def evaluate(quantiles: Any, median: Any = None) -> Any:
        values = plan.apply(choose_constant, totals, quantiles)
        predictions = plan.map(predict_constant, blocks, values)
        return plan.apply(Constant, values, sum_metrics(plan, predictions, outputs), median)

    targets = plan.map(_tabulate_targets, blocks)
    quantile = evaluate(compute_exact_quantiles(plan, targets, [outputs.quantile or 0.5]))
    return evaluate(None, median=quantile) if outputs.quantile is None else quantile


def _tabulate_targets(scored: ScoredSamples) -> Tables:
    """Tabulate the values of each target with their weights."""
    return tabulate_columns(scored.y, scored.compact_weight)


def choose_constant(totals: dict[Any, Any], quantiles: dict[int, list[float]] | None) -> Array:
    """Return the baseline's prediction for each target: its quantile if given, or its mean."""
    mean: Array = totals["r2"].target.mean
    return mean if quantiles is None else np.ravel(list(quantiles.values()))


def predict_constant(scored: ScoredSamples, values: Array) -> ScoredSamples:
    """Replace the predictions by the same value of each target."""
    return scored._replace(scores=np.zeros(scored.y.shape) + values)


def _tabulate_errors(scored: ScoredSamples) -> Tables:
    """Tabulate the absolute errors without weights. There is no table unless y is a vector."""
    unweighted = scored._replace(sample_weight=None)
    return METRICS["median_absolute_error"].summarize(unweighted) if scored.y.ndim == 1 else {}


def describe_metrics(
    totals: dict[Any, Any],
    constant: Constant | None,
    overview: dict[str, Any],
    outputs: Outputs,
    target: str,
) -> dict[str, Any]:
    """Return the report's section on metrics, under the keys that `report.html` reads.

    "common" and "support" are not shown. They list the one-hot features that may be named, and the
    weights of two classes.
    """
    metrics, baseline_description = _compare_with_baseline(totals, constant, outputs)
    ordered = _put_main_metric_first(metrics, totals, outputs)
    loss_name, is_worse = _compare_losses(metrics, outputs)
    unknown = Counter({str(label): count for label, count in overview["unknown"].items()})
    summary = _summarize(ordered, baseline_description, totals["n_rows"], outputs)
    median = constant and constant.median and constant.median.describe("median")
    if median:
        rmse = metrics["rmse"]
        summary = (
            f"{_summarize(ordered, median, totals['n_rows'], outputs)} Its {rmse.name} is "
            f"{format_number(rmse.model)}, compared with {format_number(rmse.baseline)} for "
            f"“{baseline_description}”."
        )
    return {
        "target": target,
        "answer": _name_predicted_quantity(outputs, target),
        "summary": summary,
        "statistic": _name_statistic(outputs),
        "metrics": ordered,
        "constant": baseline_description,
        "median": median,
        "rows": totals["n_rows"],
        "missing": overview["missing"],
        "unknown": [
            (label if n_rows >= MIN_NAMED_ROWS else None, n_rows)
            for label, n_rows in unknown.most_common()
        ],
        "common": [
            f"{column}={category}"
            for column, sums in overview.get("groups", {}).items()
            for category in sums.index[sums["rows"] >= MIN_NAMED_ROWS]
        ],
        "support": totals["by_class"][1] if outputs.pos_label is not None else None,
        "uncompared": overview["uncompared"],
        "loss": loss_name,
        "is_worse": is_worse,
    }


def _put_main_metric_first(
    metrics: dict[str, _MetricRow], totals: dict[Any, Any], outputs: Outputs
) -> list[_MetricRow]:
    """Lead with another metric than accuracy if that would favor ignoring a class."""
    rows = list(metrics.values())
    if outputs.classes is None:
        return rows
    _, support, _ = totals["by_class"]
    is_rare = (support > 0.0) & (support < RARE_SHARE * support.max())
    if not (is_rare.any() or outputs.has_class_weights):
        return rows
    detects_rare = outputs.pos_label is not None and is_rare[outputs.positive_index]
    main = metrics["average_precision" if detects_rare else "balanced_accuracy"]
    return sorted(rows, key=lambda row: (row is not main, row.name == "accuracy"))


def _name_predicted_quantity(outputs: Outputs, target: str) -> str:
    """Return the label of the predicted quantity, for use in captions and on axes."""
    if outputs.classes is None:
        return target
    if outputs.pos_label is None:
        return "correct predictions"
    return f"{target} = {outputs.classes[outputs.positive_index]}"


def _name_statistic(outputs: Outputs) -> str:
    """Return the name of the statistic of the targets that the baseline predicts."""
    if outputs.classes is not None:
        return "class frequencies"
    if outputs.quantile is None:
        return "mean"
    return "median" if outputs.quantile == 0.5 else f"{outputs.quantile:g} quantile"


def _compare_with_baseline(
    totals: dict[Any, Any], constant: Constant | None, outputs: Outputs
) -> tuple[dict[str, _MetricRow], str]:
    """Compare the model with the best constant prediction, which is the baseline.

    ``totals`` is the model's result of `sum_metrics`. For a regressor, ``constant`` is the result
    of `_evaluate_constant`. Returns one row per metric and a description of the baseline.
    """
    classes = outputs.classes
    model_metrics = finish_metrics(totals, outputs)
    if classes is not None:
        _, support, _ = totals["by_class"]
        baseline_metrics = _evaluate_priors(classes, support, outputs)
        description = f"always {classes[support.argmax()]}"
        if not outputs.has_probabilities:
            for key in _PROBABILITY_METRICS:
                del model_metrics[key]
    else:
        assert constant is not None
        baseline_metrics = finish_metrics(constant.totals, outputs)
        # The R2 of the mean is 0, and should not be displayed as a rounding error such as -2e-16.
        if "r2" in baseline_metrics:
            baseline_metrics["r2"] = round(baseline_metrics["r2"], 9) + 0.0  # and not -0.0
        if constant.median is not None:
            baseline_metrics["mae"] = finish_metrics(constant.median.totals, outputs)["mae"]
        description = constant.describe(_name_statistic(outputs))
    rows = {
        key: _MetricRow(name, explanation, model_metrics[key], baseline_metrics[key])
        for key, (name, explanation) in METRIC_TEXTS.items()
        if key in model_metrics
    }
    return rows, description


def _evaluate_priors(classes: NDArray[Any], support: Array, outputs: Outputs) -> dict[str, float]:
    """Return the metrics of always predicting the class frequencies."""
    # All rows get the same prediction, so one weighted row per class is enough.
    log_priors = np.log(np.maximum(support / support.sum(), np.finfo(float).eps))
    scores = np.tile(log_priors, (len(classes), 1))
    if len(classes) == 2:
        scores = scores[:, 1] - scores[:, 0]
    return compute_metrics(outputs, ScoredSamples(classes, scores, support))


def _compare_losses(metrics: dict[str, _MetricRow], outputs: Outputs) -> tuple[str, bool]:
    """Return the name of the model's loss, and whether it is worse than the baseline's.

    Classifiers without probabilities are compared by error rate. A baseline with zero loss means
    that the test target is constant. In that case the model is never reported as worse.
    """
    loss_keys = ("log_loss", "pinball_loss", "rmse")
    loss = next((metrics[key] for key in loss_keys if key in metrics), None)
    if loss is None or outputs.has_class_weights:
        accuracy = metrics["balanced_accuracy" if outputs.has_class_weights else "accuracy"]
        loss = _MetricRow(
            name="balanced error rate" if outputs.has_class_weights else "error rate",
            description="",
            model=1.0 - accuracy.model,
            baseline=1.0 - accuracy.baseline,
        )
    has_varying_target = loss.baseline > 1e-12
    is_worse = loss.model > loss.baseline and has_varying_target
    if is_worse and outputs.target_transformers:
        # A model of logarithms does not aim at the mean, so squared errors alone would be unfair.
        is_worse = metrics["mae"].model > metrics["mae"].baseline
    return loss.name, is_worse


def _summarize(metrics: list[_MetricRow], baseline: str, n_rows: int, outputs: Outputs) -> str:
    """Summarize the model's performance against the baseline in words.

    The first of ``metrics`` is the main one. For a quantile, the second is the coverage.
    """
    name, _, model_value, baseline_value = metrics[0]

    def show(value: float) -> str:
        return format_percent(value) if name == "accuracy" else format_number(value)

    summary = (
        f"Its {name} is {show(model_value)} on a test set of {n_rows:,} rows, "
        f"compared with {show(baseline_value)} for the baseline “{baseline}”."
    )
    if outputs.quantile is not None:
        _, _, coverage, baseline_coverage = metrics[1]
        summary += (
            f" Its coverage is {format_number(100 * coverage)} %, where "
            f"{100 * outputs.quantile:g} % is expected."
        )
        # A constant quantile covers clearly more than its level if many targets are equal to it.
        has_many_ties = baseline_coverage > outputs.quantile + 0.01 + 1.0 / n_rows
        if has_many_ties and coverage > outputs.quantile:
            summary += " Many targets are equal, so a correct model can cover more."
    return summary


# -- error analysis -----------------------------------------------------------------------------


def merge_bins(counts: Array, min_rows: int, n_groups: float = np.inf) -> list[int]:
    """Return the first bin of up to ``n_groups`` groups of neighbors, each with enough rows."""
    ends = np.cumsum(counts)
    group_rows = max(ends[-1] / n_groups, min_rows)
    starts = [0]
    last = int(np.searchsorted(ends, group_rows))
    while last < len(ends) and ends[-1] - ends[last] >= min_rows:
        starts.append(last + 1)
        last = int(np.searchsorted(ends, ends[last] + group_rows))
    return starts


def _compare_overall(overview: dict[str, Any], outputs: Outputs) -> dict[str, Any] | None:
    """Return the predicted and the actual mean of all rows, whose shared bias is no weak spot."""
    # Parties send no total, but the groups of any column add up to it.
    by_column = (sums.sum() for sums in overview["groups"].values())
    total = overview["total"] or next(by_column, None)
    if total is None:
        return None
    predicted, actual = average_terms(pd.DataFrame([total]), outputs).iloc[0]
    return {"measure": name_measure(outputs), "predicted": predicted, "actual": actual}


def _average_by_period(by_hour: pd.DataFrame, outputs: Outputs) -> dict[str, Any]:
    """Return the mean prediction and mean target per hour, day or longer period.

    A period with too few rows to be named is merged with its neighbors.
    """
    dated = by_hour[by_hour.index.notna()]
    hours = pd.DatetimeIndex(dated.index)
    if not len(hours):
        return {"period": ""}
    n_days = (hours[-1] - hours[0]).total_seconds() / 86_400
    frequency, period = next(
        (frequency, name)
        for length_days, frequency, name in _PERIODS
        if n_days / length_days <= _MAX_PERIODS
    )
    sums = dated.groupby(hours.to_period(frequency).start_time).sum()
    starts = merge_bins(sums["rows"].to_numpy(), MIN_NAMED_ROWS)
    if len(starts) < 2:
        return {"period": ""}
    sums = pd.DataFrame(np.add.reduceat(sums.to_numpy(), starts), sums.index[starts], sums.columns)
    start_days = pd.DatetimeIndex(sums.index).to_numpy("M8[h]").astype(np.int64) / 24  # since 1970
    means = average_terms(sums, outputs)
    return {
        "period": period,
        "days": start_days,
        "predicted": means["predicted"].to_numpy(),
        "actual": means["actual"].to_numpy(),
        "rows": sums["rows"].to_numpy(np.int64),
    }


# -- thresholds, classes and errors -------------------------------------------------------------


def has_one_target(scored: ScoredSamples, outputs: Outputs) -> bool:
    """Whether the model predicts a single target, which the plots require."""
    return scored.y.ndim == 1 and (scored.scores.ndim == 1 or outputs.classes is not None)


def _compare_for_plots(scored: ScoredSamples, outputs: Outputs) -> tuple[Array, Array]:
    """Like `compare_outputs`, but a binary classifier without probabilities keeps its scores."""
    predicted, actual = compare_outputs(scored, outputs)
    if scored.scores.ndim == 1 and not outputs.has_probabilities:
        predicted = outputs.orient(scored.scores)
    return predicted, actual


def _sample(
    scored: ScoredSamples, totals: dict[Any, Any], outputs: Outputs, *, number: int
) -> list[Array] | None:
    """Draw a block's share of about `_SAMPLE_ROWS` rows, from which the plots' bins are chosen.

    Returns their predicted and actual values, shape (2, m), wrapped in a list so that adding the
    blocks' results collects them. Returns None if no row is drawn, or if there are several targets.
    The block's ``number`` seeds the draw.
    """
    if not has_one_target(scored, outputs):
        return None
    draws = np.random.default_rng([_SAMPLE_SEED, number]).random(len(scored.y))
    sampled = scored.take(draws < _SAMPLE_ROWS / totals["n_rows"])
    return Collected([np.stack(_compare_for_plots(sampled, outputs))]) if len(sampled.y) else None


def _choose_bins(samples: list[Array], totals: dict[Any, Any], outputs: Outputs) -> dict[str, Any]:
    """Choose the bins of the report's plots, from samples of predicted and actual values.

    For a regressor, these are the "edges" of a histogram of residuals; it also gets its "curve" of
    actual against predicted values. For many classes, the most frequent ones are "kept" for the
    "confusion" matrix. For two, there are decision "thresholds", and "deciles" for calibration.
    """
    predicted, actual = np.concatenate(samples, axis=1)
    if outputs.classes is None:
        return _choose_regression_bins(predicted, actual, outputs)
    if len(outputs.classes) > 2:
        kept = choose_shown_classes(totals)
        return {"kept": kept, "confusion": count_confusions(totals, kept)}
    return _choose_binary_bins(predicted, outputs)


def choose_shown_classes(totals: dict[Any, Any]) -> NDArray[np.intp]:
    """Return the indices of the classes in the confusion matrix, the most frequent first."""
    _, support, n_predicted = totals["by_class"]
    counts = np.maximum(support, n_predicted)
    n_kept = min(_MAX_CLASSES, int(np.count_nonzero(counts)))
    return locate_largest(counts, n_kept)


def _choose_regression_bins(predicted: Array, actual: Array, outputs: Outputs) -> dict[str, Any]:
    """Return the "edges" for the central 99 % of the residuals, and the calibration "curve"."""
    errors = actual - predicted
    low, high = np.quantile(errors, [0.005, 0.995])
    edges = np.histogram_bin_edges(errors[(errors >= low) & (errors <= high)], N_RESIDUAL_BINS)
    n_points = min(_N_CURVE_POINTS, len(errors))
    parts = np.array_split(np.argsort(predicted, kind="stable"), n_points)
    curve = [_describe_bin(predicted[part], actual[part], outputs) for part in parts]
    return {"edges": edges, "curve": np.array(curve)}


def _choose_binary_bins(predicted: Array, outputs: Outputs) -> dict[str, Any]:
    """Return the decision "thresholds" to try, and the "deciles" of the calibration curve."""
    percentiles = np.quantile(predicted, np.linspace(0.0, 1.0, 101))
    # Probabilities are also cut at each whole percent, and other scores at 0.
    fixed_thresholds = np.linspace(0.01, 0.99, 99) if outputs.has_probabilities else 0.0
    candidates = np.append(percentiles, fixed_thresholds)
    thresholds = np.unique([float(f"{candidate:.3g}") for candidate in candidates])
    model_threshold = _convert_threshold(outputs)
    if model_threshold is not None:
        thresholds = np.union1d(thresholds, [model_threshold])
    return {"thresholds": thresholds, "deciles": percentiles[10:100:10]}


def _describe_bin(predicted: Array, actual: Array, outputs: Outputs) -> list[float]:
    """Summarize a group of rows with similar predictions, as a point of the calibration curve.

    Returns the mean prediction, what it should have been (the targets' mean or quantile), and the
    10th and 90th percentile of the targets.
    """
    observed = actual.mean()
    if outputs.quantile is not None:
        # The quantile of the targets themselves would also reflect the width of the bin.
        observed = predicted.mean() + np.quantile(actual - predicted, outputs.quantile)
    return [predicted.mean(), observed, *np.quantile(actual, [0.1, 0.9])]


def _convert_threshold(outputs: Outputs) -> float | None:
    """Return the model's decision threshold as a probability or score of the positive class.

    Returns None if the plots show probabilities and the threshold is for scores, or vice versa.
    """
    threshold = outputs.threshold
    if threshold is None:
        return 0.5 if outputs.has_probabilities else 0.0
    if threshold.is_probability != outputs.has_probabilities:
        return None
    if threshold.index == outputs.positive_index:
        return threshold.value
    # The threshold was set for the other class.
    return 1.0 - threshold.value if threshold.is_probability else -threshold.value


def _count_in_bins(
    scored: ScoredSamples, bins: dict[str, Any] | None, outputs: Outputs
) -> dict[str, Any] | None:
    """Count a block's rows in the bins of `_choose_bins`; return None if none are to be filled."""
    if bins is None or "confusion" in bins:
        return None
    predicted, actual = _compare_for_plots(scored, outputs)
    if outputs.classes is None:
        return {"residuals": np.histogram(actual - predicted, bins["edges"])[0]}

    # The weights of all rows and of the positive ones, by how many thresholds they reach.
    weight = scored.weight
    n_reached = np.searchsorted(bins["thresholds"], predicted, side="right")
    n_bins = len(bins["thresholds"]) + 1
    by_threshold = [
        np.bincount(n_reached, weight, minlength=n_bins),
        np.bincount(n_reached, weight * actual, minlength=n_bins),
    ]
    decile_of_row = np.searchsorted(bins["deciles"], predicted)
    by_decile = [
        np.bincount(decile_of_row, minlength=10),
        np.bincount(decile_of_row, predicted, minlength=10),
        np.bincount(decile_of_row, actual, minlength=10),
    ]
    return {"by_threshold": np.array(by_threshold), "by_decile": np.array(by_decile)}


def count_confusions(totals: dict[Any, Any], kept: NDArray[np.intp]) -> NDArray[Any]:
    """Return the confusion matrix of the classes with the indices ``kept``."""
    pairs = totals["labels"].table
    is_true = pairs.y == kept[:, None]
    is_predicted = pairs.scores == kept[:, None]
    return np.asarray(np.einsum("in,jn,n->ij", is_true, is_predicted, pairs.weight))


def add_plots(
    results: dict[str, Any],
    totals: dict[Any, Any],
    bins: dict[str, Any] | None,
    counts: Any,
    error_quantiles: Any,
    overview: dict[str, Any],
    outputs: Outputs,
) -> dict[str, Any]:
    """Return ``results`` with the data of the report's plots. Without ``bins``, there are none."""
    if bins is None:
        return results
    plots: dict[str, Any] = {}
    # With class weights, all groups and periods would seem to be predicted wrongly.
    if "groups" in overview and not outputs.has_class_weights:
        plots["groups"] = list_weak_spots(overview["groups"], overview.get("searched"), outputs)
        plots["groups"]["overall"] = _compare_overall(overview, outputs)
    if overview.get("times") and not outputs.has_class_weights:
        column, by_hour = next(iter(overview["times"].items()))
        plots["times"] = {"column": column, **_average_by_period(by_hour, outputs)}
    if outputs.classes is None:
        median_and_p90 = error_quantiles[0]  # of the only target
        plots["errors"] = bins | {"counts": counts["residuals"], "within": median_and_p90}
    elif len(outputs.classes) > 2:
        true_positives, support, n_predicted = totals["by_class"]
        plots["classes"] = {
            "names": [str(name) for name in outputs.classes],
            "kept": bins["kept"],
            "counts": bins["confusion"],
            "came": support,
            "answered": n_predicted,
            "hits": true_positives,
        }
    else:
        plots |= _describe_binary_plots(totals, bins["thresholds"], counts, outputs)
    return results | plots


def _describe_binary_plots(
    totals: dict[Any, Any], thresholds: Array, counts: dict[str, Array], outputs: Outputs
) -> dict[str, Any]:
    """Return the outcome of each threshold and of the model's own, and the calibration curve.

    "flagged" counts the predicted positives, "hits" the true positives, and "cases" the actual
    positives.
    """
    # "by_threshold" groups the rows by how many thresholds they reach. After summing from the top,
    # the first entry counts all rows, and the others those at or above each threshold.
    highest_first = counts["by_threshold"][:, ::-1]
    flagged, hits = highest_first.cumsum(axis=1)[:, ::-1]
    model_hits, _, model_flagged = totals["by_class"][:, outputs.positive_index]
    plots: dict[str, Any] = {
        "thresholds": {
            "at": thresholds,
            "flagged": flagged[1:],
            "hits": hits[1:],
            "all": flagged[0],
            "cases": hits[0],
        },
        "decision": {
            "scale": "probability" if outputs.has_probabilities else "score",
            "at": _convert_threshold(outputs),
            "flagged": model_flagged,
            "hits": model_hits,
        },
    }
    rows_by_decile, _, _ = counts["by_decile"]
    n_rows, n_expected, n_positive = counts["by_decile"][:, rows_by_decile > 0]
    has_both_classes = 0.0 < n_positive.sum() < n_rows.sum()
    if outputs.has_probabilities and has_both_classes:
        plots["calibration"] = np.column_stack([n_expected / n_rows, n_positive / n_rows])
    return plots
