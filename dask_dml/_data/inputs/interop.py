"""Detects which estimators accept lazy data, and loads the data into memory for the others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from scipy.sparse import issparse
from sklearn import get_config
from sklearn.base import BaseEstimator, MetaEstimatorMixin
from sklearn.compose import ColumnTransformer
from sklearn.pipeline import Pipeline
from sklearn.utils import get_tags
from sklearn.utils.validation import has_fit_parameter

from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.collections.conversion import as_standard
from dask_dml._data.inputs.containers import open_if_lazy
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataWarning, IncompatibleError


def as_foreign_input(X: object, model: object, names: list[str] | None = None) -> Any:
    """Like `as_standard`, but category codes become dense if the model takes nothing sparse."""
    if isinstance(X, CategoricalBlock) and _needs_dense(model):
        X = X.toarray()
    return as_standard(X, names)


def _needs_dense(model: object) -> bool:
    """Whether a model's tags say that it takes no sparse input."""
    return isinstance(model, BaseEstimator) and not get_tags(model).input_tags.sparse


def takes_lazy_data(value: Any) -> bool:
    """Return whether every estimator in ``value`` (a pipeline or grid, say) accepts Dask data.

    Classes from this package and from modules such as ``xgboost.dask`` accept it, and so do their
    subclasses. Values that are not estimators, such as plain parameters, give True.
    """
    if isinstance(value, Mapping):
        return takes_lazy_data(list(value.values()))
    if isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype == object):
        return all(map(takes_lazy_data, value))
    if type(value) is Pipeline:
        return takes_lazy_data(value.steps)
    if not hasattr(value, "fit"):
        return True
    if not hasattr(value, "get_params"):
        return False
    if not _is_made_for_dask(type(value)):
        return False
    is_wrapper = isinstance(value, MetaEstimatorMixin) and not isinstance(value, ColumnTransformer)
    if is_wrapper:
        return True  # Wrappers and searches convert the data for their inner estimators themselves.
    return takes_lazy_data(value.get_params(deep=False))


def _is_made_for_dask(cls: type) -> bool:
    """Whether a class or one of its bases is in a module such as `dask_ml` or `xgboost.dask`."""
    name_parts = {part for base in cls.__mro__ for part in base.__module__.split(".")}
    return bool(name_parts & {"dask", "dask_dml", "dask_ml"})


def to_memory(*given: object) -> list[Any]:
    """Compute lazy values together into pandas, NumPy or SciPy objects; pass others through.

    A `Dataset` becomes its feature matrix, which is a DataFrame if it is dense with named columns.
    """
    containers = list(map(open_if_lazy, given))
    for container in containers:
        container.require_poolable("an estimator or scorer of another package")
    parts = [container.parts.tolist() for container in containers if container.is_lazy]
    blocks = iter(compute_tasks(parts, is_local=False) if parts else ())
    return [each.join(next(blocks)) if each.is_lazy else each.load() for each in containers]


def arguments_to_memory(
    model: object, X: object, y: object, params: Mapping[str, Any]
) -> tuple[Any, Any, dict[str, Any]]:
    """Apply `to_memory` to X, y and the keyword arguments of a model's call, all together."""
    container = open_if_lazy(X)
    looks_dense = isinstance(getattr(container.collection, "_meta", None), np.ndarray)
    X, y, *values = to_memory(X, y, *params.values())
    if looks_dense and issparse(X) and _needs_dense(model):  # Its blocks had category codes.
        X = as_standard(as_dense(X), container.names)
    return X, y, dict(zip(params, values, strict=True))


def route_weights(
    estimator: BaseEstimator, weights: object, params: Mapping[str, Any]
) -> dict[str, Any]:
    """Add a dataset's sample weights to the fit parameters, unless they already include weights.

    Without metadata routing, they go to the last step of a pipeline. Our own steps read them from
    the dataset. Another model that takes none is refused, and a transformer gets a warning.
    """
    keyword = "sample_weight"
    if weights is None or any(key.endswith(keyword) for key in params):
        return dict(params)
    if get_config()["enable_metadata_routing"]:
        return {**params, keyword: weights}
    prefix = ""
    last_step = estimator
    while isinstance(last_step, Pipeline):
        step_name, last_step = last_step.steps[-1]
        prefix += f"{step_name}__"
    if has_fit_parameter(last_step, keyword):
        return {**params, prefix + keyword: weights}
    if takes_lazy_data(last_step):
        return dict(params)
    problem = f"{type(last_step).__name__}.fit takes no {keyword}, but the dataset has weights"
    if hasattr(last_step, "predict"):
        raise IncompatibleError(
            f"{problem}: choose a model that takes them, or fit without them, on ds.X and ds.y"
        )
    warn_at_call_site(f"{problem}, so all rows count alike", DataWarning)
    return dict(params)
