"""Standard errors and tests for models without a penalty, as in R's `summary` and `anova`.

Weights are frequencies: a row of weight 2 counts as two rows, and the number of observations is the
sum of the weights. Where the dispersion is estimated, it is the Pearson statistic over the residual
degrees of freedom.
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

from dask_dml._loss.losses import GammaLoss, LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml._utils.display import Printed
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.queries import Likelihood, has_free_scale

INTERCEPT = "(Intercept)"

# A column is collinear if the columns before it explain all but this share of its squared length.
_ALIASED = 1e-9
# If the fit needs a column, it is kept down to the rounding errors of the sums.
_ROUNDING = 1e-14
# A column is constant if its variance is below this share of its mean square. Centring is accurate
# to 16 digits, and both numbers are squares.
_CONSTANT = 1e-22
# Sums over the same rows may differ by rounding of this relative size.
_SAME = 1e-9
# Rounding of the estimates may add this share to the deviance.
_LOST = 1e-4
_FAMILIES: dict[type, str] = {
    LogisticLoss: "binomial, logit link",
    MultinomialLoss: "multinomial, logit link",
    SquaredLoss: "gaussian, identity link",
    PoissonLoss: "poisson, log link",
    GammaLoss: "gamma, log link",
}
_STARS = ((0.001, "***"), (0.01, "**"), (0.05, "*"), (0.1, "."))


@dataclass(frozen=True, repr=False)
class Summary(Printed):
    """Statistics of a fitted model's coefficients, and of its fit.

    Attributes
    ----------
    model : str
        Name of the estimator.
    family : str
        Distribution and link.
    coefficients : DataFrame
        One row for each coefficient, the intercept first: estimate, std_error, statistic, p_value,
        lower and upper. As in R, a column that is collinear with those before it has nan, and the
        other estimates are those of the model without it.
    covariance : DataFrame
        Covariance matrix of the estimates.
    level : float
        Level of the confidence intervals.
    dispersion : float
        Factor on the variances: 1, or estimated.
    statistic : {"z", "t"}
        "t", with `df_residual` degrees of freedom, if the dispersion is estimated.
    n_observations : float
        Sum of the weights.
    df_model : int
        Number of coefficients that were estimated.
    df_residual, df_null : float
    deviance, null_deviance : float
        Deviances of this model, and of the model without features.
    log_likelihood, aic, bic : float
        nan if the likelihood has no closed form.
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

    _most_rows = None

    def _parts(self) -> list[str | pd.DataFrame]:
        found, level = self.coefficients, self.level
        note = "Signif. codes: 0 *** 0.001 ** 0.01 * 0.05 . 0.1"
        if n_aliased := int(found["estimate"].isna().sum()):
            note = f"{n_aliased} not defined because of collinear columns\n{note}"
        table = {
            "Estimate": found["estimate"].map("{:.6g}".format),
            "Std. error": found["std_error"].map("{:.6g}".format),
            f"{self.statistic} value": found["statistic"].map("{:.3f}".format),
            f"Pr(>|{self.statistic}|)": found["p_value"].map("{:.3g}".format),
            "": [next((s for p, s in _STARS if value <= p), "") for value in found["p_value"]],
            f"{50 - 50 * level:g} %": found["lower"].map("{:.6g}".format),
            f"{50 + 50 * level:g} %": found["upper"].map("{:.6g}".format),
        }
        return [
            f"{self.model}: {self.family}, {self.n_observations:g} observations",
            pd.DataFrame(table, index=found.index),
            note,
            f"Dispersion         {self.dispersion:.6g}\n"
            f"Null deviance      {self.null_deviance:.6g} on {self.df_null:g} degrees of freedom\n"
            f"Residual deviance  {self.deviance:.6g} on {self.df_residual:g} degrees of freedom\n"
            f"Log-likelihood     {self.log_likelihood:.6g}\n"
            f"AIC, BIC           {self.aic:.6g}, {self.bic:.6g}",
        ]


class LikelihoodRatio(NamedTuple):
    """A likelihood-ratio test.

    Attributes
    ----------
    statistic : float
        Difference of the deviances, divided by the dispersion of the larger model.
    df : int
        Number of additional coefficients in the larger model.
    p_value : float
        From the chi-squared distribution.
    """

    statistic: float
    df: int
    p_value: float


