"""Detects which estimators accept lazy data, and loads the data into memory for the others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd
import scipy.sparse
from dask.base import is_dask_collection
from sklearn import get_config
from sklearn.base import BaseEstimator, MetaEstimatorMixin
from sklearn.compose import ColumnTransformer
from sklearn.pipeline import Pipeline
from sklearn.utils.validation import has_fit_parameter

from dask_dml._inputs.rows import open_rows
from dask_dml._numerics.matrix.categorical import CategoricalBlock
from dask_dml._partitions.base_dataset import BaseDataset
from dask_dml._partitions.compute import compute_tasks, to_parts
from dask_dml._partitions.conversion import unwrap_if_array
from dask_dml._partitions.dask_frames import freeze_frames, is_dask_frame
from dask_dml._partitions.values.masks import widen_and_fill
from dask_dml._storage.parties.federated_dataset import TransformedRows
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import PerformanceWarning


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


def to_memory(*given: Any) -> list[Any]:
    """Compute lazy values together into pandas, NumPy or SciPy objects; pass others through.

    A `Dataset` becomes its feature matrix, which is a DataFrame if it is dense with named columns.
    """
    opened = [_open(values) for values in given]
    lazy_indices = [index for index, values in enumerate(opened) if is_dask_collection(values)]
    task_lists = [to_parts(opened[index]).tolist() for index in lazy_indices]
    # Values in memory only need their masks filled. The lazy ones are replaced in the loop below.
    results = [widen_and_fill(values) for values in given]
    if not task_lists:
        return results
    for index, blocks in zip(lazy_indices, compute_tasks(task_lists, is_local=False), strict=True):
        if is_dask_frame(opened[index]):
            from dask.dataframe.dispatch import concat

            results[index] = concat(blocks)  # unlike pandas.concat, this merges the categories
        else:
            rows = open_rows(given[index])
            names = None if rows.dataset is None else rows.names
            results[index] = as_standard(_join(blocks, axis=0), names)
    return results


def arguments_to_memory(
    X: Any, y: Any, params: Mapping[str, Any]
) -> tuple[Any, Any, dict[str, Any]]:
    """Apply `to_memory` to X, y and the keyword arguments of a call, all together."""
    X, y, *values = to_memory(X, y, *params.values())
    return X, y, dict(zip(params, values, strict=True))


def as_standard(X: Any, names: Any = None) -> Any:
    """Convert X to a type that other libraries accept.

    A `CategoricalBlock` becomes a CSR matrix. A dense array becomes a DataFrame if column ``names``
    are given.
    """
    if isinstance(X, CategoricalBlock):
        return X.to_csr()
    is_named = names is not None and isinstance(X, np.ndarray)
    return pd.DataFrame(X, columns=names) if is_named else X


def route_weights(
    estimator: BaseEstimator, weights: object, params: Mapping[str, Any]
) -> dict[str, Any]:
    """Add a dataset's sample weights to the fit parameters, unless they already include weights.

    Without metadata routing, they go to the last step of a pipeline. If that step takes no weights,
    they are left out, with a warning unless the step accepts Dask data.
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
    if not takes_lazy_data(last_step):
        message = (
            f"{type(last_step).__name__}.fit takes no {keyword}, so it ignores the "
            "dataset's weights"
        )
        warn_at_call_site(message, PerformanceWarning)
    return dict(params)


def _open(values: Any) -> Any:
    """Return lazy values as a dask collection, and other values unchanged."""
    if is_dask_frame(values):
        return freeze_frames(values)[0]
    if isinstance(values, BaseDataset | TransformedRows):
        requester = "an estimator or scorer of another package"  # for error messages
        return open_rows(values).collections(requester).X
    return unwrap_if_array(values, "X")


def _join(parts: Any, axis: int) -> Any:
    """Concatenate the blocks of an array, given as nested lists with one level per axis."""
    if not isinstance(parts, list):  # a single block
        return parts.tocsr() if hasattr(parts, "tocsr") else as_standard(parts)
    joined_parts = [_join(part, axis + 1) for part in parts]
    if any(map(scipy.sparse.issparse, joined_parts)):
        stack = scipy.sparse.vstack if axis == 0 else scipy.sparse.hstack
        return stack(joined_parts, format="csr")
    if axis > 0 and len(joined_parts) == 1:
        return joined_parts[0]  # Joining the rows will copy it anyway.
    return np.concatenate(joined_parts, axis=axis)
