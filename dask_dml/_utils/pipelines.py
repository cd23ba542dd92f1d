"""Helpers for iterating over the steps of nested scikit-learn pipelines and wrappers."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from traceback import walk_stack
from typing import NamedTuple

from sklearn.base import BaseEstimator
from sklearn.pipeline import Pipeline
from sklearn.preprocessing import FunctionTransformer
from sklearn.utils.validation import check_is_fitted

from dask_dml._utils.lazy_import import get_imported_class


class Wrapper(NamedTuple):
    """Where a meta-estimator is defined, and its attributes for the given and the fitted model."""

    module: str
    parameter: str
    fitted: str | None = None


# These meta-estimators pass X to their model unchanged. Their modules are slow to import.
WRAPPERS = {
    "CalibratedClassifierCV": Wrapper(
        "sklearn.calibration", "estimator", "calibrated_classifiers_"
    ),
    "FixedThresholdClassifier": Wrapper("sklearn.model_selection", "estimator", "estimator_"),
    "TunedThresholdClassifierCV": Wrapper("sklearn.model_selection", "estimator", "estimator_"),
    "TransformedTargetRegressor": Wrapper("sklearn.compose", "regressor", "regressor_"),
    "FrozenEstimator": Wrapper("sklearn.frozen", "estimator"),
    "ParallelPostFit": Wrapper("dask_dml.wrappers._blockwise", "estimator"),
}
WRAPPER_MODULES = {name: wrapper.module for name, wrapper in WRAPPERS.items()}


def has_listed_class(value: object, modules: Mapping[str, str]) -> bool:
    """Whether a value's class is in ``modules``, which maps the names of classes to their modules.

    A subclass does not count, since it may do anything.
    """
    name = type(value).__name__
    return name in modules and type(value) is getattr(import_module(modules[name]), name)


def is_wrapper(model: object) -> bool:
    """Whether a model is exactly one of the `WRAPPERS`."""
    return has_listed_class(model, WRAPPER_MODULES)


def is_parallel_post_fit(model: object) -> bool:
    """Whether a model is a `ParallelPostFit`, or of a subclass such as `Incremental`."""
    return isinstance(
        model, get_imported_class(WRAPPER_MODULES["ParallelPostFit"], "ParallelPostFit")
    )


def searches_cubes(model: object) -> bool:
    """Whether a model is a search around a `Gridded`, which matches X and y by coordinates."""
    gridded = get_imported_class("dask_dml.wrappers._gridded", "Gridded")
    return isinstance(getattr(model, "estimator", None), gridded)


def get_wrapped(model: BaseEstimator) -> list[BaseEstimator]:
    """Return a wrapper's fitted models, or else a list with the model that it was given.

    The list is empty if ``model`` is not a wrapper.
    """
    if not is_wrapper(model):
        return []
    attribute_names = WRAPPERS[type(model).__name__]
    if attribute_names.fitted is None or attribute_names.fitted not in vars(model):
        return [getattr(model, attribute_names.parameter)]
    inner = getattr(model, attribute_names.fitted)
    if isinstance(inner, list):  # a classifier and its calibrators for each fold
        return [pair.estimator for pair in inner]
    return [inner]


def check_can_predict(model: BaseEstimator) -> None:
    """Raise NotFittedError unless a model is fitted, or is a fixed threshold on a fitted model."""
    if is_wrapper(model) and type(model).__name__ == "FixedThresholdClassifier":
        (model,) = get_wrapped(model)
    check_is_fitted(model)


def flatten_pipeline(estimator: BaseEstimator) -> list[BaseEstimator]:
    """List the estimators of a nested pipeline, leaving out placeholders such as "passthrough".

    If ``estimator`` is not a pipeline, the list contains just that estimator.
    """
    if isinstance(estimator, Pipeline):
        return [step for _, child in estimator.steps for step in flatten_pipeline(child)]
    return [] if estimator is None or isinstance(estimator, str) else [estimator]


def is_identity(step: BaseEstimator) -> bool:
    """Whether a step passes its input through."""
    return type(step) is FunctionTransformer and step.func is None


def list_running_steps() -> list[BaseEstimator]:
    """List the steps of the outermost pipeline whose method is running in this thread, if any.

    scikit-learn does not tell a step that it is in a pipeline, so we look at the call stack.
    """
    # A reference to our own frame would be a cycle, which keeps the callers' data on the cluster.
    for frame, _ in reversed(list(walk_stack(sys._getframe(1)))):
        if frame.f_globals.get("__name__") == Pipeline.__module__:
            return flatten_pipeline(frame.f_locals.get("self"))
    return []


def iter_steps(model: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield the steps of a fitted model.

    A hyperparameter search is replaced by the steps of its best estimator. If the model is neither
    a pipeline nor a search, the model itself is yielded.
    """
    for step in flatten_pipeline(model) or [model]:
        if hasattr(step, "best_estimator_"):
            yield from iter_steps(step.best_estimator_)
        else:
            yield step


def iter_unwrapped_steps(model: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield the steps of a model, with each wrapper replaced by the steps of its first model."""
    for step in iter_steps(model):
        if wrapped := get_wrapped(step):
            yield from iter_unwrapped_steps(wrapped[0])
        else:
            yield step


def list_first_steps(model: BaseEstimator) -> list[BaseEstimator]:
    """List the steps that receive a model's input: one, or one for each model of a wrapper."""
    first = next(iter_steps(model))
    wrapped = get_wrapped(first)
    if not wrapped:
        return [first]
    return [step for inner in wrapped for step in list_first_steps(inner)]


def walk_steps(model: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield the steps of a fitted model, including those in a `ColumnTransformer` or a wrapper."""
    for step in iter_steps(model):
        yield step
        branches = [branch for _, branch, _ in getattr(step, "transformers_", ())]
        for branch in get_wrapped(step) or branches:
            yield from walk_steps(branch)
