"""How each of scikit-learn's metrics is computed from blocks, without collecting their rows.

Every reduction ends with a few rows that stand for all of them, and scikit-learn's function is
called on these. It therefore checks the arguments and the labels, and gives its usual warnings.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from itertools import permutations
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import sklearn.metrics
from numpy.typing import NDArray

from dask_dml._compat.sklearn import get_metric, get_metric_options, with_metric
from dask_dml._numerics.matrix.statistics import Moments
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.metrics._plan import Plan, ScoredSamples, concatenate_samples, record_warnings
from dask_dml.metrics._ranking import (
    Areas,
    ScoreGrid,
    Tables,
    compute_areas,
    compute_exact_quantiles,
    tabulate,
    tabulate_scores,
)


@dataclass(frozen=True)
class Metric:
    """A function of scikit-learn, the names of its two data arguments, and its other arguments."""

    function: Callable[..., Any]
    names: Sequence[str]
    options: dict[str, Any]

    @property
    def name(self) -> str:
        return self.function.__name__

    @property
    def takes_class_scores(self) -> bool:
        """Whether it takes probabilities or other scores of classes, rather than predictions."""
        return _REDUCTIONS.get(self.name) in (_reduce_areas, _reduce_probabilities)

    @classmethod
    def of_scorer(cls, scorer: object) -> Metric:
        """Return the metric of a built-in scorer from `make_scorer`, without our wrapper."""
        wrapped = get_metric(scorer)
        assert wrapped is not None
        function = getattr(sklearn.metrics, wrapped.__name__, wrapped)
        data_names = list(inspect.signature(function).parameters)[:2]  # such as y_true and y_pred
        return cls(function, data_names, get_metric_options(scorer))

    def __call__(self, rows: ScoredSamples, **changes: Any) -> Any:
        target_name, scores_name = self.names
        data = {target_name: rows.y, scores_name: rows.scores}
        if rows.sample_weight is not None:
            data["sample_weight"] = rows.sample_weight
        options = self.options | changes
        return self.function(**data, **options)


# A reduction returns the last step of a metric: a function, followed by its arguments. That step
# is the only one that may give warnings, so that the caller can collect them.
LastStep = tuple[Any, ...]
Reduction = Callable[[Metric, Plan, list[Any]], LastStep]


def select_reduction(metric: Metric, y: Any, scores: Any) -> Reduction:
    """Return the reduction for a metric and the shapes of its lazy or in-memory arguments.

    The fallback is `_gather`, which collects all rows in one task.
    """
    is_from_sklearn = getattr(sklearn.metrics, metric.name, None) is metric.function
    if not is_from_sklearn or max(y.ndim, scores.ndim) > 2:
        return _gather
    reduction = _REDUCTIONS.get(metric.name, _gather)
    if reduction is _reduce_probabilities and not _is_one_column(y.shape):
        return _gather
    if reduction is _reduce_areas and metric.options.get("average") == "samples":
        return _gather
    # For a single column of scores, the threshold depends on the range of all scores.
    if metric.name == "top_k_accuracy_score" and _is_one_column(scores.shape):
        return _gather
    return reduction


def _is_one_column(shape: tuple[int, ...]) -> bool:
    return shape[1:] in ((), (1,))


def _gather(metric: Metric, plan: Plan, blocks: list[Any]) -> LastStep:
    """Collect all rows in one task, for a metric that has no better reduction."""
    return metric, plan.call(concatenate_samples, *blocks)


def _as_columns(values: NDArray[Any]) -> NDArray[Any]:
    """Reshape a vector to a matrix with one column, and leave a matrix unchanged."""
    return values.reshape(len(values), -1)


def _refuse_continuous(metric: Metric, rows: ScoredSamples, labels: Sequence[NDArray[Any]]) -> None:
    """Let scikit-learn reject fractional labels now, since they would make summaries very large."""
    if any(column.dtype.kind == "f" and np.any(column != np.trunc(column)) for column in labels):
        record_warnings(metric, rows)  # It is called only for its error.


# -- metrics of predicted labels, and curves ----------------------------------------------------


def _reduce_labels(metric: Metric, plan: Plan, blocks: list[Any]) -> LastStep:
    """Replace equal rows with a single row that has their total weight."""
    tables = plan.map(_group_block, blocks, metric)
    return _score_groups, plan.sum(tables), metric


class _Groups(NamedTuple):
    """Distinct rows with their total weights."""

    table: ScoredSamples
    is_weighted: bool  # whether the user gave weights

    def __add__(self, other: _Groups) -> _Groups:  # type: ignore[override]
        rows = concatenate_samples(self.table, other.table)
        assert rows is not None
        return _Groups(_group_equal_rows(rows), self.is_weighted)


def _group_block(rows: ScoredSamples, metric: Metric) -> _Groups:
    """Group a block's equal rows. Its scores are predicted labels, unless the metric is a curve."""
    label_columns = [rows.y] if metric.name.endswith("_curve") else [rows.y, rows.scores]
    _refuse_continuous(metric, rows, label_columns)
    return _Groups(_group_equal_rows(rows), is_weighted=rows.sample_weight is not None)


