"""Apply different transformers to different columns of a table of any size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import sklearn.compose
from dask.sizeof import sizeof
from numpy.typing import NDArray
from scipy.sparse import issparse
from sklearn.base import clone
from sklearn.preprocessing import FunctionTransformer
from sklearn.utils.validation import validate_data

from dask_dml._base.set_output import in_container, names_out
from dask_dml._data.columns.branches import (
    BranchOutput,
    has_integers,
    has_non_numeric_values,
    join_features,
    stack_codes,
    stack_frames,
)
from dask_dml._data.columns.encoders import NamedBlock
from dask_dml._data.columns.summarize import finish, sum_partitions
from dask_dml._data.columns.surrogate import SurrogateSample, make_summarizer
from dask_dml._data.conversion import is_frame, open_single_target
from dask_dml._data.dask_frames import (
    FrameEncoding,
    as_frame,
    as_partition_argument,
    has_partitions,
    is_dask_frame,
    map_partitions,
    unchanged,
)
from dask_dml._data.dtypes import float_type
from dask_dml._data.io.file_schema import CsvOptions
from dask_dml._data.io.read_frame import get_csv_options
from dask_dml._matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._matrix.sampling import choose_rows, rank_rows
from dask_dml._monitoring.stages import track_call
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.pipelines import flatten_pipeline
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing._base import LazyTransformer, open_for_transformer

__all__ = ["ColumnTransformer", "make_column_selector", "make_column_transformer"]

# Limits on the size of the sample from which the density of sparse features is estimated.
_SAMPLE_ROWS = 1000
_SAMPLE_VALUES = 2**18


@init_accepts_dask_ml_arguments
class ColumnTransformer(LazyTransformer, sklearn.compose.ColumnTransformer):
    """Apply different transformers to different columns and concatenate their output.

    Parameters and attributes are the same as in `sklearn.compose.ColumnTransformer`. For Dask
    arrays and DataFrames, files and datasets, the transformers must come from this package, alone
    or in pipelines, and only the columns that are used are read. Scalers, encoders, imputers, text
    vectorizers and `TableVectorizer` are all fitted in a single pass over the data. Models such as
    `PCA` need additional passes. So does a later step of a pipeline, unless it can be fitted from
    the statistics collected for the first step. The density that is compared with
    ``sparse_threshold`` is estimated from up to 1,000 random rows.

    `dask_dml.preprocessing.OneHotEncoder` stores its output compactly, as integer category codes.
    If any transformer outputs such codes and none outputs a sparse matrix, the combined result also
    uses codes. Numeric features then come before one-hot features, both in the result and in
    `get_feature_names_out`.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.compose import make_column_transformer
    >>> from dask_dml.preprocessing import OneHotEncoder, StandardScaler
    >>> orders = pd.DataFrame({"country": ["NL", "DE"], "amount": [10.0, 30.0]})
    >>> encoding = OneHotEncoder(), ["country"]
    >>> columns = make_column_transformer(encoding, (StandardScaler(), ["amount"]))
    >>> columns.fit_transform(orders).toarray().round(2).tolist()
    [[-1.0, 0.0, 1.0], [1.0, 1.0, 0.0]]
    """

    # When one-hot features are moved behind the numeric ones, this gives the position that each
    # output feature would have in scikit-learn. It is None if the output has no category codes.
    _order: NDArray[np.intp] | None = None

    def get_feature_names_out(self, input_features: Any = None) -> NDArray[np.object_]:
        """Return the output feature names; numeric features come before one-hot features."""
        names: NDArray[np.object_] = super().get_feature_names_out(input_features)
        return names if self._order is None else names[self._order]

    @property
    def _names_out(self) -> pd.Index[Any]:
        try:
            return names_out(self)
        except AttributeError:  # a transformer such as `HashingVectorizer` has no feature names
            features = self.output_indices_.values()
            ends = (each.stop if isinstance(each, slice) else each.max() + 1 for each in features)
            return pd.RangeIndex(max(ends))

    @property
    def _needs_target(self) -> bool:  # type: ignore[override]
        return any(_needs_target(each) for _, each in self._named_branches())

    def _uses_target(self, source: pd.DataFrame) -> bool:
        return any(_uses_target(each, source) for _, each in self._named_branches())

    def _get_target(self, table: FrameEncoding, y: Any) -> Any:
        if self._needs_target:
            return super()._get_target(table, y)
        return open_single_target(y) if self._uses_target(table.source) else None

    @property
    def _needs_counts(self) -> bool:  # type: ignore[override]
        steps = (step for _, each in self._named_branches() for step in flatten_pipeline(each))
        return any(getattr(step, "_needs_counts", False) for step in steps)

    def _csv_options(self) -> CsvOptions:
        own_options = super()._csv_options()
        # Transformers that were given no columns are never fitted, so we skip them.
        used = self._iter(True, False, skip_drop=True, skip_empty_columns=True)
        options = [own_options, *(get_csv_options(each) for _, each, *_ in used)]
        return CsvOptions(
            as_text=[name for each in options for name in each.as_text],
            known_decimals={n: mark for each in options for n, mark in each.known_decimals.items()},
        )

    def _named_branches(self) -> list[tuple[str, Any]]:
        return [
            *((name, each) for name, each, _ in self.transformers),
            ("remainder", self.remainder),
        ]

    def _open_branches(self, table: FrameEncoding) -> list[_Branch]:
        """Validate the transformers and resolve their columns, as scikit-learn's ``fit`` does."""
        self._validate_params()
        self._validate_transformers()
        for name, transformer in self._named_branches():
            if (foreign := next(_foreign_steps(transformer), None)) is not None:
                raise IncompatibleError(
                    f"{type(foreign).__name__}, in the branch {name!r}, cannot be fitted on Dask "
                    "data within a ColumnTransformer: use a transformer from dask_dml, such as "
                    "dask_dml.preprocessing.BlockTransformer for a custom function"
                )
        validate_data(self, table.source, skip_check_array=True)
        self._validate_column_callables(table.source)
        self._validate_remainder(table.source)
        branches = []
        for branch in self._branches(table, fitted=False):
            if isinstance(branch.transformer, str):
                passing = FunctionTransformer(
                    accept_sparse=True, check_inverse=False, feature_names_out="one-to-one"
                )
                transformer = passing.fit(branch.table.source)
            else:
                transformer = clone(branch.transformer)
            branches.append(branch._replace(transformer=transformer))
        return branches

    def _branches(self, table: FrameEncoding, fitted: bool) -> list[_Branch]:
        """Pair each transformer with its input columns of ``table``.

        Transformers that are set to "drop" or have no columns are left out.
        """
        frame = table.frame
        names = table.columns
        if not table.is_raw:
            converter = as_partition_argument(table.converter)
            frame = frame.map_partitions(
                as_frame, converter, names, meta=table.source, enforce_metadata=False
            )
        if fitted:
            frame = self._select(frame)
            names = pd.Index(getattr(self, "feature_names_in_", names))
        chosen = [*self._iter(fitted, False, skip_drop=True, skip_empty_columns=True)]
        if not chosen:
            raise DataError(
                "ColumnTransformer would drop all columns of X: give a transformer some columns, "
                "or use remainder='passthrough'"
            )
        indices = self._transformer_to_input_indices
        frame = frame[[*names[sorted({j for name, *_ in chosen for j in indices[name]})]]]
        branches = []
        for name, transformer, given, weight in chosen:
            columns = names[indices[name]]
            surrogate = None
            if isinstance(table.surrogate, SurrogateSample) and not fitted:
                surrogate = table.surrogate.iloc[:, indices[name]]
                # Discard the target statistics. They were computed per cross-fitting fold, and a
                # row's fold depends on all input columns, of which this transformer sees a subset.
                surrogate.targets = {}
            # We select the columns inside a function to hide the selection from Dask's optimizer.
            # Otherwise, Dask would push it into the reader and read the data once per transformer.
            selection = map_partitions(partial(_take, columns), frame, table.lengths)
            dtype = float_type(selection.dtypes)
            rows = FrameEncoding(
                selection, unchanged, columns, dtype, np.nan, table.lengths, surrogate
            )
            branches.append(_Branch(name, transformer, rows, np.isscalar(given), weight, frame))
        return branches

    def _summarizer(self, table: FrameEncoding, later: Sequence[Any] = ()) -> Any:
        return _shared_summarizer(self._open_branches(table))

    def _with_summary(self, table: FrameEncoding, summary: Any, later: Sequence[Any] = ()) -> Any:
        return replace(table, lengths=summary.lengths, surrogate=summary)

    def _fit_table(self, table: FrameEncoding, y: Any) -> FrameEncoding:
        self._fit_transform_table(table, y)
        return table

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        branches = self._open_branches(table)
        target = self._get_target(table, y)
        # Later steps may use y even if the shared pass does not.
        y = y if target is None else target
        summary = table.surrogate if isinstance(table.surrogate, _SharedSummary) else None
        if summary is None and (summarize := _shared_summarizer(branches)):
            with track_call(self) as call:
                call.begin("learning the columns")
                summary = sum_partitions(summarize, branches[0].shared, target)
            table = replace(table, lengths=summary.lengths)
            branches = self._open_branches(table)
        summaries = {} if summary is None else summary.branches
        features = [branch.fit_transform(summaries.get(branch.name), y) for branch in branches]
        metas = [each.meta for each in features]
        self._update_fitted_transformers([branch.transformer for branch in branches])
        self._record_output_indices(metas)
        if any(map(issparse, metas)):
            summary = summary or sum_partitions(partial(_summarize, {}), branches[0].shared)
            table = replace(table, lengths=summary.lengths)
            blocks = [
                branch.transform_rows(summary.sample) if issparse(meta) else meta
                for branch, meta in zip(branches, metas, strict=True)
            ]
            self._choose_sparsity(blocks)
        return self._join(features, table)

    def _transform_table(self, before: FrameEncoding) -> Any:
        branches = self._branches(before, fitted=True)
        positions = np.arange(len(self._names_out))
        features = [
            each.transform(len(positions[self.output_indices_[each.name]])) for each in branches
        ]
        return self._join(features, before)

    def _join(self, features: Sequence[BranchOutput], table: FrameEncoding) -> Any:
        layout = "sparse" if self.sparse_output_ else "dense"
        if self._order is not None and _have_codes([each.meta for each in features]):
            layout = "codes"
        return join_features(features, table, self._names_out, layout)

    def _select(self, frame: Any) -> Any:
        """Select the columns that the fitted transformers use; X may have them in any order."""
        if not hasattr(self, "feature_names_in_"):
            return super()._select(frame)
        used = {
            name
            for branch, transformer, _ in self.transformers_
            if transformer != "drop"
            for name in self.feature_names_in_[self._transformer_to_input_indices[branch]]
        }
        absent = sorted(used.difference(frame.columns))
        if absent:
            raise DataError(f"columns are missing: X lacks {', '.join(map(repr, absent))}")
        return frame[[name for name in frame.columns if name in used]]

    def _choose_sparsity(self, Xs: Sequence[Any]) -> None:
        """Decide whether the output is sparse, by comparing its density with ``sparse_threshold``.

        This follows scikit-learn. For one-hot features, only the ones count towards the density.
        """
        self.sparse_output_ = False
        if any(map(issparse, Xs)):
            density = sum(map(_values_per_row, Xs)) / sum(X.shape[1] for X in Xs)
            self.sparse_output_ = bool(density < self.sparse_threshold)

    def _record_output_indices(self, Xs: Any) -> None:
        """Record each transformer's output indices, with numeric features before one-hot ones."""
        super()._record_output_indices(Xs)
        self._choose_sparsity(Xs)
        self._order = None
        if not _have_codes(Xs):
            return
        is_code = [np.arange(X.shape[1]) >= getattr(X, "numbers", X).shape[1] for X in Xs]
        self._order = np.argsort(np.concatenate(is_code), kind="stable")
        positions = np.argsort(self._order)
        for name, columns in self.output_indices_.items():
            at = positions[columns]
            start, stop = (int(at.min()), int(at.max()) + 1) if len(at) else (0, 0)
            self.output_indices_[name] = slice(start, stop) if stop - start == len(at) else at

    def _hstack(self, Xs: Any, *, n_samples: int) -> Any:
        if _have_codes(Xs):
            block = stack_codes(Xs)
            return NamedBlock(block.numbers, block.codes, block.sizes, self._names_out)
        frames = [*filter(is_frame, Xs)]
        if not self.sparse_output_ and any(
            has_non_numeric_values(X) or has_integers(X) for X in frames
        ):
            return stack_frames(Xs, frames[0].index, self._names_out)
        Xs = [expand_codes(X) for X in Xs]
        return super()._hstack(Xs, n_samples=n_samples)

    def _state(self) -> dict[str, Any]:
        """Return the state to save, with column selectors replaced by the columns they chose."""
        state = super()._state()
        if "transformers_" in state:
            state["transformers"] = [
                (name, fitted if _is_nested(given) else given, columns)
                for (_, given, _), (name, fitted, columns) in zip(
                    self.transformers, self.transformers_, strict=False
                )
            ]
        return state


