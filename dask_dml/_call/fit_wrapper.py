"""What happens around every fit.

`FitsNearWorkers` and `near_workers` wrap the public methods and functions that fit models. A
wrapped call either runs in this process, or becomes a `Job` that this process only watches. In both
cases it runs in one supervised scope.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import ClassVar, ParamSpec, TypeVar, cast

from sklearn.base import BaseEstimator

from dask_dml._call.jobs.call import ResultParts
from dask_dml._call.jobs.placement import keep_with_data, try_as_job
from dask_dml._call.runtime.restart import call_with_restarts
from dask_dml._call.runtime.supervision import keep_faults, open_scope
from dask_dml._data.collections.coordinates import check_same_rows
from dask_dml._utils.pipelines import searches_cubes

P = ParamSpec("P")
T = TypeVar("T")

_FIT_METHODS = ("fit", "partial_fit", "fit_transform")


def near_workers(function: Callable[P, T]) -> Callable[P, T]:
    """Make a function of an estimator and data run on a worker if the client is far away."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        with open_scope(args[0] if args else None) as scope:
            check_same_rows(*args, *kwargs.values())
            # We send this wrapper, since pickle finds it under the function's name. Inside a job,
            # it just calls `function`.
            remote_result = try_as_job(scope, partial(_call_function, call), args, kwargs)
            if remote_result is None:
                return function(*args, **kwargs)
        returned, _ = remote_result
        return cast(T, returned)

    return call


class FitsNearWorkers:
    """Mixin that applies `_wrap_fit`, also to the methods of estimators that users write."""

    # Whether the size of data in memory tells if it is worth sending; see `keep_with_data`.
    _is_placed_by_size: ClassVar[bool] = False

    def __init_subclass__(cls, **options: object) -> None:
        super().__init_subclass__(**options)
        for name in _FIT_METHODS:
            method = vars(cls).get(name)
            if callable(method):
                setattr(cls, name, _wrap_fit(cls, name, method))


def _wrap_fit(cls: type, name: str, method: Callable[..., object]) -> Callable[..., object]:
    """Add everything that happens around an estimator's `fit`."""

    @wraps(method)
    def fit(self: BaseEstimator, *args: object, **kwargs: object) -> object:
        # 1. Have the workers watched for as long as the call lasts.
        with open_scope(self) as scope:
            # Transformers and searches pass on plain arrays, whose rows no later step can compare.
            if not searches_cubes(self):
                check_same_rows(*args, *(kwargs[key] for key in kwargs if not key.endswith("_val")))

            # 2. If the fit needs the cluster and the client is far away, fit a copy on a worker.
            if self._is_placed_by_size:
                keep_with_data(scope, self, [*args, *kwargs.values()])
            on_worker = partial(_call_method, cls, name)
            remote_result = try_as_job(scope, on_worker, (self, *args), kwargs)
            if remote_result is not None:
                fitted, returned = remote_result
                _adopt_fitted_state(self, fitted)
                return self if returned is fitted else returned

            # 3. Otherwise fit here, and again without any worker that proves faulty.
            result = call_with_restarts(self, partial(method, self, *args, **kwargs))

            # 4. If this is a step of a pipeline, the last step will report its faults.
            keep_faults(self, scope)
            return result

    return fit


def _adopt_fitted_state(estimator: BaseEstimator, fitted: BaseEstimator) -> None:
    """Give an estimator the attributes of its fitted copy, but keep its own parameter objects."""
    attributes = vars(estimator)
    parameters = {
        name: attributes[name] for name in estimator.get_params(deep=False) if name in attributes
    }
    attributes.clear()
    attributes.update(vars(fitted) | parameters)


def _call_function(function: Callable[..., object], *args: object, **kwargs: object) -> ResultParts:
    """Call a function on the driver. Its whole result is shared, and no part is private."""
    return function(*args, **kwargs), None


def _call_method(
    cls: type, name: str, estimator: object, /, *args: object, **kwargs: object
) -> ResultParts:
    """Call a method on the driver. Return the fitted estimator, and what the method returns."""
    return estimator, getattr(cls, name)(estimator, *args, **kwargs)
