"""Naive Bayes classifiers, which learn from sums over the rows of each class, in one pass.

Within a class, they take columns as independent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from operator import add
from typing import Any, Self

import dask
import numpy as np
from numpy.typing import NDArray
from scipy.special import logsumexp
from sklearn import naive_bayes
from sklearn.metrics import accuracy_score
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.estimator import Estimator, undone_on_error
from dask_dml._base.runtime import Runtime
from dask_dml._data.compute import run
from dask_dml._data.dask_collections import as_predictions, check_finite, compute_columns
from dask_dml._data.inputs import open_rows
from dask_dml._engine.data_summary import Survey, TargetKind, aligned_weight, survey_block
from dask_dml._engine.query import MIN_GROUP_ROWS, Block, Query, Sent
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import compute_moments, take_rows
from dask_dml._utils.param_validation import NotNegative, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._predict import mean_of_rows

__all__ = ["GaussianNB", "MultinomialNB"]

# Stands for the probability 0, whose logarithm times 0 would be no number.
_TINY = np.finfo(np.float64).tiny


@dataclass(frozen=True, slots=True)
class ColumnSums(Sent):
    """Weighted sums over the rows of a class."""

    weight: float
    sums: Array  # of the columns, shape (p,)
    scatter: Array  # of their squared distances to their means, shape (p,)

    @property
    def means(self) -> Array:
        """Means of the columns; 0 if no row has a weight."""
        return self.sums / (self.weight or 1.0)

    def __add__(self, other: Self) -> Self:
        weight = self.weight + other.weight
        between = self.weight * other.weight / (weight or 1.0) * (self.means - other.means) ** 2
        return type(self)(weight, self.sums + other.sums, self.scatter + other.scatter + between)


@dataclass(frozen=True, slots=True)
class ClassSums(Sent):
    """A survey of some rows, and the sums of each class by its label."""

    survey: Survey
    by_label: dict[Any, ColumnSums]

    def __add__(self, other: Self) -> Self:
        by_label = dict(self.by_label)
        for label, sums in other.by_label.items():
            by_label[label] = by_label[label] + sums if label in by_label else sums
        return type(self)(self.survey + other.survey, by_label)


@dataclass(frozen=True, slots=True)
class ClassQuery(Query[ClassSums]):
    """Checks all rows, and adds up those of each class."""

    feature_names: tuple[str, ...]
    # If True, a class is refused if it has so few rows in a block that its sums would reveal them.
    is_aggregate: bool

    reads = frozenset({"X", "y", "sample_weight"})

    def __call__(self, block: Block) -> ClassSums:
        survey = survey_block(TargetKind.CLASSES, self.feature_names, *block[:4])
        weight, by_label = aligned_weight(block.sample_weight), {}
        for label, total in zip(survey.classes.tolist(), survey.class_weight, strict=True):
            rows = np.flatnonzero(block.y == label)
            own = None if weight is None else weight[rows]
            n_rows = len(rows) if own is None else np.count_nonzero(own)
            if self.is_aggregate and 0 < n_rows < MIN_GROUP_ROWS:
                raise IncompatibleError(
                    f"class {label!r} has fewer than {MIN_GROUP_ROWS} rows in block "
                    f"{block.number}. They must stay with their owner, and their sums would reveal "
                    "them: write the store with larger chunks, or merge rare classes"
                )
            X: Any = take_rows(block.X, rows)
            moments = compute_moments(X, own)
            means = moments.moment1 / (total or 1.0)
            scatter = np.maximum(moments.moment2 - total * means**2, 0.0)
            if isinstance(X, np.ndarray):  # exact also for a column that is far from zero
                scatter = compute_moments(X - means, own).moment2
            by_label[label] = ColumnSums(float(total), moments.moment1, scatter)
        return ClassSums(survey, by_label)


@with_parameters
class _NaiveBayes(Estimator):
    """Base of the naive Bayes classifiers.

    Parameters
    ----------
    runtime : Runtime or None
        Where to run; None is the current Dask client if there is one, otherwise this process.
    """

    runtime: Runtime | None = None

    # All is learned in one pass: there are no rounds to watch or to continue.
    callbacks = ()
    checkpoint = None

    _target_kind = TargetKind.CLASSES

    @undone_on_error
    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Learn from all rows, which are read once.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Features of shape (n, p).
        y : array-like, dask array or Series of shape (n,); left out with a dataset
            Labels of any type.
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Raises
        ------
        DataError
            If values are missing or infinite.
        """
        self._check_arguments()
        rows = open_rows(X, y, sample_weight)
        with self._open_run(rows) as opened:
            query = ClassQuery(opened.source.feature_names, is_aggregate=rows.is_pinned)
            found = opened.executor.ask(query).total
        if found.survey.weight <= 0.0:
            raise DataError("sample_weight is zero in every row: give some rows a positive weight")
        self.classes_, self.class_count_ = found.survey.classes, found.survey.class_weight
        self.n_passes_ = 1.0
        classes = [found.by_label[label] for label in self.classes_.tolist()]
        self._learn(classes, found.survey, rows.dtype)
        return self

    def partial_fit(self, X: Any, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Learn from further rows, which fit into the memory of this process; see scikit-learn."""
        X, y, sample_weight = dask.compute(X, y, sample_weight, traverse=False)
        super().partial_fit(X, y, classes, sample_weight)
        self.n_passes_ = 1.0
        return self

    def _learn(self, classes: Sequence[ColumnSums], survey: Survey, dtype: Any) -> None:
        """Set the other fitted attributes from the sums of each class; X has this ``dtype``."""
        raise NotImplementedError

    def _result_dtype(self, X: Any) -> np.dtype[Any]:
        """Return the type of the probabilities of some rows."""
        return np.dtype(np.float64)

    def _check_priors(self, name: str) -> Array:
        """Validate and return the class priors in the parameter ``name``."""
        priors, n_classes = np.asarray(getattr(self, name), np.float64), len(self.classes_)
        if priors.shape != (n_classes,):
            fault = "Number of priors must match number of classes"
        elif priors.min() < 0.0:
            fault = "Priors must be non-negative"
        elif name == "priors" and not np.isclose(priors.sum(), 1.0):
            fault = "The sum of the priors should be 1"
        else:
            return priors
        raise ValueError(
            f"{fault}: {type(self).__name__}({name}=...) must be {n_classes} shares, one for each "
            f"class, that add up to 1, got {getattr(self, name)!r}"
        )

    def _map(self, form: Callable[[Array], Any], X: Any, dtype: Any, width: int = 0) -> Any:
        """Apply a function to the logarithms of P(row, class), shape (n, K)."""
        check_is_fitted(self)
        model: Any = object.__new__(type(self))  # without the history
        vars(model).update({f"{n}_": getattr(self, f"{n}_").copy() for n in self._fitted})
        apply = partial(_apply, form, model, self._column_names(), dtype)
        return self._map_rows(apply, X, dtype, width)

    def predict(self, X: Any) -> Any:
        """Return the likeliest class of each row (n,); lazy for lazy rows."""
        check_is_fitted(self)
        labels = self._map(partial(_find_labels, self.classes_), X, self.classes_.dtype)
        return as_predictions(labels)

    def predict_joint_log_proba(self, X: Any) -> Any:
        """Return the logarithms of the probabilities of row and class together (n, K)."""
        check_is_fitted(self)
        return self._map(np.asarray, X, self._result_dtype(X), len(self.classes_))

    def predict_log_proba(self, X: Any) -> Any:
        """Return the logarithms of the probabilities of the classes for rows (n, K)."""
        check_is_fitted(self)
        return self._map(_normalise, X, self._result_dtype(X), len(self.classes_))

    def predict_proba(self, X: Any) -> Any:
        """Return the probabilities of the classes for rows (n, K)."""
        check_is_fitted(self)
        return self._map(_compute_probabilities, X, self._result_dtype(X), len(self.classes_))

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the accuracy of the predictions; see `fit` for the arguments."""
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        if keep := self._keep_with_owners(X):
            return float(run([mean_of_rows(self.predict(X) == y, weight, keep)], is_local=False)[0])
        found = compute_columns(y_true=y, y_pred=self.predict(X), sample_weight=weight)
        return float(accuracy_score(**found))


def _apply(
    form: Callable[[Array], Any], model: Any, names: Sequence[str], dtype: Any, X: Any
) -> Any:
    found = model._joint_log_likelihood(X.to_csr() if isinstance(X, CategoricalBlock) else X)
    check_finite(found, X, names)
    return form(found).astype(dtype, copy=False)


def _find_labels(classes: NDArray[Any], joint: Array) -> NDArray[Any]:
    return np.asarray(classes[joint.argmax(axis=1)])


def _compute_probabilities(joint: Array) -> Array:
    return np.exp(_normalise(joint))


def _normalise(joint: Array) -> Array:
    return np.asarray(joint - logsumexp(joint, axis=1, keepdims=True))


@with_parameters
class GaussianNB(_NaiveBayes, naive_bayes.GaussianNB):
    """Naive Bayes classifier for numbers that are normally distributed within each class.

    Parameters
    ----------
    var_smoothing : float
        Share of the largest variance of a column that is added to all variances.

    Attributes
    ----------
    theta_, var_ : ndarray of shape (K, p)
        Mean and variance of each column in each class.

    References
    ----------
    Chan, Golub & LeVeque 1983, "Algorithms for computing the sample variance".

    Examples
    --------
    >>> from dask_dml.naive_bayes import GaussianNB
    >>> GaussianNB().fit([[0.0], [1.0], [4.0], [5.0]], ["a", "a", "b", "b"]).predict([[1.5]])
    array(['a'], dtype='<U1')
    """

    priors: Any = None
    var_smoothing: NotNegative = 1e-9

    _fitted = ("theta", "var", "class_count", "class_prior")
    _fitted_numbers = ("epsilon", "n_passes")

    def _learn(self, classes: Sequence[ColumnSums], survey: Survey, dtype: Any) -> None:
        whole, weight = reduce(add, classes), self.class_count_
        self.epsilon_ = self.var_smoothing * float(whole.scatter.max()) / whole.weight
        self.theta_ = np.stack([each.means for each in classes])
        scatter = np.stack([each.scatter for each in classes])
        self.var_ = scatter / np.where(weight > 0.0, weight, 1.0)[:, None] + self.epsilon_
        self.class_prior_ = weight / whole.weight
        if self.priors is not None:
            self.class_prior_ = self._check_priors("priors")
        for name in self._fitted:
            setattr(self, f"{name}_", getattr(self, f"{name}_").astype(dtype))

    def _result_dtype(self, X: Any) -> np.dtype[Any]:
        return np.result_type(open_rows(X).dtype, self.theta_.dtype)

    def _joint_log_likelihood(self, X: Any) -> Array:
        means = self.theta_.astype(np.float64)
        variances, priors = (
            np.maximum(each, _TINY, dtype=np.float64) for each in (self.var_, self.class_prior_)
        )
        if isinstance(X, np.ndarray):
            pairs = zip(means, variances, strict=True)
            squares = np.stack([((X - m) ** 2 / v).sum(axis=1) for m, v in pairs], axis=1)
        else:  # only stored values take time
            squares = X.power(2) @ (1.0 / variances).T - X @ (2.0 * means / variances).T
            squares = squares + (means**2 / variances).sum(axis=1)
        scales = np.log(2.0 * np.pi * variances).sum(axis=1)
        return np.asarray(np.log(priors) - 0.5 * (scales + squares))


@with_parameters
class MultinomialNB(_NaiveBayes, naive_bayes.MultinomialNB):
    """Naive Bayes classifier for counts, such as those of words in texts.

    Parameters
    ----------
    force_alpha : bool
        Whether alpha may be below 1e-10; otherwise it is raised to that.

    References
    ----------
    Manning, Raghavan & Schütze 2008, "Introduction to Information Retrieval", chapter 13.

    Examples
    --------
    >>> from dask_dml.naive_bayes import MultinomialNB
    >>> MultinomialNB().fit([[3, 0], [2, 1], [0, 4]], [0, 0, 1]).predict([[1, 0]])
    array([0])
    """

    alpha: Any = 1.0
    force_alpha: bool = True
    fit_prior: bool = True
    class_prior: Any = None

    _fitted = ("feature_count", "feature_log_prob", "class_count", "class_log_prior")
    _fitted_numbers = ("n_passes",)

    def _learn(self, classes: Sequence[ColumnSums], survey: Survey, dtype: Any) -> None:
        if self.class_prior is not None:
            self._check_priors("class_prior")
        if survey.lower.min() < 0.0:
            column = self._column_names()[int(survey.lower.argmin())]
            raise DataError(
                f"Negative values in data passed to MultinomialNB (input X): column {column!r} has "
                f"{survey.lower.min():g}, and counts are at least 0; GaussianNB takes any numbers"
            )
        self.feature_count_ = np.stack([each.sums for each in classes])
        with np.errstate(divide="ignore"):
            self._update_feature_log_prob(self._check_alpha())
            self._update_class_log_prior(self.class_prior)

    def _joint_log_likelihood(self, X: Any) -> Array:
        least = np.log(_TINY)
        logarithms = np.maximum(self.feature_log_prob_, least)
        return np.asarray(X @ logarithms.T + np.maximum(self.class_log_prior_, least))


def __dir__() -> list[str]:
    return __all__
