"""Looks inside pipelines, searches and meta-estimators for the parts that an evaluation needs."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy, deepcopy
from typing import Any, NamedTuple

from sklearn.base import BaseEstimator
from sklearn.frozen import FrozenEstimator
from sklearn.model_selection import FixedThresholdClassifier, TunedThresholdClassifierCV
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.runtime import Runtime
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.raw_input import get_raw_columns, read_like_training
from dask_dml._utils.lazy_import import get_imported_class
from dask_dml._utils.pipelines import (
    flatten_pipeline,
    get_wrapped,
    is_parallel_post_fit,
    list_first_steps,
    searches_cubes,
    walk_steps,
)

_THRESHOLD_CLASSIFIERS = (FixedThresholdClassifier, TunedThresholdClassifierCV)
# The attributes in which meta-estimators keep other estimators.
_NESTING_ATTRIBUTES = frozenset(
    {
        "best_estimator_",
        "calibrated_classifiers_",
        "estimator",
        "estimator_",
        "regressor",
        "regressor_",
        "steps",
        "transformers_",
    }
)


class SplitModel(NamedTuple):
    """A model as a chain: transformers, the estimator that scores, and an optional threshold."""

    transformers: list[BaseEstimator]
    predictor: BaseEstimator
    threshold_classifier: BaseEstimator | None


def get_gridded(model: BaseEstimator) -> Any:
    """Return the fitted `Gridded` that a model is, or that a search has chosen; or else None."""
    if searches_cubes(model):
        check_is_fitted(model, "best_estimator_")
        model = model.best_estimator_
    if not isinstance(model, get_imported_class("dask_dml.wrappers._gridded", "Gridded")):
        return None
    check_is_fitted(model)
    return model


def split_model(model: BaseEstimator) -> SplitModel:
    """Unwrap pipelines, searches and other wrappers, down to the estimator that gives the scores.

    Calibration and a transformed target change the scores, so these are not unwrapped.
    """
    if (gridded := get_gridded(model)) is not None:
        model = gridded.estimator_
    *transformers, last = flatten_pipeline(model) or [model]
    is_thresholded = isinstance(last, _THRESHOLD_CLASSIFIERS)
    if is_thresholded or is_parallel_post_fit(last) or isinstance(last, FrozenEstimator):
        # With `getattr`, a `FrozenEstimator` would give the `estimator_` of the model inside it.
        inner = split_model(vars(last).get("estimator_", last.estimator))
    elif hasattr(last, "best_estimator_"):
        inner = split_model(last.best_estimator_)
    else:
        return SplitModel(transformers, last, threshold_classifier=None)
    return SplitModel(
        transformers=[*transformers, *inner.transformers],
        predictor=inner.predictor,
        threshold_classifier=last if is_thresholded else inner.threshold_classifier,
    )


class EvaluationInput(NamedTuple):
    """A model, and a test set that it takes as rows."""

    model: BaseEstimator
    X: Any
    y: Any
    sample_weight: Any
    names: list[str] | None = None  # for the columns of X, if they come from a cube


def unwrap_cubes(
    model: BaseEstimator, X: object, y: object, sample_weight: object
) -> EvaluationInput:
    """Replace a `Gridded` with its estimator, and cubes with their samples."""
    if (gridded := get_gridded(model)) is None:
        return EvaluationInput(model, X, y, sample_weight)
    X, y, sample_weight = gridded._to_rows(X, y, sample_weight)
    return EvaluationInput(gridded.estimator_, X, y, sample_weight, gridded._name_features())


def iter_layers(model: BaseEstimator) -> Iterator[SplitModel]:
    """Yield `split_model` of a fitted model, then of the model inside its predictor, and so on.

    The first of the classifiers that `CalibratedClassifierCV` averages stands for all of them.
    """
    layer = split_model(model)
    yield layer
    if wrapped := get_wrapped(layer.predictor):
        yield from iter_layers(wrapped[0])


def check_whole_frame(model: BaseEstimator, X: object) -> None:
    """Warn or raise if X is a table, and one of its columns is unusable for a model in all rows.

    The copies that see single partitions cannot tell; see `skip_batch_checks`.
    """
    table = container_of(X).table
    if table is None:
        return
    step = list_first_steps(model)[0]
    if is_vectorizer(step):
        step._check_whole_table(table)
    elif hasattr(step, "transformers_") and hasattr(step, "feature_names_in_"):
        for name, branch, _ in step.transformers_:
            names = step.feature_names_in_[step._transformer_to_input_indices[name]]
            is_complete = set(names) <= set(table.values.columns)
            if not isinstance(branch, str) and len(names) and is_complete:
                check_whole_frame(branch, table.values[list(names)])
    elif get_raw_columns(step) is not None:
        read_like_training(step, X)  # Only its check is needed, not its result.


def skip_batch_checks(own_copy: BaseEstimator) -> None:
    """Make the steps that check raw rows accept a column that is unusable in all that they see.

    That is normal in a partition of sorted rows, in a fold, or when partial dependence sets a
    column to a constant.
    """
    for step in walk_steps(own_copy):
        _skip_own_checks(step)


def _skip_own_checks(step: BaseEstimator) -> None:
    if is_vectorizer(step) or get_raw_columns(step) is not None:
        step._sees_parts = True


def is_vectorizer(step: BaseEstimator) -> bool:
    """Whether a step is a fitted `TableVectorizer`, which is in a layer above this module."""
    return hasattr(type(step), "_check_whole_table") and hasattr(step, "_schema")


def copy_for_blocks(model: Any) -> Any:
    """Return a copy of a fitted model, or of a list of steps, for workers to apply to blocks.

    The copy has no callbacks, checkpoint or history, and any refit of it runs without a cluster.
    """
    if type(model) in (list, tuple):
        return type(model)(map(copy_for_blocks, model))
    if not any(hasattr(model, method) for method in ("fit", "predict", "predict_proba")):
        return model  # It is not an estimator, but a step's name, for example.
    is_column_transformer = hasattr(model, "transformers_")
    copied = deepcopy(model) if is_column_transformer else copy(model)
    attributes = vars(copied)
    for name in _NESTING_ATTRIBUTES & attributes.keys():
        attributes[name] = copy_for_blocks(attributes[name])
    resets = {
        "callbacks": (),
        "checkpoint": None,
        "_history": None,
        "runtime": Runtime(client="local"),
    }
    attributes.update({name: value for name, value in resets.items() if name in attributes})
    _skip_own_checks(copied)
    return copied