def _group_equal_rows(rows: ScoredSamples) -> ScoredSamples:
    """Return one row for each distinct pair of target and scores, with their total weight."""
    # Each column subdivides the groups so far, which are then numbered from 0 again.
    groups = np.zeros(len(rows.y), np.int64)
    for column in (*_as_columns(rows.y).T, *_as_columns(rows.scores).T):
        codes, distinct = pd.factorize(column)
        groups = pd.factorize(groups * len(distinct) + codes)[0]
    weight = np.bincount(groups, rows.weight)
    representatives = np.empty(len(weight), np.intp)
    representatives[groups] = np.arange(len(groups))  # the last row of each group
    # Integer weights stay integers, because they determine the dtype of a confusion matrix.
    is_count = rows.sample_weight is None or rows.sample_weight.dtype.kind in "biu"
    return rows.take(representatives)._replace(
        sample_weight=weight.astype(np.int64 if is_count else float)
    )


def _score_groups(groups: _Groups, metric: Metric) -> Any:
    """Call the metric on the distinct rows, each weighted by the rows that it stands for."""
    table, is_weighted = groups
    result = metric(table)
    if isinstance(result, str) and not is_weighted:
        # `classification_report` prints a sum of weights as "25.0", but a count as "25".
        return re.sub(r" +(\d+)\.0$", lambda match: f" {match[1]:>9}", result, flags=re.MULTILINE)
    return result


# -- metrics of scores and probabilities --------------------------------------------------------


def _collect_examples(metric: Metric, plan: Plan, blocks: list[Any]) -> Any:
    """Return a few rows for which scikit-learn has the same errors and warnings as for all rows."""
    return plan.sum(plan.map(_check_and_select_examples, blocks, metric), _select_examples)


def _check_and_select_examples(rows: ScoredSamples, metric: Metric) -> ScoredSamples | None:
    _refuse_continuous(metric, rows, [rows.y])
    return _select_examples(rows)


def _select_examples(*blocks: ScoredSamples | None) -> ScoredSamples | None:
    """Keep the rows that could make scikit-learn raise or warn; None if there are no rows.

    These are the heaviest row of each label, and the rows with the extreme scores and row sums.
    """
    rows = concatenate_samples(*blocks)
    if rows is None:
        return None
    scores = _as_columns(rows.scores).astype(np.float64, copy=False)
    sums = scores.sum(axis=1)
    weight = pd.Series(np.abs(rows.weight))
    kept = [scores.min(axis=1).argmin(), scores.max(axis=1).argmax(), sums.argmin(), sums.argmax()]
    for column in _as_columns(rows.y).T:
        codes, _ = pd.factorize(column)
        kept += weight.groupby(codes).idxmax().tolist()
    return rows.take(np.unique(kept))


def _get_classes(examples: ScoredSamples, metric: Metric) -> NDArray[Any]:
    """Return the classes that the columns of the scores stand for."""
    labels = metric.options.get("labels")
    return np.unique(examples.y if labels is None else labels)


