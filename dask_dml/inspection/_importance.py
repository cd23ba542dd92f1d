"""Permutation importance, partial dependence and SHAP values of the raw input columns.

All are estimated from a sample of the test set. An "effect" here is a partial dependence curve.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from typing import Any, Literal, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import softmax
from sklearn.base import BaseEstimator, clone
from sklearn.utils.validation import has_fit_parameter

from dask_dml._call.monitoring.stages import report_stage
from dask_dml._data.inputs.encoded_features import list_steps_means
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.compat.sklearn import safe_indexing
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.inspection._error_analysis import RARE_SHARE
from dask_dml.inspection._evaluation_pass import (
    SHUFFLED_ROWS,
    EvaluationSample,
    FittedSteps,
)
from dask_dml.inspection._explanations import Explainer, score_shuffled
from dask_dml.inspection._groupings import MISSING
from dask_dml.metrics._evaluate import compute_scores
from dask_dml.metrics._nested_models import iter_layers
from dask_dml.metrics._table import METRICS

# Numbers of sampled rows used for partial dependence and SHAP values.
# Partial dependence uses few, because it needs a prediction for every row at every grid value.
_EFFECT_ROWS = 300
_SHAP_ROWS = 400
_N_SHUFFLES = 3
_N_SCALING_STEPS = 100
# At most `_MAX_SHUFFLED` columns are permuted, and `_MAX_EFFECTS` get a partial dependence plot.
_MAX_SHUFFLED = 50
_MAX_EFFECTS = 8
# A column with less than this fraction of the largest importance gets no partial dependence plot.
_MIN_IMPORTANCE_FRACTION = 0.01
# A partial dependence plot shows up to `_MAX_POINTS` grid points or `_MAX_CATEGORIES` categories.
_MAX_POINTS = 12
_MAX_CATEGORIES = 8
# To choose which categories to plot, `_select_strongest` makes at most this many predictions.
_SCREENING_ROWS = 6_000
# Error bands come from `_N_FITS` bootstrap fits, or from `_N_DRAWS` random sets of coefficients.
_N_FITS = 20
_N_DRAWS = 100
# Bootstrap fitting has a time budget of `_FITS_S` seconds. If fewer than `_MIN_FITS` fits succeed
# in that time, the plots get no error bands.
_FITS_S = 10.0
_MIN_FITS = 5
# A bootstrap fit that is warm-started from the model's coefficients needs only two Newton steps.
# The resulting estimates have about the same variance as fully converged ones (Andrews 2002).
_NEWTON_STEPS = 2
# The unit of the SHAP values depends on the link function of the tree ensemble.
_UNITS = {
    "identity": "prediction",
    "log": "logarithm of the prediction",
    "logit": "log-odds",
    "vote": "fraction of the votes",
}
_WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_MIN_DATE_SPAN_DAYS = 14  # The date gets a plot only if the times span more than this.
_DAY = np.timedelta64(1, "D")


class _Importance(NamedTuple):
    """How much the loss rises when a column is permuted."""

    column: Any
    mean: float
    std: float


class _ScoredRows(NamedTuple):
    """The rows on which the loss is measured, before and after a column is permuted."""

    table: pd.DataFrame
    y: NDArray[Any]
    weight: Array | None = None  # if given, all classes have the same total weight
    logit_shift: Array | float = 0.0  # adapts the model to those weights


class _Replicates(NamedTuple):
    """Perturbed copies of the final estimator, from which error bands are computed."""

    models: Sequence[BaseEstimator] = ()
    factor: float = 1.0  # turns the standard deviation of their predictions into a standard error
    caption: str = ""  # describes the method


def compute_feature_importance(
    steps: FittedSteps, sample: EvaluationSample, n_fitted: int | None
) -> dict[str, Any]:
    """Compute the feature importance section of `report.html`.

    ``n_fitted`` is the size of the training set, if it is known.
    """
    scored = _choose_scored_rows(steps, sample)
    importances = _compute_permutation_importance(steps, sample, scored)
    report_stage("computing the effects")
    largest = max((importance.mean for importance in importances), default=0.0)
    min_importance = max(_MIN_IMPORTANCE_FRACTION * largest, 0.0)
    top_columns = [name for name, mean, _ in importances[:_MAX_EFFECTS] if mean > min_importance]
    replicates = _make_replicates(steps, sample, n_fitted)
    effects = [
        _compute_partial_dependence(steps, sample, replicates, name=name, grid=grid)
        for name in top_columns
        for grid in _build_grids(steps, sample, name)
    ]
    averaged_rows = sample.table[:_EFFECT_ROWS]
    shap = _explain_trees(steps, sample, [each.column for each in importances[:_MAX_EFFECTS]])
    return {
        "rows": len(scored.y),
        "class_loss": _name_class_loss(steps, scored) if steps.is_classifier else None,
        "columns": sample.table.shape[1],
        "importances": importances,
        "effect_rows": min(len(sample.y), _EFFECT_ROWS),
        "effects": effects,
        "average": steps.outputs.convert(_score(steps, sample, averaged_rows)).mean(axis=0),
        "spread": replicates.caption,
        "shap": shap,
    }


def _compute_permutation_importance(
    steps: FittedSteps, sample: EvaluationSample, scored: _ScoredRows
) -> list[_Importance]:
    """Return the importance of each column, most important first.

    If the table has more than `_MAX_SHUFFLED` columns, only that many are permuted: those most
    strongly associated with the predictions.
    """
    table = scored.table
    names = table.columns[_select_shuffled_columns(steps, sample, table)]

    def compute_loss(shuffled: pd.DataFrame) -> float:
        return _compute_loss(steps, scored, _score(steps, sample, shuffled))

    # The new values come from the random sample, in which no class is overrepresented.
    generator = np.random.default_rng(0)
    donors = [generator.permutation(len(table)) % len(sample.y) for _ in range(_N_SHUFFLES)]
    losses = list(score_shuffled(compute_loss, table, names, sample.table, donors))
    rises = np.array(losses) - compute_loss(table)
    importances = map(_Importance, names, rises.mean(axis=1), rises.std(axis=1))
    return sorted(importances, key=lambda importance: -importance.mean)


def _choose_scored_rows(steps: FittedSteps, sample: EvaluationSample) -> _ScoredRows:
    """Return random rows, or a weighted sample of each class if those would miss a rare one."""
    outputs = steps.outputs
    sizes = np.array([n_rows for _, _, n_rows in sample.strata])
    if not len(sizes) or not (outputs.has_class_weights or sizes.min() < RARE_SHARE * sizes.max()):
        return _ScoredRows(sample.table[:SHUFFLED_ROWS], sample.y[:SHUFFLED_ROWS])
    tables, targets, _ = zip(*sample.strata, strict=True)
    lengths = np.array(list(map(len, targets)))
    weight = np.repeat(1.0 / lengths, lengths)
    scored = _ScoredRows(pd.concat(tables, ignore_index=True), np.concatenate(targets), weight)
    if not outputs.has_probabilities:
        return scored
    logits = _as_logits(_score(steps, sample, scored.table))
    is_present = np.isin(steps.last.classes_, scored.y)
    shift = np.full(len(is_present), -np.inf)
    shift[is_present] = _fit_logit_shift(logits[:, is_present], weight)
    return scored._replace(logit_shift=shift)


def _fit_logit_shift(logits: Array, weight: Array) -> Array:
    """Return the intercepts that make all classes equally probable, by iterative scaling.

    As in a case-control study, balancing the classes changes nothing else in a correct model. The
    unbalanced loss would be much noisier, since a few sampled rows of high risk dominate it.
    """
    shift = np.zeros(logits.shape[1])
    for _ in range(_N_SCALING_STEPS):
        shares = np.average(softmax(logits + shift, axis=1), axis=0, weights=weight)
        shift -= np.log(np.maximum(len(shift) * shares, np.finfo(float).tiny))
    return shift


def _as_logits(scores: Array) -> Array:
    """Return a column of logits for each class. With two classes, that of the first is 0."""
    return np.column_stack([np.zeros(len(scores)), scores]) if scores.ndim == 1 else scores


def _name_class_loss(steps: FittedSteps, scored: _ScoredRows) -> str:
    name = "log loss" if steps.outputs.has_probabilities else "error rate"
    return name if scored.weight is None else f"balanced {name}"


def _select_shuffled_columns(
    steps: FittedSteps, sample: EvaluationSample, table: pd.DataFrame
) -> NDArray[np.intp]:
    """Return the positions of up to `_MAX_SHUFFLED` columns that the predictions depend on most."""
    if table.shape[1] <= _MAX_SHUFFLED:
        return np.arange(table.shape[1])
    predicted = steps.outputs.convert(_score(steps, sample, table))[:, 0]
    strengths = [_measure_association(table[name], predicted) for name in table]
    return np.argsort(strengths)[::-1][:_MAX_SHUFFLED]


def _score(steps: FittedSteps, sample: EvaluationSample, table: pd.DataFrame) -> Array:
    """Return the model's scores for ``table``, which has the columns of the sample."""
    return np.asarray(compute_scores(steps.last, steps.encode(sample.rebuild(table))))


