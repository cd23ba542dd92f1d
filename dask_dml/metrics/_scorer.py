"""Adapters that let scikit-learn's metrics and scorers work with lazy data."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import dask.array as da
import numpy as np
import sklearn.metrics
from dask.delayed import Delayed, delayed
from sklearn.base import BaseEstimator
from sklearn.utils.metadata_routing import get_routing_for_object

from dask_dml._compat.sklearn import (
    ScorerWrapper,
    get_metric,
    get_scorer_base,
    get_scorers,
    is_passthrough_scorer,
    with_metric,
    with_scorers,
)
from dask_dml._inputs.rows import get_parties, open_rows
from dask_dml._partitions.conversion import compute_columns, compute_known_columns
from dask_dml._partitions.parties.results import refuse_party_results
from dask_dml._runtime.interop import to_memory
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.dask_ml_names import accepts_dask_ml_arguments
from dask_dml.errors import IncompatibleError
from dask_dml.metrics._plan import (
    GraphPlan,
    Plan,
    can_reduce,
    open_columns,
    record_warnings,
    reduce_columns,
)
from dask_dml.metrics._reductions import Metric, has_single_pass, scoring_error, select_reduction


def accept_lazy_inputs(metric: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a scikit-learn metric so that it accepts lazy inputs.

    Lazy inputs are reduced on the workers, and inputs in memory go straight to scikit-learn. The
    wrapper adds a ``compute`` argument. With ``compute=False``, it returns a lazy result.
    """
    signature = inspect.signature(metric)

    @accepts_dask_ml_arguments
    @wraps(metric)
    def call(*args: Any, compute: bool = True, **kwargs: Any) -> Any:
        options = signature.bind(*args, **kwargs).arguments
        # Take the targets, predictions and weights out of the arguments; the rest are options.
        first_two = list(signature.parameters)[:2]
        data_names = [name for name in options if name in first_two or name.startswith("y_")]
        data = {name: options.pop(name) for name in data_names}
        weight = options.pop("sample_weight", None)
        given = {name: values for name, values in data.items() if values is not None}
        columns = open_columns(**given, sample_weight=weight)
        if len(given) == 2 and can_reduce(columns):
            return _reduce_metric(Metric(metric, list(given), options), columns, compute)

        # Otherwise scikit-learn gets all rows at once.
        if not compute:
            for name, values in columns.items():
                refuse_party_results(values, name)
            return _as_array(delayed(metric)(*args, **kwargs), columns, options)
        data |= compute_known_columns(**columns)
        return metric(**data, **options)

    return call


def _reduce_metric(metric: Metric, columns: dict[str, Any], compute: bool) -> Any:
    """Compute a metric on the workers and repeat its warnings here, or return it lazily.

    A reduction plans all its steps but the last, which it returns with its arguments. Only that
    step can warn.
    """
    y, scores = (columns[name] for name in metric.names)
    reduction = select_reduction(metric, y, scores)
    if not compute:
        graph = GraphPlan()
        blocks = graph.add_samples(columns, assume_aligned=False)
        last_step, *arguments = reduction(metric, graph, blocks)
        lazy_result = graph.apply(last_step, *arguments)
        return _as_array(graph.to_delayed(lazy_result), columns, metric.options)

    def reduce_with_warnings(plan: Plan, blocks: list[Any]) -> Any:
        last_step, *arguments = reduction(metric, plan, blocks)
        return plan.apply(partial(record_warnings, last_step), *arguments)

    result, caught = reduce_columns(columns, reduce_with_warnings)
    for message, category in caught:
        warn_at_call_site(message, category)
    return result


def _as_array(result: Delayed, columns: dict[str, Any], options: dict[str, Any]) -> Any:
    """Wrap a lazy metric in a dask array: a scalar, or one value per target for "raw_values"."""
    multioutput = options.get("multioutput")
    is_raw = isinstance(multioutput, str) and multioutput == "raw_values"
    shape = columns["y_true"].shape[1:] if is_raw else ()
    return da.from_delayed(delayed(_as_chunk)(result), shape, float)


def _as_chunk(result: object) -> object:
    """Convert a Python float to a NumPy scalar, which Dask needs for `float(array)`."""
    return np.float64(result) if isinstance(result, float) else result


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
    metric = get_metric(scorer) if isinstance(scoring, str) else None
    if metric is None:
        return scorer
    return _LazyScorer(with_metric(scorer, accept_lazy_inputs(metric)))


