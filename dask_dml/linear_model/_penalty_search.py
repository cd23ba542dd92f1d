"""Hyperparameter search over the penalties of a linear model, sharing passes over the data.

Each split's test set becomes one fold, and each training set is a union of folds. One pass sums the
loss and its derivatives over each fold separately. Adding up folds then gives these sums for every
training set. Every model has the same objective as if it were fitted separately on its training
set. See `_solvers.cv_newton` for the solver.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import clone

from dask_dml._data.conversion import compute_known_columns
from dask_dml._data.inputs import open_rows
from dask_dml._engine.data_summary import DataSummary, EncodedBlock, EncodedQuery
from dask_dml._engine.solver import CONVERGED
from dask_dml._linear_sums.block_sums import take_encoded_rows
from dask_dml._matrix.statistics import compute_moments
from dask_dml._optimize.protocol import EvaluationSpec
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model._base import LinearEstimator
from dask_dml.linear_model._fit import is_worth_solving, solve_sample
from dask_dml.linear_model._least_squares import ElasticNet, Lasso, Ridge
from dask_dml.linear_model._logistic import LogisticRegression
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._solvers.cv_newton import JointNewton, TrainingSet

# Candidate models can be fitted together, sharing each pass over the data, if they differ only in
# these parameters.
_PENALTIES: dict[type, tuple[str, ...]] = {
    LogisticRegression: ("C", "alpha", "l1_ratio"),
    Ridge: ("alpha",),
    Lasso: ("alpha",),
    ElasticNet: ("alpha", "l1_ratio"),
}
# The number of coefficients is limited because a Hessian is stored for every training set and
# penalty.
_MAX_COORDINATES = 2000
# Sums over a subset of rows are centered on the overall mean, not on the subset's own mean. They
# lose too much precision if the subset's standard deviation is below this fraction of the distance
# between the two means.
_MIN_VARIATION = 1e-3
# Dividing a feature by a standard deviation larger than this can round distinct values to the same
# number, so the feature may wrongly appear constant in a training set.
_MAX_SCALE = 1e3

# scikit-learn scorers that can be computed from sums over rows. Each entry builds the metric from
# the data summary of all rows.
SUMMED_SCORES: dict[str, Callable[[DataSummary], folds.FoldMetric]] = {
    "score": lambda summary: SUMMED_SCORES["accuracy" if len(summary.classes) else "r2"](summary),
    "accuracy": lambda _: folds.Accuracy(),
    "neg_log_loss": lambda _: folds.NegativeLogLoss(),
    "neg_mean_squared_error": lambda _: folds.NegativeSquaredError(),
    "r2": lambda summary: folds.R2Score(summary.target_moments.mean),
}

Split = tuple[NDArray[np.intp], NDArray[np.intp]]  # row indices of the training and test sets


def get_penalty_parameters(model: Any) -> tuple[str, ...]:
    """Return the parameters in which candidates may differ and still be fitted together.

    The result is empty if `search_penalties` does not support this model.
    """
    names = _PENALTIES.get(type(model), ())
    if not names or model.warm_start or getattr(model, "positive", False):
        return ()
    # Unpenalized models are excluded to prevent leakage. All candidates start from coefficients
    # that were fitted on data that includes the test set. Without a penalty, any coefficient that
    # the training set does not determine would keep that initial value.
    is_penalized = getattr(model, "alpha", 1) != 0 and getattr(model, "C", 1) != np.inf
    if not is_penalized or getattr(model, "penalty", "l2") is None:
        return ()
    return names if model._runtime().plan.is_synchronous else ()


def _make_folds(
    splits: Sequence[Split], n_rows: int
) -> tuple[NDArray[np.intp], list[tuple[int, ...]]]:
    """Return each row's fold and, for each split, the folds that make up its training set.

    A row belongs to fold k if it is in the test set of split k. Two extra folds come last: one for
    rows that are only used for training, and one for rows that are never used.
    """
    n_splits = len(splits)
    trained = []
    fold_of_row = np.full(n_rows, n_splits + 1)
    for train, _ in splits:
        fold_of_row[train] = n_splits
    for k, (_, test) in enumerate(splits):
        if np.any(fold_of_row[test] < n_splits) or len(np.unique(test)) < len(test):
            raise IncompatibleError("some rows are tested twice")
        fold_of_row[test] = k
    sizes = np.bincount(fold_of_row, minlength=n_splits + 2)
    for train, _ in splits:
        counts = np.bincount(fold_of_row[np.unique(train)], minlength=n_splits + 2)
        if counts.sum() != len(train) or np.any((counts > 0) & (counts != sizes)):
            raise IncompatibleError("a training set contains only part of a fold")
        trained.append(tuple(np.flatnonzero(counts).tolist()))
    return fold_of_row, trained


@dataclass(frozen=True, slots=True)
class _FoldMoments(EncodedQuery[folds.FoldStatistics]):
    """Query for the feature moments and the number of rows in each fold."""

    n_folds: int

    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> folds.FoldStatistics:
        moments: list[Any] = [None] * self.n_folds
        n_rows = np.zeros(self.n_folds)
        for k, rows in folds.fold_rows(block.get_held_out().fold):
            part = take_encoded_rows(block, rows)
            moments[k], n_rows[k] = compute_moments(part.X, None), len(part.target)
        return folds.FoldStatistics(tuple(moments), n_rows)


def search_penalties(
    models: Sequence[LinearEstimator],
    rows: tuple[Any, Any, Any],
    splits: Sequence[Split],
    metric: str | None,
    score: Callable[[Any, Array, Any, Array], Any],
    scale: Array | None,
) -> list[list[Any]]:
    """Fit the models on each split's training set and score them on its test set.

    Returns, for each split, the scores of all the models. Raises IncompatibleError if the models
    cannot share passes and must be fitted separately.

    - ``models``: unfitted estimators that differ only in the parameters that
      `get_penalty_parameters` returns.
    - ``rows``: X, y and the sample weights.
    - ``metric``: a key of `SUMMED_SCORES`, or None for any other scorer.
    - ``score``: the scorer to use if the metric cannot be computed from sums. It is called as
      ``score(identity_model, raw_predictions, y, sample_weight)``; see `_make_identity_model`.
    - ``scale``: the standard deviations that X was divided by, shape (p,), or None. If given, each
      model is fitted as if the features had been scaled using only its own training set.
    """
    first = models[0]
    given = open_rows(*rows)
    for model in models:
        model._check_arguments()
    target, weight = given.target_and_weight(first)
    columns = compute_known_columns(y=target, sample_weight=weight)
    y = columns["y"]
    n_rows = len(columns["y"])
    weight = columns.get("sample_weight", np.ones(n_rows))
    fold_of_row, trained = _make_folds(splits, n_rows)
    with first._open_run(given) as run:
        if y.ndim > 1 or len(run.source.feature_names) >= _MAX_COORDINATES:
            raise IncompatibleError("there are several targets, or too many columns")
        fraction = first._choose_sample_fraction(run.source)
        summary = first._summarize_data(run, fraction)
        passes = 1.0
        total = summary.total
        n_folds = len(splits) + 2
        sets = [*trained, tuple(sorted({k for each in trained for k in each}))]
        set_summaries = [
            _summarize_subset(total, y, weight, np.isin(fold_of_row, each)) for each in sets
        ]
        if any((each.class_rows == 0).any() for each in set_summaries):
            raise IncompatibleError("a class is missing from one of the training sets")
        if not all(_is_summable(metric, total, y[test]) for _, test in splits):
            metric = None
        encoded = [first._encode_target(each) for each in set_summaries]
        factors: list[Any] = [encoder.class_weight for _, encoder in encoded]
        if not all(np.array_equal(each, factors[0]) for each in factors[1:-1]):
            raise IncompatibleError("the training sets have different class weights")
        weighted, encoder = encoded[0]
        problems = [model._formulate(weighted) for model in models]
        is_isotropic = any(problem.isotropic for problem in problems)
        problems = [replace(problem, isotropic=is_isotropic) for problem in problems]
        if problems[0].n_coordinates > _MAX_COORDINATES:
            raise IncompatibleError("there are too many coefficients")
        chunks = np.cumsum(run.source.row_chunks)[:-1]
        fold_encoder = folds.FoldEncoder(encoder, np.split(fold_of_row, chunks))
        scales: Sequence[Array | None] = [None] * len(sets)
        if scale is not None:
            run.executor.derive(fold_encoder)
            moments = run.executor.run_round(_FoldMoments(n_folds)).total
            scales = _compute_scales(moments, sets, scale, problems[0])
        training_sets = []
        for each, (weighted, _), factor in zip(sets, encoded, scales, strict=True):
            pairs = zip(problems, [model._formulate(weighted) for model in models], strict=True)
            # All training sets must center and scale the features alike. So copy the common
            # problems, and replace only the loss multiplier and penalty with this training set's.
            adapted = [replace(a, multiplier=b.multiplier, penalty=b.penalty) for a, b in pairs]
            training_sets.append(TrainingSet(each, adapted, factor))
        middle = problems[len(problems) // 2]
        smooth = L2Penalty(middle.penalty.strength + middle.penalty.absolute)
        middle = replace(middle, penalty=smooth)
        start = middle.start()
        if fraction and is_worth_solving(middle, fraction):
            start, passes = solve_sample(middle, encoder, summary)
        theta = middle.request(EvaluationSpec(start, 1)).theta
        summed = SUMMED_SCORES[metric or "score"](total)
        options = summed, first.tol, first._max_iter, training_sets
        solver = JointNewton(problems, n_folds, fold_encoder, theta, *options)
        spec = run.describe("joint-newton", type(middle.loss).__name__)
        state, _ = run.train(solver, spec, summary, passes)
        if state.reason != CONVERGED:
            raise FitError(f"the search stopped: {state.reason}")
        if metric:
            return [list(scores) for scores in state.scores]
        theta = state.joint.trial[solver.scored]
        query = folds.ValidationRequest(None, theta, problems[0].center)
        scored = run.executor.run_round(query).total.table
    identity_model = _make_identity_model(first, total.classes, theta.shape[2])
    split_scores = []
    for k in range(len(theta)):
        table = scored[scored[:, 0] == k]
        labels = total.classes[table[:, 1].astype(int)] if len(total.classes) else table[:, 1]
        outputs = map(np.ascontiguousarray, np.split(table[:, 3:], len(models), axis=1))
        split_scores.append([score(identity_model, each, labels, table[:, 2]) for each in outputs])
    return split_scores


def _is_summable(metric: str | None, summary: DataSummary, y: NDArray[Any]) -> bool:
    """Whether `metric`, computed from sums over rows, would match scikit-learn's score.

    `y` holds the targets of one test set.
    """
    if metric == "neg_log_loss":  # scikit-learn raises an error if a class is missing
        return len(np.unique(y)) == len(summary.classes)
    if metric in ("r2", "score") and not len(summary.classes):
        y = y.astype(np.float64)
        distance = abs(y.mean() - summary.target_moments.mean)
        return bool(y.std() > _MIN_VARIATION * distance)
    return True


def _summarize_subset(
    summary: DataSummary, y: NDArray[Any], weight: Array, is_used: NDArray[np.bool_]
) -> DataSummary:
    """Return the data summary of a subset of rows, keeping the full data's means and variances."""
    used = weight[is_used]
    if len(summary.classes):
        codes = np.searchsorted(summary.classes, y[is_used])
        n_classes = len(summary.classes)
        class_rows = np.bincount(codes, minlength=n_classes).astype(np.float64)
        class_weight = np.bincount(codes, used, n_classes).astype(np.float64)
        summary = replace(summary, class_rows=class_rows, class_weight=class_weight)
    return summary.with_weight(float(used.sum()))


