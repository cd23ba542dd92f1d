"""The kinds of `Metric`: how each is computed from summaries of blocks, without their rows.

For scikit-learn's metrics, a reduction ends with a few rows that stand for all of them, and calls
its function on these. That checks the arguments and the labels, and gives the usual warnings.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import permutations
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
import pandas as pd
import sklearn.metrics
from numpy.typing import ArrayLike, NDArray
from sklearn.utils import check_consistent_length, column_or_1d

from dask_dml._engine.sums import Collected, add_all
from dask_dml._math.loss.losses import GeneralTweedieLoss
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.typing import Array
from dask_dml.metrics._labels import is_known_class, refuse_amounts, unknown_classes_error
from dask_dml.metrics._plan import (
    Plan,
    ScoredSamples,
    check_weight,
    concatenate_samples,
    record_warnings,
    sum_in_batches,
)
from dask_dml.metrics._r2 import SquaredErrors, compute_explained, measure_targets
from dask_dml.metrics._ranking import (
    Areas,
    ScoreGrid,
    Tables,
    compute_areas,
    compute_exact_quantiles,
    tabulate_columns,
    tabulate_scores,
)

if TYPE_CHECKING:
    from dask_dml._data.collections.dask_arrays import RowValues


@dataclass(frozen=True, eq=False)
class Metric:
    """A metric as a reduction: `summarize` each block, add up the summaries, and `finish`.

    Summaries are added like the results of a `Query`, so the same steps run in memory, in a graph,
    in a training loop and at parties.
    """

    function: Callable[..., Any]
    _: KW_ONLY
    # The name of its scorer, unless scikit-learn has one. With "neg_" in front, lower is better.
    scoring: str = ""
    response_method: str = "predict"  # the method of the model that this scorer calls

    # The other fields describe one use of the metric.
    options: dict[str, Any] = field(default_factory=dict)
    classes: NDArray[Any] | None = None  # those of the model, if they are known

    # What `summarize_at_party` reveals. Parties refuse "rows", and "bins" draw a warning.
    discloses: ClassVar[Literal["sums", "bins", "rows"]] = "rows"
    needs_classes: ClassVar[bool] = False  # whether parties can compute it only `for_model`

    @property
    def __name__(self) -> str:
        return self.function.__name__

    def __call__(
        self, y_true: ArrayLike, y_pred: ArrayLike, *, sample_weight: Any = None, **options: Any
    ) -> Any:
        weight = None if sample_weight is None else np.asarray(sample_weight)
        rows = ScoredSamples(np.asarray(y_true), np.asarray(y_pred), weight)
        return self.with_options(**options).from_rows(rows)

    def with_options(self, **options: Any) -> Self:
        """Return the metric with further keyword arguments for its function."""
        return replace(self, options=self.options | options)

    def for_model(self, classes: NDArray[Any] | None) -> Metric:
        """Return the metric for a classifier of ``classes``, or for a regressor."""
        return replace(self, classes=classes)

    def for_shapes(self, y: RowValues, scores: RowValues) -> Metric:
        """Return this metric, or `AllRows` if it cannot summarize arrays of such shapes."""
        can_summarize = max(y.ndim, scores.ndim) <= 2 and self._takes_shapes(y, scores)
        return self if can_summarize else AllRows(self)

    def _takes_shapes(self, y: RowValues, scores: RowValues) -> bool:
        return True

    def from_rows(self, rows: ScoredSamples) -> Any:
        """Return the metric of rows in memory."""
        weights = {} if rows.sample_weight is None else {"sample_weight": rows.sample_weight}
        return self.function(rows.y, rows.scores, **weights, **self.options)

    def prepare(self, plan: Plan, blocks: Sequence[Any]) -> Any:
        """Without a model, return the metric with what it must know of all blocks in advance."""
        return self

    def summarize(self, rows: ScoredSamples) -> Any:
        """Summarize a block that has at least one row."""
        raise NotImplementedError

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> Any:
        """Like `summarize`, for a summary that leaves a party. It counts values on the ``grid``."""
        return self.summarize(rows)

    def combine(self, plan: Plan, summaries: Sequence[Any]) -> Any:
        """Turn the summaries into the argument of `finish`, which by default is their sum."""
        return plan.sum(summaries)

    def finish(self, total: Any) -> Any:
        """Return the metric. Only this step may give warnings, so that callers can collect them."""
        raise NotImplementedError

    def from_summaries(self, *summaries: Any) -> Any:
        """Return the metric, given summaries or sums of them that are in this process."""
        return self.finish(self.combine(Plan(), summaries))


class AllRows(Metric):
    """Any function, which gets all rows in one place."""

    def summarize(self, rows: ScoredSamples) -> Collected[ScoredSamples]:
        return Collected([rows])

    def combine(self, plan: Plan, summaries: Sequence[Any]) -> Any:
        return plan.call(add_all, *summaries)  # A tree would move the rows several times.

    def finish(self, total: Collected[ScoredSamples]) -> Any:
        return self.from_rows(concatenate_samples(*total))


@dataclass(frozen=True, eq=False)
class RowMeans(Metric):
    """A ``formula`` of weighted means, averaged over the outputs.

    ``function(y_true, y_pred)`` returns a list of arrays that have a value for each row, and the
    formula takes their means. A single mean needs no formula.
    """

    formula: Callable[..., Any] = np.asarray

    discloses = "sums"

    def from_rows(self, rows: ScoredSamples) -> float:
        check_consistent_length(*rows)
        return self.finish(self.summarize(rows))

    def summarize(self, rows: ScoredSamples) -> tuple[float, list[Array]]:
        terms = self.function(flatten_column(rows.y), flatten_column(rows.scores), **self.options)
        weight = rows.weight
        return weight.sum(), [(weight * term.T).sum(axis=-1) for term in terms]

    def finish(self, total: tuple[float, list[Array]]) -> float:
        weight, sums = total
        check_weight(weight)
        return float(np.mean(self.formula(*(each / weight for each in sums))))


def flatten_column(values: NDArray[Any]) -> NDArray[Any]:
    """Reshape a matrix with one column to a vector, and leave any other array unchanged."""
    return values.ravel() if _is_one_column(values) else values


def _is_one_column(values: RowValues) -> bool:
    return values.shape[1:] in ((), (1,))


def _as_columns(values: NDArray[Any]) -> NDArray[Any]:
    """Reshape a vector to a matrix with one column, and leave a matrix unchanged."""
    return values.reshape(len(values), -1)


def _refuse_continuous(metric: Metric, rows: ScoredSamples, labels: NDArray[Any]) -> None:
    """Let scikit-learn reject fractional labels now, since they would make summaries very large."""
    if labels.dtype.kind == "f" and np.any(labels != np.trunc(labels)):
        record_warnings(metric.from_rows, rows)  # It is called only for its error.


# -- metrics of predicted labels, and curves ----------------------------------------------------


class RowGroups(NamedTuple):
    """Distinct rows with their total weights."""

    table: ScoredSamples
    is_weighted: bool  # whether the user gave weights

    def __add__(self, other: RowGroups) -> RowGroups:  # type: ignore[override]
        rows = concatenate_samples(self.table, other.table)
        return RowGroups(_group_equal_rows(rows), self.is_weighted)


def _group_equal_rows(rows: ScoredSamples) -> ScoredSamples:
    """Return one row for each distinct pair of target and scores, with their total weight."""
    # Each column subdivides the groups so far, which are then numbered from 0 again. They are
    # sorted, since the order in which they occur would reveal the labels of a party's first rows.
    groups = np.zeros(len(rows.y), np.int64)
    for column in (*_as_columns(rows.y).T, *_as_columns(rows.scores).T):
        codes, distinct = pd.factorize(column, sort=True)
        groups = pd.factorize(groups * len(distinct) + codes, sort=True)[0]
    weight = np.bincount(groups, rows.weight)
    representatives = np.empty(len(weight), np.intp)
    representatives[groups] = np.arange(len(groups))  # the last row of each group
    # Integer weights stay integers, because they determine the dtype of a confusion matrix.
    is_count = rows.sample_weight is None or rows.sample_weight.dtype.kind in "biu"
    return rows.take(representatives)._replace(
        sample_weight=weight.astype(np.int64 if is_count else float)
    )


class Curve(Metric):
    """A function for which equal rows can be replaced by one row that has their total weight."""

    def summarize(self, rows: ScoredSamples) -> RowGroups:
        _refuse_continuous(self, rows, rows.y)
        return RowGroups(_group_equal_rows(rows), is_weighted=rows.sample_weight is not None)

    def finish(self, total: RowGroups) -> Any:
        result = self.from_rows(total.table)
        if isinstance(result, str) and not total.is_weighted:
            # `classification_report` prints a sum of weights as "25.0", but a count as "25".
            return re.sub(r"(?m) +(\d+)\.0$", lambda match: f" {match[1]:>9}", result)
        return result


class LabelCounts(Curve):
    """A function of true and predicted labels. It gets a weighted row for each pair of labels."""

    discloses = "sums"

    def summarize(self, rows: ScoredSamples) -> RowGroups:
        _refuse_continuous(self, rows, rows.scores)
        return super().summarize(rows)

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> RowGroups:
        for labels in (rows.y, rows.scores):
            refuse_amounts(self.classes, labels.ravel())
        return self.summarize(rows)


class Accuracy(LabelCounts):
    """The accuracy, for which a party need not name any label."""

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> RowGroups:
        _refuse_continuous(self, rows, rows.scores)
        is_correct = (_as_columns(rows.y) == _as_columns(rows.scores)).all(axis=1)
        weight = np.bincount(is_correct, rows.weight, minlength=2)
        wrong_and_correct = ScoredSamples(np.array([0, 1]), np.array([1, 1]), weight)
        return RowGroups(wrong_and_correct, is_weighted=True)


# -- metrics of scores and probabilities --------------------------------------------------------


class _Examples(NamedTuple):
    """A few rows for which scikit-learn has the same errors and warnings as for all rows."""

    rows: ScoredSamples

    def __add__(self, other: _Examples) -> _Examples:  # type: ignore[override]
        return _select_examples(concatenate_samples(self.rows, other.rows))


def _select_examples(rows: ScoredSamples) -> _Examples:
    """Keep the heaviest row of each label, and the rows with the extreme scores and row sums."""
    scores = _as_columns(rows.scores).astype(np.float64, copy=False)
    sums = scores.sum(axis=1)
    weight = pd.Series(np.abs(rows.weight))
    kept = [scores.min(axis=1).argmin(), scores.max(axis=1).argmax(), sums.argmin(), sums.argmax()]
    for column in _as_columns(rows.y).T:
        codes, _ = pd.factorize(column)
        kept += weight.groupby(codes).idxmax().tolist()
    return _Examples(rows.take(np.unique(kept)))


@dataclass(frozen=True, eq=False)
class _ClassScores(Metric):
    """A metric of scores with a column for each class, or with one column for two classes.

    A block may lack some classes, and so cannot tell which column belongs to a label. Unless a
    model gives the classes, they are found from `_Examples`, which are rows.
    """

    examples: ScoredSamples | None = None

    needs_classes = True

    def for_model(self, classes: NDArray[Any] | None) -> Metric:
        if classes is None:
            return AllRows(self)
        probabilities = np.eye(len(classes))
        scores = probabilities[:, 1] if len(classes) == 2 else probabilities
        examples = _Examples(ScoredSamples(classes, scores))
        return self._with_examples(examples).for_shapes(classes, scores)

    def _pick_examples(self, rows: ScoredSamples) -> _Examples:
        _refuse_continuous(self, rows, rows.y)
        return _select_examples(rows)

    def _with_examples(self, examples: _Examples) -> Self:
        """Take the classes from the examples, and raise scikit-learn's errors for them."""
        rows = examples.rows
        record_warnings(self.from_rows, rows)
        return replace(self, examples=rows, classes=self._list_classes(rows))

    def _list_classes(self, examples: ScoredSamples) -> NDArray[Any]:
        labels = self.options.get("labels")
        return np.unique(examples.y if labels is None else labels)

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> Any:
        assert self.classes is not None
        labels = rows.y.ravel()
        unknown = labels[~is_known_class(self.classes, labels)]
        if len(unknown):
            raise unknown_classes_error(self.classes, unknown)
        return self.summarize(rows)


