"""Naive Bayes classifiers, fitted from per-class sums in a single pass over the data.

They assume that the features are conditionally independent given the class.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray
from scipy.special import log_softmax, softmax
from sklearn import naive_bayes
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.runtime import Runtime
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.column_sums import ColumnSum
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.conversion import check_finite, unwrap_if_array
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.collections.dask_arrays import RowArray, refuse_extra_dimensions
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.rows import open_rows
from dask_dml._engine.class_sums import (
    ClassQuery,
    compute_class_moments,
    compute_class_totals,
)
from dask_dml._engine.data_summary import DataSummary
from dask_dml._math import kernels
from dask_dml._math.matrix.categorical import expand_codes
from dask_dml._math.matrix.moments import dense_pieces
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import NotNegative, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import Estimator, rollback_on_error
from dask_dml.core._scoring import compute_score
from dask_dml.errors import DataError

__all__ = ["GaussianNB", "MultinomialNB"]

# Probabilities of 0 are replaced with this value, because 0 * log(0) would be NaN.
_TINY = np.finfo(np.float64).tiny
_MIN_ALPHA = 1e-10  # as in scikit-learn


@with_parameters
class _NaiveBayes(Estimator):
    """Base class for the naive Bayes classifiers.

    Parameters
    ----------
    runtime : Runtime or None
        Where to run the fit. None uses the current Dask client if there is one, and this process
        otherwise.
    """

    runtime: Runtime | None = None

    # Fitting takes a single pass, so there are no rounds to monitor or resume.
    callbacks = ()
    checkpoint = None

    @rollback_on_error
    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the classifier in a single pass over the data.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n_samples, n_features).
        y : array-like, dask array or Series of shape (n_samples,)
            Class labels of any type. Omit this if X is a dataset.
        sample_weight : array-like, dask array or Series of shape (n_samples,), optional

        Raises
        ------
        DataError
            If the data contains missing or infinite values.
        """
        self._check_arguments()
        rows = open_rows(X, y, sample_weight)
        with self._open_run(rows) as run:
            names = run.source.feature_names
            query = ClassQuery(names, self._summarize_class, is_aggregate=rows.is_pinned)
            class_sums = run.executor.run_round(query).total
        if class_sums.summary.weight <= 0.0:
            raise DataError("sample_weight is zero in every row: give some rows a positive weight")
        self.classes_ = class_sums.summary.classes
        self.class_count_ = class_sums.summary.class_weight
        self.n_passes_ = 1.0
        sums_by_class = [class_sums.by_label[label] for label in self.classes_.tolist()]
        self._learn(sums_by_class, class_sums.summary, rows.dtype)
        return self

    def partial_fit(self, X: Any, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Update the model with a batch of samples, as in scikit-learn.

        The batch must fit in the memory of this process.
        """
        refuse_extra_dimensions(X)
        check_coordinates(self, X)
        coordinates = self._coordinates or read_coordinates(X)
        X, y, sample_weight = compute(
            unwrap_if_array(X, "X"),
            unwrap_if_array(y, "y"),
            unwrap_if_array(sample_weight, "sample_weight"),
        )
        # scikit-learn updates these in place, but a model that joblib has mapped is read-only.
        for name, value in vars(self).items():
            if name.endswith("_") and isinstance(value, np.ndarray):
                setattr(self, name, np.array(value))
        super().partial_fit(X, y, classes, sample_weight)
        remember_coordinates(self, coordinates)
        self.n_passes_ = 1.0
        return self

    @staticmethod
    def _summarize_class(X: BlockMatrix, weight: Array | None) -> Any:
        """Compute the sufficient statistics of X, which holds one block's rows of one class."""
        raise NotImplementedError

    def _learn(self, sums_by_class: Sequence[Any], summary: DataSummary, dtype: DTypeLike) -> None:
        """Set the remaining fitted attributes from the per-class sums; ``dtype`` is X's dtype."""
        raise NotImplementedError

    def _result_dtype(self, X: object) -> np.dtype[Any]:
        """Return the dtype of the probabilities predicted for X."""
        return np.dtype(np.float64)

    def _check_priors(self, name: str) -> Array:
        """Validate and return the class priors given by the parameter ``name``.

        As in scikit-learn, only the ``priors`` of `GaussianNB` have to add up to 1.
        """
        priors = np.asarray(getattr(self, name), np.float64)
        n_classes = len(self.classes_)
        if priors.shape != (n_classes,):
            problem = "Number of priors must match number of classes"
        elif priors.min() < 0.0:
            problem = "Priors must be non-negative"
        elif name == "priors" and not np.isclose(priors.sum(), 1.0):
            problem = "The sum of the priors should be 1"
        else:
            return priors
        raise ValueError(
            f"{problem}: {type(self).__name__}({name}=...) must be {n_classes} probabilities, one "
            f"for each class, that add up to 1, got {getattr(self, name)!r}"
        )

    def _map(
        self,
        transform: Callable[[Array], NDArray[np.generic]],
        X: object,
        dtype: DTypeLike,
        row_shape: tuple[int, ...] = (),
    ) -> RowArray:
        """Compute log P(x, y) for each block of X, and apply ``transform`` to the result.

        ``transform`` receives an array of shape (n_samples, n_classes). ``dtype`` and
        ``row_shape`` are those of its output for one row.
        """
        log_likelihoods = self._make_log_likelihood()
        finish = partial(_convert_sums, log_likelihoods.finish, transform, dtype)
        return self._map_rows(replace(log_likelihoods, finish=finish), X, dtype, row_shape)

    def _map_by_class(self, transform: Callable[[Array], Array], X: object) -> RowArray:
        """Like `_map`, for a result that has a column for each class."""
        check_is_fitted(self)
        return self._map(transform, X, self._result_dtype(X), self.classes_.shape)

    def _make_log_likelihood(self) -> ColumnSum:
        """Return the function that computes log P(x, y), shape (n_samples, n_classes)."""
        raise NotImplementedError

    def predict(self, X: Any) -> Any:
        """Predict the most probable class of each sample; the result is lazy if X is lazy."""
        check_is_fitted(self)
        labels = self._map(partial(_predict_labels, self.classes_), X, self.classes_.dtype)
        return as_predictions(labels, self)

    def predict_joint_log_proba(self, X: Any) -> Any:
        """Predict the joint log-probabilities log P(x, y), shape (n_samples, n_classes)."""
        return self._map_by_class(np.asarray, X)

    def predict_log_proba(self, X: Any) -> Any:
        """Predict class log-probabilities, shape (n_samples, n_classes)."""
        return self._map_by_class(_normalize, X)

    def predict_proba(self, X: Any) -> Any:
        """Predict class probabilities, shape (n_samples, n_classes)."""
        return self._map_by_class(_compute_probabilities, X)

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the accuracy of the predictions; see `fit` for the arguments."""
        return compute_score(self, X, y, sample_weight)


def _convert_sums(
    to_joint: Callable[[Array], Array],
    transform: Callable[[Array], NDArray[np.generic]],
    dtype: DTypeLike,
    sums: Array,
) -> NDArray[np.generic]:
    """Turn sums over the features into log P(x, y), check it, and apply ``transform``."""
    joint = to_joint(sums)
    check_finite(joint)
    return transform(joint).astype(dtype, copy=False)


def _predict_labels(classes: NDArray[Any], joint: Array) -> NDArray[Any]:
    return np.asarray(classes[joint.argmax(axis=1)])


def _compute_probabilities(joint: Array) -> Array:
    return np.ascontiguousarray(softmax(np.asfortranarray(joint), axis=1))


def _normalize(joint: Array) -> Array:
    """Convert log P(x, y) to log P(y | x)."""
    # NumPy reduces short rows several times as fast if they are stored by columns.
    return np.ascontiguousarray(log_softmax(np.asfortranarray(joint), axis=1))


@init_accepts_dask_ml_arguments
@with_parameters
class GaussianNB(_NaiveBayes, naive_bayes.GaussianNB):
    """Naive Bayes classifier for features that are normally distributed within each class.

    Parameters
    ----------
    var_smoothing : float
        Fraction of the largest feature variance that is added to all variances for stability.

    Attributes
    ----------
    theta_, var_ : ndarray of shape (n_classes, n_features)
        Mean and variance of each feature in each class.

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
    _shapes: ClassVar = {
        "theta": ("kp",),
        "var": ("kp",),
        "class_count": ("k",),
        "class_prior": ("k",),
    }
    _fitted_numbers = ("epsilon", "n_passes")

    _summarize_class = staticmethod(compute_class_moments)

    def _learn(
        self, sums_by_class: Sequence[Moments], summary: DataSummary, dtype: DTypeLike
    ) -> None:
        self.epsilon_ = self.var_smoothing * float(summary.feature_moments.variance.max())
        self.theta_ = np.stack([moments.mean for moments in sums_by_class])
        self.var_ = np.stack([moments.variance for moments in sums_by_class]) + self.epsilon_
        self.class_prior_ = self.class_count_ / self.class_count_.sum()
        if self.priors is not None:
            self.class_prior_ = self._check_priors("priors")
        # Cast the four fitted arrays, such as `theta_`.
        for name in self._fitted:
            setattr(self, f"{name}_", getattr(self, f"{name}_").astype(dtype))

    def _result_dtype(self, X: object) -> np.dtype[Any]:
        return np.result_type(self._get_input_dtype(X), self.theta_.dtype)

    def _make_log_likelihood(self) -> ColumnSum:
        means = self.theta_.astype(np.float64)
        variances = np.maximum(self.var_, _TINY, dtype=np.float64)
        priors = np.maximum(self.class_prior_, _TINY, dtype=np.float64)
        log_normalizers = np.log(2.0 * np.pi * variances).sum(axis=1)
        return ColumnSum(
            contribution=_sum_standardized_squares,
            parameters={"means": means, "variances": variances},
            names=self._feature_schema.display_names,
            n_sums=len(means),
            finish=partial(_compute_gaussian_joint, priors, log_normalizers),
        )


def _sum_standardized_squares(X: BlockMatrix, means: Array, variances: Array) -> Array:
    """Sum (x - mean)^2 / variance over the features, shape (n_samples, n_classes)."""
    X = expand_codes(X)
    if isinstance(X, np.ndarray):
        sums = np.empty((len(X), len(means)))
        by_class = np.ascontiguousarray(means), np.ascontiguousarray(1.0 / variances)
        for rows, piece in dense_pieces(X, 1):
            kernels.sum_standardized_squares(piece, *by_class, sums[rows])
        return sums
    # For sparse X, use (x - m)^2 = x^2 - 2xm + m^2, which keeps X sparse.
    terms_with_x = X.power(2) @ (1.0 / variances).T - X @ (2.0 * means / variances).T
    return np.asarray(terms_with_x + (means**2 / variances).sum(axis=1))


def _compute_gaussian_joint(priors: Array, log_normalizers: Array, squares: Array) -> Array:
    return np.asarray(np.log(priors) - 0.5 * (log_normalizers + squares))


@with_parameters
class MultinomialNB(_NaiveBayes, naive_bayes.MultinomialNB):
    """Naive Bayes classifier for count features, such as word counts in text classification.

    Parameters
    ----------
    force_alpha : bool
        If False, an alpha below 1e-10 is raised to 1e-10. If True, it is left unchanged.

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
    _shapes: ClassVar = {
        "feature_count": ("kp",),
        "feature_log_prob": ("kp",),
        "class_count": ("k",),
        "class_log_prior": ("k",),
    }
    _fitted_numbers = ("n_passes",)

    _summarize_class = staticmethod(compute_class_totals)

    def _learn(
        self, sums_by_class: Sequence[Array], summary: DataSummary, dtype: DTypeLike
    ) -> None:
        if summary.lower.min() < 0.0:
            column = self._feature_schema.display_names[int(summary.lower.argmin())]
            raise DataError(
                f"Negative values in data passed to MultinomialNB (input X): column {column!r} has "
                f"{summary.lower.min():g}, but counts must be non-negative; use GaussianNB instead"
            )
        self.feature_count_ = np.stack(sums_by_class)
        counts = self.feature_count_ + self._check_smoothing()
        with np.errstate(divide="ignore"):
            self.feature_log_prob_ = _to_log_fractions(counts)
            if self.class_prior is not None:
                self.class_log_prior_ = np.log(self._check_priors("class_prior"))
            else:
                sizes = self.class_count_ if self.fit_prior else np.ones(len(self.classes_))
                self.class_log_prior_ = _to_log_fractions(sizes)

    def _check_smoothing(self) -> Array:
        """Validate `alpha`, and return what is added to the counts."""
        alpha = np.asarray(self.alpha, np.float64)
        if alpha.shape not in ((), (self.n_features_in_,)) or not np.all(alpha >= 0.0):
            raise ValueError(
                "MultinomialNB(alpha=...) must be a non-negative number, or one for each of the "
                f"{self.n_features_in_} features, got {self.alpha!r}"
            )
        if self.force_alpha or alpha.min() >= _MIN_ALPHA:
            return alpha
        message = f"alpha is raised to {_MIN_ALPHA}: pass force_alpha=True to keep it"
        warn_at_call_site(message, UserWarning)
        return np.maximum(alpha, _MIN_ALPHA)

    def _make_log_likelihood(self) -> ColumnSum:
        floor = np.log(_TINY)  # replaces log(0), which would give NaN for a count of 0
        return ColumnSum(
            contribution=_sum_log_probabilities,
            parameters={"logarithms": np.maximum(self.feature_log_prob_, floor)},
            names=self._feature_schema.display_names,
            n_sums=len(self.classes_),
            finish=partial(np.add, np.maximum(self.class_log_prior_, floor)),
        )


def _to_log_fractions(counts: Array) -> Array:
    return np.asarray(np.log(counts) - np.log(counts.sum(axis=-1, keepdims=True)))


def _sum_log_probabilities(X: BlockMatrix, logarithms: Array) -> Array:
    return np.asarray(expand_codes(X) @ logarithms.T)


def __dir__() -> list[str]:
    return __all__
