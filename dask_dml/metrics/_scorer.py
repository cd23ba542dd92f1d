"""Adapters that let scikit-learn's metrics and scorers work with lazy data."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import partial, wraps
from typing import Any

import dask.array as da
import numpy as np
import sklearn.metrics
from dask.delayed import Delayed, delayed
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.utils.metadata_routing import get_routing_for_object

from dask_dml._data.blocks.parties.results import PartyArray, refuse_party_results
from dask_dml._data.collections.conversion import (
    compute_columns,
    compute_known_columns,
    refuse_missing,
)
from dask_dml._data.collections.coordinates import check_same_rows
from dask_dml._data.inputs.interop import to_memory
from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._utils.call_site import relay_warning
from dask_dml._utils.compat.sklearn import (
    ScorerWrapper,
    get_metric,
    get_metric_options,
    get_scorer_base,
    get_scorers,
    get_sign,
    is_passthrough_scorer,
    with_metric,
    with_scorers,
)
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.dask_ml_names import accepts_dask_ml_arguments
from dask_dml._utils.objects import without_keys
from dask_dml.errors import IncompatibleError
from dask_dml.metrics._plan import (
    GraphPlan,
    Plan,
    ScoredSamples,
    can_reduce,
    open_columns,
    record_warnings,
    reduce_columns,
    sum_in_batches,
)
from dask_dml.metrics._ranking import ScoreGrid
from dask_dml.metrics._reductions import AllRows, Metric
from dask_dml.metrics._table import METRICS, look_up_metric


def accept_lazy_inputs(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a metric of scikit-learn, or an entry of the table, so that it accepts lazy inputs.

    The wrapper adds a ``compute`` argument. With ``compute=False``, it returns a lazy result.
    """
    signature = inspect.signature(function)
    first_two = list(signature.parameters)[:2]

    @accepts_dask_ml_arguments
    @wraps(function)
    @ordering_catchers
    def call(*args: Any, compute: bool = True, **kwargs: Any) -> Any:
        # Take the targets, predictions and weights out of the arguments; the rest are options.
        data = {
            name: values
            for name, values in signature.bind(*args, **kwargs).arguments.items()
            if values is not None and (name in first_two or name.startswith("y_"))
        }
        if len(data) != 2:
            return function(*args, **kwargs)  # It raises the error.
        columns = open_columns(**data, sample_weight=kwargs.get("sample_weight"))
        options = without_keys(kwargs, columns)
        metric = look_up_metric(function).with_options(**options)
        if compute:
            return _compute_metric(metric, columns)
        return _as_array(_delay_metric(metric, columns), columns, options)

    return call


def make_function(name: str) -> Callable[..., Any]:
    """Return the function for an entry of the table."""
    function = accept_lazy_inputs(METRICS[name])
    function.__doc__ = METRICS[name].function.__doc__
    return function


def _compute_metric(metric: Metric, columns: dict[str, Any]) -> Any:
    """Compute a metric where the rows are, given `open_columns` of y, predictions and weights."""
    y, scores, weight = columns.values()
    metric = metric.for_shapes(y, scores)
    if can_reduce(columns):
        finish = partial(record_warnings, _finish)
        result, caught = reduce_columns(columns, partial(_reduce, metric, finish))
        for message, category in caught:
            relay_warning(message, category)
        return result
    # Bins would have to travel as the answer to a query, which other parties cannot see.
    has_sums = metric.discloses == "sums" and not metric.needs_classes
    if has_sums and _are_at_parties(*columns.values()):
        summarize = partial(_summarize_at_party, metric, list(columns))
        sums = scores.placement.summarize(summarize, y, scores, weight, sample_weight=weight)
        return metric.from_summaries(*sums)
    return metric.from_rows(ScoredSamples(*compute_known_columns(**columns).values()))


def _delay_metric(metric: Metric, columns: dict[str, Any]) -> Delayed:
    y, scores, weight = columns.values()
    if not can_reduce(columns):
        for name, values in columns.items():
            refuse_party_results(values, name)
        result: Delayed = delayed(metric.__call__)(y, scores, sample_weight=weight)
        return result
    graph = GraphPlan()
    blocks = graph.add_samples(columns, assume_aligned=False)
    return graph.to_delayed(_reduce(metric.for_shapes(y, scores), _finish, graph, blocks))