def _compute_scales(
    fold_moments: folds.FoldStatistics,
    sets: Sequence[tuple[int, ...]],
    scale: Array,
    problem: Problem,
) -> list[Array]:
    """Return each training set's feature standard deviations, relative to those of all rows."""
    scales = []
    for each in sets:
        moments: Any = fold_moments.add_folds(each)
        varies = moments.maximum > moments.minimum
        varies_enough = moments.scatter > _MIN_VARIATION**2 * moments.sum_of_squares()
        is_exact = np.where(varies, varies_enough, scale < _MAX_SCALE)
        if not is_exact.all():
            raise IncompatibleError("outliers among the test rows dominate the scale of a column")
        # StandardScaler does not scale constant columns.
        deviation = np.where(varies, np.sqrt(moments.variance), 1.0 / scale)
        scales.append(np.append(deviation, 1.0) if problem.fit_intercept else deviation)
    return scales


def _make_identity_model(model: LinearEstimator, classes: NDArray[Any], n_outputs: int) -> Any:
    """Return a fitted clone of `model` whose raw predictions equal its input features."""
    identity: Any = clone(model)
    identity.coef_, identity.intercept_ = np.eye(n_outputs), np.zeros(n_outputs)
    if len(classes):
        identity.classes_ = classes
    else:
        identity.coef_ = identity.coef_[0]
        identity.intercept_ = 0.0
    identity.n_features_in_ = n_outputs
    return identity