class _ClassLoss(_ClassScores):
    """The mean of a loss of each row, which depends on the score of the row's own class.

    For each label, a block sums the losses that its rows would have for each of the columns. It
    thus need not stay in memory until the classes of all blocks are known.
    """

    discloses = "sums"

    def _takes_shapes(self, y: RowValues, scores: RowValues) -> bool:
        return _is_one_column(y)

    def _compute_losses(self, scores: NDArray[Any]) -> Any:
        """Return a matrix whose entry (i, k) is the loss of row i if its class were k."""
        raise NotImplementedError

    def _list_columns(self, classes: NDArray[Any], scores: NDArray[Any]) -> Any:
        """Return the column of the losses for each of the classes."""
        return range(len(classes))

    def summarize(self, rows: ScoredSamples) -> dict[str, Any]:
        scores = _as_columns(rows.scores) + 0.0  # converts to floats
        if _is_one_column(scores):
            scores = np.hstack([1 - scores, scores])
        with np.errstate(all="ignore"):  # `finish` reports invalid probabilities.
            losses = self._compute_losses(scores) * rows.weight[:, None]
        codes, labels = pd.factorize(rows.y.ravel())
        sums = np.column_stack([np.bincount(codes, column) for column in losses.T])
        by_label = dict(zip(labels.tolist(), sums, strict=True))
        summary = {"weight": rows.weight.sum()}
        if self.classes is None:
            return summary | {"by_label": by_label, "examples": self._pick_examples(rows)}
        return summary | {"loss": self._add_own_losses(by_label, self.classes, rows.scores)}

    def _add_own_losses(
        self, by_label: dict[Any, Array], classes: NDArray[Any], scores: NDArray[Any]
    ) -> Any:
        column_of = dict(zip(classes.tolist(), self._list_columns(classes, scores), strict=True))
        return sum(losses[column_of[label]] for label, losses in by_label.items())

    def finish(self, total: dict[str, Any]) -> float:
        if self.classes is None:
            rows = total["examples"].rows
            self.from_rows(rows)  # for scikit-learn's errors and warnings
            loss = self._add_own_losses(total["by_label"], self._list_classes(rows), rows.scores)
        else:
            loss = total["loss"]
        check_weight(total["weight"])
        return float(loss / total["weight"] if self.options.get("normalize", True) else loss)