def _reduce_probabilities(metric: Metric, plan: Plan, blocks: list[Any]) -> LastStep:
    """Average a loss of each row, which depends on the score of the row's own class.

    Which column holds that score is known only when the labels of all blocks are. For each label, a
    block therefore sums the losses that its rows would have for each of the columns.
    """
    sums = plan.sum(plan.map(_sum_losses_by_label, blocks, metric))
    return _average_losses, sums, _collect_examples(metric, plan, blocks), metric


def _sum_losses_by_label(rows: ScoredSamples, metric: Metric) -> dict[str, Any]:
    """Return a block's total weight, and the weighted `_compute_losses` summed for each label."""
    scores = _as_columns(rows.scores)
    # Invalid probabilities are reported by scikit-learn in the last step.
    with np.errstate(all="ignore"):
        if scores.dtype.kind != "f":
            scores = scores + 0.0  # converts to floats
        losses = _compute_losses(scores, metric)
        losses = losses * rows.weight[:, None]
    codes, labels = pd.factorize(rows.y.ravel())
    sums = np.column_stack([np.bincount(codes, column) for column in losses.T])
    return {"weight": rows.weight.sum(), "by_label": dict(zip(labels.tolist(), sums, strict=True))}


def _compute_losses(scores: NDArray[Any], metric: Metric) -> NDArray[Any]:
    """Return a matrix whose entry (i, k) is the loss that row i would have if its class were k.

    For the top-k accuracy, the "loss" is whether the class is among the best-scoring ones.
    """
    if metric.name == "top_k_accuracy_score":
        best_first = np.argsort(scores, axis=1, kind="stable")[:, ::-1]
        ranks = best_first.argsort(axis=1)  # each class's place in that order
        return np.asarray(ranks < metric.options.get("k", 2))
    if scores.shape[1] == 1:
        scores = np.hstack([1 - scores, scores])
    if metric.name == "log_loss":
        eps = np.finfo(scores.dtype).eps
        return np.asarray(-np.log(np.clip(scores, eps, 1 - eps), dtype=np.float64))
    # In the Brier score, the true class has the error 1 - p, and every other class the error p.
    squares = scores.astype(np.float64) ** 2
    of_other_classes = squares.sum(axis=1, keepdims=True) - squares
    return np.asarray(of_other_classes + (1.0 - scores) ** 2)


def _average_losses(sums: dict[str, Any], examples: ScoredSamples, metric: Metric) -> float:
    """Return the metric, given the total of `_sum_losses_by_label`.

    A block may lack some classes, and so cannot tell which column of scores belongs to a label. It
    has therefore summed each label's loss for every column, and the right one is picked here.
    """
    metric(examples)  # for scikit-learn's errors and warnings
    options = metric.options
    n_columns = _as_columns(examples.scores).shape[1]
    is_brier = metric.name == "brier_score_loss"
    losses_by_label = sums["by_label"]
    if is_brier and n_columns == 1:
        pos_label = _choose_brier_pos_label(list(losses_by_label), options.get("pos_label"))
        column_of = {label: 1 if label == pos_label else 0 for label in losses_by_label}
    else:
        classes = _get_classes(examples, metric).tolist()
        column_of = {label: column for column, label in enumerate(classes)}
    total = sum(losses[column_of[label]] for label, losses in losses_by_label.items())

    scale_by_half = options.get("scale_by_half", "auto")
    if scale_by_half == "auto":
        scale_by_half = n_columns < 3
    if is_brier and scale_by_half:
        total /= 2.0
    return float(total / sums["weight"] if options.get("normalize", True) else total)


def _choose_brier_pos_label(labels: list[Any], given: Any) -> Any:
    """Return the class to which a single column of probabilities refers."""
    if given is not None:
        return given
    has_only_negatives = set(labels) in ({-1}, {0})
    return 1 if has_only_negatives else max(labels)