def summary_of(
    model: str, likelihood: Likelihood, columns: Sequence[str], classes: Any, level: float
) -> Summary:
    """Compute the summary of the estimator ``model`` from its sums.

    ``columns`` has the names of the p columns, and ``classes`` the K labels of a classifier. With
    more than two classes, coefficients are relative to the first. ``level`` is that of the
    confidence intervals, between 0 and 1.
    """
    if not 0.0 < level < 1.0:
        raise ValueError(f"summary(level=...) must be between 0 and 1, got {level!r}")
    estimate, inverse = _plain_terms(likelihood)
    _check_digits(likelihood, estimate, columns)
    loss, n = likelihood.loss, likelihood.weight
    rank = int(np.isfinite(estimate).sum())
    df, is_free, dispersion = n - rank, has_free_scale(loss), 1.0
    if is_free:
        dispersion = likelihood.pearson / df if df > 0.0 else np.nan
    covariance = dispersion * inverse
    error = np.sqrt(np.diagonal(covariance))
    with np.errstate(divide="ignore", invalid="ignore"):
        statistic = estimate / error
    tail, reach = ndtr(-np.abs(statistic)), error * ndtri(0.5 + 0.5 * level)
    if is_free and df > 0.0:
        tail, reach = stdtr(df, -np.abs(statistic)), error * stdtrit(df, 0.5 + 0.5 * level)
    has_intercept = likelihood.theta.shape[1] > len(likelihood.center)
    names = [INTERCEPT, *columns] if has_intercept else [*columns]
    if loss.n_outputs > 1:
        names = [f"{label}: {name}" for label in classes[1:] for name in names]
    table = pd.DataFrame(
        {
            "estimate": estimate,
            "std_error": error,
            "statistic": statistic,
            "p_value": 2.0 * tail,
            "lower": estimate - reach,
            "upper": estimate + reach,
        },
        index=names,
    )
    log_likelihood, n_parameters = _log_likelihood(likelihood, rank)
    return Summary(
        model,
        _FAMILIES.get(type(loss)) or f"tweedie of power {getattr(loss, 'power', 0.0):g}, log link",
        table,
        pd.DataFrame(covariance, index=names, columns=names),
        level,
        dispersion,
        "t" if is_free else "z",
        n,
        rank,
        df,
        n - (max(loss.n_outputs - 1, 1) if has_intercept else 0),
        2.0 * likelihood.loss_sum,
        2.0 * likelihood.null_loss_sum,
        log_likelihood,
        2.0 * n_parameters - 2.0 * log_likelihood,
        float(np.log(n)) * n_parameters - 2.0 * log_likelihood,
    )


def likelihood_ratio(smaller: Any, larger: Any) -> LikelihoodRatio:
    """Test two nested models without a penalty by their likelihood ratio.

    Parameters
    ----------
    smaller, larger : estimator
        Fitted to the same rows. The columns of the smaller model are among those of the larger one,
        or linear combinations of them.

    Returns
    -------
    LikelihoodRatio

    Raises
    ------
    ValueError
        If the models are of different kinds, were fitted to different rows, or are not nested.

    Examples
    --------
    >>> from dask_dml.linear_model._inference import likelihood_ratio
    >>> from dask_dml.linear_model import LinearRegression
    >>> X = [[0.0, 1.0], [1.0, 0.0], [2.0, 1.0], [3.0, 1.0], [4.0, 0.0]]
    >>> y = [0.1, 0.9, 2.3, 2.8, 4.1]
    >>> smaller = LinearRegression().fit([row[:1] for row in X], y)
    >>> likelihood_ratio(smaller, LinearRegression().fit(X, y)).df
    1
    """
    first, second = smaller.summary(), larger.summary()
    names = f"likelihood_ratio({first.model}, {second.model})"
    if first.family != second.family:
        raise ValueError(f"{names}: {first.family} and {second.family} are not nested models")
    if not np.isclose(first.n_observations, second.n_observations, rtol=_SAME):
        raise ValueError(
            f"{names}: they were fitted to {first.n_observations:g} and {second.n_observations:g} "
            "observations; fit both to the same rows"
        )
    df, drop = second.df_model - first.df_model, first.deviance - second.deviance
    if df <= 0 or drop < -_SAME * abs(first.deviance):
        raise ValueError(
            f"{names}: with {first.df_model} and {second.df_model} coefficients and deviances "
            f"{first.deviance:g} and {second.deviance:g} the first is not nested in the second; "
            "give the smaller model first"
        )
    statistic = max(drop, 0.0) / second.dispersion
    return LikelihoodRatio(statistic, df, float(chdtrc(df, statistic)))


