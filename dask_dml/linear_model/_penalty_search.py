"""Hyperparameter search over the penalties of a linear model, sharing passes over the data.

Each split's test set becomes one fold, and each training set is a union of folds. One pass sums the
loss and its derivatives over each fold separately. Adding up folds then gives these sums for every
training set. Every model has the same objective as if it were fitted separately on its training
set. See `_minimization.cv_newton` for the solver.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn.base import clone

from dask_dml._data.collections.dask_arrays import RowArray, with_known_chunks
from dask_dml._data.collections.indexing import (
    choose_row_chunks,
    count_samples,
    take,
    take_chunked,
)
from dask_dml._data.collections.selection import RowSet, Selection, Split, identify_split
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.rows import open_rows
from dask_dml._engine.data_summary import (
    DataSummary,
    EncodeTarget,
)
from dask_dml._engine.solver import CONVERGED
from dask_dml._utils.batches import split_by_lengths
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model._base import LinearEstimator
from dask_dml.linear_model._cross_validation import compute_grid_start
from dask_dml.linear_model._least_squares import ElasticNet, Lasso, Ridge
from dask_dml.linear_model._logistic import LogisticRegression
from dask_dml.linear_model._minimization.cv_newton import GridState, JointNewton, TrainingSet
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.problem import Problem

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

# scikit-learn scorers that can be computed from sums over rows.
SUMMED_SCORES = {
    "accuracy": folds.FoldAccuracy(),
    "neg_log_loss": folds.NegativeLogLoss(),
    "neg_mean_squared_error": folds.NegativeSquaredError(),
    "r2": folds.R2Score(),
}

# Takes a model, its input, the true targets and the sample weights, which may be None.
Scorer = Callable[[Any, Any, Any, Any], Any]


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
    is_unpenalized = (
        np.any(np.asarray(getattr(model, "alpha", 1)) == 0)
        or getattr(model, "C", 1) == np.inf
        or getattr(model, "penalty", "l2") is None
    )
    if is_unpenalized:
        return ()
    return names if model._runtime().plan.is_synchronous else ()


class _FoldLayout(NamedTuple):
    """The splits of a search, expressed as folds.

    A row belongs to fold k if it is in the test set of split k. Two extra folds come last: one for
    rows that are only used for training, and one for rows that are never used.
    """

    n_folds: int
    fold_of_row: NDArray[np.intp]
    # The folds of each split's training set, followed by the union of all these sets.
    training_folds: list[tuple[int, ...]]
    # Those of lazy splits. Each run between two edges then counts as one row in `fold_of_row`.
    edges: NDArray[np.int64] | None = None

    def assign(self, row_chunks: Sequence[int], summary: DataSummary) -> Sequence[folds.BlockFolds]:
        """Return the fold assignment of each block."""
        if self.edges is None:
            return split_by_lengths(self.fold_of_row, row_chunks)
        if len(self.edges) == 1:
            runs = folds.cut_at_edges(row_chunks, self.edges)
        elif len(summary.classes):
            runs = folds.stratified_folds(summary, len(row_chunks), len(self.fold_of_row))
        else:
            raise IncompatibleError("the folds are stratified, but the model has no classes")
        return [block._replace(numbers=self.fold_of_row) for block in runs]


def _lay_out(splits: Sequence[Any], n_rows: int) -> _FoldLayout:
    """Apply `_make_folds` to row indices, or to the runs that selections consist of."""
    first, _ = splits[0]
    if not isinstance(first, Selection):
        return _make_folds(splits, n_rows)
    if first.edges is None:
        raise IncompatibleError("the training sets are random samples")
    runs = [(np.array(train.parts), np.array(test.parts)) for train, test in splits]
    return _make_folds(runs, first.edges.shape[1] - 1)._replace(edges=first.edges)


def _make_folds(splits: Sequence[Sequence[NDArray[np.intp]]], n_rows: int) -> _FoldLayout:
    """Divide the rows into folds, or raise IncompatibleError if the splits do not allow it.

    Fold k is the test set of split k. Two more folds hold the rows that are never tested. The last
    of the returned training sets is the union of the others.
    """
    training_only_fold = len(splits)
    unused_fold = training_only_fold + 1
    n_folds = unused_fold + 1
    fold_of_row = np.full(n_rows, unused_fold)
    for train, _ in splits:
        fold_of_row[train] = training_only_fold
    for fold, (_, test) in enumerate(splits):
        overlaps_earlier_test = np.any(fold_of_row[test] < training_only_fold)
        if overlaps_earlier_test or len(np.unique(test)) < len(test):
            raise IncompatibleError("some rows are tested twice")
        fold_of_row[test] = fold

    fold_sizes = np.bincount(fold_of_row, minlength=n_folds)
    training_folds = [_find_whole_folds(train, fold_of_row, fold_sizes) for train, _ in splits]
    union = {fold for set_folds in training_folds for fold in set_folds}
    training_folds.append(tuple(sorted(union)))
    return _FoldLayout(n_folds, fold_of_row, training_folds)


def _find_whole_folds(
    train: NDArray[np.intp], fold_of_row: NDArray[np.intp], fold_sizes: NDArray[np.intp]
) -> tuple[int, ...]:
    """Return the folds that make up the rows `train`, or raise IncompatibleError."""
    n_folds = len(fold_sizes)
    n_training_rows = np.bincount(fold_of_row[np.unique(train)], minlength=n_folds)
    has_duplicates = n_training_rows.sum() != len(train)
    has_partial_fold = np.any((n_training_rows > 0) & (n_training_rows != fold_sizes))
    if has_duplicates or has_partial_fold:
        raise IncompatibleError("a training set contains only part of a fold")
    return tuple(np.flatnonzero(n_training_rows).tolist())


def search_penalties(
    models: Sequence[LinearEstimator],
    rows: tuple[Any, Any, Any],
    splits: Sequence[Split],
    metric: str | None,
    score: Scorer,
    scale: Array | None,
) -> list[list[Any]]:
    """Fit the models on each split's training set and score them on its test set.

    Returns, for each split, the scores of all the models. Raises IncompatibleError if the models
    cannot share passes and must be fitted separately.

    - ``models``: unfitted estimators that differ only in the parameters that
      `get_penalty_parameters` returns.
    - ``rows``: X, y and the sample weights.
    - ``metric``: a key of `SUMMED_SCORES`, "score" for the model's own, or None for any other.
    - ``score``: the scorer to use if the metric cannot be computed from sums.
    - ``scale``: the standard deviations that the first features of X were divided by, or None. If
      given, each model is fitted as if they had been scaled using only its own training set.
    """
    first_model = models[0]
    opened_rows = open_rows(*rows)
    for model in models:
        model._check_arguments()
    target, weight = opened_rows.target_and_weight(first_model)
    layout = _lay_out(splits, count_samples(target))

    inputs = {"the candidates": models, "the splits": list(map(identify_split, splits))}
    with first_model._open_run(opened_rows, inputs=inputs) as run:
        if np.ndim(target) > 1 or len(run.source.feature_names) >= _MAX_COORDINATES:
            raise IncompatibleError("there are several targets, or too many columns")
        search = _JointSearch(run, models, layout, scale)
        summary = search.summary.total
        fold_sizes = search.measure_folds()
        set_summaries = [
            _summarize_subset(summary, *fold_sizes[list(set_folds)].sum(axis=0))
            for set_folds in layout.training_folds
        ]
        default = SUMMED_SCORES["accuracy" if len(summary.classes) else "r2"]
        # The solver needs a metric in any case.
        solver, state = search.fit(set_summaries, SUMMED_SCORES.get(metric or "score", default))
    # scikit-learn's log loss raises an error if a class is missing.
    is_undefined = metric == "neg_log_loss" and not fold_sizes[: len(splits), 0].all()
    if metric and not is_undefined:
        return [list(scores) for scores in state.scores]

    X: RowArray
    if opened_rows.is_lazy:
        (X,) = with_known_chunks(opened_rows.container.to_dask_array())
    else:
        X = opened_rows.features()
    make_fitted = partial(_make_fitted, first_model, solver.problems[0])
    scores = []
    for (_, test), thetas in zip(splits, state.joint.trial[solver.scored], strict=True):
        test_weight = take(weight, test) if weight is not None and np.ndim(weight) else weight
        test_set = _take_features(X, test), take(target, test), test_weight
        scores.append([score(make_fitted(theta), *test_set) for theta in thetas])
    return scores


class _JointSearch:
    """Fits all models on all training sets together. Creating it makes the data summary's pass."""

    def __init__(
        self, run: Run, models: Sequence[LinearEstimator], layout: _FoldLayout, scale: Array | None
    ) -> None:
        self._run = run
        self._models = models
        self._first = models[0]  # stands for all of them, except for the penalty
        self._layout = layout
        self._scale = scale
        self._sample_fraction = self._first._choose_sample_fraction(run.source)
        self.summary = self._first._summarize_data(run, self._sample_fraction)
        self._block_folds = layout.assign(run.source.row_chunks, self.summary.total)

    def measure_folds(self) -> Array:
        """Return the answer to `FoldSizes`."""
        classes = self.summary.total.classes
        encoder = EncodeTarget(classes if len(classes) else None)
        self._run.executor.derive(folds.FoldEncoder(encoder, self._block_folds))
        return self._run.executor.run_round(
            folds.FoldSizes(self._layout.n_folds, len(classes))
        ).total

    def fit(
        self, set_summaries: Sequence[DataSummary], metric: folds.FoldMetric
    ) -> tuple[JointNewton, GridState]:
        """Train, given the summary of each training set. Return the solver and its final state."""
        weighted_summaries, encoder = self._apply_class_weights(set_summaries)
        problems = self._formulate_common(weighted_summaries[0])
        fold_encoder = folds.FoldEncoder(encoder, self._block_folds)
        scales = self._measure_scales(fold_encoder, problems[0])
        training_sets = [
            TrainingSet(set_folds, self._adapt(problems, set_summary), scale)
            for set_folds, set_summary, scale in zip(
                self._layout.training_folds, weighted_summaries, scales, strict=True
            )
        ]

        initial_theta, passes = compute_grid_start(
            problems, encoder, self.summary, self._sample_fraction
        )

        solver = JointNewton(
            problems=problems,
            n_folds=self._layout.n_folds,
            encoder=fold_encoder,
            first=initial_theta,
            metric=metric,
            tol=self._first.tol,
            max_iter=self._first._max_iter,
            own_sets=training_sets,
        )
        spec = self._run.describe("joint-newton", type(problems[0].loss).__name__)
        state, _ = self._run.train(solver, spec, self.summary, passes)
        if state.reason != CONVERGED:
            raise FitError(f"the search stopped: {state.reason}")
        return solver, state

    def _apply_class_weights(
        self, set_summaries: Sequence[DataSummary]
    ) -> tuple[list[DataSummary], EncodeTarget]:
        """Return the summaries with class weights, and the target encoder that all sets share."""
        encoded = [self._first._encode_target(summary) for summary in set_summaries]
        # The last set is the union of the others, and is not scored.
        class_weights: list[Any] = [encoder.class_weight for _, encoder in encoded[:-1]]
        if not all(np.array_equal(weights, class_weights[0]) for weights in class_weights[1:]):
            raise IncompatibleError("the training sets have different class weights")
        _, shared_encoder = encoded[0]
        return [weighted for weighted, _ in encoded], shared_encoder

    def _formulate_common(self, summary: DataSummary) -> list[Problem]:
        """Return a problem for each model, all of which scale the features alike."""
        problems = [model._formulate(summary) for model in self._models]
        if problems[0].n_coordinates > _MAX_COORDINATES:
            raise IncompatibleError("there are too many coefficients")
        is_isotropic = any(problem.isotropic for problem in problems)
        return [replace(problem, isotropic=is_isotropic) for problem in problems]

    def _adapt(self, problems: Sequence[Problem], set_summary: DataSummary) -> list[Problem]:
        """Give the common problems the loss multiplier and penalty of one training set.

        The rest stays, because all training sets must center and scale the features alike.
        """
        adapted = []
        for model, common in zip(self._models, problems, strict=True):
            alone = model._formulate(set_summary)
            adapted.append(replace(common, multiplier=alone.multiplier, penalty=alone.penalty))
        return adapted

    def _measure_scales(
        self, fold_encoder: folds.FoldEncoder, problem: Problem
    ) -> Sequence[Array | None]:
        """Return each training set's feature standard deviations, relative to those of all rows.

        This takes a pass. If X was not standardized, there is no pass and each entry is None.
        """
        training_folds = self._layout.training_folds
        if self._scale is None:
            return [None] * len(training_folds)
        self._run.executor.derive(fold_encoder)
        moments = self._run.executor.run_round(folds.FoldMoments(self._layout.n_folds)).total
        return _compute_scales(moments, training_folds, self._scale, problem)


