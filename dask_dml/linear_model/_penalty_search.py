"""Searches penalties of linear models in shared passes; see `training.cross_validation`.

The folds are the test rows of each split, so that a pass which sums each fold by itself serves all
training sets. Every model has the objective that a fit to its training rows alone would have.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.base import clone

from dask_dml._data.dask_collections import compute_known_columns
from dask_dml._data.inputs import open_rows
from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery, Survey
from dask_dml._engine.solver import CONVERGED
from dask_dml._loss.losses import L2Penalty
from dask_dml._matrix.operations import compute_moments
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model._base import LinearEstimator
from dask_dml.linear_model._fit import is_worth_solving, solve_sample
from dask_dml.linear_model._least_squares import ElasticNet, Lasso, Ridge
from dask_dml.linear_model._logistic import LogisticRegression
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.block_sums import take_rows_of
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.cv_newton import JointNewton, TrainingSet
from dask_dml.linear_model._solvers.executor_wrappers import blaming_workers

# Parameters by which models may differ that share passes.
_PENALTIES: dict[type, tuple[str, ...]] = {
    LogisticRegression: ("C", "l1_ratio"),
    Ridge: ("alpha",),
    Lasso: ("alpha",),
    ElasticNet: ("alpha", "l1_ratio"),
}
# Each training set has a Hessian of this many coefficients for each penalty.
_MOST_COORDINATES = 2000
# Values that vary by less than this fraction of their distance from the mean of all rows lose too
# much precision when that mean is subtracted.
_LEAST_VARIATION = 1e-3
# A column with a larger deviation may look constant in a training set just because of rounding.
_LARGEST_SCALE = 1e3

# scikit-learn's names of scores that are sums over rows, given the survey of all rows.
SUMMED_SCORES: dict[str, Callable[[Survey], folds.Metric]] = {
    "score": lambda survey: SUMMED_SCORES["accuracy" if len(survey.classes) else "r2"](survey),
    "accuracy": lambda _: folds.Accuracy(),
    "neg_log_loss": lambda _: folds.NegativeLogLoss(),
    "neg_mean_squared_error": lambda _: folds.NegativeSquaredError(),
    "r2": lambda survey: folds.Determination(survey.target_moment1 / survey.weight),
}

Split = tuple[NDArray[np.intp], NDArray[np.intp]]  # numbers of the rows to train and to test on


def penalties_of(model: Any) -> tuple[str, ...]:
    """Return the parameters by which models may differ that share passes; () if they cannot."""
    names = _PENALTIES.get(type(model), ())
    if not names or model.warm_start or getattr(model, "positive", False):
        return ()
    # Without a penalty, a coefficient that the training rows do not determine would keep its value
    # from a shared point, which other folds have learnt from the test rows.
    is_penalised = getattr(model, "alpha", 1) != 0 and getattr(model, "C", 1) != np.inf
    if not is_penalised or getattr(model, "penalty", "l2") is None:
        return ()
    return names if model._runtime().plan.is_default else ()


def _make_folds(
    splits: Sequence[Split], n_rows: int
) -> tuple[NDArray[np.intp], list[tuple[int, ...]]]:
    """Return each row's fold, which is the split that tests it, and the folds to train on.

    Rows that are only trained on are in a fold of their own, and those without use in the last one.
    """
    n_splits, trained = len(splits), []
    numbers = np.full(n_rows, n_splits + 1)
    for train, _ in splits:
        numbers[train] = n_splits
    for k, (_, test) in enumerate(splits):
        if np.any(numbers[test] < n_splits) or len(np.unique(test)) < len(test):
            raise IncompatibleError("some rows are tested twice")
        numbers[test] = k
    sizes = np.bincount(numbers, minlength=n_splits + 2)
    for train, _ in splits:
        counts = np.bincount(numbers[np.unique(train)], minlength=n_splits + 2)
        if counts.sum() != len(train) or np.any((counts > 0) & (counts != sizes)):
            raise IncompatibleError("folds are trained on in part")
        trained.append(tuple(np.flatnonzero(counts).tolist()))
    return numbers, trained


@dataclass(frozen=True, slots=True)
class _FoldMoments(EncodedQuery[folds.FoldStatistics]):
    """Asks every block for the moments of its columns, and the number of rows, fold by fold."""

    n_folds: int

    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> folds.FoldStatistics:
        moments: list[Any] = [None] * self.n_folds
        n_rows = np.zeros(self.n_folds)
        for k, rows in folds.fold_rows(block.get_held_out().fold):
            part = take_rows_of(block, rows)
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
    """Fit models to the training rows of each split, and score them on its test rows.

    Returns the scores of all models for each split. IncompatibleError says that these models need
    separate fits.

    - ``models``: they differ in `penalties_of` alone, and are not fitted.
    - ``rows``: X, y and sample weights.
    - ``metric``: name of the score in `SUMMED_SCORES`; None for all others.
    - ``score``: function for these, of a fitted model, X, y and the sample weights. X has the
      outputs of the model to score, which the fitted one passes on.
    - ``scale``: deviations by which X was scaled, shape (p,), or None. Each model then is that of
      columns that were scaled by its own training rows.
    """
    first, given = models[0], open_rows(*rows)
    for model in models:
        model._check_arguments()
    target, weight = given.target_and_weight(first)
    known = compute_known_columns(y=target, sample_weight=weight)
    y, n_rows = known["y"], len(known["y"])
    weight = known.get("sample_weight", np.ones(n_rows))
    numbers, trained = _make_folds(splits, n_rows)
    with first._open_run(given) as run:
        if y.ndim > 1 or len(run.source.feature_names) >= _MOST_COORDINATES:
            raise IncompatibleError("there are several targets, or too many columns")
        share = first._sample_share(run.source)
        survey, passes = first._survey(run, share), 1.0
        total, n_folds = survey.total, len(splits) + 2
        sets = [*trained, tuple(sorted({k for each in trained for k in each}))]
        own = [_survey_again(total, y, weight, np.isin(numbers, each)) for each in sets]
        if any((each.class_rows == 0).any() for each in own):
            raise IncompatibleError("some training rows lack a class")
        if not all(_is_summable(metric, total, y[test]) for _, test in splits):
            metric = None
        encoded = [first._encode_target(each) for each in own]
        factors: list[Any] = [encoder.class_weight for _, encoder in encoded]
        if not all(np.array_equal(each, factors[0]) for each in factors[1:-1]):
            raise IncompatibleError("each training set balances the classes in another way")
        weighted, encoder = encoded[0]
        problems = [model._formulate(weighted) for model in models]
        is_alike = any(problem.isotropic for problem in problems)
        problems = [replace(problem, isotropic=is_alike) for problem in problems]
        if problems[0].n_coordinates > _MOST_COORDINATES:
            raise IncompatibleError("there are too many coefficients")
        chunks = np.cumsum(run.source.row_chunks)[:-1]
        folded = folds.FoldEncoder(encoder, np.split(numbers, chunks))
        scales: Sequence[Array | None] = [None] * len(sets)
        if scale is not None:
            run.executor.derive(folded)
            moments = run.executor.ask(_FoldMoments(n_folds)).total
            scales = _scales(moments, sets, scale, problems[0])
        training_sets = []
        for each, (weighted, _), factor in zip(sets, encoded, scales, strict=True):
            posed = zip(problems, [model._formulate(weighted) for model in models], strict=True)
            # In the coordinates of the problems for all rows.
            alike = [replace(a, multiplier=b.multiplier, penalty=b.penalty) for a, b in posed]
            training_sets.append(TrainingSet(each, alike, factor))
        middle = problems[len(problems) // 2]
        smooth = L2Penalty(middle.penalty.strength + middle.penalty.absolute)
        middle = replace(middle, penalty=smooth)
        start = middle.start()
        if share and is_worth_solving(middle, share):
            start, passes = solve_sample(middle, encoder, survey)
        theta = middle.request(Ask(start, 1)).theta
        summed = SUMMED_SCORES[metric or "score"](total)
        options = summed, first.tol, first._max_iter, training_sets
        solver = JointNewton(problems, n_folds, folded, theta, *options)
        spec = run.describe("joint-newton", type(middle.loss).__name__)
        with blaming_workers(run.executor, spec.n_columns, FitError):
            state, _ = run.train(solver, spec, survey, passes)
        if state.reason != CONVERGED:
            raise FitError(f"the search stopped: {state.reason}")
        if metric:
            return [list(scores) for scores in state.scores]
        theta = state.joint.trial[solver.scored]
        asked = folds.HeldOutRequest(None, theta, problems[0].center)
        scored = run.executor.ask(asked).total.table
    passing_on = _pass_on(first, total.classes, theta.shape[2])
    found = []
    for k in range(len(theta)):
        table = scored[scored[:, 0] == k]
        labels = total.classes[table[:, 1].astype(int)] if len(total.classes) else table[:, 1]
        outputs = map(np.ascontiguousarray, np.split(table[:, 3:], len(models), axis=1))
        found.append([score(passing_on, each, labels, table[:, 2]) for each in outputs])
    return found


def _is_summable(metric: str | None, survey: Survey, y: NDArray[Any]) -> bool:
    """Return whether sums over test rows with these targets give scikit-learn's score."""
    if metric == "neg_log_loss":  # which scikit-learn refuses if a class is missing
        return len(np.unique(y)) == len(survey.classes)
    if metric in ("r2", "score") and not len(survey.classes):
        y = y.astype(np.float64)
        distance = abs(y.mean() - survey.target_moment1 / survey.weight)
        return bool(y.std() > _LEAST_VARIATION * distance)
    return True


