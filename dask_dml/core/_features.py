"""The features that a model was fitted on, and the checks that new data has the same."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.utils.validation import validate_data

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.coordinates import remember_coordinates
from dask_dml._data.inputs.raw_input import remember_raw_columns
from dask_dml._data.inputs.rows import Rows
from dask_dml._data.models.persistence import Storable
from dask_dml._data.values.names import default_names
from dask_dml.errors import DataError

# This is appended to errors about mismatched features. A common cause is passing untransformed data
# directly to the final estimator of a pipeline.
_LAST_STEP = "The last step of a pipeline takes model[:-1].transform(X)"


class FeatureSchema:
    """The number and names of an estimator's features. The checks raise `DataError`.

    They are stored where scikit-learn expects them: in `n_features_in_` and `feature_names_in_`.
    """

    def __init__(self, estimator: Storable) -> None:
        self._estimator = estimator
        self._estimator_name = type(estimator).__name__

    @property
    def width(self) -> int:
        """The number of features."""
        return self._estimator.n_features_in_

    @property
    def names(self) -> NDArray[np.object_] | None:
        """The names of the features, or None if the training data had none."""
        return getattr(self._estimator, "feature_names_in_", None)

    @property
    def display_names(self) -> Sequence[str]:
        """The names of the features, or default names, for use in messages."""
        return default_names(self.width) if self.names is None else tuple(map(str, self.names))

    def record(self, rows: Rows, width: int) -> None:
        """Store the features of the training data, replacing those of an earlier fit."""
        remember_coordinates(self._estimator, rows.coordinates)
        if not rows.continues_fit:
            remember_raw_columns(self._estimator, rows.dataset)
        self._estimator.n_features_in_ = width
        if rows.names is not None:
            self._estimator.feature_names_in_ = np.asarray(rows.names, dtype=object)
        elif hasattr(self._estimator, "feature_names_in_"):
            del self._estimator.feature_names_in_

    def check_width(self, n_columns: int) -> None:
        """Check the number of features."""
        if n_columns != self.width:
            raise DataError(
                f"X has {n_columns} features, but {self._estimator_name} is expecting "
                f"{self.width} features as input: give it the columns it was fitted on. "
                f"{_LAST_STEP}"
            )

    def check_columns(self, X: object) -> None:
        """Check the columns of a DataFrame or a dataset. Other input has none to compare."""
        dataset = container_of(X).dataset
        if dataset is None:
            self.check_names(X)
        else:
            self._check_dataset(dataset)

    def check_names(self, X: object) -> None:
        """If X is a DataFrame, check its column names as scikit-learn does."""
        columns = getattr(X, "columns", None)
        if columns is None:
            return
        if self.names is not None and np.asarray(columns, object).tolist() == self.names.tolist():
            return
        try:
            # Pass an empty DataFrame with the same columns, because slicing a Dask DataFrame would
            # compute a partition.
            empty = pd.DataFrame(columns=columns)
            validate_data(
                self._estimator, empty, reset=False, skip_check_array=True, ensure_2d=False
            )
        except ValueError as error:
            advice = f"Give {self._estimator_name} the columns it was fitted on. {_LAST_STEP}"
            raise DataError(f"{str(error).rstrip()}\n{advice}") from None

    def _check_dataset(self, dataset: BaseDataset) -> None:
        """Check that a dataset has the same features, in the same order and at the same parties."""
        self.check_width(dataset.n_columns)
        ownership = self._estimator._ownership
        if ownership is not None:
            ownership.check_columns(dataset)
        # A model that was fitted without names accepts any.
        expected_names = () if self.names is None else self.names
        for j, (expected, actual) in enumerate(
            zip(expected_names, dataset.feature_names, strict=False)
        ):
            if str(expected) != actual:
                raise DataError(
                    f"column {j} of {dataset.url} is {actual!r}, and that of the fit was "
                    f"{expected!r}: give {self._estimator_name} the columns of its fit, in order"
                )
