"""Lazy predictions of models that cannot take Dask data themselves, such as calibrated ones."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier, is_regressor

from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.inputs.interop import as_foreign_input, takes_lazy_data
from dask_dml._data.inputs.raw_input import match_dataset
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._utils.pipelines import is_wrapper, iter_steps, list_first_steps
from dask_dml.metrics._nested_models import check_whole_frame, copy_for_blocks, is_vectorizer

_METHODS = ("predict", "predict_proba", "predict_log_proba", "decision_function")


def adapt_to_input(model: BaseEstimator, X: object, y: Any) -> BaseEstimator:
    """Return the model, or a stand-in that predicts block by block if it cannot take a lazy X.

    A stand-in must know the shapes of its results in advance. There is one for regressors and for
    classifiers of a single target; other models are returned unchanged.
    """
    *_, last = iter_steps(model)
    # Inside `ParallelPostFit`, an encoder would check each chunk of an array by itself.
    wraps_encoder = is_wrapper(last) and is_vectorizer(list_first_steps(last)[0])
    is_natively_lazy = takes_lazy_data(last) and not wraps_encoder
    if is_natively_lazy or not open_rows(X).is_lazy:
        return model
    target_shape = np.shape(y)[1:]
    if target_shape == (1,):
        target_shape = ()
    has_known_result_shapes = is_regressor(model) or (is_classifier(model) and not target_shape)
    return _BlockwiseModel(model, X, target_shape) if has_known_result_shapes else model


class _BlockwiseModel:
    """A view of a fitted model, whose prediction methods take and return lazy data.

    Unlike `ParallelPostFit`, it has the target at hand, and so needs no trial prediction to learn
    the shapes of the results.
    """

    def __init__(self, model: BaseEstimator, X: Any, target_shape: tuple[int, ...]) -> None:
        self._fitted = copy_for_blocks(model)
        check_whole_frame(model, X)  # once for all methods
        self._target_shape = target_shape

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._fitted, name)
        if name not in _METHODS:
            return value

        def predict_lazily(X: Any) -> object:
            return self._map(name, X)

        predict_lazily.__name__ = name  # Scorers tell the methods apart by their names.
        return predict_lazily

    def _map(self, method: str, X: object) -> object:
        """Apply the model's method to each block of X, and return the lazy result."""
        rows = open_rows(match_dataset(self._fitted, X))
        names = get_expected_names(self._fitted, rows)
        features = rows.collections("an estimator of another package").container
        empty = self._make_empty_result(method)
        predict = partial(_predict, model=self._fitted, method=method, names=names, empty=empty)
        return features.map_raw(predict, empty)

    def _make_empty_result(self, method: str) -> NDArray[Any]:
        """Return an array without rows that has the dtype and the columns of a method's result."""
        if not is_classifier(self._fitted):
            return np.empty((0, *self._target_shape))
        classes = np.asarray(self._fitted.classes_)
        if method == "predict":
            return classes[:0]
        is_one_score = method == "decision_function" and len(classes) == 2
        return np.empty(0 if is_one_score else (0, len(classes)))


def _predict(
    X: Any, *, model: BaseEstimator, method: str, names: list[str] | None, empty: NDArray[Any]
) -> NDArray[Any]:
    """Apply a method to a block. ``empty`` is its result for no rows, which sets the shape."""
    if not X.shape[0]:  # scikit-learn rejects empty input
        return empty
    result = np.asarray(getattr(model, method)(as_model_input(X, model, names)))
    return result.reshape(len(result), *empty.shape[1:])


def get_expected_names(model: BaseEstimator, rows: Rows) -> list[str] | None:
    """Return the column names of a dataset, if the model was fitted with names."""
    expects_names = hasattr(list_first_steps(model)[0], "feature_names_in_")
    return rows.names if expects_names and rows.dataset is not None else None


def as_model_input(X: object, model: BaseEstimator, names: list[str] | None) -> Any:
    """Give a block the form that a model takes, with the result of `get_expected_names`."""
    if isinstance(X, CategoricalBlock) and names and takes_lazy_data(list_first_steps(model)[0]):
        # This package's estimators take category codes, which saves expanding them.
        return NamedBlock.of_block(X, pd.Index(names, dtype=object))
    return as_foreign_input(X, model, names)
