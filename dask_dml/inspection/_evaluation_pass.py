"""The single pass over the test set that a model report is based on.

Each chunk, partition or slice of the test set (a "part") is processed separately. The pass applies
the model to the part, samples its rows, and sums the predictions and targets by category and by
hour. For lazy data, the analysis of these results runs on the workers too, in the same graph.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from dataclasses import dataclass, replace
from datetime import UTC
from functools import partial
from operator import call
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np
import pandas as pd
import scipy.sparse
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.utils import check_consistent_length

from dask_dml._data.collections.conversion import as_standard, lazy_arrays
from dask_dml._data.collections.dask_arrays import align_row_chunks, known_lengths
from dask_dml._data.collections.dask_frames import open_blocks, unchanged
from dask_dml._data.encoding.category_codes import as_table
from dask_dml._data.encoding.encoders import NamedBlock, NumberEncoder, TimeEncoder
from dask_dml._data.inputs.raw_input import get_raw_columns
from dask_dml._data.inputs.rows import Rows
from dask_dml._data.values.dates import name_zone
from dask_dml._data.values.dtypes import NUMBER, TIME, kind_of, type_of
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.names import default_names
from dask_dml._data.values.plain_values import plain_values
from dask_dml._data.values.times import read_times
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.arrays import take_optional
from dask_dml._utils.compat.sklearn import safe_indexing
from dask_dml._utils.objects import without_none
from dask_dml._utils.pipelines import list_first_steps
from dask_dml._utils.resources import n_cores
from dask_dml._utils.sizes import SizedByAttributes
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.inspection._error_analysis import analyze_predictions, has_one_target
from dask_dml.inspection._group_errors import compute_terms
from dask_dml.inspection._groupings import MAX_NUMERIC_VALUES, code_categories
from dask_dml.inspection._named_values import get_unused_columns
from dask_dml.inspection._weak_spots import SearchedRows
from dask_dml.metrics._evaluate import (
    compute_scores,
    flatten_labels,
    open_test_set,
    predict_labels,
    score_rows,
)
from dask_dml.metrics._labels import Label, is_known_class, unknown_classes_error
from dask_dml.metrics._nested_models import check_whole_frame, copy_for_blocks, split_model
from dask_dml.metrics._outputs import Outputs, describe_outputs
from dask_dml.metrics._plan import GraphPlan, Plan, ScoredSamples

T = TypeVar("T")

_SAMPLE_ROWS = 5_000
SHUFFLED_ROWS = 2_000  # for permutation importance
_MAX_STRATA = 20
_SAMPLE_SEED = 0x5A3B1E07
# The model is applied to in-memory data in slices of this many rows, one per thread at a time.
_PART_ROWS = 250_000
# The error analysis skips columns with more categories than this, such as ids.
_MAX_CATEGORIES = 1_000
# It searches a sample for weak spots, which is limited in its rows and in its values.
_SEARCHED_ROWS = 100_000
_SEARCHED_VALUES = 6_000_000
# A matrix with more columns than this is too large to convert to a DataFrame, so the report omits
# the feature importance and the error analysis by group.
_MAX_COLUMNS = 2_000


class FittedSteps:
    """A fitted model or pipeline, split into its transformers and its last step.

    The steps are copies that can be sent to other processes.
    """

    def __init__(self, model: BaseEstimator, pos_label: Label | None = None) -> None:
        self.outputs = describe_outputs(model, pos_label)
        transformers, predictor, threshold_classifier = split_model(model)
        self.transformers = copy_for_blocks(transformers)
        self.last = copy_for_blocks(predictor)
        self.is_classifier: bool = is_classifier(self.last)
        # The estimator that predicts labels from the encoded features.
        self.decider = self.last
        if threshold_classifier is not None:
            self.decider = copy(threshold_classifier)
            self.decider.estimator = self.last
            self.decider.estimator_ = self.last
        first_step = list_first_steps(transformers[0] if transformers else predictor)[0]
        self._fitted_columns = getattr(first_step, "feature_names_in_", None)
        self._raw_columns = get_raw_columns(first_step)
        n_columns = getattr(first_step, "n_features_in_", 0)
        fitted_names = [] if self._fitted_columns is None else list(self._fitted_columns)
        has_names = self._raw_columns is not None or fitted_names not in (
            [],
            default_names(n_columns),
        )
        # Whether the model was fitted on a matrix, whose columns it calls "x0" and so on.
        self.has_default_names = n_columns > 0 and not has_names
        # If the first step is a `TableVectorizer`, its encoders know how to parse each text column.
        table_encoder = getattr(first_step, "_encoder", None)
        self._encoders = getattr(table_encoder, "columns", {})
        self.unused_columns = get_unused_columns(model)

    def select_columns(self, columns: Iterable[Any]) -> list[Any]:
        """Return the columns that the model was fitted on, leaving out extras such as the target.

        If the model recorded no column names, or if some of them are not in ``columns``, all of
        ``columns`` are returned.
        """
        columns = list(columns)
        stored = None if self._raw_columns is None else self._raw_columns.names
        for fitted in (self._fitted_columns, stored):
            if fitted is not None and set(fitted) <= set(columns):
                return list(fitted)
        return columns

    def encode(self, X: Any) -> Any:
        """Apply the transformers, and return the input of the last step."""
        if self._fitted_columns is None:
            X = as_standard(X)
        for step in self.transformers:
            X = step.transform(X)
        return X

    def read_times(self, column: pd.Series[Any]) -> Any:
        """Return a column as timezone-naive datetimes, or None if it is not a datetime column."""
        encoder: Any = self._encoders.get(str(column.name))
        if isinstance(encoder, TimeEncoder):
            return encoder.read(column)
        if kind_of(column) != TIME:
            return None
        return read_times(column, name_zone(getattr(column.dtype, "tz", None) or UTC))

    def read_numbers(self, column: pd.Series[Any]) -> Array | None:
        """Return a column as floats, or None if it is not numeric."""
        encoder: Any = self._encoders.get(str(column.name))
        if isinstance(encoder, NumberEncoder):
            return read_floats(column, encoder.form)
        return read_floats(column) if kind_of(column) == NUMBER else None


class EvaluationSample(NamedTuple):
    """A random sample of the test set, as a DataFrame, with its targets."""

    table: pd.DataFrame
    y: NDArray[Any]
    rebuild: Callable[[pd.DataFrame], Any]  # converts a table to the model's input type
    # For a classifier, a random sample of each class, with the number of rows that it stands for.
    strata: Sequence[tuple[pd.DataFrame, NDArray[Any], int]] = ()


class _Outcome(NamedTuple):
    """The result for one part of the test set."""

    rows: ScoredSamples | None  # None if all of them were excluded
    summary: dict[str, Any]  # can be added to those of other parts


class EvaluationData(NamedTuple):
    """The results of `analyze_predictions`, and a sample of the rows for feature importance."""

    results: dict[str, Any]
    sample: EvaluationSample | None


@dataclass(frozen=True)
class GroupSums(SizedByAttributes):
    """A table with one row per category or hour, and a column for each term of `compute_terms`.

    The table is None if it would have more than ``max_rows`` rows. ``+`` merges two parts.
    """

    table: pd.DataFrame | None
    max_rows: float = np.inf

    def __add__(self, other: GroupSums) -> GroupSums:
        """Add the sums of matching groups. A table of None means that there are too many groups."""
        if self.table is None or other.table is None:
            return GroupSums(None)
        table = pd.concat([self.table, other.table]).groupby(level=0).sum()
        return replace(self, table=table if len(table) <= self.max_rows else None)


@dataclass(frozen=True)
class _RankedRows(SizedByAttributes):
    """The rows that drew the smallest random numbers (``ranks``). ``+`` merges two parts."""

    ranks: Array
    table: pd.DataFrame
    y: NDArray[Any]
    like: Any  # the first row, as an example of the model's input type
    n_drawn_from: int
    max_rows: int

    def __add__(self, other: _RankedRows) -> _RankedRows:
        ranks = np.append(self.ranks, other.ranks)
        y = np.concatenate([self.y, other.y])
        # The sample stays in random order, so that any prefix of it is a random sample too.
        kept = np.argsort(ranks)[: self.max_rows]
        table = pd.concat([self.table, other.table], ignore_index=True)
        n_drawn_from = self.n_drawn_from + other.n_drawn_from
        return replace(
            self, ranks=ranks[kept], table=table.iloc[kept], y=y[kept], n_drawn_from=n_drawn_from
        )


def run_test_pass(
    model: BaseEstimator,
    X: object,
    y: object = None,
    sample_weight: object = None,
    target_name: str | None = None,
    pos_label: Label | None = None,
    names: list[Any] | None = None,
) -> EvaluationData:
    """Apply a model to the test set in a single pass; see `dask_dml.write_report`."""
    opened = open_test_set(model, X, y, sample_weight)
    y = opened.y
    if y is None and opened.origin is None:
        raise DataError("write_report needs the target of X: pass y as well, or omit X")
    steps = FittedSteps(model, pos_label)
    names = names or get_column_names(opened)
    plan = Plan()
    test_part = partial(_test_part, steps=steps, names=names, target_name=target_name)
    outcomes: list[Any]
    weight: ArrayLike | None
    if opened.is_pinned:
        # Parties hold different columns, which must stay with them. Only the model's outputs are
        # collected, without any sums by category or sample of rows.
        scored = score_rows(model, opened.dataset, y, sample_weight)
        outcomes = [_Outcome(scored, summary={"missing": 0, "unknown": {}})]
        weight = scored.sample_weight
    else:
        target, weight = opened.target_and_weight(model)
        check_whole_frame(model, opened.X)
        plan, outcomes = _map_parts(test_part, opened, target, weight)
    blocks = plan.map(getattr, outcomes, "rows")
    summary = plan.sum(plan.map(getattr, outcomes, "summary"))
    overview = plan.call(unwrap_tables, summary)
    results = analyze_predictions(
        plan, blocks, outputs=steps.outputs, overview=overview, target=target_name or "y"
    )
    finish = partial(_finish, outputs=steps.outputs, names=names)
    results, sample = plan.compute(plan.call(finish, results, summary))
    return EvaluationData(results | {"is_weighted": weight is not None}, sample)


def unwrap_tables(summary: dict[str, Any]) -> dict[str, Any]:
    """Return the overview that `analyze_predictions` takes, with plain tables for `GroupSums`.

    Columns with too many categories have no table, and are left out.
    """
    overview = {name: summary[name] for name in ("missing", "unknown")}
    overview["uncompared"] = summary.get("uncompared", 0)
    overview["total"] = summary.get("total")
    for name in summary.keys() & {"groups", "times"}:
        tables = {column: sums.table for column, sums in summary[name].items()}
        overview[name] = without_none(tables)
    if (rows := summary.get("searched")) is not None:
        # A column of ids may have had few of them in some parts.
        is_grouped = (rows.table.dtypes == np.float64) | rows.table.columns.isin(overview["groups"])
        scored = ScoredSamples(**{name: rows.y[name] for name in rows.y.dtype.names})
        overview["searched"] = SearchedRows(
            rows.table.loc[:, is_grouped], scored, rows.n_drawn_from
        )
    return overview


def _finish(
    results: dict[str, Any] | None, summary: dict[str, Any], outputs: Outputs, names: list[Any]
) -> tuple[dict[str, Any], EvaluationSample | None]:
    """Return the results and the sampled rows, if any. Raises if no row had a usable target."""
    if results is None:
        raise no_targets_error(summary, outputs)
    if (rows := summary.get("sample")) is None:
        return results, None
    rebuild = partial(_from_table, like=rows.like, names=names)
    strata = [(each.table, each.y, each.n_drawn_from) for each in summary["strata"].values()]
    return results, EvaluationSample(rows.table.reset_index(drop=True), rows.y, rebuild, strata)


def no_targets_error(summary: dict[str, Any], outputs: Outputs) -> DataError:
    """Return the error for a test set whose rows were all excluded."""
    if outputs.classes is not None and summary["unknown"]:
        return unknown_classes_error(outputs.classes, np.array(list(summary["unknown"]), object))
    return DataError("X has no rows with a target: pass a test set whose y is known")


def get_column_names(rows: Rows) -> list[Any]:
    """Return the names of the columns, or default names."""
    columns = getattr(rows.X, "columns", None)
    if columns is not None:
        return list(columns)
    if rows.names is not None:
        return rows.names
    if rows.dataset is not None:
        return list(default_names(rows.dataset.n_columns))
    shape = np.shape(cast(ArrayLike, rows.X))
    return list(default_names(shape[1])) if len(shape) == 2 else ["text"]


def _test_local(
    test_part: Callable[..., T], rows: Rows, y: ArrayLike, weight: ArrayLike | None
) -> list[T]:
    """Apply ``test_part`` to slices of in-memory data in threads; list the outcomes in order."""
    X = np.asarray(rows.X) if isinstance(rows.X, list | tuple) else rows.X
    y = plain_values(y, "y")
    weight = None if weight is None else plain_values(weight, "sample_weight")
    check_consistent_length(X, y, weight)
    starts = range(0, max(len(y), 1), _PART_ROWS)  # Empty data still has one part.

    def test_from(start: int) -> T:
        part = slice(start, start + _PART_ROWS)
        part_weight = take_optional(weight, part)
        return test_part(start, safe_indexing(X, part), y[part], part_weight)

    with ThreadPoolExecutor(n_cores()) as pool:
        return list(pool.map(test_from, starts))


def _map_parts(
    test_part: Callable[..., object], rows: Rows, y: ArrayLike, weight: ArrayLike | None
) -> tuple[Plan, list[Any]]:
    """Return a plan that suits the rows, and its results of ``test_part`` for each part."""
    if not rows.is_lazy:
        return Plan(), _test_local(test_part, rows, y, weight)
    plan = GraphPlan()
    X = rows.container.collection
    arrays = align_row_chunks(**lazy_arrays(X=open_blocks(X), y=y, sample_weight=weight))
    chunks = dict(zip(arrays, plan.add_chunks(*arrays.values()), strict=True))
    plan.set_block_sizes(known_lengths(arrays["X"]), n_columns=math.prod(arrays["y"].shape[1:]))
    # The model is a task of its own, so that it is sent to each worker only once.
    shared_function = plan.call(unchanged, test_part)
    weights = chunks.get("sample_weight", [None] * len(chunks["X"]))
    parts = zip(chunks["X"], chunks["y"], weights, strict=True)
    outcomes = [
        plan.call(call, shared_function, number, *part) for number, part in enumerate(parts)
    ]
    return plan, outcomes


def _test_part(
    number: int,
    X: object,
    y: NDArray[Any],
    weight: Array | None,
    *,
    steps: FittedSteps,
    names: Sequence[Any],
    target_name: str | None,
) -> _Outcome:
    """Apply the model to one chunk of the test set, sum the results by category, and sample rows.

    Rows whose target is missing or is an unknown class are excluded. ``number`` identifies the
    chunk, and seeds the random sampling.
    """
    X, scored, summary = score_part(X, y, weight, steps=steps, names=names)
    if scored is None:
        return _Outcome(None, summary)
    y = scored.y

    table = to_table(X, names) if has_one_target(scored, steps.outputs) else None
    if table is None:
        return _Outcome(scored, summary)

    terms = compute_terms(scored, steps.outputs)
    summary["uncompared"] = len(y) - int(terms["rows"].sum())
    summary["total"] = {name: terms[name].sum() for name in ("weight", "predicted", "actual")}
    summary |= sum_by_columns(steps, table, terms)
    # A step may have been fitted on a table with the target, of which it uses other columns.
    summary["groups"].pop(target_name, None)
    summary["searched"] = _draw_searched_rows(steps, table, scored, summary["groups"], number)

    features = table[steps.select_columns(table.columns)]

    def draw(rows: NDArray[np.intp], max_rows: int) -> _RankedRows:
        positions, ranks = _draw_sample_rows(len(rows), number, max_rows)
        kept = rows[positions]
        like = safe_indexing(X, slice(1))
        return _RankedRows(ranks, features.iloc[kept], y[kept], like, len(rows), max_rows)

    summary["sample"] = draw(np.arange(len(y)), _SAMPLE_ROWS)
    summary["strata"] = {}
    classes = steps.outputs.classes
    if classes is not None and len(classes) <= _MAX_STRATA:
        for label in pd.unique(y).tolist():
            summary["strata"][label] = draw(
                np.flatnonzero(y == label), SHUFFLED_ROWS // len(classes)
            )
    return _Outcome(scored, summary)


def _draw_searched_rows(
    steps: FittedSteps,
    table: pd.DataFrame,
    scored: ScoredSamples,
    groups: dict[str, GroupSums],
    number: int,
) -> _RankedRows:
    """Draw rows for the search for weak spots. Their ``y`` is a record of `ScoredSamples`.

    Numbers become floats, and categories get any other type. Columns of ids are left out.
    """
    n_values = len(groups) + math.prod(scored.scores.shape[1:])
    max_rows = min(_SEARCHED_ROWS, _SEARCHED_VALUES // n_values)
    kept, ranks = _draw_sample_rows(len(table), number, max_rows)
    columns: dict[str, Any] = {}
    for name in table.columns:
        if str(name) not in groups:
            continue
        column = table[name].iloc[kept].reset_index(drop=True)
        has_own_names = type_of(column) in ("bool", "durations")
        numbers = None if has_own_names else steps.read_numbers(column)
        if numbers is not None:
            columns[str(name)] = numbers
        elif groups[str(name)].table is not None:
            codes, names = code_categories(column)
            columns[str(name)] = pd.Series(np.array(names, object)[codes], dtype=object)
    record = _to_record(without_none(scored.take(kept)._asdict()))
    drawn = pd.DataFrame(columns, index=range(len(kept)))
    return _RankedRows(ranks, drawn, record, None, len(table), max_rows)


def _to_record(vectors: dict[str, NDArray[Any]]) -> NDArray[Any]:
    """Join arrays of equal length into one, with a field for each."""
    fields = [(name, values.dtype, values.shape[1:]) for name, values in vectors.items()]
    return np.rec.fromarrays(list(vectors.values()), np.dtype(fields)).view(np.ndarray)


def score_part(
    X: object, y: NDArray[Any], weight: Array | None, *, steps: FittedSteps, names: Sequence[Any]
) -> tuple[Any, ScoredSamples | None, dict[str, Any]]:
    """Return the rows of X that have a usable target, their samples, and counts of the others."""
    y = flatten_labels(steps.last, y)
    is_usable, summary = _screen_targets(steps, y)
    if not is_usable.all():
        X = safe_indexing(X, is_usable)
        y = y[is_usable]
        weight = take_optional(weight, is_usable)
    if not len(y):
        return X, None, summary

    X = name_block(X, names)
    encoded = steps.encode(X)
    scores = np.asarray(compute_scores(steps.last, encoded))
    scored = ScoredSamples(y, scores, weight, predict_labels(steps.decider, encoded))
    return X, scored, summary


def name_block(X: object, names: Sequence[Any]) -> object:
    """Attach names to a block of codes. Without them, a model would make it a dense matrix."""
    if type(X) is CategoricalBlock:
        return NamedBlock.of_block(X, pd.Index(names, dtype=object))
    return X


def sample_test_set(
    model: BaseEstimator, rows: Rows, names: list[Any], max_rows: int
) -> tuple[EvaluationSample, Array | None]:
    """Read a test set once; return a sample in the order of its rows, and the sample's weights."""
    y, weight = rows.target_and_weight(model)
    draw = partial(_sample_part, names=names, max_rows=max_rows)
    plan, parts = _map_parts(draw, rows, y, weight)
    drawn = plan.compute(plan.sum(parts))
    order = np.argsort(drawn.y["position"])
    vectors = drawn.y[order]
    table = drawn.table.iloc[order].reset_index(drop=True)
    rebuild = partial(_from_table, like=drawn.like, names=names)
    sample = EvaluationSample(table, vectors["y"], rebuild)
    return sample, None if weight is None else vectors["weight"]


