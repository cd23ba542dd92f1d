"""Prediction, scoring and standard errors for fitted linear models, on any kind of input.

The columns may be split into blocks, possibly held by different parties. Each column block is then
multiplied by its own coefficients on the worker that holds it, and only these partial raw
predictions are transferred.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, ClassVar, cast

import dask.array as da
import numpy as np
from dask.base import tokenize
from dask.highlevelgraph import HighLevelGraph
from dask.task_spec import Task, TaskRef
from dask.typing import DaskCollection
from numpy.typing import DTypeLike
from sklearn.utils.validation import check_is_fitted

from dask_dml._compat.stdlib import ordering_catchers
from dask_dml._numerics.matrix.keyed import KeyedValues
from dask_dml._numerics.matrix.operations import is_csr
from dask_dml._partitions.column_sums import ColumnSum
from dask_dml._partitions.dask_arrays import has_column_chunks, map_row_blocks
from dask_dml._partitions.dask_frames import as_predictions, has_partitions
from dask_dml._partitions.parties.region_key import RegionKey, draw_region_keys
from dask_dml._partitions.values.targets import TargetKind
from dask_dml._runtime.supervision import supervised
from dask_dml._storage.parties.federated_dataset import OwnedDataset
from dask_dml._utils.arrays import squeeze_outputs
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.core._estimator import Estimator
from dask_dml.core._scoring import score_predictions
from dask_dml.errors import DataWarning, IncompatibleError
from dask_dml.linear_model._block_predictions import (
    Finish,
    add_intercept,
    add_masked,
    multiply,
    multiply_sparse,
)
from dask_dml.linear_model._inference import Summary, compute_inference_summary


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

    @ordering_catchers
    def _map_raw_predictions(self, X: Any, finish: Finish, dtype: DTypeLike) -> Any:
        """Compute ``finish(X coef + intercept)`` block by block, lazily if X is lazy."""
        self._check_whole("predict alone")
        coef = np.atleast_2d(self.coef_)
        intercept = np.atleast_1d(self.intercept_)
        output_shape = finish(np.zeros((1, len(coef)))).shape[1:]  # for one sample
        width = output_shape[0] if output_shape else 0  # 0 stands for a 1-D result.
        rows = self._open_rows(X)
        predictor = ColumnSum(
            contribution=multiply,
            parameters={"coef": coef},
            names=self._feature_schema.display_names,
            n_sums=len(coef),
            finish=partial(add_intercept, intercept=intercept, finish=finish),
        )
        if has_partitions(rows.X):
            return self._map_partitions(predictor, rows.X, dtype, width)
        if isinstance(rows.dataset, OwnedDataset):
            return self._sum_over_parties(
                predictor, rows.dataset, dtype=dtype, output_shape=output_shape
            )

        def predict(features: Any) -> Any:
            if has_column_chunks(features):
                return predictor.map_chunks(features, dtype, output_shape)
            if isinstance(features, da.Array) and is_csr(features._meta):
                # Most coefficients of a wide sparse model are 0, and need not travel.
                contribution = partial(multiply_sparse, coef=KeyedValues.of(coef))
                compact = replace(predictor, contribution=contribution, parameters={})
                return map_row_blocks(compact, features, dtype, width)
            return map_row_blocks(predictor, features, dtype, width)

        return self._apply_to_features(predict, rows)

    def _sum_over_parties(
        self,
        predictor: ColumnSum,
        dataset: OwnedDataset,
        *,
        dtype: DTypeLike,
        output_shape: Sequence[int],
    ) -> da.Array:
        """Predict from the columns of several parties.

        Each party computes the partial raw predictions for its columns on its own workers. They are
        then summed on the workers of the party that holds the target.

        Without owners, the tasks are not restricted to any workers.
        """
        parts = dataset.parts
        parties = dataset.parties
        partial_predictors = predictor.split([part.shape[1] for part in parts])
        contributions = [
            map_row_blocks(partial_predictor, part, np.float64, predictor.n_sums)
            for partial_predictor, part in zip(partial_predictors, parts, strict=True)
        ]
        pooled = predictor.add(contributions, dtype, output_shape)
        if parties is None:
            return pooled
        placement = self._runtime().place(parties)
        keys = draw_region_keys(parties.by_chunk)
        pinned = [
            placement.reader.pin(
                _map_with_keys(RegionKey.mask, keys, [contribution], like=contribution),
                [region[j].name for region in dataset.chunk_parties],
            )
            for j, contribution in enumerate(contributions)
        ]
        # One task unmasks and adds, since the recipe of a sealed step would carry the key.
        add = partial(add_masked, predictor.finish)
        return placement.pin(_map_with_keys(add, keys, pinned, like=pooled))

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

    def _score(self, X: Any, y: Any, weight: Any) -> float:
        return score_predictions(self, y, self.predict(X), weight)

    def _rows_to_score(self, X: Any, y: Any, sample_weight: Any) -> tuple[Any, Any, Any]:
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
            storage.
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
        summary = compute_inference_summary(
            name,
            likelihood,
            columns=self._feature_schema.display_names,
            classes=getattr(self, "classes_", None),
            level=level,
        )
        self._warn_of_blank_reference(summary)
        return summary

    def _warn_of_blank_reference(self, summary: Summary) -> None:
        """Notice the blanks of a store of version 0.1, which are rows without any category."""
        columns = self._raw_columns
        if columns is None or not self.fit_intercept:
            return
        slopes = summary.coefficients["estimate"].to_numpy()[1:]  # those of the first equation
        for name, span in columns.locate_features().items():
            if columns.encoded.get(name) and np.isfinite(slopes[span]).all():
                warn_at_call_site(
                    f"the rows in which {name!r} is missing are its reference group, since their "
                    "store is from an earlier version of dask_dml: ingest the table again",
                    DataWarning,
                )


def _map_with_keys(
    function: Callable[..., object],
    keys: Sequence[RegionKey],
    arrays: Sequence[da.Array],
    like: da.Array,
) -> da.Array:
    """Call ``function(key, *chunks)`` for each row chunk, in a task that has no other key."""
    name = f"in-region-{tokenize(function, keys, [array.name for array in arrays])}"
    tasks: dict[Any, Task] = {
        output: Task(output, partial(function, keys[i]), *(TaskRef((a.name, i, 0)) for a in arrays))
        for i, output in enumerate(product([name], *map(range, like.numblocks)))
    }
    graph = HighLevelGraph.from_collections(name, tasks, cast("Sequence[DaskCollection]", arrays))
    return da.Array(graph, name, like.chunks, meta=like._meta)