class _Branch(NamedTuple):
    """A transformer and its input, a subset of the columns of the ``shared`` Dask DataFrame."""

    name: str
    transformer: Any
    table: FrameEncoding
    is_scalar: bool  # whether one column was given without a list, so that the input is a Series
    weight: float | None
    shared: Any

    def summarizer(self) -> Any:
        """Return a function that computes the first step's statistics on one partition.

        Returns None if that step does not need such statistics to be fitted.
        """
        first, *later = flatten_pipeline(self.transformer) or [None]
        if self.is_scalar and isinstance(first, LazyTransformer):
            open_for_transformer(self._input)  # raises, since this step needs 2D input
        return first._summarizer(self.table, later) if hasattr(first, "_summarizer") else None

    @property
    def keeps_surrogate(self) -> bool:
        """Whether to collect column statistics even though the first step does not need them.

        They are passed on as a `SurrogateSample`, a small table with the same statistics as the
        data, so that later pipeline steps can be fitted without another pass.
        """
        first, *_ = flatten_pipeline(self.transformer) or [None]
        is_passed_on = isinstance(first, FunctionTransformer | LazyTransformer)
        is_known = self.table.surrogate is not None or isinstance(first, ColumnTransformer)
        return is_passed_on and not (is_known or has_non_numeric_values(self.table.source))

    def fit_transform(self, summary: Any, y: Any) -> BranchOutput:
        """Fit and apply the transformer's pipeline steps in order.

        If ``summary`` is given, the first step is fitted from these precomputed column statistics.
        """
        steps = flatten_pipeline(self.transformer)
        table = self.table
        if summary is not None and hasattr(steps[0], "_with_summary"):
            table = steps[0]._with_summary(table, summary, steps[1:])
        elif summary is not None:
            table = replace(
                table, surrogate=SurrogateSample.of_summary(summary, table.source, False)
            )
        if _passes_through(self.transformer):
            return BranchOutput(table.frame, unchanged, table.source, table.surrogate).weighted(
                self.weight
            )
        is_opened = summary is not None or isinstance(steps[0], LazyTransformer)
        X: Any = table if is_opened else self._input
        for step in steps:
            is_combined = hasattr(step, "fit_transform")
            X = step.fit_transform(X, y) if is_combined else step.fit(X, y).transform(X)
            # Give the next step a DataFrame, as it would get if the data were in memory.
            if isinstance(step, LazyTransformer):
                X = in_container(X, table.frame, step)
        return self._features(X, X.shape[1])

    def transform(self, n_features: int) -> BranchOutput:
        """Apply the fitted transformer lazily."""
        if _passes_through(self.transformer):
            return BranchOutput(self.table.frame, unchanged, self.table.source).weighted(
                self.weight
            )
        is_lazy = next(_foreign_steps(self.transformer), None) is None
        return self._features(
            self.transformer.transform(self._input) if is_lazy else None, n_features
        )

    def transform_rows(self, rows: pd.DataFrame) -> Any:
        """Apply the fitted transformer to in-memory rows."""
        return _transform_part(self.transformer, self.is_scalar, None, rows[self.table.columns])

    @property
    def _input(self) -> Any:
        frame = self.table.frame
        return frame[frame.columns[0]] if self.is_scalar else frame

    def _features(self, result: Any, n_features: int) -> BranchOutput:
        if has_partitions(result):
            is_sparse = (
                getattr(flatten_pipeline(self.transformer)[-1], "sparse_output", False) is True
            )
            return BranchOutput.of_result(result, is_sparse).weighted(self.weight)
        # The transformer does not support lazy data, so it is applied to each partition.
        meta = np.empty((0, n_features))
        converter = partial(_transform_part, self.transformer, self.is_scalar, meta)
        return BranchOutput(self.table.frame, converter, meta).weighted(self.weight)


