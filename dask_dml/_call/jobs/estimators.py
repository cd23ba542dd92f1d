"""Checks that a job can fit and save its estimator, and selects what to save of it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from dask.base import is_dask_collection
from sklearn.base import BaseEstimator, clone
from sklearn.frozen import FrozenEstimator

from dask_dml._data.collections.dask_arrays import WRAPPER_ADVICE
from dask_dml._data.inputs.interop import takes_lazy_data
from dask_dml._data.models.persistence import Storable, check_savable
from dask_dml._utils.compat.sklearn import get_search_base
from dask_dml._utils.functions import SavedFunction
from dask_dml._utils.pipelines import get_wrapped, is_wrapper
from dask_dml.errors import IncompatibleError


def check_takes_input(estimator: BaseEstimator, X: object) -> None:
    """Raise IncompatibleError if a `CalibratedClassifierCV` would be given a Dask collection."""
    if not is_dask_collection(X) or takes_lazy_data(estimator):
        return
    if is_wrapper(estimator) and type(estimator).__name__ == "CalibratedClassifierCV":
        raise IncompatibleError(f"submit(X=...) is a Dask collection, but {WRAPPER_ADVICE}")
    if not isinstance(estimator, FrozenEstimator):
        for model in get_wrapped(estimator):
            check_takes_input(model, X)


def get_saved_part(fitted: BaseEstimator) -> BaseEstimator:
    """Return the model that a job writes, which for a search is its best estimator."""
    is_search = isinstance(fitted, get_search_base())
    return get_saved_part(fitted.best_estimator_) if is_search else fitted


def check_saved_part(estimator: BaseEstimator) -> None:
    """Raise IncompatibleError unless `get_saved_part` can be saved after the fit."""
    if not isinstance(estimator, get_search_base()):
        check_savable(estimator)
        return
    if not estimator.refit:
        raise IncompatibleError(
            f"{type(estimator).__name__}(refit=False) has no best_estimator_ to save: set refit"
        )
    for candidate in _iter_candidates(estimator):
        check_saved_part(candidate)


def _iter_candidates(search: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield a search's estimator, and a copy for each non-scalar value that its grids list.

    Such a value, for example a function or another estimator, may be impossible to save.
    """
    yield search.estimator
    parameters = search.estimator.get_params()
    for grid in _list_grids(search):
        for name in grid.keys() & parameters.keys():
            values = grid[name]
            if not isinstance(values, list | tuple):  # a distribution or an array
                continue
            for value in values:
                if not np.isscalar(value):
                    yield clone(search.estimator).set_params(**{name: value})


def _list_grids(search: BaseEstimator) -> list[Mapping[str, object]]:
    space: Any = getattr(search, "param_grid", None) or getattr(search, "param_distributions", {})
    return [space] if isinstance(space, Mapping) else list(space)


def collect_functions(estimator: BaseEstimator) -> dict[str, Any]:
    """Return the parameters that are functions, which `load_model` needs to be given.

    Those that a search varies are left out, since the best candidate may have had others.
    """
    steps = _collect_nested(estimator, prefix="")
    varied_paths = _list_varied_paths(steps)
    functions = {}
    for prefix, step in steps.items():
        if not isinstance(step, Storable):
            continue
        for name, value in step._plain_params().items():
            # A search may vary the parameter itself, or a step that contains it.
            is_varied = f"{prefix}{name}__".startswith(varied_paths)
            if isinstance(value, SavedFunction) and not is_varied:
                functions[name] = getattr(step, name)
    return functions


def _list_varied_paths(steps: Mapping[str, object]) -> tuple[str, ...]:
    """Return the paths of the parameters that the searches among the steps vary.

    For example, a search over C at the top level gives "estimator__C__".
    """
    paths = []
    for prefix, step in steps.items():
        if isinstance(step, get_search_base()):
            for grid in _list_grids(step):
                paths += [f"{prefix}estimator__{name}__" for name in grid]
    return tuple(paths)


def _collect_nested(estimator: BaseEstimator, prefix: str) -> dict[str, object]:
    """Return an estimator and its nested parameters, also those inside a `FrozenEstimator`.

    The keys are paths as in `get_params`, but end in "__" so that they can serve as prefixes.
    """
    nested = {prefix: estimator}
    nested |= {f"{prefix}{path}__": value for path, value in estimator.get_params().items()}
    for path, value in list(nested.items()):
        if isinstance(value, FrozenEstimator):
            nested |= _collect_nested(value.estimator, f"{path}estimator__")
    return nested
