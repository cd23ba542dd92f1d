"""Standard errors and hypothesis tests for unpenalized models, like R's `summary` and `anova`.

Sample weights are treated as frequency weights: a sample with weight 2 counts as two observations,
and the number of observations is the sum of the weights. If the dispersion is not fixed, it is
estimated as the Pearson statistic divided by the residual degrees of freedom.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy import linalg
from scipy.special import chdtrc, gammaln, ndtr, ndtri, stdtr, stdtrit

from dask_dml._utils.html.printed import Printed
from dask_dml._utils.objects import group_by
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.likelihood import Likelihood

INTERCEPT = "(Intercept)"

# A feature counts as collinear if regressing it on the preceding features leaves less than this
# fraction of its squared norm unexplained.
_ALIASED = 1e-9
# A lower collinearity threshold, used instead of `_ALIASED` if dropping the feature would change
# the deviance. It is about the relative rounding error of a sum over all rows.
_ROUNDING = 1e-14
# A feature is constant if its variance is below this fraction of its mean square. That is a
# standard deviation of 1e-11 times its magnitude, well above the rounding error of centering.
_CONSTANT = 1e-22
# Two sums over the same rows may differ by this relative amount due to rounding.
_SUM_RTOL = 1e-9
# `summary` raises an error if rounding the intercept to float64 could increase the deviance by more
# than this fraction.
_MAX_DEVIANCE_ERROR = 1e-4
_STARS = ((0.001, "***"), (0.01, "**"), (0.05, "*"), (0.1, "."))


@dataclass(frozen=True, repr=False)
class Summary(Printed):
    """Coefficient statistics and goodness of fit, as returned by a model's ``summary()``.

    Attributes
    ----------
    model : str
        Name of the estimator.
    family : str
        Distribution and link function.
    coefficients : DataFrame
        One row per coefficient, starting with the intercept. The columns are estimate, std_error,
        statistic, p_value, lower and upper. As in R, a feature that is collinear with the preceding
        ones gets NaN, and the other estimates are for the model without it.
    covariance : DataFrame
        Covariance matrix of the estimates.
    level : float
        Confidence level of the intervals.
    dispersion : float
        The dispersion parameter, which scales the variances. It is either 1 or estimated.
    statistic : {"z", "t"}
        The test statistic. It is "t", with `df_residual` degrees of freedom, if the dispersion is
        estimated.
    n_observations : float
        Sum of the sample weights.
    df_model : int
        Number of estimated coefficients.
    df_residual, df_null : float
        Residual degrees of freedom of this model and of the null model, which has no features.
    deviance, null_deviance : float
        Deviance of this model and of the null model.
    log_likelihood, aic, bic : float
        NaN if the likelihood has no closed form.
    references : tuple of str
        The rows of `coefficients` that are NaN since they are the reference groups of categories.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearRegression
    >>> X, y = [[0.0], [1.0], [2.0], [3.0], [4.0]], [0.1, 0.9, 2.3, 2.8, 4.1]
    >>> summary = LinearRegression().fit(X, y).summary()
    >>> summary.family
    'gaussian, identity link'
    >>> summary.coefficients["estimate"].round(2).tolist()
    [0.06, 0.99]
    """

    model: str
    family: str
    coefficients: pd.DataFrame
    covariance: pd.DataFrame
    level: float
    dispersion: float
    statistic: str
    n_observations: float
    df_model: int
    df_residual: float
    df_null: float
    deviance: float
    null_deviance: float
    log_likelihood: float
    aic: float
    bic: float
    references: tuple[str, ...] = ()

    _max_rows = None

    def _parts(self) -> list[str | pd.DataFrame]:
        rows = self.coefficients
        level = self.level
        note = "Signif. codes: 0 *** 0.001 ** 0.01 * 0.05 . 0.1"
        if n_collinear := int(rows["estimate"].isna().sum()) - len(self.references):
            note = f"{n_collinear} not defined because of collinear columns\n{note}"
        table = {
            "Estimate": rows["estimate"].map("{:.6g}".format),
            "Std. error": rows["std_error"].map("{:.6g}".format),
            f"{self.statistic} value": rows["statistic"].map("{:.3f}".format),
            f"Pr(>|{self.statistic}|)": rows["p_value"].map("{:.3g}".format),
            "": [_significance_code(p_value) for p_value in rows["p_value"]],
            f"{50 - 50 * level:g} %": rows["lower"].map("{:.6g}".format),
            f"{50 + 50 * level:g} %": rows["upper"].map("{:.6g}".format),
        }
        printed = pd.DataFrame(table, index=rows.index)
        is_reference = rows.index.isin(self.references)
        printed.loc[is_reference] = ""
        printed.loc[is_reference, "Estimate"] = "reference"
        return [
            f"{self.model}: {self.family}, {self.n_observations:g} observations",
            printed,
            note,
            f"Dispersion         {self.dispersion:.6g}\n"
            f"Null deviance      {self.null_deviance:.6g} on {self.df_null:g} degrees of freedom\n"
            f"Residual deviance  {self.deviance:.6g} on {self.df_residual:g} degrees of freedom\n"
            f"Log-likelihood     {self.log_likelihood:.6g}\n"
            f"AIC, BIC           {self.aic:.6g}, {self.bic:.6g}",
        ]


def _significance_code(p_value: float) -> str:
    for threshold, code in _STARS:
        if p_value <= threshold:
            return code
    return ""


class LikelihoodRatio(NamedTuple):
    """The result of a likelihood-ratio test, as returned by `likelihood_ratio`.

    Attributes
    ----------
    statistic : float
        Difference of the deviances, divided by the dispersion of the larger model.
    df : int
        Number of additional coefficients in the larger model.
    p_value : float
        P-value from the chi-squared distribution with `df` degrees of freedom.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearRegression, likelihood_ratio
    >>> X = [[0.0, 1.0], [1.0, 0.0], [2.0, 1.0], [3.0, 1.0], [4.0, 0.0]]
    >>> y = [0.1, 0.9, 2.3, 2.8, 4.1]
    >>> smaller = LinearRegression().fit([row[:1] for row in X], y)
    >>> statistic, df, p_value = likelihood_ratio(smaller, LinearRegression().fit(X, y))
    >>> df, bool(p_value < 0.05)
    (1, False)
    """

    statistic: float
    df: int
    p_value: float


def compute_inference_summary(
    model: str, likelihood: Likelihood, columns: Sequence[str], classes: Any, level: float
) -> Summary:
    """Build the `Summary` of a fitted model.

    - ``model``: the name of the estimator.
    - ``likelihood``: the coefficients, with the loss and Fisher information summed over all rows.
    - ``columns``: the p feature names.
    - ``classes``: the labels of a classifier, or None. With more than two classes, the coefficients
      are reported relative to the first class.
    - ``level``: the confidence level, between 0 and 1.
    """
    if not 0.0 < level < 1.0:
        raise ValueError(f"summary(level=...) must be between 0 and 1, got {level!r}")
    estimate, unscaled_covariance = _compute_estimates(likelihood)
    _check_precision(likelihood, estimate, columns)

    loss = likelihood.loss
    n_observations = likelihood.weight
    rank = int(np.isfinite(estimate).sum())
    df_residual = n_observations - rank
    dispersion = 1.0
    if loss.has_dispersion:
        dispersion = likelihood.pearson / df_residual if df_residual > 0.0 else np.nan
    covariance = dispersion * unscaled_covariance
    uses_t = loss.has_dispersion and df_residual > 0.0
    tests = _compute_wald_tests(estimate, covariance, level, df=df_residual if uses_t else None)

    has_intercept = likelihood.theta.shape[1] > len(likelihood.center)
    # A multiclass model has no coefficients for its first class, which is the reference.
    n_equations = max(loss.n_outputs - 1, 1)
    n_intercepts = n_equations if has_intercept else 0
    names = [INTERCEPT, *columns] if has_intercept else list(columns)
    if loss.n_outputs > 1:
        names = [f"{label}: {name}" for label in classes[1:] for name in names]

    # The diagonal is 0 for the feature of an empty category. The intercept moves to the front.
    diagonal = np.diagonal(likelihood.information)[: likelihood.theta.shape[1]]
    has_rows = np.roll(diagonal > 0.0, int(has_intercept))

    log_likelihood, n_parameters = _log_likelihood(likelihood, rank)
    return Summary(
        model=model,
        family=f"{loss.family}, {loss.link} link",
        coefficients=pd.DataFrame(tests, index=names),
        covariance=pd.DataFrame(covariance, index=names, columns=names),
        level=level,
        dispersion=dispersion,
        statistic="t" if loss.has_dispersion else "z",
        n_observations=n_observations,
        df_model=rank,
        df_residual=df_residual,
        df_null=n_observations - n_intercepts,
        deviance=2.0 * likelihood.loss_sum,
        null_deviance=2.0 * likelihood.null_loss_sum,
        log_likelihood=log_likelihood,
        aic=2.0 * n_parameters - 2.0 * log_likelihood,
        bic=float(np.log(n_observations)) * n_parameters - 2.0 * log_likelihood,
        references=_list_references(names, estimate, has_rows=np.tile(has_rows, n_equations)),
    )


def _list_references(
    names: Sequence[str], estimate: Array, has_rows: NDArray[np.bool_]
) -> tuple[str, ...]:
    """Return the one-hot features that are the only ones of their columns without an estimate."""
    one_hot = [j for j, name in enumerate(names) if "=" in name and has_rows[j]]
    references = []
    for group in group_by(one_hot, lambda j: names[j].partition("=")[0]).values():
        dropped = [names[j] for j in group if np.isnan(estimate[j])]
        if len(dropped) == 1 < len(group):
            references += dropped
    return tuple(references)


def _compute_wald_tests(
    estimate: Array, covariance: Array, level: float, df: float | None
) -> dict[str, Array]:
    """Return the columns of `Summary.coefficients`: t-tests, or z-tests if ``df`` is None."""
    std_error = np.sqrt(np.diagonal(covariance))
    with np.errstate(divide="ignore", invalid="ignore"):
        statistic = estimate / std_error
    upper_quantile = 0.5 + 0.5 * level
    if df is None:
        tail = ndtr(-np.abs(statistic))
        half_width = std_error * ndtri(upper_quantile)
    else:
        tail = stdtr(df, -np.abs(statistic))
        half_width = std_error * stdtrit(df, upper_quantile)
    return {
        "estimate": estimate,
        "std_error": std_error,
        "statistic": statistic,
        "p_value": 2.0 * tail,
        "lower": estimate - half_width,
        "upper": estimate + half_width,
    }


def likelihood_ratio(smaller: Any, larger: Any) -> LikelihoodRatio:
    """Compare two nested, unpenalized models with a likelihood-ratio test.

    Parameters
    ----------
    smaller, larger : estimator
        Models fitted to the same samples. The features of the smaller model must be a subset of the
        larger model's features, or linear combinations of them.

    Returns
    -------
    LikelihoodRatio

    Raises
    ------
    ValueError
        If the models have different families, were fitted to different samples, or are not nested.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearRegression, likelihood_ratio
    >>> X = [[0.0, 1.0], [1.0, 0.0], [2.0, 1.0], [3.0, 1.0], [4.0, 0.0]]
    >>> y = [0.1, 0.9, 2.3, 2.8, 4.1]
    >>> smaller = LinearRegression().fit([row[:1] for row in X], y)
    >>> likelihood_ratio(smaller, LinearRegression().fit(X, y)).df
    1
    """
    reduced = smaller.summary()
    full = larger.summary()
    call = f"likelihood_ratio({reduced.model}, {full.model})"
    if reduced.family != full.family:
        raise ValueError(f"{call}: {reduced.family} and {full.family} are not nested models")
    if not np.isclose(reduced.n_observations, full.n_observations, rtol=_SUM_RTOL):
        raise ValueError(
            f"{call}: they were fitted to {reduced.n_observations:g} and {full.n_observations:g} "
            "observations; fit both to the same rows"
        )
    df = full.df_model - reduced.df_model
    deviance_drop = reduced.deviance - full.deviance
    if df <= 0 or deviance_drop < -_SUM_RTOL * abs(reduced.deviance):
        raise ValueError(
            f"{call}: with {reduced.df_model} and {full.df_model} coefficients and deviances "
            f"{reduced.deviance:g} and {full.deviance:g} the first is not nested in the second; "
            "give the smaller model first"
        )
    statistic = max(deviance_drop, 0.0) / full.dispersion
    return LikelihoodRatio(statistic, df, float(chdtrc(df, statistic)))


def _compute_estimates(likelihood: Likelihood) -> tuple[Array, Array]:
    """Return the estimates and their covariance in terms of the original, uncentered features.

    The intercept comes first, and collinear features get NaN. For a multiclass model, the
    coefficients are relative to the first class.
    """
    theta = likelihood.theta
    information = likelihood.information
    n_terms = theta.shape[1]
    n_columns = len(likelihood.center)
    if len(theta) > 1:  # The first class becomes the reference, and drops out.
        theta = theta[1:] - theta[0]
        information = information[n_terms:, n_terms:]
    has_intercept = n_terms > n_columns

    squared_norms = _compute_uncentered_squares(information, likelihood.center, has_intercept)

    # Each class has its intercept last. As in R, it goes first, so that a constant feature is
    # dropped rather than the intercept.
    order = np.arange(theta.size).reshape(theta.shape)
    if has_intercept:
        order = np.roll(order, shift=1, axis=1)
    flat_order = order.ravel()
    coef = theta.ravel()[flat_order]
    information = information[np.ix_(flat_order, flat_order)]

    # For each coefficient, this is the fraction of the null deviance that its feature would explain
    # if it were uncorrelated with the other features.
    explained = coef**2 * np.diagonal(information) / (likelihood.null_loss_sum or 1.0)
    kept = _select_independent(information, squared_norms[flat_order], explained)
    estimate, covariance = _drop_collinear(coef, information, kept)
    if has_intercept:
        _uncenter_intercepts(estimate, covariance, kept, likelihood.center)
    return estimate, covariance


def _compute_uncentered_squares(information: Array, center: Array, has_intercept: bool) -> Array:
    """Estimate the diagonal that ``information`` would have if the features were not centered."""
    squares: Array = np.diagonal(information).copy()
    if has_intercept:
        centers = np.append(center, 0.0)  # Each class has its intercept last.
        intercept_information = np.diagonal(information).reshape(-1, len(centers))[:, -1]
        squares += np.outer(intercept_information, centers**2).ravel()
    return squares


def _drop_collinear(coef: Array, information: Array, kept: NDArray[np.intp]) -> tuple[Array, Array]:
    """Return the estimates and covariance of the ``kept`` coefficients, with NaN for the others."""
    size = len(coef)
    dropped = np.setdiff1d(np.arange(size), kept)
    # The matrix is scaled to a unit diagonal, so that the units of the features do not matter.
    scale = np.sqrt(np.diagonal(information)[kept])
    cholesky = linalg.cho_factor(information[np.ix_(kept, kept)] / scale[:, None] / scale)

    def solve(right_hand_side: Array) -> Array:
        scaled = linalg.cho_solve(cholesky, right_hand_side / scale[:, None])
        return np.asarray(scaled / scale[:, None])

    # A dropped feature is a linear combination of the kept ones, which absorb its coefficient.
    combinations = solve(information[np.ix_(kept, dropped)])
    estimate = np.full(size, np.nan)
    estimate[kept] = coef[kept] + combinations @ coef[dropped]
    covariance = np.full((size, size), np.nan)
    covariance[np.ix_(kept, kept)] = solve(np.eye(len(kept)))
    return estimate, covariance


def _uncenter_intercepts(
    estimate: Array, covariance: Array, kept: NDArray[np.intp], center: Array
) -> None:
    """Subtract ``center @ slopes`` from each intercept, and adjust the covariance, in place.

    ``estimate`` holds the classes one after the other, each with its intercept before its slopes.

    Only the entries at the indices `kept` are used and changed.
    """
    n_terms = len(center) + 1
    class_of_kept = kept // n_terms
    term_of_kept = kept % n_terms  # 0 is the intercept, and j + 1 is feature j.
    for intercept_index in kept[term_of_kept == 0]:
        is_own_slope = (class_of_kept == intercept_index // n_terms) & (term_of_kept > 0)
        slope_indices = kept[is_own_slope]
        means = center[term_of_kept[is_own_slope] - 1]
        estimate[intercept_index] -= means @ estimate[slope_indices]
        covariance[intercept_index, kept] -= means @ covariance[np.ix_(slope_indices, kept)]
        covariance[kept, intercept_index] -= covariance[np.ix_(kept, slope_indices)] @ means


def _check_precision(likelihood: Likelihood, estimate: Array, columns: Sequence[str]) -> None:
    """Raise an error if rounding the intercept to float64 could noticeably change the deviance.

    This happens when a feature's mean is far from zero, which makes the intercept very large.
    """
    center = likelihood.center
    n_terms = likelihood.theta.shape[1]
    n_intercepts = n_terms - len(center)  # for each class
    slopes = np.nan_to_num(estimate.reshape(-1, n_terms)[:, n_intercepts:])
    shifts = np.abs(slopes * center).max(axis=0, initial=0.0)  # of the intercept, by each feature
    rounding_error = np.spacing(shifts.sum())
    # The intercept comes last in `information`, but first in `estimate`.
    intercept_curvature = likelihood.information[n_terms - 1, n_terms - 1]
    added_deviance = intercept_curvature * rounding_error**2
    limit = _MAX_DEVIANCE_ERROR * likelihood.loss_sum
    if limit > 0.0 and added_deviance > limit:
        column = columns[int(shifts.argmax())]
        raise IncompatibleError(
            f"summary() cannot resolve the intercept: column {column!r} is "
            "far from zero, so subtract its mean before fit"
        )


def _select_independent(matrix: Array, squared_norms: Array, explained: Array) -> NDArray[np.intp]:
    """Return the indices of the columns that are not collinear with earlier columns.

    Collinearity is detected during a Cholesky decomposition of ``matrix``.

    - ``matrix``: the Fisher information.
    - ``squared_norms``: the squared norm of each column before centering, used to detect constants.
    - ``explained``: the estimated fraction of the null deviance that each column explains.

    A nearly collinear column is kept if dropping it would change the deviance. If such a column is
    collinear to within rounding error, an `IncompatibleError` is raised.
    """
    diagonal = np.diagonal(matrix)
    varies = (diagonal > _CONSTANT * squared_norms) & (diagonal > 0.0)
    scale = np.sqrt(np.where(varies, diagonal, np.inf))  # inf turns a constant column into zeros.
    # These are the correlations, from which each kept column is eliminated in turn.
    residual = matrix / scale[:, None] / scale
    kept = []
    for j in range(len(residual)):
        pivot = residual[j, j]  # the fraction of this column that earlier ones do not explain
        # Dropping the column loses only its independent part, so scale its effect by `pivot`.
        is_needed = explained[j] * max(pivot, _ROUNDING) > _SUM_RTOL
        if is_needed and varies[j] and pivot <= _ROUNDING:
            raise IncompatibleError(
                "summary() cannot compute standard errors, because some features are nearly "
                "collinear and the fit needs them all: subtract means before you take powers or "
                "products"
            )
        min_pivot = _ROUNDING if is_needed else _ALIASED
        if pivot > min_pivot:
            kept.append(j)
            later = slice(j + 1, None)
            residual[later, later] -= np.outer(residual[later, j], residual[j, later]) / pivot
    return np.array(kept, dtype=np.intp)


def _log_likelihood(likelihood: Likelihood, rank: int) -> tuple[float, int]:
    """Return the log-likelihood and the number of parameters, including any dispersion.

    `rank` is the number of estimated coefficients.
    """
    loss = likelihood.loss
    n = likelihood.weight  # the number of observations
    half_deviance = likelihood.loss_sum
    if loss.family == "gaussian":
        if half_deviance <= 0.0:
            return np.inf, rank + 1
        # The variance is its maximum likelihood estimate, ``2 * half_deviance / n``.
        return -0.5 * n * float(np.log(2.0 * np.pi * 2.0 * half_deviance / n) + 1.0), rank + 1
    if loss.family == "gamma":
        # R estimates the shape of the gamma distribution from the deviance.
        shape = n / (2.0 * half_deviance) if half_deviance > 0.0 else np.inf
        per_observation = shape * np.log(shape) - gammaln(shape) - shape
        return float(n * per_observation + likelihood.constant - shape * half_deviance), rank + 1
    return likelihood.constant - half_deviance, rank