def _reduce_areas(metric: Metric, plan: Plan, blocks: list[Any]) -> LastStep:
    """Compute the area of each binary problem that the metric averages over."""
    examples = _collect_examples(metric, plan, blocks)
    classes = plan.apply(_check_and_get_classes, examples, metric)
    tables = plan.map(_tabulate_problems, blocks, classes, metric)
    areas = compute_areas(plan, tables, metric.options.get("max_fpr"))
    # The caller runs this last step: the function, applied to the other three items.
    return _average_areas, examples, areas, metric


def _is_binary(rows: ScoredSamples) -> bool:
    return _is_one_column(rows.scores.shape)


def _is_one_vs_one(rows: ScoredSamples, metric: Metric) -> bool:
    is_multiclass = _as_columns(rows.y).shape[1] == 1 and not _is_binary(rows)
    return is_multiclass and metric.options.get("multi_class") == "ovo"


def _check_and_get_classes(examples: ScoredSamples, metric: Metric) -> NDArray[Any]:
    """Raise scikit-learn's errors before the sort, and return the result of `_list_classes`."""
    record_warnings(metric, examples)
    return _list_classes(examples, metric)


def _list_classes(examples: ScoredSamples, metric: Metric) -> NDArray[Any]:
    """Return the class of each column of scores. For binary scores, that is the positive class."""
    if not _is_binary(examples):
        return _get_classes(examples, metric)
    if metric.name == "roc_auc_score":
        return np.unique(examples.y)[-1:]
    return np.array([metric.options.get("pos_label", 1)])


def _tabulate_problems(rows: ScoredSamples, classes: NDArray[Any], metric: Metric) -> Tables:
    """Return a table of scores for each binary problem that the metric averages over.

    One-vs-one has a problem for each ordered pair of classes, and the micro average pools all
    scores into a single one. Otherwise there is one for each column of scores.
    """
    y = _as_columns(rows.y)
    scores = _as_columns(rows.scores)
    weight = rows.weight
    is_multilabel = y.shape[1] != 1
    is_of_class = (y == 1) if is_multilabel else (y == classes)
    if _is_one_vs_one(rows, metric):
        tables = {}
        for first, second in permutations(range(len(classes)), 2):
            is_in_pair = is_of_class[:, first] | is_of_class[:, second]
            tables[first, second] = tabulate_scores(
                scores[is_in_pair, first], is_of_class[is_in_pair, first], weight[is_in_pair]
            )
        return tables
    if metric.options.get("average") == "micro":
        weight = np.repeat(weight, scores.shape[1])
        return {0: tabulate_scores(scores.ravel(), is_of_class.ravel(), weight)}
    return {
        n: tabulate_scores(scores[:, n], is_of_class[:, n], weight) for n in range(scores.shape[1])
    }


def _average_areas(examples: ScoredSamples, areas: dict[Any, Areas], metric: Metric) -> Any:
    """Combine the areas of the binary problems, as the metric's option ``average`` says."""
    result_of_examples = metric(examples)  # This also gives scikit-learn's warnings.
    auc, precision, positive_weight, negative_weight = np.array(list(areas.values())).T
    values = auc if metric.name == "roc_auc_score" else precision
    average = metric.options.get("average", "macro")
    if _is_binary(examples):
        return float(values[0])
    if average is None:
        return values

    if _is_one_vs_one(examples, metric):
        is_counted = (positive_weight > 0.0) & (negative_weight > 0.0)
        weights = positive_weight + negative_weight
    else:
        is_counted = np.ones(len(values), bool)
        if average == "weighted":  # Skip the classes without samples, whose area may be NaN.
            is_counted = positive_weight != 0.0
        weights = positive_weight
    if not is_counted.any():  # The average is undefined, so scikit-learn decides what it is.
        return result_of_examples
    weights = weights[is_counted] if average == "weighted" else None
    return float(np.average(values[is_counted], weights=weights))


# -- regression metrics -------------------------------------------------------------------------