def _measure_association(column: pd.Series[Any], predicted: Array) -> float:
    """Measure how strongly the predictions depend on a column.

    The rows are binned by the column's value. The result is the between-bin sum of squares of
    ``predicted``.
    """
    codes, categories = factorize(column)
    if len(categories) > _MAX_CATEGORIES:
        if column.dtype.kind in "iuf":
            ranks = np.argsort(np.argsort(column.to_numpy(np.float64, na_value=np.nan)))
            codes = ranks * _MAX_CATEGORIES // len(ranks)  # bins of equal size
        else:
            codes %= _MAX_CATEGORIES  # Categories have no order, so merge them arbitrarily.
    counts = np.bincount(codes + 1)  # The code of a missing value is -1.
    means = np.bincount(codes + 1, predicted) / np.maximum(counts, 1)
    return float(counts @ (means - predicted.mean()) ** 2)


def _compute_loss(steps: FittedSteps, scored: _ScoredRows, scores: Array) -> float:
    """Return the pinball loss, RMSE or log loss; without probabilities, the error rate."""
    y = scored.y
    is_invalid = np.isnan(scores) if steps.is_classifier else ~np.isfinite(scores)
    if is_invalid.any():  # Shuffling can make rows that are outside the model's domain.
        return np.nan
    if steps.outputs.quantile is not None:
        return float(METRICS["mean_pinball_loss"](y, scores, alpha=steps.outputs.quantile))
    if not steps.is_classifier:
        return float(METRICS["root_mean_squared_error"](y, scores))
    codes = np.searchsorted(steps.last.classes_, y)
    if not hasattr(steps.last, "predict_proba"):
        predicted = steps.outputs.classify(scores)
        return 1.0 - float(METRICS["accuracy_score"](codes, predicted, sample_weight=scored.weight))
    probabilities = softmax(_as_logits(scores) + scored.logit_shift, axis=1)
    log_loss = METRICS["log_loss"].with_options(labels=np.arange(probabilities.shape[1]))
    return float(log_loss(codes, probabilities, sample_weight=scored.weight))


