"""Predictions, scores and standard errors of fitted linear models, for every kind of rows.

Columns may be in several blocks, also at several owners. Each block of columns is then scored by
its own coefficients where it is, and only the scores move.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, cast

import dask.array as da
import numpy as np
from dask.base import is_dask_collection, tokenize
from dask.highlevelgraph import HighLevelGraph
from numpy.typing import NDArray
from sklearn.base import RegressorMixin
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.estimator import Estimator
from dask_dml._data.compute import run
from dask_dml._data.dask_collections import (
    LazyRows,
    as_predictions,
    check_finite,
    has_partitions,
    map_rows,
)
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._engine.data_summary import TargetKind
from dask_dml._matrix.operations import column_edges
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._inference import Summary, summary_of

# Turns scores of shape (n, K) into predictions of shape (n,) or (n, m).
Finish = Callable[[Array], NDArray[Any]]


class FittedLinearModel(Estimator):
    """Base of the linear estimators: maps rows to scores, and explains coefficients."""

    solver: str
    warm_start: bool
    coef_: Any
    intercept_: Any

    def predict(self, X: Any) -> Any:
        """Predict the target of rows: lazy for dask input, NumPy otherwise.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Shape (n, p).

        Returns
        -------
        ndarray, dask Series or dask array of shape (n,), or an array (n, T) for T targets
            Labels of a classifier, and expected values of a regressor. For a dask DataFrame and one
            target, the result is an aligned dask Series.
        """
        self._check_whole("predict alone")
        return as_predictions(self._map_scores(X, *self._prediction()))

    def _prediction(self) -> tuple[Finish, Any]:
        """Return the function from scores to predictions, and the type of these."""
        return (plain_scores if np.ndim(self.coef_) == 1 else np.asarray), np.float64

    def _map_scores(self, X: Any, finish: Finish, dtype: Any) -> Any:
        """Compute ``finish(X coef + intercept)`` by blocks: lazy for lazy input, else NumPy."""
        self._check_whole("predict alone")
        coef, intercept = np.atleast_2d(self.coef_), np.atleast_1d(self.intercept_)
        _, *across = finish(np.zeros((1, len(coef)))).shape
        add = partial(_add_scores, intercept=intercept, finish=finish)
        rows, names = self._open_rows(X), self._column_names()
        whole = partial(_predict_rows, coef=coef, names=names, add=add)
        if has_partitions(rows.X):
            return self._map_partitions(whole, rows.X, dtype, *across)

        def score(parts: Sequence[da.Array]) -> list[da.Array]:
            """Score each part of the columns, which has one chunk across."""
            edges = pairwise(column_edges([part.shape[1] for part in parts]))
            return [
                map_rows(
                    partial(
                        _score_rows,
                        coef=np.ascontiguousarray(coef[:, start:stop]),
                        names=names[start:stop],
                    ),
                    part,
                    np.float64,
                    len(coef),
                )
                for part, (start, stop) in zip(parts, edges, strict=True)
            ]

        def predict(features: Any) -> Any:
            if not isinstance(features, da.Array) or features.numblocks[1] == 1:
                return map_rows(whole, features, dtype, *across)
            parts = [features.blocks[:, part] for part in range(features.numblocks[1])]
            return _join_scores(score(parts), add, dtype, across)

        if not isinstance(rows.dataset, OwnedDataset):
            return self._apply(predict, rows)
        # Each owner's columns are scored where they may be read, and added where the target is.
        site, owners = self._runtime().site(rows.dataset.owners), rows.dataset.owners
        scored = zip(owners, score(rows.dataset.parts), strict=True)
        scores = [site.pin(owner.name, part) for owner, part in scored]
        joined = _join_scores(scores, add, dtype, across)
        return site.pin(rows.dataset.of_target.name, joined)

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Compute how well predictions agree with the target.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n,) or (n, T); left out with a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        float
            Accuracy of a classifier. Regressors have R2, the share of the variance that they
            explain, averaged over several targets; those of a distribution have D2, the share of
            the deviance.
        """
        return self._score(*self._rows_to_score(X, y, sample_weight))

    def _score(self, X: Any, y: Any, weight: Any) -> float:
        if is_dask_collection(y):
            return self._explained_share(X, y, weight, lambda y, mean: (y - mean) ** 2)
        return float(RegressorMixin.score(self, X, y, weight))

    def _rows_to_score(self, X: Any, y: Any, sample_weight: Any) -> tuple[Any, Any, Any]:
        """Return features, target and weights of the same rows, in the same blocks.

        Lazy features give a lazy target of the same number of dimensions as predictions. A dataset
        brings its own target and weights.
        """
        X, y, weight = self._open_rows(X, y, sample_weight).to_score(self)
        is_wide = self._takes_columns and np.ndim(self.coef_) == 2
        if y.ndim == 2 and y.shape[1] == 1 and not is_wide:
            y = y[:, 0]
        if self._target_kind is TargetKind.NUMBERS:
            y = y.astype(np.float64)  # they may be objects or text
        return X, y, weight

    def _compute_score(self, X: Any, score: da.Array) -> float:
        """Compute a lazy score; where the target has an owner, on that owner's workers."""
        if isinstance(X, OwnedDataset):
            score = self._runtime().site(X.owners).pin(X.of_target.name, score)
        return float(run([score], is_local=False)[0])

    def _explained_share(
        self, X: Any, y: Any, weight: Any, deviance: Callable[[Any, Any], Any]
    ) -> float:
        """Compute 1 - (deviance of the model) / (deviance of a constant), averaged over targets.

        As in scikit-learn, a target that a constant predicts exactly scores 1 if the model does
        too, and 0 otherwise.
        """
        predicted = self.predict(X)
        y = y[:, None] if y.ndim < predicted.ndim else y
        mean = partial(mean_of_rows, weight=weight, keep=self._keep_with_owners(X))
        constant = mean(y) + 0.0 * predicted
        left, whole = (mean(deviance(y, each)) for each in (predicted, constant))
        exact = da.where(left > 0.0, 0.0, 1.0)
        shares = da.where(whole > 0.0, 1.0 - left / da.where(whole > 0.0, whole, 1.0), exact)
        return self._compute_score(X, shares.mean())

    def summary(self, level: float = 0.95) -> Summary:
        """Compute standard errors, tests and confidence intervals of the coefficients.

        Parameters
        ----------
        level : float
            Level of the confidence intervals, between 0 and 1.

        Returns
        -------
        Summary
            Prints as a table, and has its numbers as DataFrames.

        Raises
        ------
        IncompatibleError
            If the model has no standard errors: it is penalised, is not a generalised linear model,
            has not converged, has more than 2,000 coefficients, or was loaded.
        sklearn.exceptions.NotFittedError
            Before `fit`.

        Notes
        -----
        Standard errors come from the expected information at the optimum. Weights are frequencies:
        a row of weight 2 counts as two. The sums for them cost `fit` one more pass over the data
        for log losses, two for deviances, and none for least squares.
        """
        check_is_fitted(self)
        name = type(self).__name__
        likelihood = getattr(self, "_likelihood", None)
        if likelihood is None:
            raise IncompatibleError(
                f"{name}.summary() needs a converged fit of one target without a penalty, since a "
                "penalty biases coefficients: use LinearRegression, LogisticRegression(C=inf), "
                "PoissonRegressor(alpha=0) or others with a deviance. A model that was loaded has "
                "no summary: fit it again"
            )
        columns, classes = self._column_names(), getattr(self, "classes_", None)
        return summary_of(name, likelihood, columns, classes, level)


