"""The way in for transformers: the only module here that tells the kinds of container apart."""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeGuard, cast

import dask.array as da
import numpy as np
import pandas as pd
from dask.utils import format_bytes
from numpy.typing import NDArray
from scipy.sparse import issparse
from sklearn.base import BaseEstimator

from dask_dml._call.runtime.party_sums import open_party_sums
from dask_dml._data.block_statistics import count_sample_rows
from dask_dml._data.collections.chunking import BLOCK_BYTES
from dask_dml._data.collections.compute import current_workers
from dask_dml._data.collections.conversion import column_names, is_frame, unwrap_if_array
from dask_dml._data.collections.coordinates import is_data_array, read_coordinates
from dask_dml._data.collections.dask_arrays import (
    count_joined_bytes,
    densify,
    has_column_chunks,
    known_lengths,
    map_row_blocks,
    refuse_extra_dimensions,
    with_origin,
    with_whole_samples,
)
from dask_dml._data.collections.dask_frames import (
    EncodedRows,
    get_lengths,
    is_dask_frame,
    map_partitions,
    refuse_series,
)
from dask_dml._data.collections.integer_features import widen_integers
from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.encoding.surrogate import SurrogateSample
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.coordinates import check_coordinates
from dask_dml._data.inputs.raw_input import read_like_training
from dask_dml._data.inputs.rows import Rows, get_parties, open_rows
from dask_dml._data.inputs.transformer_input import (
    ArrayInput,
    FrameInput,
    MemoryInput,
    PandasInput,
    TransformerInput,
    reject_options,
)
from dask_dml._data.parties.federated_dataset import JoinedRows
from dask_dml._data.readers.read_frame import are_table_files, open_for_model
from dask_dml._data.values.dtypes import is_numpy_number
from dask_dml._data.values.origins import attach_record, get_record
from dask_dml._engine.query import Block
from dask_dml._math.matrix.categorical import expand_codes
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.compat.sklearn import with_default_output
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing._column_chunks import WideInput
from dask_dml.preprocessing._numbers import (
    check_features,
    count_features,
    map_numbers,
    select_numbers,
)

_ASSUMED_PARTITION_ROWS = 10_000  # if no step has counted them
_DENSE_COPIES = 2  # scikit-learn copies a dense block, and adds its result.


def open_input(step: BaseEstimator, X: object) -> TransformerInput:
    """Open X for a `LazyTransformer`, without reading it."""
    if isinstance(X, TransformerInput):
        return X
    rows = open_rows(X, reads_files=True)
    if not (rows.has_party_rows and step._learns_from_sums):
        rows.require_poolable(type(step).__name__)
    if step._n_one_hot:
        return BlockInput(rows)
    _check_dense_blocks_fit(step, rows)
    if rows.is_pinned:
        return PartyInput.open(step, rows)
    refuse_extra_dimensions(rows.X)
    features: Any = rows.collections("this transformer").X
    if isinstance(features, EncodedRows) and features.ndim == 2:
        encoding = features.encoding
        if features.is_rebuildable:  # Its frame may also hold the target.
            return FrameInput(
                features.to_frame(),
                encoding.given_as,
                lengths=encoding.lengths,
                dataset=encoding.dataset,
            )
        features = densify(features)
    if isinstance(features, da.Array):
        is_wide = rows.dataset is None and rows.names is None and is_too_wide(features, step)
        return WideInput(features) if is_wide else _open_array(features, rows)
    if not is_dask_frame(features):
        return open_in_memory(_unpack_numbers(features) if step._takes_only_numbers else features)
    refuse_series(features)
    column_names(features)  # raises on duplicate column names
    return FrameInput(
        features,
        "files" if are_table_files(X) else "frame",
        lengths=get_lengths(features),
        dataset=rows.origin,
    )


def _unpack_numbers(X: object) -> object:
    """Turn a frame of Arrow's numbers, as from polars, into floats. scikit-learn would box each."""
    if not isinstance(X, pd.DataFrame) or not X.shape[1]:
        return X
    if not all(isinstance(dtype, pd.ArrowDtype) and dtype.kind in "iuf" for dtype in X.dtypes):
        return X
    columns = [array.to_numpy(np.float64, na_value=np.nan) for array in column_arrays(X)]
    return pd.DataFrame(np.array(columns).T, X.index, X.columns, copy=False)


