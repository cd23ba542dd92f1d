"""Tests whether the predictions for groups of rows are off by more than chance explains.

The tests use the variance that the model predicts. The residuals alone would not do: a group
without events has tiny residuals that all have the same sign. And since a few events are far from
normally distributed, their p-values come from the binomial and Poisson distributions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import betainc, gammainc, gammaincc, ndtr

from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._utils.typing import Array
from dask_dml.inspection._effects import SIGNIFICANCE
from dask_dml.metrics._outputs import Outputs, compute_class_indices
from dask_dml.metrics._plan import ScoredSamples
from dask_dml.metrics._table import is_at_or_below

# A difference must be at least as unlikely as four standard errors, however few groups there are.
# This leaves some room for the estimation error that every fitted model has.
_MAX_P_VALUE = float(ndtr(-4.0))
# No model is exact. In 1 % of the rows or fewer, it may be off by this fraction of their mean
# absolute error. It has seen more of a larger group, whose tolerance is therefore smaller.
_MAX_TOLERANCE = 0.8
_MIN_TOLERANCE = 0.2
ROUNDING_ERROR = 1e-7  # relative, as in float32
# A quantile may miss the most frequent target by this fraction of the distance to the others.
_MODE_TOLERANCE = 0.02

Mask = NDArray[np.bool_]
# Maps the name of a term of `compute_terms` to its sum in each group.
_Sums = Mapping[str, Array]


def compare_outputs(scored: ScoredSamples, outputs: Outputs) -> tuple[Array, Array]:
    """Return a predicted and an actual value for each row.

    - Regression: the prediction and the target.
    - Two classes: the probability of the positive class, and the 0/1 label.
    - Multiclass: the predicted class's probability, and 1 if that class is correct, else 0.
    """
    y = scored.y
    classes = outputs.classes
    converted = outputs.convert(scored.scores).astype(np.float64, copy=False)
    if classes is None:
        return converted[:, 0], y.astype(np.float64)
    if len(classes) == 2:
        return converted[:, 0], (y == classes[outputs.positive_index]).astype(np.float64)
    predicted = compute_class_indices(classes, scored.scores, scored.predicted_labels)
    return converted[np.arange(len(y)), predicted], (classes[predicted] == y).astype(np.float64)


# -- what is summed by group --------------------------------------------------------------------


def compare_transformed(scored: ScoredSamples, outputs: Outputs) -> tuple[Array, Array, Mask]:
    """Like `compare_outputs`, on the scale of a transformed target.

    The mask tells which rows can be compared. The values of the others are 0.
    """
    values = np.array(compare_outputs(scored, outputs))
    if outputs.target_transformers:
        values = np.array([_transform_target(each, outputs) for each in values])
    is_defined = np.isfinite(values).all(axis=0)
    predicted, actual = np.where(is_defined, values, 0.0)
    return predicted, actual, np.asarray(is_defined)


def compute_terms(scored: ScoredSamples, outputs: Outputs) -> dict[str, Array]:
    """Return the values of each row that must be summed by group, each of shape (n,).

    If the model is right, "predicted" and "actual" have the same expectation. For a quantile model,
    they are the nominal and the actual coverage. "rows" is 0 for a row that cannot be compared.
    """
    predicted, actual, is_defined = compare_transformed(scored, outputs)
    weight = np.where(is_defined, scored.weight, 0.0)
    terms = {"rows": is_defined.astype(np.float64)}
    if outputs.quantile is not None:
        # A target that ties with its prediction may count as covered or not, which gives a lower
        # and an upper bound on the coverage.
        is_covered = is_at_or_below(actual, predicted)
        is_tied = _is_tied(predicted, actual)
        terms["least_actual"] = np.where(is_covered & ~is_tied, weight, 0.0)
        terms["most_actual"] = np.where(is_covered | is_tied, weight, 0.0)
        predicted = np.full(len(actual), outputs.quantile)
        actual = is_covered.astype(np.float64)
    return terms | compute_moment_terms(predicted, actual, weight, outputs)


def compute_moment_terms(
    predicted: Array, actual: Array, weight: Array, outputs: Outputs
) -> dict[str, Array]:
    """Return the terms from which the tests estimate a group's means and variances."""
    terms: dict[str, Array] = {}
    residuals = actual - predicted
    if predicts_rates(outputs):
        variance = predicted * (1.0 - predicted)
        terms["squares"] = weight * residuals**2
    else:
        # With a power of 0, the variance is needed only for the Poisson test, whose power is 1.
        variance = np.abs(predicted) ** (outputs.variance_power or 1.0)
        terms["zeros"] = np.where(actual == 0.0, weight, 0.0)
        terms["predicted_squares_w2"] = (weight * predicted) ** 2
        terms["products_w2"] = weight**2 * predicted * residuals
    # The suffix "w2" marks terms that are multiplied by the square of the weight.
    return terms | {
        "weight": weight,
        "predicted": weight * predicted,
        "actual": weight * actual,
        "errors": weight * np.abs(residuals),
        "variance": weight * variance,
        "variance_w2": weight**2 * variance,
        "squares_w2": (weight * residuals) ** 2,
    }