# -- partial dependence -------------------------------------------------------------------------


class _Grid(NamedTuple):
    """The points at which one partial dependence curve is evaluated.

    ``at`` holds the grid values. ``columns[i]`` is the input column with every row set to
    ``at[i]``, or to numbers with that mean. For a datetime column, ``part`` names the component
    that is varied: "hour", "weekday" or "date". For other columns it is "".
    """

    kind: Literal["number", "categorical", "date"]
    part: str
    at: Sequence[Any]
    columns: Sequence[pd.Series[Any]]
    n_more: int = 0  # number of categories that are not shown


def _build_grids(steps: FittedSteps, sample: EvaluationSample, name: Any) -> Iterator[_Grid]:
    """Yield the partial dependence grids for the column ``name``.

    Most columns have one grid. A datetime column has up to three: hour, weekday and date. Free text
    and constant columns have none. Each point stands for at least `MIN_NAMED_ROWS` rows.
    """
    column = sample.table[name]
    averaged_rows = column[:_EFFECT_ROWS]
    times = steps.read_times(averaged_rows)
    if times is not None:
        yield from _build_time_grids(averaged_rows, times)
        return
    codes, categories = factorize(column)
    numbers = steps.read_numbers(column)

    def repeat_values(rows: NDArray[np.intp]) -> list[pd.Series[Any]]:
        """For each entry of ``rows``, return a column that repeats the values of those rows."""
        return [column.take(np.resize(each, len(averaged_rows))) for each in rows]

    if numbers is not None and len(categories) > _MAX_CATEGORIES:
        rows = _select_grid_rows(numbers)
        if len(rows) > 1:
            at = numbers[rows].mean(axis=1).tolist()
            yield _Grid("number", part="", at=at, columns=repeat_values(rows))
        return

    # What remains are categories, and numbers with so few values that we treat them as such.
    distinct_codes, first_rows, counts = np.unique(codes, return_index=True, return_counts=True)
    shown = locate_largest(counts, int(np.count_nonzero(counts >= MIN_NAMED_ROWS)))
    if len(shown) > _MAX_CATEGORIES:
        strongest = _select_strongest(
            steps, sample, name, rows=first_rows[shown], counts=counts[shown]
        )
        shown = shown[strongest]
    if numbers is not None:
        shown = shown[np.argsort(numbers[first_rows[shown]])]
    if len(shown) > 1:
        names = [*map(category_name, categories), MISSING]  # The code of a missing value is -1.
        yield _Grid(
            "categorical",
            part="",
            at=[names[code] for code in distinct_codes[shown]],
            columns=repeat_values(first_rows[shown]),
            n_more=len(distinct_codes) - len(shown),
        )


