"""Apply different transformers to different columns of a table of any size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pandas as pd
import sklearn.compose
from dask.sizeof import sizeof
from numpy.typing import ArrayLike, NDArray
from scipy.sparse import issparse
from sklearn.base import BaseEstimator, clone
from sklearn.preprocessing import FunctionTransformer
from sklearn.utils.metadata_routing import process_routing
from sklearn.utils.validation import validate_data

from dask_dml._call.monitoring.stages import track_call
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import snapshot_function
from dask_dml._data.collections.conversion import is_frame, open_single_target
from dask_dml._data.collections.dask_frames import (
    get_meta,
    map_partitions,
    unchanged,
)
from dask_dml._data.encoding.branches import (
    BlockFormat,
    BranchOutput,
    has_integers,
    has_non_numeric_values,
    join_as_blocks,
    join_as_table,
    stack_codes,
    stack_frames,
)
from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.encoding.summarize import Summarizer
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.raw_input import read_stored_table
from dask_dml._data.inputs.set_output import in_container, names_out
from dask_dml._data.inputs.transformer_input import FrameInput, LazyInput, SummarizedInput
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.readers.read_frame import get_csv_options
from dask_dml._data.values.origins import (
    attach_record,
    format_origins,
    get_learned_record,
    parse_origins,
)
from dask_dml._math.matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._math.matrix.sampling import choose_rows, rank_rows
from dask_dml._utils.compat.sklearn import get_output_library
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.objects import has_our_base, join_reprs, without_none
from dask_dml._utils.pipelines import flatten_pipeline, is_identity
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._nested_models import check_whole_frame, copy_for_blocks
from dask_dml.preprocessing._base import LazyTransformer
from dask_dml.preprocessing._input import open_input

if TYPE_CHECKING:
    import dask.dataframe as dd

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
    `PCA` need additional passes, and so does each later step of a pipeline. The density that
    is compared with ``sparse_threshold`` is estimated from up to 1,000 random rows.

    A dataset with categories, dates or text is treated like its table, ``dataset.to_frame()``.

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

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit the transformers, and join their features; see `fit` and `transform`."""
        features = super().fit_transform(X, y, **options)
        origins = {}
        for branch, transformer, _ in self.transformers_:
            prefix = f"{branch}__" if self.verbose_feature_names_out else ""
            for step in flatten_pipeline(transformer):
                for name, origin in parse_origins(get_learned_record(step)).items():
                    columns = tuple(prefix + column for column in origin.columns)
                    origins[prefix + name] = origin._replace(columns=columns, is_new=True)
        attach_record(features, format_origins(origins) if origins else "")
        return features

    def get_feature_names_out(self, input_features: ArrayLike | None = None) -> NDArray[np.object_]:
        """Return the output feature names; numeric features come before one-hot features."""
        names: NDArray[np.object_] = super().get_feature_names_out(input_features)
        return names if self._order is None else names[self._order]

    @property
    def _names_out(self) -> pd.Index[Any]:
        try:
            return names_out(self)
        except AttributeError:  # a transformer such as `HashingVectorizer` has no feature names
            ends = [
                indices.stop if isinstance(indices, slice) else indices.max() + 1
                for indices in self.output_indices_.values()
            ]
            return pd.RangeIndex(max(ends))

    @property
    def _needs_target(self) -> bool:  # type: ignore[override]
        return any(map(_needs_target, self._list_steps()))

    def _name_training(self, X: object) -> object:
        dataset = container_of(X).dataset
        if dataset is not None and _list_raw_only_columns(dataset):
            return read_stored_table(dataset)
        return super()._name_training(X)

    def _takes_raw_table(self, dataset: BaseDataset) -> bool:
        """Whether the training data had columns that are not among the dataset's features."""
        fitted_columns = getattr(self, "feature_names_in_", ())
        return not _list_raw_only_columns(dataset).isdisjoint(fitted_columns)

    def _uses_target(self, source: pd.DataFrame) -> bool:
        return any(_uses_target(branch, source) for _, branch in self._named_branches())

    def _get_target(self, table: LazyInput, y: object) -> Any:
        """Return the target for the pass that summarizes the columns, or None if it needs none."""
        if self._needs_target:
            return super()._get_target(table, y)
        return open_single_target(y) if self._uses_target(table.source) else None

    def _csv_options(self) -> CsvOptions:
        # Transformers that were given no columns are never fitted, so we skip them.
        of_branches = [get_csv_options(entry.transformer) for entry in self._list_used(fitted=True)]
        as_text: list[str] = []
        known_decimals: dict[str, str] = {}
        for options in (super()._csv_options(), *of_branches):
            as_text.extend(options.as_text)
            known_decimals.update(options.known_decimals)
        return CsvOptions(as_text=as_text, known_decimals=known_decimals)

    def _list_used(self, fitted: bool) -> list[_TransformerEntry]:
        """List the transformers that have columns, and are not set to "drop"."""
        entries = self._iter(
            fitted, column_as_labels=False, skip_drop=True, skip_empty_columns=True
        )
        return [_TransformerEntry(*entry) for entry in entries]

    def _named_branches(self) -> list[tuple[str, BaseEstimator | str]]:
        named = [(name, transformer) for name, transformer, _ in self.transformers]
        return [*named, ("remainder", self.remainder)]

    def _list_steps(self) -> list[BaseEstimator]:
        """List the pipeline steps of all branches."""
        return [step for _, branch in self._named_branches() for step in flatten_pipeline(branch)]

    def _open_branches(self, table: LazyInput) -> list[_Branch]:
        """Validate the transformers and resolve their columns, as scikit-learn's ``fit`` does.

        Each branch gets a clone of its transformer, or a `FunctionTransformer` for "passthrough".
        """
        self._validate_params()
        self._validate_transformers()
        self._refuse_foreign_steps()
        validate_data(self, table.source, skip_check_array=True)
        self._validate_column_callables(table.source)
        self._validate_remainder(table.source)

        branches = []
        for branch in self._branches(table, fitted=False):
            if isinstance(branch.transformer, str):
                passthrough = FunctionTransformer(
                    accept_sparse=True, check_inverse=False, feature_names_out="one-to-one"
                )
                transformer = passthrough.fit(branch.table.source)
            else:
                transformer = clone(branch.transformer)
            branches.append(branch._replace(transformer=transformer))
        return branches

    def _refuse_foreign_steps(self) -> None:
        for name, transformer in self._named_branches():
            foreign = next(_foreign_steps(transformer), None)
            if foreign is not None:
                raise IncompatibleError(
                    f"{type(foreign).__name__}, in the branch {name!r}, cannot be fitted on Dask "
                    "data within a ColumnTransformer: use a transformer from dask_dml, such as "
                    "dask_dml.preprocessing.BlockTransformer for a custom function"
                )

    def _branches(self, table: LazyInput, fitted: bool) -> list[_Branch]:
        """Pair each transformer that is used with its input columns of ``table``.

        With ``fitted``, these are the fitted transformers, and ``table`` may have its columns in
        another order than during the fit.
        """
        frame = table.as_frame().frame
        entries = self._list_used(fitted)
        if not entries:
            raise DataError(
                "ColumnTransformer would drop all columns of X: give a transformer some columns, "
                "or use remainder='passthrough'"
            )
        positions_by_branch = self._transformer_to_input_indices
        used_positions = sorted({j for entry in entries for j in positions_by_branch[entry.name]})
        column_names = self._match_columns(frame, used_positions) if fitted else frame.columns
        # All branches select from this frame, so that one read of a partition serves them all.
        shared = frame[list(column_names[used_positions])]

        branches = []
        for entry in entries:
            positions = positions_by_branch[entry.name]
            branch = _Branch(
                name=entry.name,
                transformer=entry.transformer,
                table=_select_input(shared, column_names[positions], table.lengths),
                is_scalar=np.isscalar(entry.columns),
                weight=entry.weight,
                shared=shared,
            )
            branches.append(branch)
        return branches

    def _summarizer(self, table: LazyInput) -> Summarizer | None:
        return _shared_summarizer(self._open_branches(table))

    def _check_routing(self, options: dict[str, Any]) -> dict[str, Any]:
        given = without_none(options)
        if given and not sklearn.get_config()["enable_metadata_routing"]:
            raise IncompatibleError(
                f"ColumnTransformer passes on {min(given)}=... only by metadata routing: call "
                "sklearn.set_config(enable_metadata_routing=True)"
            )
        return given

    def _fit_table(self, table: LazyInput, y: object, **options: object) -> LazyInput:
        self._fit_transform_table(table, y, **options)
        return table

    def _fit_transform_table(self, table: LazyInput, y: object, **options: object) -> Any:
        """Fit the branches, which share a pass over the data, and return their joined features."""
        options = self._check_routing(options)
        table = table.as_frame()
        branches = self._open_branches(table)
        target = self._get_target(table, y)  # None unless the shared pass reads the target
        routes = process_routing(self, "fit_transform", **options)
        routed = {branch.name: routes[branch.name].get("fit_transform", {}) for branch in branches}
        # The shared pass reads no metadata, so a branch that gets weights makes its own.
        sharing = [branch for branch in branches if not routed[branch.name]]
        summarize = _shared_summarizer(sharing)
        shared = replace(table, frame=branches[0].shared)  # only the columns that are used
        summary: _SharedSummary | None = None
        if summarize is not None:
            with track_call(self) as call:
                call.begin("learning the columns")
                summary = shared.sum(summarize, target)
            table = replace(table, lengths=summary.lengths)
            branches = self._open_branches(table)  # again, now with the partitions' lengths

        branch_summaries = {} if summary is None else summary.branches
        branch_target = y if target is None else target
        if branch_target is None and table.dataset is not None:
            branch_target = table.dataset.y  # A step may read it in a pass of its own.
        outputs = []
        for branch in branches:
            output = branch.fit_transform(
                branch_summaries.get(branch.name), branch_target, routed[branch.name]
            )
            outputs.append(output.weighted(branch.weight))
        metas = [output.meta for output in outputs]
        self._update_fitted_transformers([branch.transformer for branch in branches])
        self._record_output_indices(metas)

        if any(map(issparse, metas)):
            # The density is estimated from a sample of the rows, so a pass is needed after all.
            if summary is None:
                draw_sample_only = partial(_summarize, {})
                summary = shared.sum(draw_sample_only)
                table = replace(table, lengths=summary.lengths)
            blocks = [
                branch.transform_rows(summary.sample) if issparse(meta) else meta
                for branch, meta in zip(branches, metas, strict=True)
            ]
            self._choose_sparsity(blocks)
        return self._join(outputs, table)

    def _transform_table(self, table: LazyInput) -> object:
        table = table.as_frame()
        branches = self._branches(table, fitted=True)
        positions = np.arange(len(self._names_out))
        outputs = []
        for branch in branches:
            # Count the branch's output columns, whether their indices are a slice or an array.
            n_features = len(positions[self.output_indices_[branch.name]])
            outputs.append(branch.transform(n_features).weighted(branch.weight))
        return self._join(outputs, table)

    def _join(self, outputs: Sequence[BranchOutput], table: FrameInput) -> object:
        """Lazily put the outputs side by side, such that ``table`` is read once."""
        metas = [output.meta for output in outputs]
        layout: BlockFormat = "sparse" if self.sparse_output_ else "dense"
        had_codes_in_fit = self._order is not None
        if had_codes_in_fit and _have_codes(metas):
            layout = "codes"
        names = self._names_out
        # An array would lose text, and round long integers on the way to a DataFrame.
        returns_frame = table.given_as == "frame" or get_output_library(self) != "default"
        keeps_integers = returns_frame and any(map(has_integers, metas))
        if layout == "dense" and (keeps_integers or any(map(has_non_numeric_values, metas))):
            from dask_dml._utils.compat.dask import mark_features

            return mark_features(join_as_table(outputs, names), table.lengths, table.dataset)
        joined = join_as_blocks(outputs, layout)
        # Sparse output has no column names, just as for in-memory input.
        columns = pd.RangeIndex(len(names)) if layout == "sparse" else names
        return replace(table, frame=joined.frame).map(joined.converter, joined.meta, columns)

    def _match_columns(self, frame: dd.DataFrame, used_positions: list[int]) -> pd.Index[Any]:
        """Return the labels of the columns in the order of `fit`. Raise if a used one is absent."""
        names: pd.Index[Any] = pd.Index(getattr(self, "feature_names_in_", frame.columns))
        if not hasattr(self, "feature_names_in_"):
            validate_data(self, frame._meta, reset=False, skip_check_array=True)
        elif absent := sorted(set(names[used_positions]).difference(frame.columns)):
            raise DataError(f"columns are missing: X lacks {join_reprs(absent)}")
        return names

    def _choose_sparsity(self, Xs: Sequence[Any]) -> None:
        """Decide whether the output is sparse, by comparing its density with ``sparse_threshold``.

        This follows scikit-learn. For one-hot features, only the ones count towards the density.
        """
        self.sparse_output_ = False
        if any(map(issparse, Xs)):
            density = sum(map(_values_per_row, Xs)) / sum(X.shape[1] for X in Xs)
            self.sparse_output_ = bool(density < self.sparse_threshold)

    def _record_output_indices(self, Xs: Sequence[Any]) -> None:
        """Record each transformer's output indices, with numeric features before one-hot ones.

        This also sets ``_order`` and ``sparse_output_``.
        """
        super()._record_output_indices(Xs)
        self._choose_sparsity(Xs)
        self._order = None
        if not _have_codes(Xs):
            return
        is_one_hot = np.concatenate([_mark_one_hot(X) for X in Xs])
        self._order = np.argsort(is_one_hot, kind="stable")
        new_positions = np.argsort(self._order)  # the inverse permutation
        for name, columns in self.output_indices_.items():
            self.output_indices_[name] = _as_slice_if_contiguous(new_positions[columns])

    def _hstack(self, Xs: Sequence[Any], *, n_samples: int) -> Any:
        """Stack in-memory outputs, keeping category codes and the dtypes of text and integers."""
        if _have_codes(Xs):
            block = stack_codes(Xs)
            return NamedBlock.of_block(block, self._names_out)
        frames = list(filter(is_frame, Xs))
        needs_dtypes = any(has_non_numeric_values(X) or has_integers(X) for X in frames)
        if needs_dtypes and not self.sparse_output_:
            return stack_frames(Xs, frames[0].index, self._names_out)
        Xs = [expand_codes(X) for X in Xs]
        return super()._hstack(Xs, n_samples=n_samples)

    def _state(self) -> dict[str, Any]:
        """Return the state to save, with column selectors replaced by the columns they chose."""
        state = super()._state()
        if "transformers_" not in state:
            return state
        transformers = []
        # `transformers_` may have one more entry, for the remainder.
        entries = zip(self.transformers, self.transformers_, strict=False)
        for (_, unfitted, _), (name, fitted, columns) in entries:
            # A nested ColumnTransformer can resolve its own selectors only if it is fitted.
            transformers.append((name, fitted if _is_nested(unfitted) else unfitted, columns))
        state["transformers"] = transformers
        return state