def _take_features(X: Any, rows: RowSet) -> Any:
    """Select numeric features. Dask's own indexing cannot handle blocks of category codes."""
    if container_of(X).is_lazy and isinstance(rows, np.ndarray):
        return take_chunked(rows, choose_row_chunks(rows, X.chunks[0], max(X.chunks[0])), X)
    return take(X, rows)


def _summarize_subset(summary: DataSummary, class_rows: Array, class_weight: Array) -> DataSummary:
    """Return the data summary of a subset of rows, keeping the full data's means and variances."""
    if not class_rows.all():
        raise IncompatibleError("a class is missing from one of the training sets")
    if len(summary.classes):
        summary = replace(summary, class_rows=class_rows, class_weight=class_weight)
    return summary.with_weight(float(class_weight.sum()))


def _compute_scales(
    fold_moments: folds.FoldStatistics,
    training_folds: Sequence[tuple[int, ...]],
    overall_std: Array,
    problem: Problem,
) -> list[Array]:
    """Return each training set's feature standard deviations, relative to those of all rows.

    `fold_moments` describes the features after the first ones were divided by `overall_std`. The
    others, and an intercept, get a 1. Raises IncompatibleError if a result would be too inaccurate.
    """
    scaled = slice(len(overall_std))
    relative_stds = []
    for set_folds in training_folds:
        moments: Any = fold_moments.add_folds(set_folds)
        varies = (moments.maximum > moments.minimum)[scaled]
        varies_enough = moments.scatter > _MIN_VARIATION**2 * moments.sum_of_squares()
        # A column may only seem constant, if dividing by a large scale has merged its values.
        is_accurate = np.where(varies, varies_enough[scaled], overall_std < _MAX_SCALE)
        if not is_accurate.all():
            raise IncompatibleError("outliers among the test rows dominate the scale of a column")
        # StandardScaler does not scale constant columns, so undo their division.
        std = np.where(varies, np.sqrt(moments.variance[scaled]), 1.0 / overall_std)
        n_unscaled = len(varies_enough) - len(std) + problem.fit_intercept
        relative_stds.append(np.append(std, np.ones(n_unscaled)))
    return relative_stds


def _make_fitted(model: LinearEstimator, problem: Problem, theta: Array) -> Any:
    """Return a clone of `model` that predicts with the coefficients ``theta``."""
    fitted: Any = clone(model)
    fitted.coef_, fitted.intercept_ = problem.coefficients(problem.to_point(theta))
    if len(problem.summary.classes):
        fitted.classes_ = problem.summary.classes
    else:
        fitted.coef_ = fitted.coef_[0]
        fitted.intercept_ = fitted.intercept_[0]
    fitted.n_features_in_ = len(problem.center)
    return fitted