def predicts_rates(outputs: Outputs) -> bool:
    """Whether the actual values are 0 or 1: a class, or whether a quantile covers the target."""
    return outputs.has_probabilities or outputs.quantile is not None


def _is_tied(predicted: Array, actual: Array) -> Mask:
    """Whether each predicted quantile is so close to its target that they count as equal.

    A fit may give 1.99 for a count of 2, or 0.01 for claims that are mostly 0. The tolerances come
    from the targets, so that they do not depend on the unit.
    """
    values, counts = np.unique(actual, return_counts=True)
    gaps = np.diff(values)
    gaps = gaps[gaps > ROUNDING_ERROR * np.abs(values[1:])]
    errors = np.abs(predicted - actual)
    is_equal = errors <= ROUNDING_ERROR * np.abs(actual)
    if not len(gaps):  # All targets are equal, so assume that they are counts.
        return np.asarray(is_equal | (np.round(predicted) == actual))
    rounds_to_target = errors < 0.5 * gaps.min()
    mode = values[counts.argmax()]
    distance_to_others = np.median(np.abs(actual[actual != mode] - mode))
    hits_mode = (actual == mode) & (errors < _MODE_TOLERANCE * distance_to_others)
    return np.asarray(is_equal | rounds_to_target | hits_mode)


def _transform_target(values: Array, outputs: Outputs) -> Array:
    """Transform values of the target; those outside the transformation's domain are not finite."""
    values = values.copy()
    for transformer in outputs.target_transformers:
        if getattr(transformer, "method", None) == "box-cox":  # It would raise an error.
            values[values <= 0.0] = np.nan
        values = _apply_to_finite(transformer.transform, values)
    return values


def _apply_to_finite(function: Callable[[Array], Any], values: Array) -> Array:
    """Apply a function to the finite values, as a matrix of one column. The others give NaN."""
    result = np.full(len(values), np.nan)
    is_finite = np.isfinite(values)
    if is_finite.any():
        with np.errstate(all="ignore"):
            result[is_finite] = np.ravel(function(values[is_finite, None]))
    return result


def average_terms(sums: pd.DataFrame, outputs: Outputs) -> pd.DataFrame:
    """Return the "predicted" and the "actual" mean of each group, in the units of the target."""
    weight = sums["weight"].where(sums["weight"] > 0.0)
    means = sums[["predicted", "actual"]].div(weight, axis=0)
    for transformer in reversed(outputs.target_transformers):
        for name in means.columns:
            means[name] = _apply_to_finite(transformer.inverse_transform, means[name].to_numpy())
    return means


# -- the tests ----------------------------------------------------------------------------------


def limit_p_value(n_tests: Any) -> Array:
    """Return the p-value that one of so many one-sided tests must reach (Bonferroni)."""
    return np.asarray(np.minimum(_MAX_P_VALUE, SIGNIFICANCE / np.maximum(n_tests, 1)))