def _sample_part(
    number: int,
    X: object,
    y: NDArray[Any],
    weight: Array | None,
    *,
    names: Sequence[Any],
    max_rows: int,
) -> _RankedRows | None:
    """Draw rows of one chunk. Their ``y`` is a record of position, target and weight."""
    if not len(y):
        return None
    table = to_table(X, names)
    if table is None:
        raise IncompatibleError(
            f"X must be a table or a matrix of at most {_MAX_COLUMNS:,} columns to be shuffled, "
            f"found shape {np.shape(cast(ArrayLike, X))}: pass the raw columns and a pipeline"
        )
    kept, ranks = _draw_sample_rows(len(y), number, max_rows)
    weight = np.ones(len(kept)) if weight is None else weight[kept].astype(float)
    vectors = _to_record({"position": (number << 32) + kept, "y": y[kept], "weight": weight})
    like = safe_indexing(name_block(X, names), slice(1))
    return _RankedRows(ranks, table.iloc[kept], vectors, like, len(y), max_rows)


def _draw_sample_rows(n_rows: int, number: int, max_rows: int) -> tuple[NDArray[np.intp], Array]:
    """Return the rows that chunk ``number`` offers for the sample, and their random keys."""
    # Each row gets a random key, and the rows with the smallest keys across all chunks form a
    # uniform sample. The seed is deliberately unusual. Example data is often generated with a seed
    # such as 0, and with the same seed the keys could equal the data's first column.
    keys = np.random.default_rng([_SAMPLE_SEED, number]).random(n_rows)
    kept = np.argsort(keys)[:max_rows]  # After a filter, one chunk may have all the rows.
    return kept, keys[kept]