class _TransformerEntry(NamedTuple):
    """What scikit-learn's ``_iter`` yields for a transformer."""

    name: str
    transformer: BaseEstimator
    columns: object
    weight: float | None


class _Branch(NamedTuple):
    """A transformer and its input, a subset of the columns of the ``shared`` Dask DataFrame."""

    name: str
    transformer: BaseEstimator
    table: FrameInput
    is_scalar: bool  # whether one column was given without a list, so that the input is a Series
    weight: float | None
    shared: dd.DataFrame

    def summarizer(self) -> Summarizer | None:
        """Return a function that computes the first step's statistics on one partition.

        Returns None if that step does not need such statistics to be fitted.
        """
        steps = flatten_pipeline(self.transformer)
        if not steps:
            return None
        first = steps[0]
        if self.is_scalar and isinstance(first, LazyTransformer):
            open_input(first, self._input)  # raises, since this step needs 2D input
        return first._summarizer(self.table) if hasattr(first, "_summarizer") else None

    def fit_transform(self, summary: Any, y: Any, options: dict[str, object]) -> BranchOutput:
        """Fit and apply the transformer's pipeline steps in order.

        If ``summary`` is given, the first step is fitted from these precomputed column statistics.
        """
        if options:  # A pipeline routes them to its steps.
            features = self.transformer.fit_transform(self._input, y, **options)
            return self._wrap_result(features, features.shape[1])
        if _passes_through(self.transformer):
            return BranchOutput(self.table.frame, unchanged, self.table.source)
        X = self._input
        if summary is not None:
            X = SummarizedInput(self.table.frame, lengths=self.table.lengths, summary=summary)
        for step in flatten_pipeline(self.transformer):
            if hasattr(step, "fit_transform"):
                X = step.fit_transform(X, y)
            else:
                X = step.fit(X, y).transform(X)
            # Give the next step a DataFrame, as it would get if the data were in memory.
            if isinstance(step, LazyTransformer):
                X = in_container(X, self.table.frame, step)
        return self._wrap_result(X, X.shape[1])

    def transform(self, n_features: int) -> BranchOutput:
        """Apply the fitted transformer lazily."""
        if _passes_through(self.transformer):
            return BranchOutput(self.table.frame, unchanged, self.table.source)
        has_foreign_step = next(_foreign_steps(self.transformer), None) is not None
        if has_foreign_step:
            return self._transform_by_partition(n_features)
        return self._wrap_result(self.transformer.transform(self._input), n_features)

    def transform_rows(self, rows: pd.DataFrame) -> Any:
        """Apply the fitted transformer to in-memory rows."""
        return _transform_part(
            self.transformer, self.is_scalar, meta=None, part=rows[self.table.source.columns]
        )

    @property
    def _input(self) -> Any:
        frame = self.table.frame
        return frame[frame.columns[0]] if self.is_scalar else frame

    def _wrap_result(self, result: object, n_features: int) -> BranchOutput:
        """Convert the transformer's lazy result to this branch's output.

        If the result is not made of a DataFrame's partitions, it is discarded, and the transformer
        is applied to each partition instead.
        """
        return BranchOutput.of_result(result) or self._transform_by_partition(n_features)

    def _transform_by_partition(self, n_features: int) -> BranchOutput:
        """Apply a transformer that does not support lazy data to each partition."""
        meta = np.empty((0, n_features))
        check_whole_frame(self.transformer, self._input)
        copied = copy_for_blocks(self.transformer)
        converter = partial(_transform_part, copied, self.is_scalar, meta)
        return BranchOutput(self.table.frame, snapshot_function(converter), meta)


