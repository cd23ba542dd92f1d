"""Helpers for iterating over the steps of nested scikit-learn pipelines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from sklearn.pipeline import Pipeline


def flatten_pipeline(estimator: Any) -> list[Any]:
    """List the estimators of a nested pipeline, leaving out placeholders such as "passthrough".

    If ``estimator`` is not a pipeline, the list contains just that estimator.
    """
    if isinstance(estimator, Pipeline):
        return [step for _, each in estimator.steps for step in flatten_pipeline(each)]
    return [] if estimator is None or isinstance(estimator, str) else [estimator]


def iter_steps(model: Any) -> Iterator[Any]:
    """Yield the steps of a fitted model.

    A hyperparameter search is replaced by the steps of its best estimator. If the model is neither
    a pipeline nor a search, the model itself is yielded.
    """
    for step in flatten_pipeline(model) or [model]:
        if hasattr(step, "best_estimator_"):
            yield from iter_steps(step.best_estimator_)
        else:
            yield step


def walk_steps(model: Any) -> Iterator[Any]:
    """Yield the steps of a fitted model, including those nested in a `ColumnTransformer`."""
    for step in iter_steps(model):
        yield step
        for _, branch, _ in getattr(step, "transformers_", ()):
            yield from walk_steps(branch)