def _predict_rows(
    X: Any, coef: Array, names: Sequence[str], add: Callable[[list[Array]], NDArray[Any]]
) -> NDArray[Any]:
    return add([_score_rows(X, coef, names)])


def _score_rows(X: Any, coef: Array, names: Sequence[str]) -> Array:
    """Score rows by all or some of their columns, whose names are for messages."""
    with np.errstate(invalid="ignore", over="ignore"):  # `check_finite` reports them
        scores = np.asarray(X @ coef.T, dtype=np.float64)
    check_finite(scores, X, names)
    return scores


def _add_scores(scores: list[Array], intercept: Array, finish: Finish) -> NDArray[Any]:
    """Add the scores of all parts of the columns from left to right, and make predictions."""
    total = scores[0]
    with np.errstate(over="ignore"):  # `check_finite` reports it
        for added in (*scores[1:], intercept):
            total = total + added
    check_finite(total)
    return finish(total)


def _join_scores(
    scores: Sequence[da.Array],
    add: Callable[[list[Array]], NDArray[Any]],
    dtype: Any,
    across: Sequence[int],
) -> da.Array:
    """Add lazy scores of all parts of the columns; predictions have the shape (n, *across)."""
    name = f"predicted-{tokenize([part.name for part in scores], add)}"
    # Explicit tasks: Dask would fuse a blockwise operation with the scoring of all parts, and move
    # their columns to one worker.
    tasks: dict[Any, Any] = {
        (name, i, *(0 for _ in across)): (add, [(part.name, i, 0) for part in scores])
        for i in range(scores[0].numblocks[0])
    }
    graph = HighLevelGraph.from_collections(name, tasks, dependencies=cast(Any, scores))
    return LazyRows(graph, name, (scores[0].chunks[0], *((m,) for m in across)), dtype=dtype)


def plain_scores(scores: Array) -> Array:
    """Return a single column of scores with shape (n,), several with shape (n, K)."""
    return scores[:, 0] if scores.shape[1] == 1 else scores


def mean_of_rows(
    values: da.Array, weight: da.Array | None, keep: Callable[[da.Array], da.Array] | None = None
) -> da.Array:
    """Compute the mean over rows, shape (n,) or (n, T), weighted if there are weights.

    If rows have to stay with their owners, ``keep`` computes the sums of each block there.
    """
    if keep is not None:
        weight = da.ones(values.shape[0], chunks=values.chunks[:1]) if weight is None else weight
        total, mass = (
            keep(
                rows.map_blocks(
                    np.sum,
                    axis=0,
                    keepdims=True,
                    dtype=np.float64,
                    chunks=((1,) * rows.numblocks[0], *rows.chunks[1:]),
                )
            ).sum(axis=0)
            for rows in ((values.T * weight).T, weight)
        )
        return cast(da.Array, total / mass)
    if weight is None:
        return cast(da.Array, values.mean(axis=0))
    return cast(da.Array, (values.T * weight).sum(axis=-1) / weight.sum())