def open_in_memory(X: object) -> MemoryInput:
    """Open data that scikit-learn is to handle."""
    return PandasInput(X) if is_frame(X) else MemoryInput(X)


def is_too_wide(X: object, step: BaseEstimator) -> TypeGuard[da.Array]:
    """Whether whole rows would make too large blocks, and the step can do without them."""
    if not has_column_chunks(X) or X.ndim != 2:
        return False
    return count_joined_bytes(X) > BLOCK_BYTES and step._is_columnwise(X.dtype)


def _open_array(X: da.Array, rows: Rows) -> ArrayInput:
    n_features = count_features(rows)  # raises unless X is a matrix
    if rows.group_sizes:
        X = densify(X)
    if not isinstance(X._meta, np.ndarray):
        raise DataError(
            f"X is a dask array of {type(X._meta).__name__}, but dense blocks are required: "
            "scale sparse rows with Incremental(sklearn.preprocessing.MaxAbsScaler()), or "
            "convert them with X.map_blocks(lambda rows: rows.toarray())"
        )
    # Every task carries the labels, and a range takes no space.
    columns = pd.Index(rows.names or range(n_features))
    return ArrayInput(with_whole_samples(X), columns, lengths=known_lengths(X), dataset=rows.origin)


def name_features(X: object) -> object:
    """Turn encoded rows into a DataFrame, so that their names reach the next step."""
    if not isinstance(X, NamedBlock):
        return X
    frame = pd.DataFrame(X.toarray(), columns=X.columns)
    attach_record(frame, get_record(X))
    return frame


def as_matrix(X: object) -> NDArray[Any] | None:
    """Return a DataFrame of NumPy numbers as one array, and None for anything else.

    scikit-learn would make the same array, after inspecting each column in Python.
    """
    if not isinstance(X, pd.DataFrame):
        return None
    dtypes = set(X.dtypes.tolist())
    if dtypes and all(map(is_numpy_number, dtypes)):
        return X.to_numpy(np.result_type(*dtypes))
    return None


def _check_dense_blocks_fit(step: BaseEstimator, rows: Rows) -> None:
    """Raise IncompatibleError for codes, or an earlier step's sparse output, if too large dense."""
    X: Any = rows.container.collection
    is_sparse_output = isinstance(X, EncodedRows) and issparse(X._meta)
    if not (rows.is_lazy and (rows.group_sizes or is_sparse_output)):
        return
    n_rows = max(known_lengths(X) or [_ASSUMED_PARTITION_ROWS])
    nbytes = n_rows * step._count_dense_columns(X.shape[1]) * X.dtype.itemsize
    budgets = [
        worker.memory.copyable_bytes / min(worker.n_threads, X.numblocks[0])
        for worker in current_workers()
    ]
    if _DENSE_COPIES * nbytes > max(budgets, default=math.inf):
        raise IncompatibleError(
            f"{type(step).__name__} needs dense rows, but gets {X.shape[1]:,} sparse features, of "
            f"which {n_rows:,} rows would take {format_bytes(nbytes)}: apply it only to the "
            "numbers, with select([...]) of a dataset or in a branch of a ColumnTransformer "
            "before the encoding, or use smaller blocks"
        )


def open_like_training(step: BaseEstimator, given: object) -> tuple[TransformerInput, object]:
    """Open the input of `transform`. Also return the container that the result is to be like."""
    X = read_like_training(step, given)
    if get_parties(X) is not None:
        return open_input(step, X), X
    if hasattr(step, "feature_names_in_") and not step._n_one_hot:
        X = name_features(X)
    like = given if is_dask_frame(given) or is_frame(given) else X
    if are_table_files(X):
        frame = open_for_model(step, X).frame
        check_coordinates(step, frame)
        return open_input(step, frame) if step._n_one_hot else FrameInput(frame, "files"), like
    if step._coordinates or is_data_array(X):
        X = _match_labels(step, X)
        like = X if is_frame(X) else like  # The next step of a pipeline expects names too.
    opened = open_input(step, X)
    if isinstance(opened, WideInput) and hasattr(step, "feature_names_in_"):
        opened = _open_array(opened.array, open_rows(X))
    return opened, like