class LogLoss(_ClassLoss):
    """The log loss of probabilities, which are clipped as in scikit-learn."""

    def _compute_losses(self, scores: NDArray[Any]) -> Any:
        eps = np.finfo(scores.dtype).eps
        return -np.log(np.clip(scores, eps, 1 - eps), dtype=np.float64)


class BrierScore(_ClassLoss):
    """The Brier score: the true class has the error 1 - p, and every other class the error p."""

    def _compute_losses(self, scores: NDArray[Any]) -> Any:
        squares = scores.astype(np.float64) ** 2
        of_other_classes = squares.sum(axis=1, keepdims=True) - squares
        losses = of_other_classes + (1.0 - scores) ** 2
        scale_by_half = self.options.get("scale_by_half", "auto")
        if scale_by_half == "auto":
            scale_by_half = scores.shape[1] < 3
        return losses / 2.0 if scale_by_half else losses

    def _list_columns(self, classes: NDArray[Any], scores: NDArray[Any]) -> Any:
        if not _is_one_column(scores):
            return super()._list_columns(classes, scores)
        pos_label = self.options.get("pos_label")
        if pos_label is None:
            has_only_negatives = classes.tolist() in ([-1], [0])
            pos_label = 1 if has_only_negatives else classes[-1]
        return (classes == pos_label).astype(int)