def _split_weights(rows: ScoredSamples) -> Iterator[tuple[int, Array]]:
    """Yield the sign and the absolute values of the positive weights, then of the negative ones.

    Weights of both signs could cancel within a block, whose weighted mean would then be undefined.
    """
    for sign in (1, -1):
        weight = np.maximum(sign * rows.weight, 0.0)
        if weight.any():
            yield sign, weight


def _as_floats(rows: ScoredSamples) -> tuple[Array, Array]:
    y = _as_columns(rows.y).astype(np.float64, copy=False)
    predicted = _as_columns(rows.scores).astype(np.float64, copy=False)
    return y, predicted


def sum_errors(rows: ScoredSamples, mean_error: Callable[..., Any]) -> Any:
    """Return the weighted sum of the rows' errors, given a metric that computes their mean."""
    y, predicted = _as_floats(rows)
    sums = [
        sign * weight.sum() * mean_error(y, predicted, sample_weight=weight)
        for sign, weight in _split_weights(rows)
    ]
    if not sums:  # All weights are 0, but the result must still have the right shape.
        return 0.0 * mean_error(y, predicted)
    return sum(sums)


def sum_squares(rows: ScoredSamples) -> dict[str, Any]:
    """Return what `compute_r2` needs to know about a block.

    "squares" is the sum of squared errors. "added" and "removed" are the `Moments` of the targets
    that have positive and negative weights.
    """
    mean_squared_error = partial(sklearn.metrics.mean_squared_error, multioutput="raw_values")
    sums: dict[str, Any] = {"squares": sum_errors(rows, mean_squared_error)}
    y, _ = _as_floats(rows)
    for sign, weight in _split_weights(rows):
        # Measuring from one of the values gives a constant target a variance of exactly 0.
        origin = y[weight.argmax()]
        shift = np.average(y - origin, axis=0, weights=weight)
        scatter = (weight[:, None] * (y - origin - shift) ** 2).sum(axis=0)
        name = "added" if sign > 0 else "removed"
        sums[name] = Moments(weight.sum(), origin + shift, scatter)
    return sums


def compute_target_moments(sums: dict[str, Any]) -> tuple[Array, Array]:
    """Return each target's mean and sum of squared deviations, from the total of `sum_squares`."""
    # Rows with positive weights add to the moments, and rows with negative weights subtract.
    added = sums.get("added", Moments())
    removed = sums.get("removed", Moments())
    net_weight = added.weight - removed.weight
    mean = added.mean + (added.mean - removed.mean) * removed.weight / net_weight
    return mean, added.sum_of_squares(mean) - removed.sum_of_squares(mean)


def compute_r2(sums: dict[str, Any], force_finite: bool = True) -> Array:
    """Return the R2 of each target, from the total of `sum_squares`."""
    squares = sums["squares"]
    _, scatter = compute_target_moments(sums)
    if not force_finite:
        return np.asarray(1.0 - squares / scatter)
    # A constant target has an R2 of 1 if it is predicted exactly, and otherwise of 0.
    unexplained_if_constant = np.where(squares == 0.0, 0.0, 1.0)
    unexplained = np.divide(squares, scatter, out=unexplained_if_constant, where=scatter != 0.0)
    return np.asarray(1.0 - unexplained)


def _reduce_regression(metric: Metric, plan: Plan, blocks: list[Any]) -> LastStep:
    """Compute the metric of each output from sums, or for the median from sorted errors."""
    sums = plan.sum(plan.map(_sum_regression, blocks, metric))
    medians = None
    if metric.name == "median_absolute_error":
        medians = compute_exact_quantiles(plan, plan.map(tabulate_errors, blocks), [0.5])
    # The caller runs this last step: the function, applied to the other three items.
    return _average_outputs, sums, medians, metric


def tabulate_errors(rows: ScoredSamples) -> Tables:
    """Return a table of the absolute errors for each output."""
    y, predicted = _as_floats(rows)
    # This call rejects infinite values and different numbers of outputs.
    sklearn.metrics.mean_absolute_error(y, predicted)
    errors_by_output = np.abs(predicted - y).T
    return {n: tabulate(errors, rows.weight[:, None]) for n, errors in enumerate(errors_by_output)}