def _reduce(metric: Metric, finish: Callable[..., Any], plan: Plan, blocks: list[Any]) -> Any:
    prepared = metric.prepare(plan, blocks)
    total = metric.combine(plan, plan.map(_summarize, blocks, prepared))
    return plan.apply(finish, total, prepared)


def _summarize(rows: ScoredSamples, metric: Metric) -> Any:
    has_small_summary = metric.discloses == "sums"
    return sum_in_batches(rows, metric.summarize) if has_small_summary else metric.summarize(rows)


def _finish(total: object, metric: Metric) -> Any:
    return metric.finish(total)


def _are_at_parties(y: object, scores: Any, weight: object) -> bool:
    """Whether parties hold the predictions, and the other columns are lazy and chunked alike."""
    return isinstance(scores, PartyArray) and all(
        isinstance(column, da.Array) and column.chunks[0] == scores.chunks[0]
        for column in (y, weight)
        if column is not None
    )


def _summarize_at_party(metric: Metric, names: list[str], *columns: Any) -> Any:
    rows = ScoredSamples(*map(refuse_missing, columns, names))
    return metric.summarize_at_party(rows, ScoreGrid()) if len(rows.y) else None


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
    scorer = sklearn.metrics.get_scorer(resolve_scoring(scoring))
    return _LazyScorer(scorer) if isinstance(scoring, str) else scorer


def list_scorer_names() -> list[str]:
    """Return the names of scikit-learn's scorers, and of those that the table adds."""
    return [*sklearn.metrics.get_scorer_names(), *_make_own_scorers()]


def _make_own_scorers() -> dict[str, Any]:
    return {
        metric.scoring: sklearn.metrics.make_scorer(
            metric,
            response_method=metric.response_method,
            greater_is_better=not metric.scoring.startswith("neg_"),
        )
        for metric in METRICS.values()
        if metric.scoring
    }


def resolve_scoring(scoring: object) -> Any:
    """Replace the names in a ``scoring`` argument that scikit-learn lacks by their scorers."""
    own = _make_own_scorers()
    if isinstance(scoring, list | tuple | set) and any(name in scoring for name in own):
        scoring = {name: name for name in scoring}
    if isinstance(scoring, dict):
        return {key: resolve_scoring(inner) for key, inner in scoring.items()}
    return own.get(scoring, scoring) if isinstance(scoring, str) else scoring


def _get_function(scorer: object) -> Callable[..., Any]:
    function = get_metric(scorer)
    assert function is not None
    return function


def get_scorer_metric(scorer: object) -> Metric:
    """Return the metric of a scorer from `make_scorer`, with the scorer's options."""
    function = _get_function(scorer)
    metric = look_up_metric(function) if is_standard_scorer(scorer) else AllRows(function)
    return metric.with_options(**get_metric_options(scorer))


def capture_samples(scorer: Any, model: object, X: object, y: NDArray[Any]) -> ScoredSamples:
    """Return what a scorer from `make_scorer` would pass to its metric."""
    captured = []

    def capture(y_true: NDArray[Any], y_pred: NDArray[Any], **options: object) -> float:
        captured.append(ScoredSamples(y_true, np.asarray(y_pred)))
        return 0.0

    # The scorer looks here for the default of ``pos_label``.
    vars(capture)["__signature__"] = inspect.signature(_get_function(scorer))
    with_metric(scorer, capture)(model, X, y)
    return captured[0]


