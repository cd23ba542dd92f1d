"""Adapters that let scikit-learn's metrics and scorers work with lazy data."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import dask.array as da
import sklearn.metrics
from dask.delayed import delayed
from sklearn.utils.metadata_routing import get_routing_for_object

from dask_dml._base.interop import to_memory
from dask_dml._compat.sklearn import (
    ScorerWrapper,
    get_metric,
    get_scorers,
    is_passthrough_scorer,
    with_metric,
    with_scorers,
)
from dask_dml._data.conversion import compute_columns, compute_known_columns
from dask_dml._utils.param_validation import accepts_dask_ml_arguments


def accept_lazy_inputs(metric: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a scikit-learn metric so that it accepts lazy inputs.

    The wrapper adds a ``compute`` argument. With ``compute=False``, it returns a lazy result.
    """
    signature = inspect.signature(metric)

    @accepts_dask_ml_arguments
    @wraps(metric)
    def call(*args: Any, compute: bool = True, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs)
        # With compute=False, the whole metric becomes one lazy Dask task.
        if not compute:
            is_raw = given.arguments.get("multioutput") == "raw_values"
            shape = given.arguments["y_true"].shape[1:] if is_raw else ()
            return da.from_delayed(delayed(metric)(*args, **kwargs), shape, float)
        rows = {n: v for n, v in given.arguments.items() if n[:2] == "y_" or n == "sample_weight"}
        given.arguments.update(compute_known_columns(**rows))
        return metric(*given.args, **given.kwargs)

    return call


@accepts_dask_ml_arguments
def get_scorer(scoring: Any) -> Any:
    """Look up a scikit-learn scorer by name, such as "accuracy", and make it accept lazy data.

    A scorer takes a fitted estimator, X and y, and returns a score. Higher is better.

    Examples
    --------
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.metrics import get_scorer
    >>> X, y = [[0.0], [1.0], [2.0]], [0.0, 1.0, 2.0]
    >>> round(get_scorer("r2")(Ridge(alpha=0.0).fit(X, y), X, y), 6)
    1.0
    """
    scorer = sklearn.metrics.get_scorer(scoring)
    if isinstance(scoring, str) and (metric := get_metric(scorer)) is not None:
        return with_metric(scorer, accept_lazy_inputs(metric))
    return scorer


def check_scoring(estimator: Any = None, scoring: Any = None, **options: Any) -> Any:
    """Return the scorer for an estimator, like `sklearn.metrics.check_scoring`.

    Examples
    --------
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.metrics import check_scoring
    >>> X, y = [[0.0], [1.0], [2.0]], [0.0, 1.0, 2.0]
    >>> model = Ridge(alpha=0.0).fit(X, y)
    >>> round(float(check_scoring(model, "r2")(model, X, y)), 6)
    1.0
    """
    scoring = get_scorer(scoring) if isinstance(scoring, str) else scoring
    return sklearn.metrics.check_scoring(estimator, scoring, **options)


def is_standard_scorer(scorer: Any) -> bool:
    """Return whether a scorer calls the estimator's `score`, or uses only built-in metrics.

    Such scorers give the same result for any container type, because the metrics of scikit-learn
    and of this package depend only on the values of the targets, predictions and weights.
    """
    if scorers := get_scorers(scorer):
        return all(map(is_standard_scorer, scorers.values()))
    if (metric := get_metric(scorer)) is None:
        return is_passthrough_scorer(scorer)
    # `__globals__` tells us in which module a function was defined. `__module__` is unreliable,
    # because a user's decorator may copy that attribute from the metric that it wraps.
    functions = metric, inspect.unwrap(metric)
    modules = (getattr(each, "__globals__", {}).get("__name__", "") for each in functions)
    return all(name.startswith(("sklearn.", "dask_dml.")) for name in modules)


def uses_only_predictions(scorer: Any) -> bool:
    """Return whether a scorer uses X only to predict, like the scorers from `make_scorer`."""
    return get_metric(scorer) is not None


def adapt_to_lazy_data(scorer: Any) -> Any:
    """Wrap a scorer so that the user's scoring code never receives lazy data.

    A metric receives the targets, predictions and metadata in memory, while the estimator still
    predicts from lazy features. A callable ``scorer(estimator, X, y)`` receives X in memory too.
    """
    if is_passthrough_scorer(scorer):
        return scorer
    if scorers := get_scorers(scorer):
        return with_scorers(scorer, {n: adapt_to_lazy_data(each) for n, each in scorers.items()})
    if (metric := get_metric(scorer)) is not None:
        return with_metric(scorer, wraps(metric)(partial(_call_metric, metric)))
    return _InMemoryScorer(scorer)


def _call_metric(metric: Callable[..., Any], y_true: Any, y_pred: Any, **metadata: Any) -> Any:
    return _call_in_memory(metric, y_true, compute_columns(y=y_pred)["y"], **metadata)


def _call_in_memory(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    values = to_memory(*args, *kwargs.values())
    return function(*values[: len(args)], **dict(zip(kwargs, values[len(args) :], strict=True)))


class _InMemoryScorer(ScorerWrapper):
    """A scorer wrapper that loads the data into memory, and forwards metadata requests."""

    def __call__(self, *args: Any, **metadata: Any) -> Any:
        return _call_in_memory(self.scorer, *args, **metadata)

    def get_metadata_routing(self) -> Any:
        return get_routing_for_object(self.scorer)