class TopKAccuracy(_ClassLoss):
    """The top-k accuracy, whose "loss" is whether a class is among the best-scoring ones."""

    def _takes_shapes(self, y: RowValues, scores: RowValues) -> bool:
        # For a single column of scores, the threshold depends on the range of all scores.
        return _is_one_column(y) and not _is_one_column(scores)

    def _compute_losses(self, scores: NDArray[Any]) -> Any:
        best_first = np.argsort(scores, axis=1, kind="stable")[:, ::-1]
        ranks = best_first.argsort(axis=1)  # each class's place in that order
        return ranks < self.options.get("k", 2)


class AreaUnderCurve(_ClassScores):
    """The ROC AUC or the average precision, from the sorted scores of each binary problem."""

    discloses = "bins"

    def _takes_shapes(self, y: RowValues, scores: RowValues) -> bool:
        return self.options.get("average") != "samples"

    @property
    def _is_roc(self) -> bool:
        return self.__name__ == "roc_auc_score"

    def _is_one_vs_one(self, rows: ScoredSamples) -> bool:
        is_multiclass = _is_one_column(rows.y) and not _is_one_column(rows.scores)
        return is_multiclass and self.options.get("multi_class") == "ovo"

    def prepare(self, plan: Plan, blocks: Sequence[Any]) -> Any:
        examples = plan.sum(plan.map(sum_in_batches, blocks, self._pick_examples))
        return plan.apply(self._with_examples, examples)

    def summarize(self, rows: ScoredSamples) -> Tables:
        """Return a table of scores for each binary problem that the metric averages over.

        One-vs-one has a problem for each ordered pair of classes, and the micro average pools all
        scores into a single one. Otherwise there is one for each column of scores.
        """
        y = _as_columns(rows.y)
        scores = _as_columns(rows.scores)
        weight = rows.compact_weight
        classes: Any = self.classes
        if _is_one_column(scores):  # They are those of the positive class.
            classes = classes[-1] if self._is_roc else self.options.get("pos_label", 1)
        is_multilabel = y.shape[1] != 1
        is_of_class = (y == 1) if is_multilabel else (y == classes)
        if self._is_one_vs_one(rows):
            tables = {}
            for first, second in permutations(range(len(classes)), 2):
                is_in_pair = is_of_class[:, first] | is_of_class[:, second]
                tables[first, second] = tabulate_scores(
                    scores[is_in_pair, first], is_of_class[is_in_pair, first], weight[is_in_pair]
                )
            return tables
        if self.options.get("average") == "micro":
            weight = np.repeat(weight, scores.shape[1])
            return {0: tabulate_scores(scores.ravel(), is_of_class.ravel(), weight)}
        return {
            n: tabulate_scores(scores[:, n], is_of_class[:, n], weight)
            for n in range(scores.shape[1])
        }

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> Tables:
        return grid.coarsen_all(super().summarize_at_party(rows, grid))

    def combine(self, plan: Plan, summaries: Sequence[Any]) -> Any:
        return compute_areas(plan, summaries, self.options.get("max_fpr"))

    def finish(self, total: dict[Any, Areas]) -> Any:
        """Combine the areas of the binary problems, as the metric's option ``average`` says."""
        examples = self.examples
        assert examples is not None
        # The examples have every class, so they draw the warnings that all rows would.
        value_if_undefined = self.from_rows(examples)
        auc, precision, positive_weight, negative_weight = np.array(list(total.values())).T
        areas = auc if self._is_roc else precision
        average = self.options.get("average", "macro")
        if _is_one_column(examples.scores):
            return float(areas[0])
        if average is None:
            return areas

        is_weighted = average == "weighted"
        if self._is_one_vs_one(examples):
            has_both_classes = (positive_weight > 0.0) & (negative_weight > 0.0)
            shares = has_both_classes * (positive_weight + negative_weight if is_weighted else 1.0)
        else:
            shares = positive_weight if is_weighted else np.ones(len(areas))
        is_counted = shares != 0.0  # The area of a problem without samples may be NaN.
        if not is_counted.any():
            return value_if_undefined
        return float(np.average(areas[is_counted], weights=shares[is_counted]))