def _survey_again(
    survey: Survey, y: NDArray[Any], weight: Array, is_used: NDArray[np.bool_]
) -> Survey:
    """Return the survey of some rows, but with the means and variances of all columns."""
    used, total = weight[is_used], float(weight[is_used].sum())
    ratio = total / survey.weight
    names = ("moment1", "moment2", "target_moment1", "target_moment2")
    scaled = {name: getattr(survey, name) * ratio for name in names}
    if len(survey.classes):
        codes, n_classes = np.searchsorted(survey.classes, y[is_used]), len(survey.classes)
        scaled["class_rows"] = np.bincount(codes, minlength=n_classes).astype(np.float64)
        scaled["class_weight"] = np.bincount(codes, used, n_classes)
    return replace(survey, weight=total, **scaled)


def _scales(
    found: folds.FoldStatistics, sets: Sequence[tuple[int, ...]], scale: Array, problem: Problem
) -> list[Array]:
    """Return the deviations of columns in each training set, relative to those in all rows."""
    scales = []
    for each in sets:
        moments: Any = found.add_folds(each)
        n_rows = found.weight[[*each]].sum()
        square, spread = moments.moment2 / n_rows, moments.upper - moments.lower
        variance = square - (moments.moment1 / n_rows) ** 2
        is_exact = np.where(
            spread > 0.0, variance > _LEAST_VARIATION**2 * square, scale < _LARGEST_SCALE
        )
        if not is_exact.all():
            raise IncompatibleError("outliers among the test rows dominate the scale of a column")
        # StandardScaler does not scale constant columns.
        own = np.where(spread > 0.0, np.sqrt(np.abs(variance)), 1.0 / scale)
        scales.append(np.append(own, 1.0) if problem.fit_intercept else own)
    return scales


def _pass_on(model: LinearEstimator, classes: NDArray[Any], n_outputs: int) -> Any:
    """Return a fitted model that takes outputs of models like this one as its features."""
    made: Any = clone(model)
    made.coef_, made.intercept_ = np.eye(n_outputs), np.zeros(n_outputs)
    if len(classes):
        made.classes_ = classes
    else:
        made.coef_, made.intercept_ = made.coef_[0], 0.0
    made.n_features_in_ = n_outputs
    return made