class _LazyScorer(get_scorer_base()):  # type: ignore[misc]
    """A scorer that predicts block by block if the estimator cannot take lazy data."""

    def __init__(self, scorer: object) -> None:
        self.__dict__.update(vars(scorer))

    def __call__(
        self, estimator: BaseEstimator, X: Any, y_true: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Return the score. A dataset brings its own target."""
        if y_true is None:
            y_true, _ = open_rows(X).target_and_weight(estimator)
        return super().__call__(estimator, X, y_true, *args, **kwargs)

    def _score(
        self, method_caller: Any, estimator: BaseEstimator, X: Any, y_true: Any, **kwargs: Any
    ) -> Any:
        # Imported here because scikit-learn's meta-estimators are slow to import.
        from dask_dml.metrics._at_parties import score_at_parties
        from dask_dml.metrics._blockwise import adapt_to_input

        if get_parties(X) is not None and open_rows(X).has_party_rows:
            check_party_scoring(estimator, self, X)
            return score_at_parties(self, estimator, X, y_true, **kwargs)
        adapted = adapt_to_input(estimator, X, y_true)
        return super()._score(method_caller, adapted, X, y_true, **kwargs)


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


def is_standard_scorer(scorer: object) -> bool:
    """Return whether a scorer calls the estimator's `score`, or uses only built-in metrics.

    Such scorers give the same result for any container type, because the metrics of scikit-learn
    and of this package depend only on the values of the targets, predictions and weights.
    """
    if scorers := get_scorers(scorer):
        return all(map(is_standard_scorer, scorers.values()))
    if (metric := get_metric(scorer)) is None:
        return is_passthrough_scorer(scorer)
    functions = metric, inspect.unwrap(metric)
    return all(_get_package(function) in ("sklearn", "dask_dml") for function in functions)


def check_party_scoring(estimator: BaseEstimator, scoring: Any, X: object) -> None:
    """Refuse a scorer that needs the rows of parties. A search would turn its error into NaN."""
    parties = get_parties(X)
    if parties is None or scoring is None:
        return
    if not open_rows(X).has_party_rows:
        raise IncompatibleError(
            f"scoring={scoring!r} is not available if the parties {parties} hold different "
            "columns: leave it out to use the model's score, or call evaluate on a test set"
        )
    combined = sklearn.metrics.check_scoring(estimator, scoring)
    for scorer in (get_scorers(combined) or {"": combined}).values():
        if is_passthrough_scorer(scorer):
            continue
        if not (is_standard_scorer(scorer) and has_single_pass(Metric.of_scorer(scorer))):
            raise scoring_error(scorer, parties)


def _get_package(function: Callable[..., Any]) -> str:
    # `__globals__` tells us in which module a function was defined. `__module__` is unreliable,
    # because a user's decorator may copy that attribute from the metric that it wraps.
    module_name = getattr(function, "__globals__", {}).get("__name__", "")
    return str(module_name).partition(".")[0]


def uses_only_predictions(scorer: object) -> bool:
    """Return whether a scorer uses X only to predict, like the scorers from `make_scorer`."""
    return get_metric(scorer) is not None


def skip_scoring(*_: object) -> float:
    """Stand in for a scorer when only the fitted models are wanted."""
    return 0.0


def adapt_to_lazy_data(scorer: Any) -> Any:
    """Wrap a scorer so that the user's scoring code never receives lazy data.

    Built-in metrics are reduced on the workers. The user's own metric receives the targets,
    predictions and metadata in memory, while the estimator still predicts from lazy features. A
    callable ``scorer(estimator, X, y)`` receives X in memory too.
    """
    if is_passthrough_scorer(scorer) or scorer is skip_scoring:
        return scorer
    if scorers := get_scorers(scorer):
        adapted = {name: adapt_to_lazy_data(inner) for name, inner in scorers.items()}
        return with_scorers(scorer, adapted)
    if (metric := get_metric(scorer)) is None:
        return _InMemoryScorer(scorer)
    if not is_standard_scorer(scorer):
        in_memory_metric = wraps(metric)(partial(_call_metric, metric))
        return with_metric(scorer, in_memory_metric)
    is_adapted = _get_package(metric) == "dask_dml"
    return _LazyScorer(scorer if is_adapted else with_metric(scorer, accept_lazy_inputs(metric)))


def _call_metric(metric: Callable[..., Any], y_true: Any, y_pred: Any, **metadata: Any) -> Any:
    """Call a user's metric, after loading its arguments into memory."""
    predictions = compute_columns(y=y_pred)["y"]  # a NumPy array, even for a Dask Series
    return _call_in_memory(metric, y_true, predictions, **metadata)


def _call_in_memory(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    values = to_memory(*args, *kwargs.values())
    loaded_args = values[: len(args)]
    loaded_kwargs = dict(zip(kwargs, values[len(args) :], strict=True))
    return function(*loaded_args, **loaded_kwargs)


class _InMemoryScorer(ScorerWrapper):
    """A scorer wrapper that loads the data into memory, and forwards metadata requests."""

    def __call__(self, *args: Any, **metadata: Any) -> Any:
        return _call_in_memory(self.scorer, *args, **metadata)

    def get_metadata_routing(self) -> Any:
        return get_routing_for_object(self.scorer)