def _plain_terms(likelihood: Likelihood) -> tuple[Array, Array]:
    """Return estimates and their covariance in the units of the user's columns.

    The intercept comes first, collinear columns have nan, and with several classes the coefficients
    are relative to those of the first.
    """
    theta, information = likelihood.theta, likelihood.information
    n_terms, n_columns = theta.shape[1], len(likelihood.center)
    if len(theta) > 1:
        theta = theta[1:] - theta[0]
        information = information[n_terms:, n_terms:]
    size = len(theta) * n_terms
    # With the intercept first, as in R, a constant column is left out and not the intercept.
    first = np.roll(np.arange(n_terms), n_terms - n_columns)
    order = (np.arange(len(theta))[:, None] * n_terms + first).ravel()
    flat = theta.ravel()[order]
    matrix = information[np.ix_(order, order)]
    size2 = np.diagonal(information).copy()
    if n_terms > n_columns:
        total = np.diagonal(information)[n_terms - 1 :: n_terms]
        centers = np.append(likelihood.center, 0.0)
        size2 += np.outer(total, centers**2).ravel()
    # The part of the null deviance that a column explains, if nothing else explains it.
    share = flat**2 * np.diagonal(matrix) / (likelihood.null_loss_sum or 1.0)
    kept = _independent(matrix, size2[order], share)
    left = np.setdiff1d(np.arange(size), kept)
    root = np.sqrt(np.diagonal(matrix)[kept])
    factor = linalg.cho_factor(matrix[np.ix_(kept, kept)] / root[:, None] / root)

    def solve(right: Array) -> Array:
        scaled = linalg.cho_solve(factor, right / root[:, None])
        return np.asarray(scaled / root[:, None])

    # A column that is left out is a combination of kept ones, which take over its coefficient.
    estimate = np.full(size, np.nan)
    estimate[kept] = flat[kept] + solve(matrix[np.ix_(kept, left)]) @ flat[left]
    covariance = np.full((size, size), np.nan)
    covariance[np.ix_(kept, kept)] = solve(np.eye(len(kept)))
    if n_terms > n_columns:
        # So far the intercept is that of centred columns.
        for start in kept[kept % n_terms == 0]:
            own = kept[(kept > start) & (kept < start + n_terms)]
            center = likelihood.center[own - start - 1]
            estimate[start] -= center @ estimate[own]
            covariance[start, kept] -= center @ covariance[np.ix_(own, kept)]
            covariance[kept, start] -= covariance[np.ix_(kept, own)] @ center
    return estimate, covariance


def _check_digits(likelihood: Likelihood, estimate: Array, columns: Sequence[str]) -> None:
    """Refuse estimates whose own rounding changes the deviance, as with columns far from zero."""
    center, n_terms = likelihood.center, likelihood.theta.shape[1]
    coef = np.nan_to_num(estimate.reshape(-1, n_terms)[:, n_terms - len(center) :])
    parts = np.abs(coef * center).max(axis=0, initial=0.0)
    lost = likelihood.information[n_terms - 1, n_terms - 1] * np.spacing(parts.sum()) ** 2
    if lost > _LOST * likelihood.loss_sum > 0.0:
        raise IncompatibleError(
            f"summary() cannot tell the intercept: column {columns[int(parts.argmax())]!r} is far "
            "from zero, so subtract its mean before fit"
        )


def _independent(matrix: Array, size2: Array, share: Array) -> NDArray[np.intp]:
    """Find the terms that are not collinear with earlier ones, by a Cholesky decomposition.

    `size2` has the squared lengths of the columns before centring. The deviance does not change
    without the other terms, by what `share` says of them.
    """
    diagonal = np.where(np.diagonal(matrix) > _CONSTANT * size2, np.diagonal(matrix), 0.0)
    root = np.sqrt(np.where(diagonal > 0.0, diagonal, np.inf))
    left = matrix / root[:, None] / root
    kept = []
    for j in range(len(left)):
        is_needed = share[j] * max(left[j, j], _ROUNDING) > _SAME
        if is_needed and diagonal[j] > 0.0 and left[j, j] <= _ROUNDING:
            raise IncompatibleError(
                "summary() has no standard errors, since columns are nearly sums of others and the "
                "fit needs them all: subtract means before you take powers or products"
            )
        if left[j, j] > (_ROUNDING if is_needed else _ALIASED):
            kept.append(j)
            left[j + 1 :, j + 1 :] -= np.outer(left[j + 1 :, j], left[j, j + 1 :]) / left[j, j]
    return np.array(kept, dtype=np.intp)


def _log_likelihood(likelihood: Likelihood, rank: int) -> tuple[float, int]:
    """Return the logarithm of the likelihood, and its number of parameters."""
    loss, n, total = likelihood.loss, likelihood.weight, likelihood.loss_sum
    if isinstance(loss, SquaredLoss):
        if total <= 0.0:
            return np.inf, rank + 1
        return -0.5 * n * float(np.log(2.0 * np.pi * 2.0 * total / n) + 1.0), rank + 1
    if isinstance(loss, GammaLoss):
        # R estimates the shape of the gamma distribution from the deviance.
        shape = n / (2.0 * total) if total > 0.0 else np.inf
        each = shape * np.log(shape) - gammaln(shape) - shape
        return float(n * each + likelihood.constant - shape * total), rank + 1
    return likelihood.constant - total, rank