# -- regression metrics -------------------------------------------------------------------------


def _as_floats(rows: ScoredSamples) -> tuple[Array, Array]:
    """Return the targets and the predictions as finite matrices of the same shape."""
    y = _as_columns(rows.y).astype(np.float64, copy=False)
    predicted = _as_columns(rows.scores).astype(np.float64, copy=False)
    if y.shape != predicted.shape or not (np.isfinite(y) & np.isfinite(predicted)).all():
        sklearn.metrics.mean_absolute_error(y, predicted)  # It is called only for its error.
    return y, predicted


class _ByOutput(Metric):
    """A regression metric that has a value for each output."""

    def _average(self, values: Array, n_rows: int = 2, variances: Array | None = None) -> Any:
        """Combine the outputs' values as the option ``multioutput`` says."""
        # scikit-learn checks the options on a row of 1s and one of 2s, and warns of a single row.
        y = np.ones((min(n_rows, 2), np.size(values))).cumsum(axis=0)
        self.function(y, y, **self.options)
        multioutput = self.options.get("multioutput", "uniform_average")
        if not isinstance(multioutput, str):
            return float(np.average(values, weights=multioutput))
        if multioutput == "raw_values":
            return values
        weights = variances if multioutput == "variance_weighted" else None
        return float(np.average(values, weights=weights))