def _list_raw_only_columns(dataset: BaseDataset) -> set[str]:
    """Return the columns of categories, dates and text, unless the rows belong to parties."""
    if dataset.parties:
        return set()
    return {*dataset._raw_columns.encoded, *dataset.unencoded_columns}


def _select_input(
    shared: dd.DataFrame,
    columns: pd.Index[Any],
    lengths: tuple[int, ...] | None,
) -> FrameInput:
    """Return the input of one branch: its ``columns`` of the frame that all branches share."""
    # We select the columns inside a function to hide the selection from Dask's optimizer.
    # Otherwise, Dask would push it into the reader and read the data once per transformer.
    selection = map_partitions(partial(_take, columns), shared, lengths)
    return FrameInput(selection, lengths=lengths)


def _take(columns: pd.Index[Any], part: pd.DataFrame) -> pd.DataFrame:
    return part[columns]


def _transform_part(
    transformer: BaseEstimator, is_scalar: bool, meta: Any, part: pd.DataFrame
) -> Any:
    """Transform a partition. An empty one, which scikit-learn would reject, gives ``meta``."""
    if not len(part):
        return meta
    return transformer.transform(part.iloc[:, 0] if is_scalar else part)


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
        """Do any work that the branches' summaries put off while they were being added up."""
        return replace(
            self, branches={name: total.finish() for name, total in self.branches.items()}
        )

    def __add__(self, other: _SharedSummary) -> _SharedSummary:
        """Merge two summaries. The sample keeps the rows with the smallest random ranks."""
        ranks = np.concatenate([self.ranks, other.ranks])
        rows = _draw_rows(ranks, self.sample.shape[1])
        return _SharedSummary(
            lengths=self.lengths + other.lengths,
            branches={name: total + other.branches[name] for name, total in self.branches.items()},
            ranks=ranks[rows],
            sample=pd.concat([self.sample, other.sample]).iloc[rows],
        )