class _LazyScorer(get_scorer_base()):  # type: ignore[misc]
    """A scorer that predicts block by block if the estimator cannot take lazy data."""

    def __init__(self, scorer: object) -> None:
        self.__dict__.update(vars(scorer))

    @ordering_catchers
    def __call__(
        self, estimator: BaseEstimator, X: Any, y_true: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Return the score. A dataset brings its own target."""
        check_same_rows(X, y_true)
        if y_true is None:
            y_true, _ = open_rows(X).target_and_weight(estimator)
        return super().__call__(estimator, X, y_true, *args, **kwargs)

    def _score(
        self, method_caller: Any, estimator: BaseEstimator, X: object, y_true: object, **kwargs: Any
    ) -> Any:
        # Imported here because scikit-learn's meta-estimators are slow to import.
        from dask_dml.metrics._at_parties import score_at_parties
        from dask_dml.metrics._blockwise import adapt_to_input

        if get_parties(X) is not None and (dataset := open_rows(X).pinned_rows) is not None:
            check_party_scoring(estimator, self, X)
            classes = estimator.classes_ if is_classifier(estimator) else None
            metric = get_scorer_metric(self).for_model(classes)
            # As for any dataset, a scorer uses only the weights that it is given.
            rows = open_rows(replace(dataset, sample_weight=None), y_true, **kwargs)
            check_disclosure(metric, self, rows.parties)
            score = partial(capture_samples, self)
            return get_sign(self) * score_at_parties(metric, estimator, rows, score)
        adapted = adapt_to_input(estimator, X, y_true)
        lazy = with_metric(self, accept_lazy_inputs(_get_function(self)))
        return get_scorer_base()._score(lazy, method_caller, adapted, X, y_true, **kwargs)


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
    scoring = get_scorer(scoring) if isinstance(scoring, str) else resolve_scoring(scoring)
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
    return _is_built_in(metric) and _is_built_in(inspect.unwrap(metric))


def check_party_scoring(estimator: BaseEstimator, scoring: object, X: object) -> None:
    """Refuse a scorer that needs the rows of parties. A search would turn its error into NaN."""
    parties = get_parties(X)
    if parties is None or scoring is None:
        return
    if not open_rows(X).has_party_rows:
        raise IncompatibleError(
            f"scoring={scoring!r} is not available if the parties {parties} hold different "
            "columns: leave it out to use the model's score, or call evaluate on a test set"
        )
    check_scorers_at_parties(estimator, scoring, parties)


def check_scorers_at_parties(estimator: BaseEstimator, scoring: object, parties: object) -> None:
    """Raise IncompatibleError unless the parties can summarize their rows for each scorer."""
    combined = check_scoring(estimator, scoring)
    for scorer in (get_scorers(combined) or {"": combined}).values():
        if is_passthrough_scorer(scorer):
            continue
        metric = get_scorer_metric(scorer) if uses_only_predictions(scorer) else AllRows(scorer)
        check_disclosure(metric, scorer, parties)


def check_disclosure(metric: Metric, scorer: object, parties: object) -> None:
    """Raise IncompatibleError if the summaries of a scorer's metric may not leave the parties."""
    if metric.discloses == "rows":
        raise IncompatibleError(
            f"scoring={scorer!r} needs single rows, which stay with the parties {parties}: name a "
            "metric that follows from sums or counts, such as 'roc_auc', 'neg_log_loss', 'f1' or "
            "'r2'"
        )


def _is_built_in(function: Callable[..., Any]) -> bool:
    # `__globals__` tells us in which module a function was defined. `__module__` is unreliable,
    # because a user's decorator may copy that attribute from the metric that it wraps.
    module_name = getattr(function, "__globals__", {}).get("__name__", "")
    return isinstance(function, Metric) or module_name.startswith(("sklearn.", "dask_dml."))


def uses_only_predictions(scorer: object) -> bool:
    """Return whether a scorer uses X only to predict, like the scorers from `make_scorer`."""
    return get_metric(scorer) is not None


def adapt_to_lazy_data(scorer: Any) -> Any:
    """Wrap a scorer so that the user's scoring code never receives lazy data.

    Built-in metrics are reduced on the workers. The user's own metric receives the targets,
    predictions and metadata in memory, while the estimator still predicts from lazy features. A
    callable ``scorer(estimator, X, y)`` receives X in memory too.
    """
    if is_passthrough_scorer(scorer):
        return scorer
    if (scorers := get_scorers(scorer)) is not None:
        adapted = {name: adapt_to_lazy_data(inner) for name, inner in scorers.items()}
        return with_scorers(scorer, adapted)
    if (metric := get_metric(scorer)) is None:
        return _InMemoryScorer(scorer)
    if not is_standard_scorer(scorer):
        in_memory_metric = wraps(metric)(partial(_call_metric, metric))
        return with_metric(scorer, in_memory_metric)
    return _LazyScorer(scorer)


def _call_metric(
    metric: Callable[..., Any], y_true: object, y_pred: object, **metadata: Any
) -> Any:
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