def _match_labels(step: BaseEstimator, X: object) -> object:
    """Compare coordinates with names, and label the columns of X as in the training data."""
    # A dataset that was written from a DataArray has its coordinates as column names. Once they
    # are compared, scikit-learn need not warn that only one of the two has names.
    rows = open_rows(X)
    check_coordinates(step, X if is_data_array(X) else rows.X)
    if rows.dataset is not None:
        rows.require_poolable("this transformer")
        features = widen_integers(rows.dataset.X)
        features = densify(features) if rows.dataset.categories else features
        return with_origin(features, (), rows.dataset)
    if not (hasattr(step, "feature_names_in_") and read_coordinates(X)):
        return X
    names = pd.Index(step.feature_names_in_)
    array: Any = rows.X  # that of a DataArray
    return with_origin(array, names, None) if rows.is_lazy else pd.DataFrame(array, None, names)


def map_as_given(function: Callable[[Any], Any], X: Any) -> object:
    """Apply a user's function to each block or partition, or to all of X if that has neither."""
    opened = unwrap_if_array(X, "X")
    X = X if is_data_array(X) else opened  # The function may use xarray's methods.
    if is_dask_frame(X):
        return map_partitions(function, X)
    if not isinstance(X, da.Array):
        return function(X)
    # A dummy row reveals the dtype and the width of the output.
    example = function(np.ones((1, X.shape[1]), X.dtype))
    return map_row_blocks(function, with_whole_samples(X), example.dtype, example.shape[1:])


def count_one_hot(X: object) -> int:
    """Return the number of features that X stores as category codes."""
    return sum(container_of(X).group_sizes)


@dataclass(frozen=True, eq=False)
class BlockInput(TransformerInput):
    """Rows of any kind, whose numbers a step transforms block by block; see `_numbers.py`."""

    rows: Rows

    @property
    def dtypes(self) -> set[object]:
        return {self.rows.dtype}

    def fit(self, step: BaseEstimator, y: object, **options: object) -> None:
        fitted = copy(step)
        fitted._n_one_hot = 0
        numbers = select_numbers(self.rows, step._n_one_hot)
        open_input(fitted, numbers).fit(fitted, y, **options)
        step._adopt(fitted, step._n_one_hot, count_features(self.rows), self.rows.names)

    def transform(self, step: BaseEstimator, **options: object) -> object:
        check_features(step, self.rows)
        convert = partial(with_default_output(step._for_numbers())._transform_rows, **options)
        return map_numbers(self.rows, convert, step, step._names_out)


@dataclass(frozen=True, eq=False)
class PartyInput(BlockInput):
    """Rows that stay with their parties, of which a transformer sees only sums."""

    @classmethod
    def open(cls, step: BaseEstimator, rows: Rows) -> PartyInput:
        """Raise IncompatibleError unless the step can work on these rows."""
        if issparse(cast(JoinedRows, rows.X).X._meta):
            raise IncompatibleError(
                f"{type(step).__name__} needs dense blocks, but the stores of the parties "
                f"{rows.parties} are sparse: leave out this step, or write dense stores"
            )
        return cls(rows)

    def fit(self, step: BaseEstimator, y: object, **options: object) -> None:
        reject_options(step, options)
        columns = pd.Index(self.rows.names or range(count_features(self.rows)))
        needs_bins = step._needs_quantiles or step._needs_counts
        if needs_bins:
            self.rows.disclose_bins(repr(step))
        with open_party_sums(self.rows.source()) as sums:
            statistics = sums.describe_columns(_select_one_hot)
            sample = np.empty((0, len(columns)))
            if needs_bins:
                n_sampled = count_sample_rows(len(columns))
                sample = sums.make_sample(statistics, n_sampled, _select_one_hot).toarray()
        step._fit_surrogate(
            SurrogateSample.of_statistics(columns, statistics, sample, step._needs_counts)
        )


def _select_one_hot(block: Block) -> BlockMatrix:
    """Return the features as `transform` gets them."""
    expanded: BlockMatrix = expand_codes(block.X)
    return expanded