def _screen_targets(
    steps: FittedSteps, y: NDArray[Any]
) -> tuple[NDArray[np.bool_], dict[str, Any]]:
    """Return a mask of the usable targets, and counts of the "missing" and "unknown" ones."""
    is_missing = pd.isna(y)
    if y.ndim > 1:
        is_missing = np.asarray(is_missing.any(axis=1))
    is_usable = ~is_missing
    if steps.is_classifier and y.ndim == 1 and len(steps.last.classes_) > 1:
        is_usable &= is_known_class(steps.last.classes_, y)
    unknown = y[~is_usable & ~is_missing].tolist()
    return is_usable, {"missing": int(is_missing.sum()), "unknown": Counter(unknown)}


def sum_by_columns(
    steps: FittedSteps, table: pd.DataFrame, terms: dict[str, Array]
) -> dict[str, dict[str, GroupSums]]:
    """Sum the terms by the categories of each column, and by the hours of the first time column.

    The time column may be any of the table's. The others count only if the model uses them.
    """
    by_category: dict[str, GroupSums] = {}
    by_hour: dict[str, GroupSums] = {}
    fitted_columns = steps.select_columns(table.columns)
    for name in table.columns:
        column = table[name]
        datetimes = steps.read_times(column)
        if datetimes is not None:
            if not by_hour:
                hours, codes = np.unique(datetimes.astype("M8[h]"), return_inverse=True)
                by_hour[str(name)] = GroupSums(_sum_by_code(terms, codes, hours))
        elif name in fitted_columns and str(name) not in steps.unused_columns:
            sums = _sum_by_category(column, terms)
            # The extra row is for missing values.
            by_category[str(name)] = GroupSums(sums, max_rows=_MAX_CATEGORIES + 1)
    return {"groups": by_category, "times": by_hour}