def _select_grid_rows(numbers: Array) -> NDArray[np.intp]:
    """Choose the points of a partial dependence plot, and return a row of indices for each.

    A point is a run of neighboring ``numbers``, since a single one may be a person's id.
    The points are distinct, and ascend from the 2nd to the 98th percentile. Half of them are
    quantiles, to cover the dense regions, and the others are about evenly spaced.
    """
    order = np.argsort(numbers)
    order = order[np.isfinite(numbers[order])]
    n_finite = len(order)
    if n_finite < 2 * MIN_NAMED_ROWS:
        return np.empty((0, MIN_NAMED_ROWS), np.intp)
    ascending = numbers[order]
    n_points = _MAX_POINTS // 2
    quantile_ranks = np.linspace(0.02 * n_finite, 0.98 * (n_finite - 1), n_points).astype(int)
    low, high = ascending[quantile_ranks[[0, -1]]]
    even_ranks = np.searchsorted(ascending, np.linspace(low, high, n_points))
    values = np.unique(ascending[np.minimum([*quantile_ranks, *even_ranks], n_finite - 1)])
    # A run is centered among the rows of its value, so a frequent value is not mixed with others.
    centers = (ascending.searchsorted(values) + ascending.searchsorted(values, side="right")) // 2
    starts = np.unique(np.clip(centers - MIN_NAMED_ROWS // 2, 0, n_finite - MIN_NAMED_ROWS))
    return np.asarray(order[starts[:, None] + np.arange(MIN_NAMED_ROWS)])


def _select_strongest(
    steps: FittedSteps,
    sample: EvaluationSample,
    name: Any,
    rows: NDArray[np.intp],
    counts: NDArray[np.intp],
) -> NDArray[np.intp]:
    """Choose the `_MAX_CATEGORIES` categories of column ``name`` to plot, and return their indices.

    ``counts[i]`` is how often category i occurs in ``sample.table``, and ``rows[i]`` is one row in
    which it occurs. Category 0 must be the most frequent, and is always chosen. The others chosen
    are those whose partial dependence is furthest from the average over all categories.
    """
    base = sample.table[: min(_SCREENING_ROWS // len(rows), _EFFECT_ROWS)]
    # The table has a copy of the base rows for each category.
    table = base.take(np.tile(np.arange(len(base)), len(rows))).reset_index(drop=True)
    table[name] = sample.table[name].take(rows.repeat(len(base))).reset_index(drop=True)
    outputs = steps.outputs.convert(_score(steps, sample, table))
    means = outputs.reshape(len(rows), len(base), -1).mean(axis=1)
    strengths = np.abs(means - np.average(means, axis=0, weights=counts)).sum(axis=1)
    strengths[0] = np.inf
    return locate_largest(strengths, _MAX_CATEGORIES)


def _build_time_grids(column: pd.Series[Any], times: NDArray[Any]) -> Iterator[_Grid]:
    """Yield a partial dependence grid for each of hour, weekday and date, if it varies.

    For each of its points, a grid has a copy of ``column`` in which all times are moved to that
    point. ``times`` has the column's values without a time zone.
    """
    is_present = ~np.isnat(times)
    if not is_present.any():
        return
    dates = times.astype("M8[D]")
    days = dates.astype(np.int64)
    hours = (times - dates) // np.timedelta64(1, "h")
    weekdays = (days + 3) % 7  # Day 0 was a Thursday.

    def shift_by(offsets: NDArray[Any]) -> pd.Series[Any]:
        values = np.where(is_present, times + offsets, times)
        shifted: pd.Series[Any] = pd.Series(values, column.index, name=column.name)
        zone = getattr(column.dtype, "tz", None)
        if zone is None:
            return shifted
        localized: pd.Series[Any] = shifted.dt.tz_localize(
            zone, ambiguous="NaT", nonexistent="shift_forward"
        )
        return localized

    distinct_hours = np.unique(hours[is_present].astype(int))
    if len(distinct_hours) > 1:
        spaced = np.unique(np.linspace(0, len(distinct_hours) - 1, _MAX_POINTS).astype(int))
        points = distinct_hours[spaced].tolist()
        columns = [shift_by((hour - hours).astype("m8[h]")) for hour in points]
        yield _Grid("number", "hour", points, columns)

    if len(np.unique(weekdays[is_present])) > 1:
        columns = [shift_by((weekday - weekdays) * _DAY) for weekday in range(7)]
        yield _Grid("categorical", "weekday", _WEEKDAYS, columns)

    ascending = np.sort(days[is_present])
    first_day = ascending[int(0.02 * len(ascending))]
    last_day = ascending[int(0.98 * (len(ascending) - 1))]
    if last_day - first_day > _MIN_DATE_SPAN_DAYS:
        points = np.linspace(first_day, last_day, _MAX_POINTS).astype(int).tolist()
        # Each row moves to the first date from `day` onwards that has its own weekday.
        new_days = [day + (days - day) % 7 for day in points]
        columns = [shift_by((new - days) * _DAY) for new in new_days]
        yield _Grid("date", "date", points, columns)


def _compute_partial_dependence(
    steps: FittedSteps, sample: EvaluationSample, replicates: _Replicates, name: Any, grid: _Grid
) -> dict[str, Any]:
    """Compute the partial dependence on a column over a grid, with its standard errors."""
    base = sample.table[:_EFFECT_ROWS]
    n_points = len(grid.at)
    table = pd.concat([base] * n_points, ignore_index=True)
    table[name] = pd.concat(grid.columns, ignore_index=True)
    encoded = steps.encode(sample.rebuild(table))

    def average(last: BaseEstimator) -> Array:
        outputs = steps.outputs.convert(np.asarray(compute_scores(last, encoded)))
        return np.asarray(outputs.reshape(n_points, len(base), -1).mean(axis=1))

    means = average(steps.last)
    errors = None
    if replicates.models:
        errors = np.std([average(model) for model in replicates.models], axis=0) * replicates.factor
    return {
        "column": str(name),
        "part": grid.part,
        "kind": grid.kind,
        "at": grid.at,
        "more": grid.n_more,
        "means": means,
        "errors": errors,
    }


# -- uncertainty --------------------------------------------------------------------------------


def _make_replicates(
    steps: FittedSteps, sample: EvaluationSample, n_fitted: int | None
) -> _Replicates:
    """Return perturbed copies of the final estimator, from which error bands are computed.

    If the covariance of the coefficients is known, the copies have random coefficients drawn with
    that covariance. Otherwise they are bootstrap fits.

    There are none for trees, calibrated models, transformed targets and target means, or if too few
    bootstrap fits succeed.
    """
    last = steps.last
    # A meta-estimator may hold a frozen model, or cross-validate, which duplicate rows would spoil.
    is_meta_estimator = len(list(iter_layers(last))) > 1
    if is_meta_estimator or hasattr(last, "feature_importances_"):  # Trees have this attribute.
        return _Replicates()
    if getattr(last, "_averaged_columns", ()) or any(list_steps_means(steps.transformers)):
        return _Replicates()  # Target means come from y, so intervals would be too narrow.
    if drawn := _draw_coefficients(last):
        return _Replicates(drawn, caption="two standard errors")
    return _bootstrap(steps, sample, n_fitted)


def _bootstrap(steps: FittedSteps, sample: EvaluationSample, n_fitted: int | None) -> _Replicates:
    """Refit the final estimator on resamples of the sample, as often as time allows."""
    last = steps.last
    encoded = steps.encode(sample.rebuild(sample.table))
    n_rows = len(sample.y)
    weight_argument = {}
    error_factor = 1.0
    if n_fitted is not None and has_fit_parameter(last, "sample_weight"):
        # Scale the sample weights so that they sum to the size of the training set. The penalty is
        # then as strong, relative to the loss, as in the original fit.
        weight_argument = {"sample_weight": np.full(n_rows, n_fitted / n_rows)}
        # Standard errors shrink with the square root of the number of rows.
        error_factor = min(n_rows / n_fitted, 1.0) ** 0.5

    replicates = _refit_on_resamples(steps, encoded, sample.y, weight_argument)
    if len(replicates) < _MIN_FITS:
        return _Replicates()
    caption = (
        f"twice the standard deviation of {len(replicates)} bootstrap fits on a sample of "
        f"{n_rows:,} rows"
    )
    if weight_argument:
        caption += f", scaled to the {n_fitted:,} training rows"
    return _Replicates(replicates, error_factor, caption)


def _refit_on_resamples(
    steps: FittedSteps, encoded: Any, y: NDArray[Any], weight_argument: dict[str, Any]
) -> list[BaseEstimator]:
    """Return the bootstrap fits that start within `_FITS_S`, succeed, and have all classes."""
    last = steps.last
    n_rows = len(y)
    replicates = []
    template = _copy_for_refit(last)
    deadline_s = time.monotonic() + _FITS_S
    for seed in range(_N_FITS):
        if time.monotonic() > deadline_s:
            break
        rows = np.random.default_rng(seed).integers(0, n_rows, n_rows)
        try:
            replicate = deepcopy(template).fit(
                safe_indexing(encoded, rows), y[rows], **weight_argument
            )
        except (ValueError, ArithmeticError):  # the resample may have only one class
            continue
        # Once a fit has shown that the solver is Newton's, the later ones need only a few steps.
        if _is_warm_newton(replicate):
            template.set_params(max_iter=_NEWTON_STEPS)
        lacks_class = steps.is_classifier and len(replicate.classes_) != len(last.classes_)
        if not lacks_class:
            replicates.append(replicate)
    return replicates


def _copy_for_refit(last: BaseEstimator) -> BaseEstimator:
    """Return a copy of a model for refitting. To save time, it uses a warm start if it can."""
    if "warm_start" not in last.get_params(deep=False):
        return clone(last)
    return deepcopy(last).set_params(warm_start=True)


def _is_warm_newton(fitted: BaseEstimator) -> bool:
    """Whether a model was fitted by Newton's method with a warm start."""
    is_warm = getattr(fitted, "warm_start", False) and hasattr(fitted, "history_")
    return bool(is_warm and fitted.history_.attrs["solver"] == "newton")


def _draw_coefficients(last: BaseEstimator) -> list[BaseEstimator]:
    """Return copies of a model with coefficients drawn from their sampling distribution.

    The list is empty if the covariance of the coefficients is not available.
    """
    with suppress(AttributeError, ValueError, TypeError):
        covariance = np.nan_to_num(last.summary().covariance.to_numpy())
        shape = np.shape(last.coef_)
        n_columns = shape[-1]
        # For each class, the covariance lists the intercept, if any, and then the coefficients.
        has_intercept = len(covariance) % (n_columns + 1) == 0 and last.fit_intercept
        first_coef = 1 if has_intercept else 0
        width = first_coef + n_columns
        rng = np.random.default_rng(0)
        draws = rng.multivariate_normal(
            np.zeros(len(covariance)), covariance, _N_DRAWS, method="eigh"
        ).reshape(_N_DRAWS, -1, width)
        # Multiclass coefficients are relative to the first class, which therefore stays fixed.
        is_multiclass = len(shape) == 2 and shape[0] > 1
        if is_multiclass:
            draws = np.concatenate([np.zeros((_N_DRAWS, 1, width)), draws], axis=1)
        replicates = []
        for draw in draws:
            replicate = copy(last)
            replicate.coef_ = last.coef_ + draw[:, first_coef:].reshape(shape)
            if has_intercept:
                shift = draw[:, 0].reshape(np.shape(last.intercept_))
                replicate.intercept_ = last.intercept_ + shift
            replicates.append(replicate)
        return replicates
    return []


# -- trees --------------------------------------------------------------------------------------


def _explain_trees(
    steps: FittedSteps, sample: EvaluationSample, columns: Sequence[Any]
) -> dict[str, Any] | None:
    """Return the SHAP section of the report, or None if there are no SHAP values to show.

    For each of ``columns``, the section holds the SHAP values of up to `_SHAP_ROWS` rows. For a
    numeric or datetime column, it also holds the percentile rank of each row's value. A multiclass
    model is explained for the most frequent class.
    """
    last = steps.last
    if not (hasattr(last, "shap_values") and columns):
        return None
    label = steps.outputs.pos_label
    if steps.is_classifier and label is None:
        label = pd.Series(sample.y).mode()[0]
    try:
        explainer = Explainer.of(steps, list(sample.table.columns), label)
    except IncompatibleError:  # The features cannot be traced to the columns.
        return None
    table = sample.table[:_SHAP_ROWS]
    values = explainer.explain(sample.rebuild(table))
    explanations = [
        {
            "column": str(name),
            "values": values[:, table.columns.get_loc(name)],
            "ranks": _rank_values(steps, table[name]),
        }
        for name in columns
    ]
    return {
        "rows": len(table),
        "class": "" if label is None else str(label),
        "unit": _UNITS.get(getattr(last, "_link", ""), "score"),
        "columns": explanations,
    }


def _rank_values(steps: FittedSteps, column: pd.Series[Any]) -> NDArray[np.floating] | None:
    """Return the percentile ranks of times or numbers, and None for other columns."""
    values = steps.read_times(column)
    if values is None:
        values = steps.read_numbers(column)
    return None if values is None else pd.Series(values).rank(pct=True).to_numpy()
