"""Evaluation of a fitted model in one pass over the data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn.base import is_classifier, is_clusterer
from sklearn.pipeline import Pipeline

from dask_dml._data.dask_collections import compute_known_columns
from dask_dml._data.inputs import open_rows
from dask_dml._data.parties.join import JoinedRows
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._summary import classification_metrics, regression_metrics


def evaluate(model: Any, X: Any, y: Any = None, sample_weight: Any = None) -> dict[str, float]:
    """Compute all usual metrics of a fitted model, reading the data once.

    Parameters
    ----------
    model : estimator or pipeline
        A fitted classifier or regressor.
    X : array-like, dask array, dask DataFrame, Dataset, path or URL
        Rows that the model has not seen.
    y : array-like of shape (n,), optional
        Their targets; left out with a dataset, which brings its own.
    sample_weight : array-like of shape (n,), optional

    Returns
    -------
    dict of str to float
        Metrics by name; see `classification_metrics` and `regression_metrics`. Models without
        probabilities have no ``log_loss`` and no ``brier``: these are nan.

    Raises
    ------
    DataError
        If there is no target, or it has labels that the model does not know.

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>>     >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1]
    >>> evaluate(LogisticRegression().fit(X, y), X, y)["accuracy"]
    1.0
    """
    return measure(model, score_rows(model, X, y, sample_weight))


class ScoredRows(NamedTuple):
    """Targets, scores of a classifier or predictions of a regressor, and weights if given.

    ``answers`` is the result of `predict`, or None if that is the class with the highest score.
    """

    y: NDArray[Any]
    scores: NDArray[np.float64]
    sample_weight: NDArray[np.float64] | None = None
    answers: NDArray[Any] | None = None


def score_rows(model: Any, X: Any, y: Any = None, sample_weight: Any = None) -> ScoredRows:
    """Apply a model to rows, reading them once; see `evaluate` for the arguments."""
    rows = open_rows(X, y, sample_weight)
    if isinstance(rows.dataset, JoinedRows):  # vertical parties already share scores and labels
        rows.refuse_pinned("an evaluation")
    y, sample_weight = rows.target_and_weight(model)
    scores, answers = compute_scores(model, rows.X), compute_answers(model, rows.X)
    found = compute_known_columns(y=y, scores=scores, sample_weight=sample_weight, answers=answers)
    return ScoredRows(**found | {"y": flatten_labels(model, found["y"])})


def flatten_labels(model: Any, y: NDArray[Any]) -> NDArray[Any]:
    """Return the labels of a classifier with shape (n,), also if they were given as a column."""
    return y[:, 0] if is_classifier(model) and y.shape[1:] == (1,) else y


def find_steps(model: Any) -> Iterator[Any]:
    """Yield the steps of a pipeline or a search, with those of pipelines in it; or the model."""
    model = getattr(model, "best_estimator_", model)
    if not isinstance(model, Pipeline):
        yield model
        return
    for _, step in model.steps:
        if step is not None and step != "passthrough":
            yield from find_steps(step)


def walk_steps(model: Any) -> Iterator[Any]:
    """Yield the fitted steps of a model, and those in the branches of a `ColumnTransformer`."""
    for step in find_steps(model):
        yield step
        for _, branch, _ in getattr(step, "transformers_", ()):
            yield from walk_steps(branch)


def compute_scores(model: Any, X: Any) -> Any:
    """Return predictions of a regressor, or scores of a classifier.

    Scores are log-odds, or logarithms of probabilities for more than two classes, unless the model
    has no probabilities.
    """
    *_, last = find_steps(model)
    if is_clusterer(last) or not hasattr(model, "predict"):
        raise IncompatibleError(
            f"{type(last).__name__} is neither a classifier nor a regressor, so it has no "
            "predictions to compare with y: leave out X and y, or measure another model"
        )
    if not is_classifier(model):
        return model.predict(X)
    if len(last.classes_) < 2:
        raise DataError(
            f"{type(last).__name__} was fitted on the single class {last.classes_.tolist()}, so "
            "there is nothing to measure: fit it on rows of at least two classes"
        )
    if _returns_log_odds(last) or not hasattr(model, "predict_proba"):
        return model.decision_function(X)
    logarithms = np.log(np.maximum(model.predict_proba(X), np.finfo(float).eps))
    return logarithms[:, 1] - logarithms[:, 0] if logarithms.shape[1] == 2 else logarithms


def compute_answers(model: Any, X: Any) -> Any:
    """Return the predicted classes; None if they are known to be those with the highest score."""
    *_, last = find_steps(model)
    return model.predict(X) if is_classifier(model) and not _returns_log_odds(last) else None


def _returns_log_odds(model: Any) -> bool:
    """Whether `decision_function` returns log-odds, which keep more digits than probabilities."""
    return bool(getattr(model, "_has_log_odds", False))


def measure(model: Any, rows: ScoredRows) -> dict[str, float]:
    """Compute the metrics of scored rows; see `evaluate`."""
    if is_classifier(model):
        found = classification_metrics(model.classes_, *rows)
        has_probabilities = hasattr(model, "predict_proba")
        return found if has_probabilities else found | {"log_loss": np.nan, "brier": np.nan}
    return regression_metrics(rows.y, rows.scores, rows.sample_weight)