@dataclass(frozen=True, eq=False)
class MeanError(_ByOutput):
    """A function of scikit-learn that returns a mean error, or a ``root`` of that mean."""

    root: int = 1

    discloses = "sums"

    def summarize(self, rows: ScoredSamples) -> tuple[float, Array]:
        y, predicted = _as_floats(rows)
        options = self.options
        if "multioutput" in inspect.signature(self.function).parameters:
            options = options | {"multioutput": "raw_values"}
        errors = np.zeros(y.shape[1])
        if rows.sample_weight is None:
            return len(y), errors + len(y) * self.function(y, predicted, **options) ** self.root
        # Weights of both signs could cancel within a block, whose mean would then be undefined.
        for sign in (1, -1):
            weight = np.maximum(sign * rows.weight, 0.0)
            if weight.any():
                mean = self.function(y, predicted, sample_weight=weight, **options) ** self.root
                errors += sign * weight.sum() * mean
        return rows.weight.sum(), errors

    def finish(self, total: tuple[float, Array]) -> Any:
        weight, errors = total
        check_weight(weight)
        return self._average((errors / weight) ** (1 / self.root))


class MedianError(_ByOutput):
    """The median absolute error, from the sorted errors of each output."""

    discloses = "bins"

    def summarize(self, rows: ScoredSamples) -> Tables:
        y, predicted = _as_floats(rows)
        return tabulate_columns(np.abs(predicted - y), rows.compact_weight)

    def summarize_at_party(self, rows: ScoredSamples, grid: ScoreGrid) -> Tables:
        return grid.coarsen_all(self.summarize(rows))

    def combine(self, plan: Plan, summaries: Sequence[Any]) -> Any:
        return compute_exact_quantiles(plan, summaries, [0.5])

    def finish(self, total: dict[int, list[float]]) -> Any:
        return self._average(np.ravel(list(total.values())))