def compute_tolerance(fraction: Any, *, has_events: bool) -> Array:
    """Return the relative error that is no weakness in a group with this fraction of the rows."""
    # The mean absolute error of events is mostly chance. For numbers it is often the model's own,
    # as with the steps of trees, which do not average out as fast.
    decay = (0.01 / np.maximum(fraction, 0.01)) ** (0.5 if has_events else 0.25)
    return np.asarray(np.maximum(_MAX_TOLERANCE * decay, _MIN_TOLERANCE))


def compute_p_values(table: pd.DataFrame, outputs: Outputs) -> Array:
    """Test for each group whether the model is biased on it, and return one-sided p-values.

    ``table`` has each group's sums of `compute_terms`. If all residuals are 0, p may be NaN.
    Classifiers and quantile models get a binomial test, and regressors one of two others.
    """
    sums = {name: table[name].to_numpy() for name in table.columns}
    with np.errstate(divide="ignore", invalid="ignore"):
        if predicts_rates(outputs):
            return _test_rates(sums)
        return _test_means(sums, outputs.variance_power)


def iter_biased_categories(
    table: pd.DataFrame, outputs: Outputs, max_p_value: Array
) -> Iterator[tuple[float, str]]:
    """Yield the categories that are biased, and more so than the other rows, each with its z-score.

    ``table`` has the sums of `compute_terms` by category. Each one is set aside in turn.
    """
    # A smaller group must not be named, and its dispersion would be unreliable too.
    own = table[(table["rows"] >= MIN_NAMED_ROWS) & (table["weight"] > 0.0)]
    tolerance = compute_tolerance(own["rows"] / table["rows"].sum(), has_events=True)
    is_large = (own["actual"] - own["predicted"]).abs() >= tolerance * own["errors"]
    own = own[is_large & (compute_p_values(own, outputs) < max_p_value)]
    while len(own) and len(table) > 1:
        both = (own, table.sum() - own)
        bias, other_bias = ((each["actual"] - each["predicted"]) / each["weight"] for each in both)
        variance = sum(each["squares_w2"].abs() / each["weight"] ** 2 for each in both)
        z_scores = ((bias - other_bias).abs() / variance**0.5)[bias.abs() >= other_bias.abs()]
        if not ndtr(-z_scores.max()) < _MAX_P_VALUE:
            return
        category = z_scores.idxmax()
        yield z_scores.max(), str(category)
        own = own.drop(category)
        table = table.drop(category)


def _test_means(sums: _Sums, variance_power: float) -> Array:
    """Return each group's p-value for a regressor whose variance is ``mean**variance_power``."""
    predicts_counts = variance_power == 1.0
    if not predicts_counts and not sums["actual"].any():
        # All targets are 0. Unless they are counts, we cannot tell how large an event would be.
        return np.ones(len(sums["actual"]))

    poisson_p = _test_as_poisson_counts(sums)  # NaN where a total is negative
    standard_error = np.sqrt(sums["squares_w2"])
    normal_p = ndtr(-np.abs(sums["actual"] - sums["predicted"]) / standard_error)
    grows_with_mean = variance_power > 0.0  # as in Poisson, Gamma and Tweedie models
    if grows_with_mean:
        return np.where(np.isnan(poisson_p), normal_p, poisson_p)
    # The normal test is unreliable for a target that is mostly 0. We then take the more cautious.
    is_mostly_zero = sums["zeros"] > 0.5 * sums["weight"]
    return np.asarray(np.where(is_mostly_zero, np.fmax(poisson_p, normal_p), normal_p))


