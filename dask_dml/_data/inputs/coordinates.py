"""Lets a model remember the column coordinates of its training data, and compare later input.

A class takes part by declaring ``_coordinates = None``. The coordinates are kept apart from
`feature_names_in_`, with which scikit-learn would warn about every plain array.
"""

from __future__ import annotations

from collections.abc import Iterator
from os import PathLike

from sklearn.base import BaseEstimator
from sklearn.pipeline import Pipeline

from dask_dml._data.collections.coordinates import (
    compare_labels,
    format_label,
    read_coordinates,
)
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.readers.read_frame import are_table_files
from dask_dml._data.values.names import default_names
from dask_dml._utils.pipelines import flatten_pipeline, is_parallel_post_fit


def remember_coordinates(model: object, coordinates: list[str] | None) -> None:
    """Record the training data's coordinates in a model, replacing those of an earlier fit."""
    for receiver in _iter_receivers(model):
        if not _keeps_coordinates(receiver):
            continue
        if coordinates is None:
            vars(receiver).pop("_coordinates", None)
        else:
            receiver._coordinates = coordinates


def check_coordinates(model: object, X: object) -> None:
    """Raise DataError if X labels its columns differently from the model's training data.

    Coordinates are compared with coordinates or with column names. Comparing names with names is
    left to the model, and columns without any label are matched by position.
    """
    coordinates = read_coordinates(X)
    for receiver in _iter_receivers(model):
        fitted_coordinates = receiver._coordinates if _keeps_coordinates(receiver) else None
        if coordinates is None and fitted_coordinates is None:
            continue
        compare_labels(
            coordinates or _get_names(X),
            fitted_coordinates or getattr(receiver, "feature_names_in_", None),
            argument="X",
            reference=f"the training data of {type(receiver).__name__}",
        )


def _keeps_coordinates(estimator: object) -> bool:
    # Only our own classes do. Asking the class bypasses any `__getattr__`.
    return hasattr(type(estimator), "_coordinates")


def _get_names(X: object) -> list[str] | None:
    """Return the column names of a frame or a dataset, as text.

    The result is None if X has no names, if they merely number the columns, or if they are tuples.
    """
    if isinstance(X, str | PathLike) and not are_table_files(X):
        X = open_rows(X).X
    names = list(X.columns) if hasattr(X, "columns") else getattr(X, "feature_names", [])
    if default_names(len(names)) == names or list(names) == list(range(len(names))):
        return None
    # The levels of a MultiIndex may lack the names that stacked coordinates have.
    return None if isinstance(names[0], tuple) else list(map(format_label, names))


def _iter_receivers(model: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield the model, and the estimators within it that get its input unchanged.

    A pipeline is not yielded itself: its first step takes its place.
    """
    if isinstance(model, Pipeline):
        inner = next(iter(flatten_pipeline(model)), None)
    else:
        yield model
        attributes = getattr(model, "__dict__", {})
        inner = model._model if is_parallel_post_fit(model) else attributes.get("best_estimator_")
    if inner is not None:
        yield from _iter_receivers(inner)