def _sum_by_category(column: pd.Series[Any], terms: dict[str, Array]) -> pd.DataFrame | None:
    """Sum the predictions, targets and errors by category; return None if there are too many.

    The result has one row per category of ``column``, and a column for each term.
    """
    is_number = kind_of(column) == NUMBER
    # The first rows are enough to rule out most numeric columns cheaply.
    if is_number and column.iloc[:_MAX_CATEGORIES].nunique() > MAX_NUMERIC_VALUES:
        return None
    codes, names = code_categories(column)
    if len(names) - 1 > (MAX_NUMERIC_VALUES if is_number else _MAX_CATEGORIES):
        return None
    sums = _sum_by_code(terms, codes, names)
    return sums[sums["rows"] > 0]


def _sum_by_code(terms: dict[str, Array], codes: NDArray[np.integer], names: Any) -> pd.DataFrame:
    """Sum per-row values by group, and return a table with one row per group.

    ``codes`` holds each row's group index, and ``names`` the labels of the groups. ``terms`` has
    one array of per-row values for each column of the table.
    """
    sums = {name: np.bincount(codes, values, len(names)) for name, values in terms.items()}
    # Groups that have the same name are merged.
    return pd.DataFrame(sums, index=pd.Index(names)).groupby(level=0).sum()


