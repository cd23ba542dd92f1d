"""Describes an estimator and its inputs as a `FitIdentity`, for checkpoints, jobs and searches."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from functools import partial
from numbers import Real
from typing import Any

import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from sklearn.base import BaseEstimator
from sklearn.frozen import FrozenEstimator
from sklearn.utils import check_random_state

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.inputs.fingerprint import hash_data
from dask_dml._data.models.persistence import SavedWhole, Storable, get_object_state
from dask_dml._engine.identity import FitIdentity
from dask_dml._utils.compat.sklearn import get_requests
from dask_dml._utils.hashing import hash_value, is_installed
from dask_dml._utils.objects import has_our_base
from dask_dml._utils.param_validation import names_without_effect
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.pipelines import is_wrapper
from dask_dml.errors import ClusterError


def identify_fit(estimator: BaseEstimator, inputs: Mapping[str, object]) -> FitIdentity:
    """Describe an estimator's class and parameters, and other named ``inputs`` of its fit."""
    values: dict[str, object] = {"the estimator": type(estimator).__name__}
    # The hashes below cover nested parameters too, but could not name one that differs.
    nested = estimator.get_params()
    for path, value in nested.items():
        owner, _, name = path.rpartition("__")
        if owner and _is_plain(value) and _has_effect(nested.get(owner), name):
            values[f"argument {path!r}"] = value
    values |= {f"argument {name!r}": value for name, value in _get_parameters(estimator).items()}
    values["its code"] = type(estimator)
    values["its output and metadata requests"] = get_requests(estimator)
    return {name: _describe(value, estimator) for name, value in {**values, **inputs}.items()}


def get_warm_start(estimator: BaseEstimator) -> object:
    """Return the state that the next fit would build on, if any."""
    if not getattr(estimator, "warm_start", False):
        return None
    return get_object_state(estimator) if isinstance(estimator, Storable) else vars(estimator)


def _is_plain(value: object) -> bool:
    return isinstance(value, str | int | float | np.generic | None)


def _has_effect(estimator: object, parameter: str) -> bool:
    """Whether a parameter affects the result, and not just how the fit runs."""
    if parameter in ("runtime", "checkpoint", "callbacks"):
        # In other libraries, these may name a pretrained model or stop a fit early.
        return not has_our_base(estimator)
    return parameter not in {"n_jobs", "verbose", *names_without_effect(estimator)}


def _describe(value: object, estimator: BaseEstimator) -> str:
    """Return a plain value as text, and any other as a hash."""
    if _is_plain(value):
        return without_secrets(repr(np.asarray(value).item()))
    try:
        return f"hash {hash_value(value, partial(_simplify, estimator))}"
    except ClusterError:
        raise
    except Exception as error:  # noqa: BLE001 - objects that cannot be pickled raise all kinds
        # We cannot tell whether it has changed, so it must never equal a saved description.
        return f"unverifiable ({without_secrets(str(error))}; call {uuid.uuid4().hex[:12]})"


def _get_parameters(estimator: BaseEstimator) -> dict[str, object]:
    """Return the parameters that affect the result."""
    is_prefit = is_wrapper(estimator) and isinstance(getattr(estimator, "cv", None), str)
    may_use_fitted_models = (
        is_prefit
        or isinstance(estimator, FrozenEstimator)
        or not is_installed(type(estimator).__module__)
    )
    parameters = {
        name: value if may_use_fitted_models else _as_unfitted(value)
        for name, value in estimator.get_params(deep=False).items()
        if _has_effect(estimator, name)
    }
    if isinstance(weights := parameters.get("class_weight"), dict):
        # Equal weights may be written in another order, or as integers.
        parameters["class_weight"] = {
            (label, float(weight) if isinstance(weight, Real) else repr(weight))
            for label, weight in weights.items()
        }
    return parameters


def _as_unfitted(value: object) -> object:
    """Replace the estimators in a parameter by what matters if they are fitted anew."""
    if isinstance(value, BaseEstimator):
        return type(value), _get_parameters(value), get_requests(value), get_warm_start(value)
    if isinstance(value, list | tuple):
        return list(map(_as_unfitted, value))
    if isinstance(value, dict):
        return {key: _as_unfitted(item) for key, item in value.items()}
    return value


def _simplify(estimator: BaseEstimator, value: Any) -> object:
    """Return what to hash for an object that has parts which vary from one process to the next."""
    if value is estimator:
        return ["the estimator"]
    if isinstance(value, type):
        return value
    if isinstance(value, Storable | SavedWhole):
        return _as_unfitted(value), get_object_state(value)
    if isinstance(value, BaseDataset) or is_dask_collection(value):
        return [hash_data(value)]
    if isinstance(value, pd.Series | pd.DataFrame):  # Code may look values up by their labels.
        return value.index.tolist(), hash_value(value)
    if value is check_random_state(None):  # Every distribution of SciPy holds it.
        return ["the global generator"]
    if isinstance(value, np.random.RandomState):
        return value.get_state(legacy=False)
    return value
