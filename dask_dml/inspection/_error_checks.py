"""The ways in which a model can be wrong in a group of rows: a bias, or a larger spread.

Each `Check` has a residual for each row, whose sum over a group is near 0 unless that group is a
weak spot. Its trends stand for what is no weak spot, such as noise that grows with the prediction,
as that of counts and prices does.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd

from dask_dml._utils.typing import Array
from dask_dml.inspection._group_errors import (
    Mask,
    average_terms,
    compare_transformed,
    compute_moment_terms,
    compute_p_values,
    compute_terms,
    compute_tolerance,
    predicts_rates,
)
from dask_dml.metrics._outputs import Outputs
from dask_dml.metrics._plan import ScoredSamples

# Residuals are clipped at this many mean absolute errors, so that outliers hide no bias.
_MAX_RESIDUAL = 4.0
# The mean of the squared ranks of normal errors rises by this much if they are 1.4 times as large.
_MIN_RANK_EXCESS = 0.13
# A classifier's small errors hardly change its accuracy, which needs only this part of a tolerance.
_ACCURACY_TOLERANCE = 0.6
_MIN_TREND_POINTS = 6
_MAX_CHECKED_CLASSES = 10
_N_MARGIN_BINS = 20


@dataclass(frozen=True, kw_only=True)
class Check(ABC):
    """The residuals of one ``measure``, which the report names."""

    measure: str
    residuals: Array
    weight: Array  # 0 for rows that do not count
    variance: Array | float = 1.0  # of the residuals, up to a common factor
    has_events: bool = False  # If so, `confirms` has a reliable test of its own.
    is_binomial: bool = False  # If so, the factor of the variance is at least 1.
    is_spread: bool = False  # If so, only positive residuals are a weakness.
    trends: tuple[Array, ...] = ()

    @abstractmethod
    def confirms(self, group: Mask, excess: float, max_p_value: float) -> bool:
        """Whether a group stands out, given that its residuals exceed the trends by ``excess``."""

    @abstractmethod
    def matters(self, group: Mask, excess: float, weight: Array) -> bool:
        """Whether a group is off by more than `compute_tolerance` allows, with these weights."""

    @abstractmethod
    def compare(self, group: Mask, weight: Array) -> tuple[float, float]:
        """Return the expected and the actual value of the measure in a group."""


@dataclass(frozen=True, kw_only=True)
class _MeanCheck(Check):
    """Compares the means of two values, with the test of `compute_p_values` on ``terms``."""

    predicted: Array
    actual: Array
    terms: dict[str, Array]
    outputs: Outputs

    def confirms(self, group: Mask, excess: float, max_p_value: float) -> bool:
        masks = np.array([group, ~group], np.float64)
        sums = pd.DataFrame({name: masks @ values for name, values in self.terms.items()})
        return bool(compute_p_values(sums, self.outputs)[0] < max_p_value)

    def matters(self, group: Mask, excess: float, weight: Array) -> bool:
        errors = (weight * (self.actual - self.predicted))[group]
        bias = -errors.sum() if self.is_spread else np.sign(excess) * errors.sum()
        tolerance = compute_tolerance(group.mean(), has_events=self.has_events)
        if self.is_spread:
            tolerance = _ACCURACY_TOLERANCE * tolerance
        return bool(bias > tolerance * np.abs(errors).sum())

    def compare(self, group: Mask, weight: Array) -> tuple[float, float]:
        own = weight * group
        sums = {
            "weight": [own.sum()],
            "predicted": own @ self.predicted,
            "actual": own @ self.actual,
        }
        ((predicted, actual),) = average_terms(pd.DataFrame(sums), self.outputs).to_numpy()
        return predicted, actual


@dataclass(frozen=True, kw_only=True)
class _ScaleCheck(Check):
    """Compares absolute errors with those of the other rows that have similar predictions."""

    errors: Array  # with their signs

    def confirms(self, group: Mask, excess: float, max_p_value: float) -> bool:
        return excess >= _MIN_RANK_EXCESS

    def matters(self, group: Mask, excess: float, weight: Array) -> bool:
        expected, _ = self.compare(group, weight)
        # A bias makes the errors larger too, and has a check of its own.
        bias = np.median(self.errors[group & (weight > 0.0)])
        spread = np.average(np.abs(self.errors - bias), weights=weight * group)
        return bool(spread > (1.0 + compute_tolerance(group.mean(), has_events=False)) * expected)

    def compare(self, group: Mask, weight: Array) -> tuple[float, float]:
        scale = _fit_scale(self.errors, self.trends, (self.weight > 0.0) & ~group)
        expected, actual = np.average([scale, np.abs(self.errors)], axis=1, weights=weight * group)
        return expected, actual


def name_measure(outputs: Outputs) -> str:
    """Return what the terms of `compute_terms` compare."""
    if outputs.classes is None:
        return "mean" if outputs.quantile is None else "coverage"
    return "accuracy" if outputs.pos_label is None else f"rate of {outputs.pos_label}"


def iter_checks(scored: ScoredSamples, outputs: Outputs, weight: Array) -> Iterator[Check]:
    """Return the checks that suit a model, for the rows whose ``weight`` is not 0."""
    predicted, actual, _ = compare_transformed(scored, outputs)
    iterate = _iter_regression_checks if outputs.classes is None else _iter_class_checks
    return iterate(scored, outputs, predicted, actual, weight)


def orthonormalize(trends: tuple[Array, ...], weight: Array) -> Array:
    """Return a basis for the trends and a constant that is orthonormal with these weights."""
    fractions = weight / weight.sum()
    columns = [np.ones(len(weight))]
    for values in trends:
        trend = values / (np.abs(values).max() or 1.0)  # Its squares must not overflow.
        centered = trend - fractions @ trend
        deviation = np.sqrt(fractions @ centered**2)
        # A trend through a few points would absorb whatever sets one of them apart.
        if deviation > 1e-9 and len(pd.unique(trend)) >= _MIN_TREND_POINTS:
            columns.append(centered / deviation)
    basis = np.column_stack(columns)
    variances, directions = np.linalg.eigh((basis.T * weight) @ basis)
    is_independent = variances > 1e-9 * variances.max()
    return np.asarray(basis @ (directions[:, is_independent] / np.sqrt(variances[is_independent])))


# -- regression ---------------------------------------------------------------------------------


def _iter_regression_checks(
    scored: ScoredSamples, outputs: Outputs, predicted: Array, actual: Array, weight: Array
) -> Iterator[Check]:
    is_counted = weight > 0.0
    is_mostly_zero = np.mean(actual[is_counted] == 0.0) > 0.5
    if outputs.quantile is not None:
        yield _check_coverage(scored, outputs, weight)
    elif is_mostly_zero:
        yield _check_events("mean", predicted, actual, weight, outputs)
    # The errors of other quantiles are meant to be larger where the target varies more.
    if is_mostly_zero or outputs.quantile not in (None, 0.5):
        return
    magnitude = np.abs(predicted)
    trends = (
        predicted,
        np.log(magnitude + 0.1 * (magnitude[is_counted].mean() or 1.0)),
        np.log(np.where(scored.weight > 0.0, scored.weight, 1.0)),  # They may be exposures.
    )
    errors = actual - predicted
    scale = _fit_scale(errors, trends, is_counted)
    if outputs.quantile is None:
        yield _check_means(predicted, actual, scale, weight, outputs)
    # Like Conover's test, we compare squared ranks, which no outlier sways. In single precision,
    # rounding does not decide between equal errors.
    relative = pd.Series((np.abs(errors) / scale).astype(np.float32)).where(is_counted)
    yield _ScaleCheck(
        measure="mean absolute error",
        residuals=np.square(relative.rank(pct=True).fillna(0.0).to_numpy(np.float64)),
        weight=is_counted.astype(np.float64),
        is_spread=True,
        trends=trends,
        errors=errors,
    )


def _fit_scale(errors: Array, trends: tuple[Array, ...], is_counted: Mask) -> Array:
    """Return the absolute error that the trends in the counted rows predict for each row."""
    basis = orthonormalize(trends, is_counted.astype(np.float64))
    counted = np.abs(errors[is_counted])
    log_errors = np.log(counted + 0.1 * (np.median(counted) or counted.mean() or 1.0))
    fitted = basis @ (log_errors @ basis[is_counted])
    scale = np.exp(np.clip(fitted, fitted[is_counted].min(), fitted[is_counted].max()))
    return np.asarray(scale * np.mean(counted / scale[is_counted]))


def _check_means(
    predicted: Array, actual: Array, scale: Array, weight: Array, outputs: Outputs
) -> Check:
    residuals = (actual - predicted) / scale
    clipped = np.clip(residuals, -_MAX_RESIDUAL, _MAX_RESIDUAL)
    clipped += np.average(residuals - clipped, weights=weight)  # Skewed noise must keep its mean.
    return _MeanCheck(
        measure="mean",
        residuals=clipped,
        weight=weight,
        predicted=predicted,
        actual=actual,
        terms=compute_moment_terms(predicted, predicted + scale * clipped, weight, outputs),
        outputs=outputs,
    )


def _check_coverage(scored: ScoredSamples, outputs: Outputs, weight: Array) -> Check:
    terms = compute_terms(scored._replace(sample_weight=None), outputs)
    nominal = terms["predicted"]
    untied = np.clip(nominal, terms["least_actual"], terms["most_actual"])
    as_rates = replace(outputs, target_transformers=())  # A coverage is no value of the target.
    return replace(
        _check_events("coverage", nominal, untied, weight, as_rates),
        actual=terms["actual"],
        terms=compute_terms(scored._replace(sample_weight=weight), outputs),
    )


# -- classes and rare events --------------------------------------------------------------------


def _check_events(
    measure: str, predicted: Array, actual: Array, weight: Array, outputs: Outputs
) -> _MeanCheck:
    is_binomial = predicts_rates(outputs)
    variance = predicted * (1.0 - predicted) if is_binomial else np.abs(predicted)
    min_variance = 0.01 * np.average(variance, weights=weight) or 1.0  # for a model that is sure
    return _MeanCheck(
        measure=measure,
        residuals=actual - predicted,
        weight=weight,
        variance=variance + min_variance,
        has_events=True,
        is_binomial=is_binomial,
        trends=(_shift_odds(predicted, actual, weight),) if is_binomial else (),
        predicted=predicted,
        actual=actual,
        terms=compute_moment_terms(predicted, actual, weight, outputs),
        outputs=outputs,
    )


def _shift_odds(predicted: Array, actual: Array, weight: Array) -> Array:
    """Multiply all odds by the factor that fits best (Mantel and Haenszel).

    As a trend, these probabilities absorb that a model is too high or too sure in all rows.
    """
    n_missed = weight @ (actual * (1.0 - predicted)) + weight.mean()
    n_false = weight @ ((1.0 - actual) * predicted) + weight.mean()
    return np.asarray(n_missed * predicted / (n_missed * predicted + n_false * (1.0 - predicted)))


def _iter_class_checks(
    scored: ScoredSamples, outputs: Outputs, predicted: Array, actual: Array, weight: Array
) -> Iterator[Check]:
    """A classifier's spread is larger where it is right less often than it expects to be."""
    assert outputs.classes is not None
    if not outputs.has_probabilities:
        predicted = _estimate_probabilities(scored.scores, actual, weight)
    as_rates = replace(outputs, has_probabilities=True)
    sides: tuple[Array, ...] = ()
    if len(outputs.classes) == 2:
        yield _check_events(name_measure(outputs), predicted, actual, weight, as_rates)
        side = np.sign(predicted - 0.5)
        shifted = _shift_odds(predicted, actual, weight)
        sides = (side * shifted, side * (1.0 - shifted))
        actual = np.where(predicted > 0.5, actual, 1.0 - actual)
        predicted = np.maximum(predicted, 1.0 - predicted)
    elif outputs.has_probabilities and len(outputs.classes) <= _MAX_CHECKED_CLASSES:
        for label, rates in zip(outputs.classes, outputs.convert(scored.scores).T, strict=True):
            has_label = (scored.y == label).astype(np.float64)
            yield _check_events(f"rate of {label}", rates, has_label, weight, outputs)
        sides = tuple(np.eye(len(outputs.classes))[:, scored.scores.argmax(axis=1)] * predicted)
    check = _check_events("accuracy", predicted, actual, weight, as_rates)
    trends = check.trends + sides  # A model may favor a class in all rows.
    yield replace(check, residuals=-check.residuals, is_spread=True, trends=trends)


def _estimate_probabilities(scores: Array, actual: Array, weight: Array) -> Array:
    """Return the mean outcome of the rows that are about as far from the decision boundary."""
    margins = scores if scores.ndim == 1 else np.ptp(np.sort(scores)[:, -2:], axis=1)
    edges = np.quantile(margins[weight > 0.0], np.arange(1, _N_MARGIN_BINS) / _N_MARGIN_BINS)
    bins = np.searchsorted(edges, margins)
    totals = np.bincount(bins, weight)
    return np.asarray((np.bincount(bins, weight * actual) / np.where(totals, totals, 1.0))[bins])