def _test_rates(sums: _Sums) -> Array:
    """Return each group's p-value for outcomes of 0 or 1, given their predicted probabilities."""
    expected = sums["predicted"]
    actual = sums["actual"]
    if "least_actual" in sums:  # A target that equals its quantile may count on either side.
        actual = np.clip(expected, sums["least_actual"], sums["most_actual"])
    # Convert the weighted sums to effective counts of ones (events) and zeros.
    event_weight = _estimate_event_weight(sums)
    n_events = actual / event_weight
    n_others = np.maximum(sums["weight"] - actual, 0.0) / event_weight
    rate = np.clip(expected / sums["weight"], 0.0, 1.0)
    # `betainc` gives the binomial probability of at least this many ones, or this many zeros.
    binomial_p = np.where(
        actual > expected,
        betainc(n_events, n_others + 1.0, rate),
        betainc(n_others, n_events + 1.0, 1.0 - rate),
    )
    # The binomial tail is exact for equal probabilities, and otherwise too large (Hoeffding 1956).
    # If they differ widely, the tail of a Poisson count with the same variance is tighter.
    variance = sums["variance"] / event_weight
    poisson_p = gammainc(variance + np.abs(actual - expected) / event_weight, variance)
    return np.where(actual == expected, 1.0, np.fmin(binomial_p, poisson_p))


def _estimate_event_weight(sums: _Sums) -> Array:
    """Return the weight that counts as one event in each group; it is w if all rows weigh w.

    This is the mean of the rows' weights, where each row counts by its weighted squared residual,
    because the rows with unlikely outcomes decide the test. If the squared residuals fall short of
    the predicted variance, as in a group without events, that variance makes up the shortfall.
    """
    shortfall_fraction = np.fmax(1.0 - sums["squares"] / sums["variance"], 0.0)
    squares = np.maximum(sums["squares"], sums["variance"])
    squares_times_weight = sums["squares_w2"] + shortfall_fraction * sums["variance_w2"]
    return np.asarray(squares_times_weight / squares)


def _test_as_poisson_counts(sums: _Sums) -> Array:
    """Return each group's p-value for its total of counts or amounts; NaN if that is negative.

    The total is modeled as a Poisson number of events of equal size (Bohm & Zech 2014). That size
    is estimated, which allows for overdispersion.
    """
    actual = sums["actual"]
    # For a group without events, a linear model may predict slightly less than nothing.
    expected = np.where(actual == 0.0, np.abs(sums["predicted"]), sums["predicted"])
    variance = _estimate_variance_of_total(sums, expected)

    # A Poisson number of events of size s has a total whose variance is s times its mean.
    event_size = variance / expected
    n_events = actual / event_size
    n_expected = expected / event_size
    # These are the Poisson probabilities of at least, and of at most, this many events.
    p_values = np.where(
        actual > expected,
        gammainc(n_events, n_expected),
        gammaincc(n_events + 1.0, n_expected),
    )
    return np.where((actual >= 0.0) & (expected > 0.0), p_values, np.nan)


def _estimate_variance_of_total(sums: _Sums, expected: Array) -> Array:
    """Estimate the variance of each group's total, if its mean is ``expected``."""
    actual = sums["actual"]
    ratio = actual / expected
    has_events = (actual > 0.0) & (expected > 0.0)
    # `scatter` is the sum of (weight * (actual - ratio * predicted))^2, expanded into the sums that
    # we have. Rescaling the predictions keeps a bias from passing for noise.
    excess = ratio - 1.0
    correction = excess**2 * sums["predicted_squares_w2"] - 2.0 * excess * sums["products_w2"]
    scatter = np.maximum(sums["squares_w2"] + correction, 0.0)
    # The scatter belongs to a mean of `ratio * expected`, and a Poisson variance is proportional to
    # its mean.
    group_variance = np.where(has_events, scatter / ratio, 0.0)

    def scale_by_pooled_dispersion(predicted_variance: Array) -> Array:
        if not has_events.any():
            return predicted_variance
        dispersion = scatter[has_events].sum() / (ratio * predicted_variance)[has_events].sum()
        return np.asarray(dispersion * predicted_variance)

    # A few events underestimate their own variance, so a group also borrows the dispersion of all
    # groups. We do not know what the weights mean, and take the most cautious of the estimates.
    variance_if_exposures = scale_by_pooled_dispersion(sums["variance"])
    variance_if_sampling_weights = scale_by_pooled_dispersion(sums["variance_w2"])
    variance: Array = np.max(
        [group_variance, variance_if_exposures, variance_if_sampling_weights], axis=0
    )
    return variance
