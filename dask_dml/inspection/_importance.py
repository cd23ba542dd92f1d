"""Importances and effects of the raw table's columns, computed on a sample of its rows."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from typing import Any, NamedTuple

import dask
import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import logsumexp
from sklearn.base import clone
from sklearn.inspection import permutation_importance
from sklearn.utils import _safe_indexing
from sklearn.utils.validation import has_fit_parameter

from dask_dml._data.dtypes import default_names, factorise, level_name
from dask_dml._utils.typing import Array
from dask_dml.inspection._test_pass import MISSING, FittedSteps, Sample
from dask_dml.metrics._evaluate import compute_scores
from dask_dml.metrics._summary import find_answers

# Rows of the sample for each kind of result. Effects need predictions for each value of a column.
_SHUFFLED_ROWS, _EFFECT_ROWS, _SHAP_ROWS = 2_000, 300, 400
_N_SHUFFLES = 3
# Columns that are shuffled, and those whose effect is drawn.
_MOST_SHUFFLED, _MOST_EFFECTS = 50, 8
# Columns with less than this share of the largest importance have no effect worth drawing.
_LEAST_SHARE = 0.01
# Points of a curve, and levels that are drawn.
_MOST_POINTS, _MOST_LEVELS = 12, 8
# Limits on the categories that are screened for strong effects, and on the rows predicted for that.
_MOST_CANDIDATES, _SCREENING_ROWS = 1_000, 6_000
_N_FITS, _N_DRAWS = 20, 100
# Fits of slow models end after some seconds; the spread of fewer than five says nothing.
_FITS_S, _FEWEST_FITS = 10.0, 5
# Two Newton steps from the model vary as much as complete fits do (Andrews 2002).
_NEWTON_STEPS = 2
# Units of SHAP values, by the link of the trees.
_UNITS = {
    "identity": "prediction",
    "log": "logarithm of the prediction",
    "logit": "log-odds",
    "share": "share of the votes",
}
_WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
_DAY = np.timedelta64(1, "D")


def find_drivers(steps: FittedSteps, sample: Sample, n_fitted: int | None) -> dict[str, Any]:
    """Return importances and effects of columns, as `report.html` draws them.

    ``n_fitted`` is the number of rows of the fit, if it is known.
    """
    with dask.config.set({"dml.progress": False}):
        importances = _shuffle_columns(steps, sample)
        least = _LEAST_SHARE * max((each[1] for each in importances), default=0.0)
        main = [name for name, mean, _ in importances[:_MOST_EFFECTS] if mean > max(least, 0.0)]
        versions, spread = _find_versions(steps, sample, n_fitted)
        effects = [
            _find_effect(steps, sample, versions, name, way)
            for name in main
            for way in _vary(steps, sample, name)
        ]
        shap = _explain_trees(steps, sample, main)
    return {
        "rows": min(len(sample.y), _SHUFFLED_ROWS),
        "columns": sample.table.shape[1],
        "importances": importances,
        "effect_rows": min(len(sample.y), _EFFECT_ROWS),
        "effects": effects,
        "spread": spread,
        "shap": shap,
    }


def _shuffle_columns(steps: FittedSteps, sample: Sample) -> list[tuple[Any, float, float]]:
    """Return how much the loss grows if a column is shuffled, and its deviation, largest first."""
    table, y = sample.table[:_SHUFFLED_ROWS], sample.y[:_SHUFFLED_ROWS]
    if table.shape[1] > _MOST_SHUFFLED:
        predicted = steps.find_outputs(_score(steps, sample, table))[:, 0]
        strengths = [_correlate(table[name], predicted) for name in table]
        order = np.argsort(strengths)[: -_MOST_SHUFFLED - 1 : -1]
    else:
        order = np.arange(table.shape[1])
    chosen, others = table.iloc[:, order], table.drop(columns=table.columns[order])

    def score(_: Any, shuffled: pd.DataFrame, y: NDArray[Any]) -> float:
        whole = pd.concat([shuffled, others], axis=1)[table.columns]
        return -_find_loss(steps, y, _score(steps, sample, whole))

    found = permutation_importance(
        steps.last, chosen, y, scoring=score, n_repeats=_N_SHUFFLES, random_state=0
    )
    means, deviations = found.importances_mean, found.importances_std
    return [(chosen.columns[j], means[j], deviations[j]) for j in np.argsort(-means)]


def _score(steps: FittedSteps, sample: Sample, table: pd.DataFrame) -> Array:
    return np.asarray(compute_scores(steps.last, steps.encode(sample.rebuild(table))))


def _correlate(column: pd.Series[Any], predicted: Array) -> float:
    """Return how much the mean predictions differ between the values of a column."""
    codes, levels = factorise(column)
    if len(levels) > _MOST_LEVELS:
        if column.dtype.kind in "iuf":
            codes = np.argsort(np.argsort(column.to_numpy(np.float64, na_value=np.nan)))
            codes = codes * _MOST_LEVELS // len(codes)
        else:
            codes %= _MOST_LEVELS
    counts = np.bincount(codes + 1)
    means = np.bincount(codes + 1, predicted) / np.maximum(counts, 1)
    return float(counts @ (means - predicted.mean()) ** 2)


def _find_loss(steps: FittedSteps, y: NDArray[Any], scores: Array) -> float:
    """Return the log loss, the share of wrong answers without probabilities, or the RMSE."""
    if not steps.is_classifier:
        return float(np.sqrt(np.mean((y - scores) ** 2)))
    if not hasattr(steps.last, "predict_proba"):
        classes = steps.last.classes_
        return float(np.mean(classes[find_answers(classes, scores)] != y))
    by_class = np.column_stack([np.zeros(len(y)), scores]) if scores.ndim == 1 else scores
    codes = np.searchsorted(steps.last.classes_, y)
    return float(np.mean(logsumexp(by_class, axis=1) - by_class[np.arange(len(y)), codes]))


# -- effects ------------------------------------------------------------------------------------


class _Way(NamedTuple):
    """Values that a column, or a part of its times, takes in all rows, one after the other."""

    kind: str  # "number", "levels" or "date"
    part: str
    at: Sequence[Any]
    columns: Sequence[pd.Series[Any]]
    n_more: int = 0  # categories that are left out


def _vary(steps: FittedSteps, sample: Sample, name: Any) -> Iterator[_Way]:
    """Yield ways to vary a column; the hour, the weekday and the date of times."""
    column = sample.table[name]
    base = column[:_EFFECT_ROWS]
    times = steps.read_times(base)
    if times is not None:
        yield from _vary_times(base, times)
        return
    codes, levels = factorise(column)
    numbers, n_more = steps.read_numbers(column), 0
    if numbers is not None and len(levels) > _MOST_LEVELS:
        rows = np.argsort(numbers)[: int(np.isfinite(numbers).sum())]
        # Half of the points are where most rows are, the others in equal distances.
        places = np.linspace(0.02 * len(rows), 0.98 * (len(rows) - 1), _MOST_POINTS // 2)
        low, high = numbers[rows[places[[0, -1]].astype(int)]]
        even = np.searchsorted(numbers[rows], np.linspace(low, high, _MOST_POINTS // 2))
        rows = rows[np.minimum(np.concatenate([places.astype(int), even]), len(rows) - 1)]
        _, first = np.unique(numbers[rows], return_index=True)
        rows = rows[first]
        kind, at = "number", numbers[rows].tolist()
    elif len(levels) > max(len(column) // 2, _MOST_LEVELS):  # free text
        return
    else:
        known, first, counts = np.unique(codes, return_index=True, return_counts=True)
        most = np.argsort(-counts, kind="stable")[:_MOST_CANDIDATES]
        if len(most) > _MOST_LEVELS:
            most = most[_select_strongest(steps, sample, name, first[most], counts[most])]
        if numbers is not None:
            most = most[np.argsort(numbers[first[most]])]
        rows, names = first[most], [*map(level_name, levels), MISSING]
        kind, at = "levels", [names[code] for code in known[most]]
        n_more = len(known) - len(most)
    if len(rows) > 1:
        yield _Way(kind, "", at, [column.take(np.full(len(base), row)) for row in rows], n_more)


def _select_strongest(
    steps: FittedSteps, sample: Sample, name: Any, rows: NDArray[np.intp], counts: NDArray[np.intp]
) -> NDArray[np.intp]:
    """Select the first category, and those whose mean prediction is furthest from the average.

    Each category is given by a row of the sample that has it, and by its count.
    """
    base = sample.table[: min(_SCREENING_ROWS // len(rows), _EFFECT_ROWS)]
    table = base.take(np.tile(np.arange(len(base)), len(rows))).reset_index(drop=True)
    table[name] = sample.table[name].take(rows.repeat(len(base))).reset_index(drop=True)
    outputs = steps.find_outputs(_score(steps, sample, table))
    means = outputs.reshape(len(rows), len(base), -1).mean(axis=1)
    strengths = np.abs(means - np.average(means, axis=0, weights=counts)).sum(axis=1)
    strengths[0] = np.inf
    return np.argsort(-strengths, kind="stable")[:_MOST_LEVELS]


def _vary_times(column: pd.Series[Any], times: Any) -> Iterator[_Way]:
    known = times[~np.isnat(times)]
    if not len(known):
        return
    days = times.astype("M8[D]")
    hours = (times - days) // np.timedelta64(1, "h")
    weekdays = (days.astype(np.int64) + 3) % 7

    def changed(moved: Any) -> pd.Series[Any]:
        found = pd.Series(np.where(np.isnat(times), times, moved), column.index, name=column.name)
        zone = getattr(column.dtype, "tz", None)
        if zone is None:
            return found
        return found.dt.tz_localize(zone, ambiguous="NaT", nonexistent="shift_forward")

    present = np.unique(hours[~np.isnat(times)].astype(int))
    if len(present) > 1:
        at = present[np.unique(np.linspace(0, len(present) - 1, _MOST_POINTS).astype(int))].tolist()
        moved = [changed(times + (hour - hours).astype("m8[h]")) for hour in at]
        yield _Way("number", "hour", at, moved)
    if len(np.unique(weekdays[~np.isnat(times)])) > 1:
        moved = [changed(times + (day - weekdays) * _DAY) for day in range(7)]
        yield _Way("levels", "weekday", _WEEKDAYS, moved)
    ends = np.sort(known)[[int(0.02 * len(known)), int(0.98 * (len(known) - 1))]].astype("M8[D]")
    if ends[1] - ends[0] > 14 * _DAY:
        # Whole weeks, so that weekdays stay.
        first, last = ends.astype(np.int64).tolist()
        at = np.linspace(first, last, _MOST_POINTS).astype(int).tolist()
        numbers = days.astype(np.int64)
        moved = [changed(times + (day + (numbers - day) % 7 - numbers) * _DAY) for day in at]
        yield _Way("date", "date", at, moved)


def _find_effect(
    steps: FittedSteps, sample: Sample, versions: Sequence[Any], name: Any, way: _Way
) -> dict[str, Any]:
    """Return the mean predictions along the values of a column, and their standard errors."""
    base, n_points = sample.table[:_EFFECT_ROWS], len(way.at)
    table = pd.concat([base] * n_points, ignore_index=True)
    table[name] = pd.concat(way.columns, ignore_index=True)
    encoded = steps.encode(sample.rebuild(table))

    def average(last: Any) -> Array:
        outputs = steps.find_outputs(np.asarray(compute_scores(last, encoded)))
        return np.asarray(outputs.reshape(n_points, len(base), -1).mean(axis=1))

    means = average(steps.last)
    errors = np.std([average(last) for last, _ in versions], axis=0) if versions else None
    return {
        "column": str(name),
        "part": way.part,
        "kind": way.kind,
        "at": way.at,
        "more": way.n_more,
        "means": means,
        "errors": None if errors is None else errors * versions[0][1],
    }


# -- uncertainty --------------------------------------------------------------------------------


def _find_versions(
    steps: FittedSteps, sample: Sample, n_fitted: int | None
) -> tuple[list[tuple[Any, float]], str]:
    """Return what the last step might have been on other rows, and say how it was found.

    Each version comes with a factor for the deviation of its predictions.
    """
    last = steps.last
    if hasattr(last, "feature_importances_"):
        return [], ""
    if drawn := _draw_coefficients(last):
        return [(each, 1.0) for each in drawn], "two standard errors"
    encoded, y, n_rows = steps.encode(sample.rebuild(sample.table)), sample.y, len(sample.y)
    options, factor = {}, 1.0
    if n_fitted is not None and has_fit_parameter(last, "sample_weight"):
        # The penalty has the same share in the objective as in the fit.
        options = {"sample_weight": np.full(n_rows, n_fitted / n_rows)}
        factor = min(n_rows / n_fitted, 1.0) ** 0.5
    found: list[tuple[Any, float]] = []
    start, end_s = _restart(last), time.monotonic() + _FITS_S
    for seed in range(_N_FITS):
        if time.monotonic() > end_s:
            break
        rows = np.random.default_rng(seed).integers(0, n_rows, n_rows)
        try:
            version = deepcopy(start).fit(_safe_indexing(encoded, rows), y[rows], **options)
        except (ValueError, ArithmeticError):  # such as rows of one class
            continue
        if _is_warm_newton(version):
            start.set_params(max_iter=_NEWTON_STEPS)
        if not steps.is_classifier or len(version.classes_) == len(last.classes_):
            found.append((version, factor))
    if len(found) < _FEWEST_FITS:
        return [], ""
    spread = f"twice the spread of {len(found)} fits on {n_rows:,} rows drawn again from a sample"
    if options:
        spread += f", scaled to the {n_fitted:,} rows of the fit"
    return found, spread


def _restart(last: Any) -> Any:
    """Return a model to fit again, from its last solution if it can, which is sooner."""
    if "warm_start" not in last.get_params(deep=False):
        return clone(last)
    return deepcopy(last).set_params(warm_start=True)


def _is_warm_newton(fitted: Any) -> bool:
    """Whether a fit took Newton steps from the solution of an earlier one."""
    is_warm = getattr(fitted, "warm_start", False) and hasattr(fitted, "history_")
    return bool(is_warm and fitted.history_.attrs["solver"] == "newton")


def _draw_coefficients(last: Any) -> list[Any]:
    """Draw models by the covariance of the coefficients; none if it is not known."""
    with suppress(AttributeError, ValueError, TypeError):
        covariance = np.nan_to_num(last.summary().covariance.to_numpy())
        shape, n_columns = np.shape(last.coef_), np.shape(last.coef_)[-1]
        has_intercept = len(covariance) % (n_columns + 1) == 0 and last.fit_intercept
        width = n_columns + has_intercept
        rng = np.random.default_rng(0)
        draws = rng.multivariate_normal(
            np.zeros(len(covariance)), covariance, _N_DRAWS, method="eigh"
        ).reshape(_N_DRAWS, -1, width)
        if len(shape) == 2 and shape[0] > 1:  # relative to the first class
            draws = np.concatenate([np.zeros((_N_DRAWS, 1, width)), draws], axis=1)
        found = []
        for draw in draws:
            version = copy(last)
            version.coef_ = last.coef_ + draw[:, has_intercept * 1 :].reshape(shape)
            if has_intercept:
                version.intercept_ = last.intercept_ + draw[:, 0].reshape(np.shape(last.intercept_))
            found.append(version)
        return found
    return []


# -- trees --------------------------------------------------------------------------------------


def _explain_trees(
    steps: FittedSteps, sample: Sample, columns: Sequence[Any]
) -> dict[str, Any] | None:
    """Return the SHAP values of some rows by column, and where their values are in its range."""
    last = steps.last
    if not (hasattr(last, "shap_values") and columns):
        return None
    table = sample.table[:_SHAP_ROWS]
    values, label = np.asarray(last.shap_values(steps.encode(sample.rebuild(table)))), ""
    if values.ndim == 3:
        classes, counts = np.unique(sample.y, return_counts=True)
        label = classes[counts.argmax()]
        values = values[:, :, np.flatnonzero(last.classes_ == label)[0]]
    features = getattr(last, "feature_names_in_", default_names(values.shape[1]))
    sources = np.array([find_source(str(each), [*map(str, table.columns)]) for each in features])
    found = []
    for name in columns:
        own = values[:, sources == str(name)].sum(axis=1)
        known: Any = steps.read_times(table[name])
        known = steps.read_numbers(table[name]) if known is None else known
        ranks = None if known is None else pd.Series(known).rank(pct=True).to_numpy()
        found.append({"column": str(name), "values": own, "ranks": ranks})
    unit = _UNITS.get(getattr(last, "_link", ""), "score")
    return {"rows": len(table), "class": str(label), "unit": unit, "columns": found}


def find_source(feature: str, columns: Sequence[str]) -> str:
    """Return the column that a feature such as "country=NL" or "encoder__country_NL" is made of."""
    plain = feature.rpartition("__")[2]
    found = [
        name
        for name in columns
        if feature == name or (plain.startswith(name) and plain[len(name) :][:1] in ("", *"=:._ "))
    ]
    return max(found, key=len, default=feature)