def _sum_regression(rows: ScoredSamples, metric: Metric) -> dict[Any, Any]:
    """Return a block's number of rows, its weight, and the sums that the metric needs."""
    sums = {"n_rows": len(rows.y), "weight": rows.weight.sum()}
    if metric.name == "r2_score":
        return sums | sum_squares(rows)
    if metric.name == "median_absolute_error":
        return sums
    # Any square root, and the average over the outputs, are taken after adding up the blocks.
    function = getattr(sklearn.metrics, metric.name.removeprefix("root_"))
    options = metric.options
    if not metric.name.endswith("_deviance"):  # The deviances have no such option.
        options = options | {"multioutput": "raw_values"}
    return sums | {"errors": sum_errors(rows, partial(function, **options))}


def _average_outputs(
    sums: dict[Any, Any], medians: dict[int, list[float]] | None, metric: Metric
) -> Any:
    """Compute the metric of each output, and combine them as ``multioutput`` says.

    ``sums`` is the total of `_sum_regression`. Only the median absolute error has ``medians``.
    """
    error_sums = sums.get("errors", sums.get("squares", 0))  # R2 calls them "squares".
    n_outputs = len(medians) if medians else np.size(error_sums)
    # This call gives scikit-learn's errors and warnings.
    dummy_result = metric(_make_dummy_rows(sums["n_rows"], n_outputs, sums["weight"]))
    is_r2 = metric.name == "r2_score"
    if is_r2 and sums["n_rows"] < 2:  # R2 is undefined.
        return dummy_result

    multioutput = metric.options.get("multioutput", "uniform_average")
    is_named = isinstance(multioutput, str)  # Otherwise it holds a weight for each output.
    output_weights = None if is_named else multioutput
    if medians:
        values = np.ravel(list(medians.values()))
    elif is_r2:
        values = compute_r2(sums, metric.options.get("force_finite", True))
        _, scatter = compute_target_moments(sums)
        if is_named and multioutput == "variance_weighted" and scatter.any():
            output_weights = scatter
    else:
        values = np.atleast_1d(sums["errors"] / sums["weight"])
        if metric.name.startswith("root_"):
            values = np.sqrt(values)
    is_raw = is_named and multioutput == "raw_values"
    return values if is_raw else float(np.average(values, weights=output_weights))


def _make_dummy_rows(n_rows: int, n_outputs: int, weight: float) -> ScoredSamples:
    """Return up to two rows, for scikit-learn to check the options, row count and total weight."""
    y = np.cumsum(np.ones((min(n_rows, 2), n_outputs)), axis=0)  # a row of 1s, then one of 2s
    return ScoredSamples(y, scores=y, sample_weight=np.full(len(y), weight))


# -- metrics in one pass ------------------------------------------------------------------------