def _take(columns: pd.Index[Any], part: pd.DataFrame) -> pd.DataFrame:
    return part[columns]


def _transform_part(transformer: Any, is_scalar: bool, meta: Any, part: pd.DataFrame) -> Any:
    return transformer.transform(part.iloc[:, 0] if is_scalar else part) if len(part) else meta


@dataclass(frozen=True)
class _SharedSummary:
    """Each transformer's column statistics and a random sample of rows, for some partitions."""

    lengths: tuple[int, ...]
    branches: dict[str, Any]
    ranks: NDArray[np.uint64]
    sample: pd.DataFrame

    def __sizeof__(self) -> int:
        return sum(map(sizeof, (self.ranks, self.sample, *self.branches.values())))

    def finish(self) -> _SharedSummary:
        return replace(self, branches={name: finish(each) for name, each in self.branches.items()})

    def __add__(self, other: _SharedSummary) -> _SharedSummary:
        ranks = np.concatenate([self.ranks, other.ranks])
        rows = _draw_rows(ranks, self.sample.shape[1])
        return _SharedSummary(
            self.lengths + other.lengths,
            {name: summary + other.branches[name] for name, summary in self.branches.items()},
            ranks[rows],
            pd.concat([self.sample, other.sample]).iloc[rows],
        )