# -- conversion to and from DataFrames ----------------------------------------------------------


def to_table(X: Any, names: Any) -> pd.DataFrame | None:
    """Convert a block to a DataFrame with its original columns, before any one-hot encoding.

    Returns None if the block holds images, or is a matrix with too many columns.
    """
    if isinstance(X, pd.DataFrame):
        return X
    if np.ndim(X) == 1:
        return pd.DataFrame({names[0]: X})
    if isinstance(X, CategoricalBlock):
        return as_table(X, names)
    if X.ndim > 2 or X.shape[1] > _MAX_COLUMNS:
        return None
    return pd.DataFrame(as_dense(X), columns=names)


def _from_table(table: pd.DataFrame, like: Any, names: Sequence[Any]) -> Any:
    """Invert `to_table`: convert a DataFrame back to the same type as ``like``."""
    if isinstance(like, pd.DataFrame):
        return table
    if np.ndim(like) == 1:
        return table.iloc[:, 0]
    if isinstance(like, CategoricalBlock):
        n_numbers = like.numbers.shape[1]
        numbers = np.ascontiguousarray(table.iloc[:, :n_numbers].to_numpy(like.dtype))
        categoricals = [table[name].cat for name in table.columns[n_numbers:]]
        codes = np.stack([column.codes for column in categoricals], axis=1).astype(np.int32)
        sizes = tuple(len(column.categories) for column in categoricals)
        return NamedBlock(numbers, codes, sizes, pd.Index(names, dtype=object))
    values = table.to_numpy()
    return scipy.sparse.csr_array(values) if scipy.sparse.issparse(like) else values
