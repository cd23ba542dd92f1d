"""Univariate tests of features, each of which reads the data once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Self

import numpy as np
import sklearn.feature_selection
from scipy.special import chdtrc, fdtrc
from sklearn.base import ClassifierMixin, RegressorMixin

from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._engine.class_sums import ClassQuery, compute_class_moments, compute_class_totals
from dask_dml._engine.query import Query
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator
from dask_dml.errors import DataError
from dask_dml.feature_selection._queries import CorrelationQuery


class FeatureSelection(Estimator):
    """Evaluates one query, as ``total_``. Being a fit, it survives faults and runs near the data.

    ``make_query`` gets the names of the features.
    """

    runtime = None
    checkpoint = None

    def __init__(self, make_query: Callable[[Sequence[str]], Query[Any]]) -> None:
        self.make_query = make_query

    def fit(self, X: Any, y: Any = None) -> Self:
        # As in scikit-learn, every row counts once, even if its dataset has weights.
        rows = open_rows(X, y, sample_weight=1.0)
        if not rows.has_party_rows:
            rows.require_poolable("feature selection")
        with self._open_pass(rows) as run:
            self.total_ = run.run_query(self.make_query(run.source.feature_names))
        return self


class SelectionByClass(ClassifierMixin, FeatureSelection):
    """The same, with class labels."""


class SelectionByTarget(RegressorMixin, FeatureSelection):
    """The same, with a numeric target."""


def _sum_by_class(summarize_class: Callable[..., object], X: object, y: object) -> Any:
    is_private = get_parties(X) is not None
    make_query = partial(ClassQuery, summarize_class=summarize_class, is_aggregate=is_private)
    return SelectionByClass(make_query).fit(X, y).total_


def f_classif(X: Any, y: Any = None) -> tuple[Array, Array]:
    """Compute the ANOVA F-value of each feature, in one pass over the data.

    Parameters
    ----------
    X : array-like, sparse matrix, Dask array or DataFrame, Dataset, path or URL
        Features of shape (n_samples, n_features).
    y : array-like, Dask array or Series of shape (n_samples,)
        Class labels. Omit this if X is a dataset.

    Returns
    -------
    f_statistic, p_values : ndarray of shape (n_features,)
        Both are NaN for a constant feature.

    Examples
    --------
    >>> from dask_dml.feature_selection import f_classif
    >>> f_classif([[0, 1], [2, 3], [4, 3], [6, 1]], ["a", "a", "b", "b"])[0]
    array([8., 0.])
    """
    sums = _sum_by_class(compute_class_moments, X, y)
    classes = sums.by_label.values()
    between = sum(each.weight * (each.mean - sums.summary.mean) ** 2 for each in classes)
    within = sum(each.scatter for each in classes)
    if np.any(within == 0.0) and np.any(between == 0.0):
        constant = shorten_reprs(np.flatnonzero(within == 0.0).tolist())
        warn_at_call_site(f"Features [{constant}] are constant.", UserWarning)
    dof_between = len(classes) - 1
    dof_within = sums.summary.n_rows - len(classes)
    with np.errstate(divide="ignore", invalid="ignore"):
        scores = (between / dof_between) / (within / dof_within)
    return scores, fdtrc(dof_between, dof_within, scores)


def chi2(X: Any, y: Any = None) -> tuple[Array, Array]:
    """Compute the chi-squared statistic of each feature and the class, in one pass over the data.

    Parameters
    ----------
    X : array-like, sparse matrix, Dask array or DataFrame, Dataset, path or URL
        Non-negative features, such as counts or one-hot features.
    y : array-like, Dask array or Series of shape (n_samples,)
        Class labels. Omit this if X is a dataset. If X is in memory, y may also be an indicator
        matrix of several labels.

    Returns
    -------
    chi2, p_values : ndarray of shape (n_features,)
        Both are NaN for a feature that is always 0.

    Examples
    --------
    >>> from dask_dml.feature_selection import chi2
    >>> chi2([[3, 1], [1, 1], [0, 1], [0, 1]], ["a", "a", "b", "b"])[0]
    array([4., 0.])
    """
    if not open_rows(X).is_lazy and np.ndim(y) == 2:
        by_label: tuple[Array, Array] = sklearn.feature_selection.chi2(X, y)
        return by_label
    sums = _sum_by_class(compute_class_totals, X, y)
    summary = sums.summary
    if summary.lower.min() < 0.0:
        raise DataError(
            f"Input X must be non-negative, but column {summary.lower.argmin()} has "
            f"{summary.lower.min():g}: chi2 is for counts; use f_classif for other features"
        )
    observed = np.stack([sums.by_label[label] for label in summary.classes.tolist()])
    expected = np.outer(summary.class_rows / summary.n_rows, observed.sum(axis=0))
    with np.errstate(invalid="ignore"):
        scores = ((observed - expected) ** 2 / expected).sum(axis=0)
    return scores, chdtrc(len(observed) - 1, scores)


def f_regression(
    X: Any, y: Any = None, *, center: bool = True, force_finite: bool = True
) -> tuple[Array, Array]:
    """Compute the F-value of a linear regression on each feature, in one pass over the data.

    Parameters
    ----------
    X : array-like, sparse matrix, Dask array or DataFrame, Dataset, path or URL
        Features of shape (n_samples, n_features).
    y : array-like, Dask array or Series of shape (n_samples,)
        The target. Omit this if X is a dataset.
    center : bool
        Whether the regressions have an intercept.
    force_finite : bool
        Whether a constant feature scores 0 instead of NaN, and a perfect one the largest float
        instead of infinity.

    Returns
    -------
    f_statistic, p_values : ndarray of shape (n_features,)

    Examples
    --------
    >>> from dask_dml.feature_selection import f_regression
    >>> f_regression([[0, 7], [0, 7], [1, 7], [1, 7]], [0.0, 2.0, 4.0, 6.0])[0].round(6)
    array([8., 0.])
    """
    moments = SelectionByTarget(CorrelationQuery).fit(X, y).total_
    squares, products = moments.scatter if center else moments.sum_of_squares()
    dof = moments.weight - (2 if center else 1)
    with np.errstate(divide="ignore", invalid="ignore"):
        r_squared = (products / squares) * (products / squares[-1])
        r_squared = np.minimum(r_squared[:-1], 1.0)  # Rounding may exceed it.
        scores = dof * r_squared / (1.0 - r_squared)
    if force_finite:
        scores = np.nan_to_num(scores)
    return scores, fdtrc(1, dof, scores)