def _draw_rows(ranks: NDArray[np.uint64], n_columns: int) -> NDArray[np.intp]:
    return choose_rows(ranks, min(_SAMPLE_ROWS, _SAMPLE_VALUES // n_columns + 1))


class _BranchTask(NamedTuple):
    summarize: Summarizer
    columns: pd.Index[Any]
    uses_target: bool


def _shared_summarizer(branches: Sequence[_Branch]) -> Summarizer | None:
    """Return a function that computes the statistics for all transformers on one partition.

    Returns None if no transformer needs statistics.
    """
    tasks = {}
    for branch in branches:
        if (summarize := branch.summarizer()) is not None:
            source = branch.table.source
            uses_target = _uses_target(branch.transformer, source)
            tasks[branch.name] = _BranchTask(summarize, source.columns, uses_target)
    return partial(_summarize, tasks) if tasks else None


def _summarize(
    tasks: dict[str, _BranchTask], part: pd.DataFrame, number: int, y: object
) -> _SharedSummary:
    """Summarize partition ``number`` for each branch, and draw a random sample of its rows."""
    summaries = {
        name: task.summarize(part[task.columns], number, y=y if task.uses_target else None)
        for name, task in tasks.items()
    }
    ranks = rank_rows(np.arange(len(part)), seed=number)
    rows = _draw_rows(ranks, part.shape[1])
    sample = part.iloc[rows].reset_index(drop=True)
    return _SharedSummary(
        lengths=(len(part),), branches=summaries, ranks=ranks[rows], sample=sample
    )


def _passes_through(transformer: BaseEstimator) -> bool:
    """Whether every step is a `FunctionTransformer` without a function, and so does nothing."""
    return all(map(is_identity, flatten_pipeline(transformer)))


def _is_nested(transformer: BaseEstimator) -> bool:
    """Whether a branch's transformer is, or has as a step, another `ColumnTransformer`."""
    return any(
        isinstance(step, sklearn.compose.ColumnTransformer)
        for step in flatten_pipeline(transformer)
    )


def _needs_target(step: BaseEstimator) -> bool:
    return getattr(step, "_needs_target", False)


def _uses_target(transformer: BaseEstimator, source: pd.DataFrame) -> bool:
    """Whether the pass over ``source`` that fits a branch's first step should read the target."""
    return any(
        _needs_target(first) or (hasattr(first, "_uses_target") and first._uses_target(source))
        for first in flatten_pipeline(transformer)[:1]
    )


def _foreign_steps(transformer: BaseEstimator) -> Iterator[BaseEstimator]:
    """Yield the steps that come from other libraries and would load all rows into memory."""
    for step in flatten_pipeline(transformer):
        if isinstance(step, ColumnTransformer):
            for _, branch in step._named_branches():
                yield from _foreign_steps(branch)
        elif not has_our_base(step):
            yield step
        elif hasattr(step, "estimator") and hasattr(step, "fit_transform"):
            # A wrapper cannot make another library's cross fitting lazy.
            yield from _foreign_steps(step.estimator)


def _have_codes(Xs: Sequence[Any]) -> bool:
    """Whether any of the outputs ``Xs`` contains category codes and none is a sparse matrix."""
    has_codes = any(isinstance(X, CategoricalBlock) and X.sizes for X in Xs)
    return has_codes and not any(map(issparse, Xs))


def _mark_one_hot(X: Any) -> NDArray[np.bool_]:
    """Return a mask of the features that an output stores as category codes."""
    numbers = X.numbers if isinstance(X, CategoricalBlock) else X
    return np.arange(X.shape[1]) >= int(numbers.shape[1])


def _as_slice_if_contiguous(positions: NDArray[np.intp]) -> slice | NDArray[np.intp]:
    if not len(positions):
        return slice(0, 0)
    start = int(positions.min())
    stop = int(positions.max()) + 1
    return slice(start, stop) if stop - start == len(positions) else positions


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
    template = sklearn.compose.make_column_transformer(*transformers, **options)
    return ColumnTransformer(**template.get_params(deep=False))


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
        names: list[Any] = super().__call__(get_meta(df))
        return names


def __dir__() -> list[str]:
    return __all__
