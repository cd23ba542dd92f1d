"""One pass over test rows: the scores of all rows, sums by group and by time, and a sample."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from operator import call
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import scipy.sparse
from dask.delayed import delayed
from numpy.typing import NDArray
from scipy.special import expit, softmax
from sklearn.base import is_classifier
from sklearn.utils import _safe_indexing, check_consistent_length

from dask_dml._base.runtime import Runtime
from dask_dml._data.columns.category_codes import as_table
from dask_dml._data.columns.encoders import NamedBlock
from dask_dml._data.compute import run
from dask_dml._data.dask_collections import (
    align_row_chunks,
    delayed_chunks,
    lazy_arrays,
    open_blocks,
    unchanged,
)
from dask_dml._data.dtypes import (
    NUMBER,
    TIME,
    default_names,
    factorise,
    kind_of,
    level_name,
    plain_values,
    read_floats,
    read_times,
)
from dask_dml._data.inputs import Rows, open_rows, open_with_target
from dask_dml._data.io.read_frame import are_table_files, open_for
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError
from dask_dml.metrics._evaluate import (
    ScoredRows,
    compute_answers,
    compute_scores,
    find_steps,
    flatten_labels,
    score_rows,
    walk_steps,
)
from dask_dml.metrics._summary import find_answers, is_known_class, unknown_classes_error

_SAMPLE_ROWS, _SAMPLE_SEED = 5_000, 0x5A3B1E07
# Rows in this process that a thread scores at once.
_PART_ROWS = 250_000
# Columns with more levels, such as ids, have no groups. Numbers need to have few values.
_MOST_LEVELS, _MOST_NUMBERS = 1_000, 20
# Wider matrices are not made dense, so they have no groups and no sample.
_MOST_COLUMNS = 2_000
MISSING = "missing"
SUMS = ("rows", "weight", "predicted", "actual", "squares")


class FittedSteps:
    """A fitted model or pipeline, as transformers and a last step that any process can use."""

    def __init__(self, model: Any) -> None:
        *self.first, self.last = map(_without_place, find_steps(model))
        self.is_classifier: bool = is_classifier(self.last)
        # `TableVectorizer` knows how text is read.
        encoder = getattr(self.first[0] if self.first else None, "_encoder", None)
        self._encoders = {each.column: each for each in getattr(encoder, "encoders", ())}

    def choose_columns(self, columns: Iterable[Any]) -> list[Any]:
        """Return the columns of the fit, if they are known; others may be the target."""
        first, columns = self.first[0] if self.first else self.last, [*columns]
        of_fit = [*getattr(first, "feature_names_in_", columns)]
        return of_fit if {*of_fit} <= {*columns} else columns

    def encode(self, X: Any) -> Any:
        """Return what the last step gets."""
        for step in self.first:
            X = step.transform(X)
        return X

    def find_outputs(self, scores: Array) -> Array:
        """Return probabilities or predictions that belong to scores, shape (n, K).

        K is 1 for two classes, whose second one counts. Without probabilities, predicted classes
        have 1.
        """
        if not self.is_classifier:
            return scores.reshape(len(scores), -1)
        is_binary, found = scores.ndim == 1, np.zeros((len(scores), *scores.shape[1:]))
        if hasattr(self.last, "predict_proba"):
            found[:] = expit(scores) if is_binary else softmax(scores, axis=1)
        elif is_binary:
            found[:] = scores > 0.0
        else:
            found[np.arange(len(scores)), scores.argmax(axis=1)] = 1.0
        return found[:, None] if is_binary else found

    def compare(self, scored: ScoredRows) -> tuple[Array, Array]:
        """Return a predicted and an actual number for each row, whose means should agree.

        These are the predictions and the target of a regressor, the probability of the second of
        two classes and whether it came, or how sure the model is of its answer and whether that is
        right.
        """
        y, outputs = scored.y, self.find_outputs(scored.scores)
        if not self.is_classifier:
            return outputs[:, 0], y.astype(np.float64)
        classes = self.last.classes_
        if len(classes) == 2:
            return outputs[:, 0], (y == classes[1]).astype(np.float64)
        answers = find_answers(classes, scored.scores, scored.answers)
        return outputs[np.arange(len(y)), answers], (classes[answers] == y).astype(np.float64)

    def read_times(self, column: pd.Series[Any]) -> Any:
        """Return the values of a column as times without a zone; None if it has none."""
        encoder: Any = self._encoders.get(str(column.name))
        if getattr(encoder, "kind", "") == "time":
            return read_times(column, encoder.zone, encoder.form)
        if kind_of(column) != TIME:
            return None
        return read_times(column, str(getattr(column.dtype, "tz", None) or "UTC"))

    def read_numbers(self, column: pd.Series[Any]) -> Array | None:
        """Return the values of a column as numbers; None if it has levels."""
        encoder: Any = self._encoders.get(str(column.name))
        if getattr(encoder, "kind", "") == "number":
            return read_floats(column, encoder.form)
        return read_floats(column) if kind_of(column) == NUMBER else None


def _without_place(step: Any) -> Any:
    """Return a copy that can be sent to workers, and fits in its process."""
    found = deepcopy(step) if hasattr(step, "transformers_") else copy(step)
    for name, value in {"callbacks": (), "checkpoint": None, "_history": None}.items():
        if name in vars(found):
            setattr(found, name, value)
    for each in walk_steps(found):
        if hasattr(each, "_schema"):  # a partition or a constant column is not a real batch
            each._schema = {n: replace(s, missing=1.0, rare=1.0) for n, s in each._schema.items()}
    if "runtime" in vars(found):
        found.runtime = Runtime(client="local")
    return found


class Sample(NamedTuple):
    """Random rows as a table, with their targets."""

    table: pd.DataFrame
    y: NDArray[Any]
    rebuild: Callable[[pd.DataFrame], Any]  # makes of a table what the model takes


@dataclass(frozen=True)
class TestedRows:
    """Everything that a report needs of test rows.

    ``groups`` has the `SUMS` of each level by column, and ``times`` those of each hour of the
    column ``time``.
    """

    scored: ScoredRows
    # Targets of the rows that do not count: missing ones, and classes that the model does not know.
    left_out: NDArray[Any] = field(default_factory=lambda: np.empty(0))
    groups: dict[str, pd.DataFrame] | None = None
    time: str = ""
    times: pd.DataFrame | None = None
    sample: Sample | None = None


class _Part(NamedTuple):
    scored: ScoredRows
    groups: dict[str, pd.DataFrame | None]
    times: dict[str, pd.DataFrame]
    ranks: Array  # random numbers of the sampled rows
    table: pd.DataFrame | None
    y: NDArray[Any]
    like: Any  # the first row, as the model takes it


# The scored rows of a part (None if there are none), and the targets of the rows that are left out.
_Outcome = tuple[_Part | None, NDArray[Any]]


def try_model(model: Any, X: Any, y: Any = None, sample_weight: Any = None) -> TestedRows:
    """Apply a model to test rows, reading them once; see `dask_dml.write_report`."""
    X, y = open_with_target(open_for(model, X).frame if are_table_files(X) else X, y)
    opened = open_rows(X, y, sample_weight)
    if hasattr(opened.dataset, "owners"):  # only scores may leave their owners
        return TestedRows(score_rows(model, opened.dataset, y, sample_weight))
    if y is None and opened.dataset is None and getattr(opened.X, "dataset", None) is None:
        raise DataError("write_report needs the target of X: give y as well, or leave out X")
    target, weight = opened.target_and_weight(model)
    steps, names = FittedSteps(model), _names(opened)
    test = partial(_test_part, steps, names)
    found = [*(_test_lazy if opened.is_lazy else _test_local)(test, opened, target, weight)]
    parts = [part for part, _ in found if part is not None]
    left_out = np.concatenate([np.empty(0, object), *(labels for _, labels in found)])
    if parts:
        return replace(_join(names, parts), left_out=left_out)
    if len(unknown := left_out[pd.notna(left_out)]):
        raise unknown_classes_error(steps.last.classes_, unknown)
    raise DataError("X has no rows with a target: give test rows whose y is known")


def _names(rows: Rows) -> list[Any]:
    columns = getattr(rows.X, "columns", None)
    if columns is not None:
        return [*columns]
    if rows.names is not None:
        return rows.names
    shape = np.shape(rows.X) if rows.dataset is None else (0, rows.dataset.n_columns)
    return default_names(shape[1]) if len(shape) == 2 else ["text"]


def _test_local(test: Any, rows: Rows, y: Any, weight: Any) -> Iterator[_Outcome]:
    X = np.asarray(rows.X) if isinstance(rows.X, list | tuple) else rows.X
    y = plain_values(y, "y")
    weight = None if weight is None else plain_values(weight, "sample_weight")
    check_consistent_length(X, y, weight)
    starts = range(0, len(y), _PART_ROWS)

    def test_from(start: int) -> _Outcome:
        part = slice(start, start + _PART_ROWS)
        given = None if weight is None else weight[part]
        found: _Outcome = test(len(starts), start, _safe_indexing(X, part), y[part], given)
        return found

    with ThreadPoolExecutor(n_cores()) as pool:
        yield from pool.map(test_from, starts)


def _test_lazy(test: Any, rows: Rows, y: Any, weight: Any) -> list[_Outcome]:
    X = rows.X if rows.dataset is None else rows.dataset.X
    arrays = align_row_chunks(**lazy_arrays(X=open_blocks(X), y=y, sample_weight=weight))
    columns = [chunks.ravel() for chunks in delayed_chunks(*arrays.values())]
    chunks = dict(zip(arrays, columns, strict=True))
    n_parts = len(chunks["X"])
    # Workers get the model once.
    shared = delayed(unchanged, pure=False)(partial(test, n_parts))
    apply = delayed(call, pure=False)
    weights = chunks.get("sample_weight", [None] * n_parts)
    parts = zip(chunks["X"], chunks["y"], weights, strict=True)
    tasks = [apply(shared, number, *part) for number, part in enumerate(parts)]
    return run(tasks, is_local=False)


def _test_part(
    steps: FittedSteps,
    names: Sequence[Any],
    n_parts: int,
    number: int,
    X: Any,
    y: NDArray[Any],
    weight: Array | None,
) -> _Outcome:
    """Score the rows of a part whose target is there, and is a class that the model knows."""
    y = flatten_labels(steps.last, y)
    is_missing = pd.isna(y)
    is_known = ~(is_missing if y.ndim == 1 else is_missing.any(axis=1))
    if steps.is_classifier and y.ndim == 1 and len(steps.last.classes_) > 1:
        is_known &= is_known_class(steps.last.classes_, y)
    left_out = y[~is_known] if y.ndim == 1 else np.full((~is_known).sum(), np.nan)
    if len(left_out):
        X, y = _safe_indexing(X, is_known), y[is_known]
        weight = None if weight is None else weight[is_known]
    if not len(y):
        return None, left_out
    if type(X) is CategoricalBlock:  # which models would make dense
        X = NamedBlock(X.numbers, X.codes, X.sizes, pd.Index(names, dtype=object))
    encoded = steps.encode(X)
    scores = np.asarray(compute_scores(steps.last, encoded))
    scored = ScoredRows(y, scores, weight, compute_answers(steps.last, encoded))
    table = None if y.ndim > 1 else _as_table(X, names)
    groups: dict[str, pd.DataFrame | None] = {}
    times: dict[str, pd.DataFrame] = {}
    if table is None:
        return _Part(scored, groups, times, np.empty(0), None, y, None), left_out
    predicted, actual = steps.compare(scored)
    terms = [predicted, actual, (predicted - actual) ** 2]
    add = partial(_add_up, [None, weight, *(t if weight is None else weight * t for t in terms)])
    chosen = steps.choose_columns(table.columns)
    for name in table.columns:
        column = table[name]
        hours = steps.read_times(column)
        if hours is not None:
            if not times:
                found, codes = np.unique(hours.astype("M8[h]"), return_inverse=True)
                times[str(name)] = add(codes, found)
            continue
        if name in chosen:
            groups[str(name)] = _find_groups(column, add)
    # The smallest ranks of all parts are a random sample of all rows. Example data is often drawn
    # with a seed such as 0, whose numbers would sort the rows by their first column.
    ranks = np.random.default_rng([_SAMPLE_SEED, number]).random(len(y))
    n_kept = min(_SAMPLE_ROWS, 20 * _SAMPLE_ROWS // n_parts + 50)
    kept = np.argsort(ranks)[:n_kept]
    like, table = _safe_indexing(X, slice(1)), table[chosen].iloc[kept]
    return _Part(scored, groups, times, ranks[kept], table, y[kept], like), left_out


def _find_groups(column: pd.Series[Any], add: Any) -> pd.DataFrame | None:
    """Return the sums of each level of a column; None if there are too many."""
    is_number = kind_of(column) == NUMBER
    if is_number and column.iloc[:_MOST_LEVELS].nunique() > _MOST_NUMBERS:
        return None
    codes, levels = factorise(column)
    if len(levels) > (_MOST_NUMBERS if is_number else _MOST_LEVELS):
        return None
    sums: pd.DataFrame = add(codes + 1, [MISSING, *map(level_name, levels)])
    return sums[sums["rows"] > 0]


def _add_up(terms: Sequence[Array | None], codes: Any, names: Any) -> pd.DataFrame:
    """Return the `SUMS` of the rows with each code, given the terms of each; None stands for 1."""
    sums = {
        name: np.bincount(codes, values, len(names))
        for name, values in zip(SUMS, terms, strict=True)
    }
    return pd.DataFrame(sums, index=pd.Index(names))


def _join(names: Sequence[Any], parts: Sequence[_Part]) -> TestedRows:
    columns = zip(*(part.scored for part in parts), strict=True)
    scored = ScoredRows._make(None if c[0] is None else np.concatenate(c) for c in columns)
    if any(part.table is None for part in parts):
        return TestedRows(scored)
    groups = {}
    for name in parts[0].groups:
        found = [part.groups.get(name) for part in parts]
        if all(sums is not None for sums in found):
            groups[name] = pd.concat(found).groupby(level=0).sum()
    time = next(iter(parts[0].times), "")
    times = [part.times[time] for part in parts if time in part.times]
    by_hour = pd.concat(times).groupby(level=0).sum() if times else None
    ranks = np.concatenate([part.ranks for part in parts])
    kept = np.argsort(ranks)[:_SAMPLE_ROWS]  # in random order, so that its first rows are a sample
    table = pd.concat([part.table for part in parts], ignore_index=True)
    rebuild = partial(_from_table, like=parts[0].like, names=names)
    sample = Sample(
        table.iloc[kept].reset_index(drop=True),
        np.concatenate([part.y for part in parts])[kept],
        rebuild,
    )
    return TestedRows(scored, groups=groups, time=time, times=by_hour, sample=sample)


# -- rows as tables, and back -------------------------------------------------------------------


def _as_table(X: Any, names: Any) -> Any:
    """Return a block of rows as a DataFrame, with the columns as people know them.

    None if there are too many.
    """
    if isinstance(X, pd.DataFrame):
        return X
    if np.ndim(X) == 1:
        return pd.DataFrame({names[0]: X})
    if isinstance(X, CategoricalBlock):
        return as_table(X, names)
    if X.shape[1] > _MOST_COLUMNS:
        return None
    return pd.DataFrame(X.toarray() if hasattr(X, "toarray") else X, columns=names)


def _from_table(table: pd.DataFrame, like: Any, names: Sequence[Any]) -> Any:
    """Make what a model takes of a table that `_as_table` has made of such rows."""
    if isinstance(like, pd.DataFrame):
        return table
    if np.ndim(like) == 1:
        return table.iloc[:, 0]
    if isinstance(like, CategoricalBlock):
        n_numbers = like.numbers.shape[1]
        numbers = table.iloc[:, :n_numbers].to_numpy(like.dtype)
        codes = [table[name].cat.codes for name in table.columns[n_numbers:]]
        block = np.stack(codes, axis=1).astype(np.int32)
        sizes = tuple(len(table[name].cat.categories) for name in table.columns[n_numbers:])
        return NamedBlock(numbers, block, sizes, pd.Index(names, dtype=object))
    found = table.to_numpy()
    return scipy.sparse.csr_array(found) if scipy.sparse.issparse(like) else found