@dataclass(frozen=True)
class SinglePass:
    """A metric as a summary of each block and a final step, for a training loop to evaluate.

    A reduction first finds out which classes there are. Here they are known in advance from the
    ``examples``, a few rows that include every class. Summaries are added by `add_all`. For
    metrics that rank the samples, they grow with the number of distinct scores, unless these are
    counted on a ``grid``.
    """

    metric: Metric
    examples: ScoredSamples
    reduction: Reduction
    grid: ScoreGrid | None = None

    @property
    def ranks_samples(self) -> bool:
        """Whether the summaries list scores or errors, and not only sums."""
        return self.reduction is _reduce_areas or self.metric.name == "median_absolute_error"

    @classmethod
    def of(cls, metric: Metric, examples: ScoredSamples) -> SinglePass | None:
        """Return the single-pass form of a metric, or None if it needs all rows at once."""
        # This trial call raises an error for invalid options or labels. Its warnings are dropped.
        record_warnings(metric, examples)
        reduction = select_reduction(metric, examples.y, examples.scores)
        return None if reduction is _gather else cls(metric, examples, reduction)

    def summarize(self, rows: ScoredSamples) -> dict[str, Any]:
        """Summarize one block."""
        metric = self.metric
        if self.reduction is _reduce_labels:
            return {"groups": _group_block(rows, metric)}
        if self.reduction is _reduce_probabilities:
            return _sum_losses_by_label(rows, metric)
        if self.reduction is _reduce_areas:
            classes = _list_classes(self.examples, metric)
            return {"tables": self._coarsen(_tabulate_problems(rows, classes, metric))}
        sums = _sum_regression(rows, metric)
        if self.ranks_samples:
            sums["tables"] = self._coarsen(tabulate_errors(rows))
        return sums

    def _coarsen(self, tables: Tables) -> Tables:
        if self.grid is None:
            return tables
        return {key: self.grid.coarsen(table) for key, table in tables.items()}

    def finish(self, total: dict[str, Any]) -> float:
        """Return the metric, given the sum of the summaries."""
        metric = self.metric
        tables = [total["tables"]] if self.ranks_samples else []
        # A plain `Plan` runs each step at once, in this process.
        if self.reduction is _reduce_labels:
            return float(_score_groups(total["groups"], metric))
        if self.reduction is _reduce_probabilities:
            return _average_losses(total, self.examples, metric)
        if self.reduction is _reduce_areas:
            areas = compute_areas(Plan(), tables, metric.options.get("max_fpr"))
            return float(_average_areas(self.examples, areas, metric))
        medians = compute_exact_quantiles(Plan(), tables, [0.5]) if tables else None
        return float(_average_outputs(total, medians, metric))


def make_examples(metric: Metric, classes: NDArray[Any] | None) -> ScoredSamples:
    """Make up the ``examples`` of a `SinglePass`, for a regressor if there are no classes."""
    if classes is None:
        return ScoredSamples(np.array([0.5, 1.5, 2.5]), np.array([0.6, 1.4, 2.1]))
    if not metric.takes_class_scores:
        return ScoredSamples(classes, classes)
    probabilities = np.eye(len(classes))
    return ScoredSamples(classes, probabilities[:, 1] if len(classes) == 2 else probabilities)


def has_single_pass(metric: Metric) -> bool:
    """Whether a metric can be computed from summaries of blocks, for the usual shapes of data."""
    return metric.name in _REDUCTIONS


def scoring_error(scorer: object, parties: object) -> IncompatibleError:
    """Return the error for a scorer that has no single pass, and so cannot score parties."""
    return IncompatibleError(
        f"scoring={scorer!r} needs single rows, which stay with the parties {parties}: name a "
        "metric that follows from sums or counts, such as 'roc_auc', 'neg_log_loss', 'f1' or 'r2'"
    )


def capture_samples(scorer: Any, model: object, X: object, y: NDArray[Any]) -> ScoredSamples:
    """Return what a scorer from `make_scorer` would pass to its metric."""
    captured = []

    @wraps(get_metric(scorer))  # type: ignore[arg-type]
    def capture(y_true: NDArray[Any], y_pred: NDArray[Any], **options: object) -> float:
        captured.append(ScoredSamples(y_true, np.asarray(y_pred)))
        return 0.0

    with_metric(scorer, capture)(model, X, y)
    return captured[0]


_NAMES: dict[Reduction, str] = {
    _reduce_labels: """accuracy_score balanced_accuracy_score classification_report confusion_matrix
        f1_score fbeta_score jaccard_score matthews_corrcoef precision_score recall_score
        precision_recall_curve roc_curve""",
    _reduce_probabilities: "brier_score_loss log_loss top_k_accuracy_score",
    _reduce_areas: "average_precision_score roc_auc_score",
    _reduce_regression: """mean_absolute_error mean_absolute_percentage_error mean_gamma_deviance
        mean_pinball_loss mean_poisson_deviance mean_squared_error mean_squared_log_error
        mean_tweedie_deviance median_absolute_error r2_score root_mean_squared_error
        root_mean_squared_log_error""",
}
_REDUCTIONS = {name: reduction for reduction, names in _NAMES.items() for name in names.split()}
