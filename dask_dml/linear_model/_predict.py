"""Prediction, scoring and standard errors for fitted linear models, on any kind of input.

The columns may be split into blocks, possibly held by different parties. Each column block is then
multiplied by its own coefficients on the worker that holds it, and only these partial raw
predictions are transferred.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from numpy.typing import DTypeLike
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.values.targets import TargetKind
from dask_dml._utils.arrays import squeeze_outputs
from dask_dml._utils.objects import shorten_reprs
from dask_dml.core._estimator import Estimator
from dask_dml.core._scoring import score_predictions
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._block_predictions import (
    Finish,
    LinearSum,
    add_intercept,
    multiply,
)
from dask_dml.linear_model._inference import Summary, compute_inference_summary

if TYPE_CHECKING:
    from dask_dml._data.collections.dask_arrays import RowArray, RowValues


class FittedLinearModel(Estimator):
    """Base class that provides `predict`, `score` and `summary` for the linear estimators."""

    solver: str
    warm_start: bool
    coef_: Any
    intercept_: Any

    _fitted: tuple[str, ...] = ("coef", "intercept")
    _fitted_numbers = ("gap", "n_iter", "n_passes")
    _shapes: ClassVar = {"coef": ("p", "kp"), "intercept": ("", "k")}
    _fits_targets_in_turn = True

    def predict(self, X: Any) -> Any:
        """Predict the target for each sample.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of shape (n_samples, n_features).

        Returns
        -------
        ndarray, dask Series or dask array of shape (n_samples,) or (n_samples, n_targets)
            Class labels for a classifier, or expected values for a regressor. The result is lazy
            for dask input and a NumPy array otherwise. For a dask DataFrame and a single target, it
            is a dask Series aligned with X.
        """
        self._check_whole("predict alone")
        finish, dtype = self._prediction()
        return as_predictions(self._map_raw_predictions(X, finish, dtype), self)

    def _prediction(self) -> tuple[Finish, DTypeLike]:
        """Return a function that converts raw predictions to predictions, and its output dtype."""
        if np.ndim(self.coef_) == 1:
            return squeeze_outputs, np.float64
        return np.asarray, np.float64

    def _map_raw_predictions(self, X: object, finish: Finish, dtype: DTypeLike) -> RowArray:
        """Compute ``finish(X coef + intercept)`` block by block, lazily if X is lazy."""
        self._check_whole("predict alone")
        coef = np.atleast_2d(self.coef_)
        intercept = np.atleast_1d(self.intercept_)
        output_shape = finish(np.zeros((1, len(coef)))).shape[1:]  # for one sample
        predictor = LinearSum(
            contribution=multiply,
            parameters={"coef": coef},
            names=self._feature_schema.display_names,
            n_sums=len(coef),
            finish=partial(add_intercept, intercept=intercept, finish=finish),
        )
        return self._map_rows(predictor, X, dtype, output_shape)

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the accuracy, R2 or D2 score of the predictions.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n_samples,) or (n_samples, n_targets)
            True targets. Omit this if X is a dataset.
        sample_weight : array-like, dask array or Series of shape (n_samples,), optional

        Returns
        -------
        float
            Classifiers return the accuracy. Regressors return R2, the fraction of variance
            explained, averaged over the targets. Generalized linear models return D2, the fraction
            of deviance explained.
        """
        X, y, weight = self._rows_to_score(X, y, sample_weight)
        return self._score(X, y, weight)

    def _score(self, X: object, y: RowValues, weight: RowValues | None) -> float:
        return score_predictions(self, y, self.predict(X), weight)

    def _rows_to_score(
        self, X: object, y: object, sample_weight: object
    ) -> tuple[object, RowValues, RowValues | None]:
        """Return the features, target and sample weights, aligned and chunked identically.

        If the features are lazy, the target is lazy too. A target of shape (n, 1) is flattened
        unless the predictions are 2-D. A dataset provides its own target and weights.
        """
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        predicts_2d = self._is_multi_output and np.ndim(self.coef_) == 2
        if y.ndim == 2 and y.shape[1] == 1 and not predicts_2d:
            y = y[:, 0]
        if self._target_kind is TargetKind.NUMBERS:
            y = y.astype(np.float64)  # the target may have an object or string dtype
        return X, y, weight

    def summary(self, level: float = 0.95) -> Summary:
        """Compute standard errors, p-values and confidence intervals for the coefficients.

        Parameters
        ----------
        level : float
            Confidence level of the intervals, between 0 and 1.

        Returns
        -------
        Summary
            Prints as a table, and exposes the numbers as DataFrames.

        Raises
        ------
        IncompatibleError
            If standard errors are unavailable because the model is penalized, is not a generalized
            linear model, has not converged, has more than 2,000 coefficients, or was loaded from
            storage. Also if features are target means, since these were computed from y.
        sklearn.exceptions.NotFittedError
            If called before `fit`.

        Notes
        -----
        Standard errors are derived from the expected Fisher information at the optimum. Sample
        weights are frequency weights, so a sample with weight 2 counts twice. To collect the
        required sums, `fit` makes one extra pass over the data for the log loss, two for deviance
        losses, and none for least squares.
        """
        check_is_fitted(self)
        name = type(self).__name__
        likelihood = getattr(self, "_likelihood", None)
        if likelihood is None:
            raise IncompatibleError(
                f"{name}.summary() needs a converged fit of one target without a penalty, since a "
                "penalty biases coefficients: use LinearRegression, LogisticRegression(C=inf), "
                "PoissonRegressor(alpha=0) or another GLM. A model that was loaded has "
                "no summary: fit it again. Nor has one whose columns stayed on different workers, "
                "as those of several parties do, or one with more than 2,000 coefficients"
            )
        if averaged := getattr(self, "_averaged_columns", ()):
            raise IncompatibleError(
                f"{name} has no valid intervals or p-values beside the target means of "
                f"{shorten_reprs(averaged)}, which were computed from y. Use "
                "OneHotEncoder, or TableVectorizer(high_cardinality='one-hot', max_categories=...) "
                "with room for all categories, or drop those columns"
            )
        return compute_inference_summary(
            name,
            likelihood,
            columns=self._feature_schema.display_names,
            classes=getattr(self, "classes_", None),
            level=level,
        )