def _draw_rows(ranks: NDArray[np.uint64], n_columns: int) -> NDArray[np.intp]:
    return choose_rows(ranks, min(_SAMPLE_ROWS, _SAMPLE_VALUES // n_columns + 1))


def _shared_summarizer(branches: Sequence[_Branch]) -> Any:
    """Return a function that computes the statistics for all transformers on one partition.

    Returns None if no transformer needs statistics.
    """
    needed = [branch.summarizer() for branch in branches]
    if not any(needed):
        return None
    tasks = {}
    for branch, summarize in zip(branches, needed, strict=True):
        if summarize is not None:
            uses_target = _uses_target(branch.transformer, branch.table.source)
            tasks[branch.name] = summarize, branch.table.columns, uses_target
        elif branch.keeps_surrogate:
            tasks[branch.name] = make_summarizer(branch.table, False), branch.table.columns, False
    return partial(_summarize, tasks)


def _summarize(tasks: dict[str, Any], part: pd.DataFrame, number: int, y: Any) -> _SharedSummary:
    summaries = {
        name: summarize(part[columns], number, y=y if uses_target else None)
        for name, (summarize, columns, uses_target) in tasks.items()
    }
    ranks = rank_rows(np.arange(len(part)), seed=number)
    rows = _draw_rows(ranks, part.shape[1])
    return _SharedSummary(
        (len(part),), summaries, ranks[rows], part.iloc[rows].reset_index(drop=True)
    )


def _passes_through(transformer: Any) -> bool:
    return all(
        type(step) is FunctionTransformer and not step.func
        for step in flatten_pipeline(transformer)
    )


def _is_nested(transformer: Any) -> bool:
    return any(
        isinstance(step, sklearn.compose.ColumnTransformer)
        for step in flatten_pipeline(transformer)
    )


def _needs_target(transformer: Any) -> bool:
    return any(getattr(step, "_needs_target", False) for step in flatten_pipeline(transformer))


def _uses_target(transformer: Any, source: pd.DataFrame) -> bool:
    """Whether the pass over ``source`` that fits a branch's first step should read the target."""
    optional = (step for step in flatten_pipeline(transformer)[:1] if hasattr(step, "_uses_target"))
    return _needs_target(transformer) or any(step._uses_target(source) for step in optional)


def _foreign_steps(transformer: Any) -> Iterator[Any]:
    """Yield the steps that come from other libraries and would load all rows into memory."""
    for step in flatten_pipeline(transformer):
        if isinstance(step, ColumnTransformer):
            for _, each in step._named_branches():
                yield from _foreign_steps(each)
        elif not any(base.__module__.startswith("dask_dml.") for base in type(step).__mro__):
            yield step
        elif hasattr(step, "estimator") and hasattr(step, "fit_transform"):
            # A wrapper cannot make another library's cross fitting lazy.
            yield from _foreign_steps(step.estimator)


def _have_codes(Xs: Any) -> bool:
    """Whether any of the outputs ``Xs`` contains category codes and none is a sparse matrix."""
    has_codes = any(isinstance(X, CategoricalBlock) and X.sizes for X in Xs)
    return has_codes and not any(map(issparse, Xs))


def _values_per_row(X: Any) -> float:
    """Return the mean number of values that a sparse matrix would store for a row."""
    if isinstance(X, CategoricalBlock):
        return float(X.numbers.shape[1] + len(X.sizes))
    return float(X.nnz / max(X.shape[0], 1) if hasattr(X, "nnz") else X.shape[1])


def make_column_transformer(*transformers: Any, **options: Any) -> ColumnTransformer:
    """Construct a `ColumnTransformer` from (transformer, columns) pairs.

    Parameters
    ----------
    *transformers : tuple of (transformer, columns)
        Each transformer is named after its class.
    **options
        Other parameters of `ColumnTransformer`.

    Returns
    -------
    ColumnTransformer

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.compose import make_column_transformer
    >>> from dask_dml.preprocessing import StandardScaler
    >>> orders = pd.DataFrame({"amount": [10.0, 30.0], "weight": [1.5, 2.5]})
    >>> columns = make_column_transformer((StandardScaler(), ["amount"]), remainder="passthrough")
    >>> columns.fit(orders).get_feature_names_out().tolist()
    ['standardscaler__amount', 'remainder__weight']
    """
    made = sklearn.compose.make_column_transformer(*transformers, **options)
    return ColumnTransformer(**made.get_params(deep=False))


class make_column_selector(sklearn.compose.make_column_selector):  # noqa: N801
    """Create a callable that selects columns by dtype or name, for use in `ColumnTransformer`.

    Parameters are the same as in `sklearn.compose.make_column_selector`. The columns of a Dask
    DataFrame are selected from its metadata, without reading any data.

    Examples
    --------
    >>> import dask.dataframe as dd
    >>> import pandas as pd
    >>> from dask_dml.compose import make_column_selector
    >>> orders = pd.DataFrame({"country": ["NL", "DE"], "amount": [10.0, 30.0]})
    >>> make_column_selector(dtype_include="number")(dd.from_pandas(orders, npartitions=2))
    ['amount']
    """

    def __call__(self, df: Any) -> list[Any]:
        """Return the names of the selected columns of a pandas or Dask DataFrame."""
        names: list[Any] = super().__call__(df._meta if is_dask_frame(df) else df)
        return names


def __dir__() -> list[str]:
    return __all__