class R2(_ByOutput):
    """The coefficient of determination."""

    discloses = "sums"

    def summarize(self, rows: ScoredSamples) -> SquaredErrors:
        return SquaredErrors.of(*_as_floats(rows), rows.weight)

    def finish(self, total: SquaredErrors) -> Any:
        check_weight(total.target.weight)
        scatter = total.target.scatter
        is_plain_ratio = total.n_rows > 1 and not self.options.get("force_finite", True)
        values = 1.0 - total.squares / scatter if is_plain_ratio else total.r2
        return self._average(values, total.n_rows, variances=scatter if scatter.any() else None)


@dataclass(frozen=True)
class BlockDeviances:
    """For each block, the weight and mean of its target, and half the deviance from that mean."""

    loss: GeneralTweedieLoss
    blocks: tuple[Moments, ...]

    def __add__(self, other: Self) -> Self:
        return replace(self, blocks=self.blocks + other.blocks)


def sum_half_deviances(loss: GeneralTweedieLoss, y: Array, weight: Array, mean: float) -> float:
    """Return some values' part of half the deviance from the ``mean`` of all values."""
    # The total is the same for any valid prediction, and is most precise for the mean.
    predicted = mean if mean > 0.0 or loss.power == 0.0 else 1.0
    deviances = loss.half_deviance(np.append(y, mean), predicted)
    return float((weight * (deviances[:-1] - deviances[-1])).sum())


class ModelD2(_ByOutput):
    """The fraction of the Tweedie deviance that is explained. A constant target scores as in R2.

    Like a variance, the deviance from the mean is that within the blocks plus that of their means.
    As in the ``score`` of scikit-learn's models, predictions outside the domain raise no error.
    """

    discloses = "sums"

    def from_rows(self, rows: ScoredSamples) -> Any:
        check_consistent_length(*rows)
        return self.finish(self.summarize(rows))

    @property
    def _loss(self) -> GeneralTweedieLoss:
        return GeneralTweedieLoss(self.options.get("power", 0.0), True)  # The link is not used.

    def _measure(self, y: Array, weight: Array) -> Moments:
        """Return the moments of a vector, with half its deviance from the mean as their scatter."""
        if not weight.any():
            return Moments(mean=1.0)  # Any mean will do if it is in the domain.
        (mean,) = measure_targets(y[:, None], weight).mean
        return Moments(weight.sum(), mean, sum_half_deviances(self._loss, y, weight, mean))

    def summarize(self, rows: ScoredSamples) -> tuple[int, Array, BlockDeviances]:
        y = column_or_1d(rows.y, dtype=np.float64)
        sklearn.metrics.mean_tweedie_deviance([y.min()], [1.0], **self.options)  # checks the domain
        error = (rows.weight * self._loss.half_deviance(y, column_or_1d(rows.scores))).sum()
        return len(y), error, BlockDeviances(self._loss, (self._measure(y, rows.weight),))

    def finish(self, total: tuple[int, Array, BlockDeviances]) -> Any:
        n_rows, error, deviances = total
        blocks = deviances.blocks
        means = np.array([block.mean for block in blocks])
        between = self._measure(means, np.array([block.weight for block in blocks]))
        check_weight(between.weight)
        baseline_error = between.scatter + sum(block.scatter for block in blocks)
        return self._average(compute_explained(error, baseline_error, n_rows), n_rows)


class D2(ModelD2):
    """Like `ModelD2`, but refuses invalid predictions, as scikit-learn's function does."""

    def summarize(self, rows: ScoredSamples) -> tuple[int, Array, BlockDeviances]:
        sklearn.metrics.mean_tweedie_deviance(rows.y, rows.scores, **self.options)
        return super().summarize(rows)
