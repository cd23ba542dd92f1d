"""scikit-learn's metrics and scorers for rows in any container."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import copy
from functools import partial, wraps
from typing import Any

import dask.array as da
import sklearn.metrics
from dask.delayed import delayed
from sklearn.metrics._scorer import _MultimetricScorer, _PassthroughScorer, _Scorer
from sklearn.utils.metadata_routing import get_routing_for_object

from dask_dml._base.interop import to_memory
from dask_dml._data.dask_collections import compute_columns, compute_known_columns
from dask_dml._utils.param_validation import accepts_former


def for_all_rows(metric: Callable[..., Any]) -> Callable[..., Any]:
    """Let a metric of scikit-learn take rows of any container, and return a lazy result."""
    signature = inspect.signature(metric)

    @accepts_former
    @wraps(metric)
    def call(*args: Any, compute: bool = True, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs)
        if not compute:  # a worker does it
            is_raw = given.arguments.get("multioutput") == "raw_values"
            shape = given.arguments["y_true"].shape[1:] if is_raw else ()
            return da.from_delayed(delayed(metric)(*args, **kwargs), shape, float)
        rows = {n: v for n, v in given.arguments.items() if n[:2] == "y_" or n == "sample_weight"}
        given.arguments.update(compute_known_columns(**rows))
        return metric(*given.args, **given.kwargs)

    return call


@accepts_former
def get_scorer(scoring: Any) -> Any:
    """Return scikit-learn's scorer of a name, such as "accuracy", for rows of any kind.

    It takes a fitted estimator, X and y, and returns a number. More is better.

    Examples
    --------
    >>> from dask_dml.linear_model import Ridge
    >>> from dask_dml.metrics import get_scorer
    >>> X, y = [[0.0], [1.0], [2.0]], [0.0, 1.0, 2.0]
    >>> round(get_scorer("r2")(Ridge(alpha=0.0).fit(X, y), X, y), 6)
    1.0
    """
    scorer = sklearn.metrics.get_scorer(scoring)
    if isinstance(scoring, str):  # a copy
        scorer._score_func = for_all_rows(scorer._score_func)
    return scorer


def check_scoring(estimator: Any = None, scoring: Any = None, **options: Any) -> Any:
    """Return the scorer of an estimator, as `sklearn.metrics.check_scoring` does."""
    scoring = get_scorer(scoring) if isinstance(scoring, str) else scoring
    return sklearn.metrics.check_scoring(estimator, scoring, **options)


def is_standard_scorer(scorer: Any) -> bool:
    """Return whether a scorer is the estimator's `score`, or has only metrics that we know.

    Such metrics depend only on the values of targets, predictions and weights, not on containers.
    """
    if type(scorer) is _MultimetricScorer:
        return all(map(is_standard_scorer, scorer._scorers.values()))
    if type(scorer) is not _Scorer:
        return type(scorer) is _PassthroughScorer
    # A user's decorator copies the `__module__` of a metric, but not its globals.
    functions = scorer._score_func, inspect.unwrap(scorer._score_func)
    modules = (getattr(each, "__globals__", {}).get("__name__", "") for each in functions)
    return all(name.startswith(("sklearn.", "dask_dml.")) for name in modules)


def uses_only_predictions(scorer: Any) -> bool:
    """Return whether a scorer passes X to the estimator alone, as those of `make_scorer` do."""
    return type(scorer) is _Scorer


def adapt_to_lazy_data(scorer: Any) -> Any:
    """Adapt a scorer to an estimator that takes lazy data, so that the scorer's code sees none.

    A metric receives targets, predictions and metadata in memory, while the features stay lazy. A
    function of the estimator, X and y receives X in memory too.
    """
    if type(scorer) is _PassthroughScorer:
        return scorer
    if type(scorer) is _MultimetricScorer:
        adapted = copy(scorer)
        adapted._scorers = {n: adapt_to_lazy_data(each) for n, each in scorer._scorers.items()}
        return adapted
    if uses_only_predictions(scorer):
        adapted, metric = copy(scorer), scorer._score_func
        adapted._score_func = wraps(metric)(partial(_call_metric, metric))
        return adapted
    return _InMemoryScorer(scorer)


def _call_metric(metric: Callable[..., Any], y_true: Any, y_pred: Any, **metadata: Any) -> Any:
    return _call_in_memory(metric, y_true, compute_columns(y=y_pred)["y"], **metadata)


def _call_in_memory(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    values = to_memory(*args, *kwargs.values())
    return function(*values[: len(args)], **dict(zip(kwargs, values[len(args) :], strict=True)))


class _InMemoryScorer:
    """Calls a scorer with data in memory, and requests the same metadata."""

    def __init__(self, scorer: Any) -> None:
        self._scorer = scorer

    def __call__(self, *args: Any, **metadata: Any) -> Any:
        return _call_in_memory(self._scorer, *args, **metadata)

    def _accept_sample_weight(self) -> bool:
        if hasattr(self._scorer, "_accept_sample_weight"):
            return bool(self._scorer._accept_sample_weight())
        return "sample_weight" in inspect.signature(self._scorer).parameters

    def get_metadata_routing(self) -> Any:
        return get_routing_for_object(self._scorer)
