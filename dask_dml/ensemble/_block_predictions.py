"""What a fitted ensemble computes for a block. Workers load this, and do without scikit-learn."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.targets import check_offset
from dask_dml._math.loss.losses import Loss
from dask_dml._math.matrix.operations import BlockMatrix, as_dense
from dask_dml._utils.batches import predict_in_batches
from dask_dml._utils.typing import Array
from dask_dml.ensemble._predictor import Ensemble
from dask_dml.ensemble._shap import compute_shap_values

if TYPE_CHECKING:
    import pandas as pd

_OFFSET_COLUMN = "__offset__"


def apply_to_predictions(
    function: Callable[[Array], Any], ensemble: Ensemble, X: BlockMatrix, offset: object = None
) -> NDArray[Any]:
    """Apply ``function`` to the ensemble's raw predictions for X, plus the offset if any."""
    if offset is not None:
        offset = check_offset(offset, X.shape[0])

    def predict(rows: BlockMatrix, batch: slice) -> NDArray[Any]:
        raw_predictions = ensemble.raw_predict(rows)
        if offset is not None:
            raw_predictions += offset[batch, None]
        return np.asarray(function(raw_predictions))

    return predict_in_batches(predict, X, len(ensemble.baseline))


def append_offset(part: pd.DataFrame, offset: pd.Series[Any]) -> pd.DataFrame:
    """Return a partition with its offset as a last column."""
    return part.assign(**{_OFFSET_COLUMN: check_offset(offset, len(part))})


def apply_with_last_column(
    apply: Callable[[BlockMatrix, object], BlockMatrix], X: BlockMatrix
) -> BlockMatrix:
    """Call ``apply(features, offset)`` for a block to which `append_offset` added a column."""
    offset = as_dense(X[:, [-1]])[:, 0]
    return apply(X[:, :-1], offset)


def predict_probabilities(loss: Loss, n_classes: int, raw_predictions: Array) -> Array:
    """Return the class probabilities; one column of ones if `fit` saw only one class."""
    if n_classes > 1:
        return loss.inverse_link(raw_predictions)
    return np.ones((len(raw_predictions), 1))


def predict_labels(loss: Loss, classes: NDArray[Any], raw_predictions: Array) -> NDArray[Any]:
    """Return the most probable classes."""
    return np.asarray(classes[loss.inverse_link(raw_predictions).argmax(axis=1)])


def explain_block(
    ensemble: Ensemble, outputs: range, shape: tuple[int, ...], X: BlockMatrix
) -> Array:
    """Return the SHAP values of some outputs, in the given shape for each row."""
    return compute_shap_values(ensemble, X, outputs).reshape(X.shape[0], *shape)
