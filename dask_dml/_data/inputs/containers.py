"""The kinds of container that hold rows. `container_of` is the one place that tells them apart.

    InMemory            an array, a sparse matrix or a list
        LocalTable      a pandas DataFrame
        LocalCodes      what our encoders return for one
    Lazy                a Dask array
        LazyTable       a Dask DataFrame or Series
        LazyCodes       an array that is computed from the partitions of one
        PartyResults    an array whose chunks belong to parties
        Stored          a dataset
            PartyRows       the stores of parties that hold different rows
            PartyColumns    the stores of parties that hold different columns

Callers say what they want done, and each class knows how to do it. All have `features`, `map`,
`map_raw`, `to_dask_array` and `load`, which `Lazy` describes.

The one question that a caller may ask is `is_lazy`, which narrows the type for mypy. If you need
another operation, add it here, and no `isinstance` to a model. `Rows.X` has the type `object`, so
mypy rejects code that assumes a kind. The layers below convert and store the collections, and so
still know them by type.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeAlias, TypeVar, cast

import dask.array as da
import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from dask.delayed import Delayed, delayed
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import issparse
from sklearn.utils.validation import check_array

from dask_dml._data.blocks.block_source import DaskSource
from dask_dml._data.blocks.parties.access import require_access
from dask_dml._data.blocks.parties.masked_sums import add_at_parties
from dask_dml._data.blocks.parties.results import PartyArray, Placement, refuse_party_results
from dask_dml._data.collections.base_dataset import BaseDataset, Parties
from dask_dml._data.collections.coded_array import CodedArray, get_group_sizes
from dask_dml._data.collections.column_sums import ColumnSum
from dask_dml._data.collections.compute import compute_sum, compute_tasks, to_parts
from dask_dml._data.collections.conversion import (
    as_standard,
    column_names,
    join_blocks,
    lazy_arrays,
    read_local_features,
    unwrap_array,
)
from dask_dml._data.collections.dask_arrays import (
    WRAPPER_ADVICE,
    align_row_chunks,
    is_federated,
    join_chunks,
    map_row_blocks,
    refuse_extra_dimensions,
    with_known_chunks,
    with_origin,
    with_whole_samples,
)
from dask_dml._data.collections.dask_frames import (
    DaskCollection,
    EncodedRows,
    check_partition_sizes,
    delayed_partitions,
    freeze_frames,
    get_dataset,
    get_lengths,
    is_dask_frame,
    is_of_frame,
    map_frame,
    map_partitions,
    open_blocks,
    unchanged,
)
from dask_dml._data.collections.integer_features import widen_integers
from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.encoding.batch_check import BatchCheck
from dask_dml._data.encoding.checked_encoding import encode_partitions, encode_rows
from dask_dml._data.encoding.cross_fitting import add_random_groups, with_random_groups
from dask_dml._data.encoding.encoders import NamedBlock, TableEncoder
from dask_dml._data.parties.federated_dataset import (
    JoinedDataset,
    JoinedRows,
    OwnedDataset,
    TransformedRows,
    require_features,
)
from dask_dml._data.parties.ownership import Ownership
from dask_dml._data.values.dtypes import float_type
from dask_dml._data.values.masks import fill_masked, undo_filling, widen_and_fill
from dask_dml._data.values.names import default_names
from dask_dml._faults.interrupts import spare_workers
from dask_dml._faults.scope import using_cluster
from dask_dml._math.matrix.categorical import CategoricalBlock, coded_row_nbytes
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, empty_csr
from dask_dml._utils.compat.sklearn import is_called_by_calibration
from dask_dml.errors import DataError, IncompatibleError

if TYPE_CHECKING:
    import dask.dataframe as dd

Values_co = TypeVar("Values_co", covariant=True)
DatasetT = TypeVar("DatasetT", bound=BaseDataset)
Total = TypeVar("Total")
Container: TypeAlias = "InMemory[object] | Lazy[object]"
Validated: TypeAlias = tuple[BlockMatrix, NDArray[Any]]  # features and their target
FloatType: TypeAlias = np.dtype[np.floating[Any]]
BlockFunction: TypeAlias = Callable[[BlockMatrix], BlockMatrix]
Table: TypeAlias = "LocalTable | LazyTable"

FLOATS = (np.float64, np.float32)
# Arguments for scikit-learn's input validation. We skip its check for NaN and infinity, because
# they are detected later, in the first pass over the data or during prediction.
CHECKS: dict[str, Any] = {"accept_sparse": "csr", "dtype": FLOATS, "ensure_all_finite": False}


def open_container(X: object, argument: str = "X", *, reads_files: bool = False) -> Container:
    """Open the dataset, array or DataFrame that X is, names or wraps; see `open_rows`."""
    spare_workers()
    if reads_files:
        from dask_dml._data.readers.read_frame import are_table_files, read_frame

        if are_table_files(X):
            X = read_frame(X)
    if is_store(X):
        from dask_dml._data.zarr.dataset import open_single_dataset

        X = open_single_dataset(X)
    container = container_of(X)
    if container.dataset is None:
        refuse_party_results(X, argument)
        return container_of(unwrap_array(X, argument))
    if container.dataset.owner is not None:  # A lazy result would fail only when it is computed.
        require_access(container.dataset.owner)
    require_features(container.dataset)
    return container


def is_store(X: object) -> bool:
    """Whether X is a path or a Zarr store."""
    # We recognize zarr types by their module name, to avoid importing zarr for plain arrays. A zarr
    # object with a shape is an array of features rather than a store.
    is_of_zarr = type(X).__module__.startswith("zarr.") and not hasattr(X, "shape")
    return is_of_zarr or isinstance(X, str | os.PathLike)


def open_if_lazy(values: object) -> Container:
    """Open a Dask collection, a dataset or an array on disk. Other values keep their types."""
    container = container_of(values)
    if container.table is not None or not (container.is_lazy or hasattr(values, "chunks")):
        return container
    opened = open_container(values)
    return opened if opened.is_lazy else container


def container_of(values: object) -> Container:
    """Wrap a value in the class for its kind. Nothing is opened, converted or checked."""
    if isinstance(values, np.ndarray):  # This comes first, so that one row is predicted quickly.
        return InMemory(values)
    if isinstance(values, pd.DataFrame):
        return LocalTable(values)
    if isinstance(values, TransformedRows):
        return PartyRows(values.joined)
    for kind, container in _CONTAINERS.items():
        if isinstance(values, kind):
            return container(values)
    if is_dask_frame(values):
        return LazyTable(cast("dd.DataFrame", values))
    return Lazy(values) if is_dask_collection(values) else InMemory(values)


def table_of(frame: Any) -> Table:
    """Like `container_of`, for a value that is known to be a pandas or Dask DataFrame."""
    return LazyTable(frame) if is_dask_frame(frame) else LocalTable(frame)


@dataclass(frozen=True)
class RowFunction:
    """A function of blocks of numeric features, with what `Rows.map` must know about it.

    - ``dtype``, ``row_shape``: those of its result for one row.
    - ``estimator``: whom errors name.
    - ``check_width``: raises an error unless the function takes this number of columns.
    - ``name_features``: names the result's columns. It is None unless these are new features.
    - ``place``: says where parties compute. If it is None, their data is refused.
    - ``group_sizes``: the ``sizes`` of its result, if that is a `CategoricalBlock`.
    - ``is_sparse``: whether its result is a CSR matrix.
    """

    apply: BlockFunction
    dtype: DTypeLike
    row_shape: tuple[int, ...]
    estimator: object
    check_width: Callable[[int], None]
    name_features: Callable[[], Any] | None = None
    place: Callable[[Parties], Placement] | None = None
    group_sizes: tuple[int, ...] = ()
    is_sparse: bool = False

    def name_columns(self) -> Any:
        """Return the labels of the result's columns, or None if it is a vector."""
        if self.row_shape and self.name_features is not None:
            return self.name_features()
        return _number_columns(self.row_shape)

    def map_array(self, X: da.Array) -> da.Array:
        """Apply the function lazily. Chunks of columns are joined, unless it is a `ColumnSum`."""
        if X.ndim < 2:
            raise DataError(
                f"X must have 2 dimensions, found shape {X.shape}: select a single sample "
                "with X[[i]] instead of X[i]"
            )
        self.check_width(X.shape[1])
        if isinstance(self.apply, ColumnSum):
            return self.apply.map(X, self.dtype, self.row_shape)
        whole = with_whole_samples(X)
        mapped = map_row_blocks(self.apply, whole, self.dtype, self.row_shape)
        if self.is_sparse:
            mapped = mapped.map_blocks(as_csr, mapped.dtype, meta=empty_csr(0, mapped.dtype))
        return CodedArray.wrap(mapped, self.group_sizes)

    def map_frame(self, X: dd.DataFrame | EncodedRows) -> da.Array:
        """Apply the function lazily to each partition, so that the result keeps their index."""
        if self.name_features is None and is_of_frame(X) and is_called_by_calibration():
            # It would fail on predictions of unknown length, with an error that names no remedy.
            raise DataError(f"X is a Dask DataFrame, but {WRAPPER_ADVICE}")
        mapped = map_frame(
            self.apply, X, self.dtype, self.name_columns(), self.group_sizes, self.is_sparse
        )
        self.check_width(len(X.columns))
        return mapped


def _number_columns(row_shape: tuple[int, ...]) -> pd.RangeIndex | None:
    return pd.RangeIndex(row_shape[0]) if row_shape else None


class _Container(Generic[Values_co]):
    """Features, targets or results, with what is known about them before any is read."""

    dataset: BaseDataset | None = None  # the values, if they are a dataset or a view of some
    origin: BaseDataset | None = None  # also the dataset that a transformer has computed them from
    parties: Parties | None = None  # on whose workers the values must stay
    pinned_rows: JoinedRows | None = None  # the dataset, if these parties hold different rows
    pinned_columns: OwnedDataset | None = None  # the dataset, if they hold different columns

    def __init__(self, values: Values_co) -> None:
        self.values = values

    @property
    def table(self) -> Table | None:
        """The container itself if it holds a pandas or Dask DataFrame, and otherwise None."""
        return None

    @property
    def collection(self) -> object:
        """The values themselves, or the Dask array of a dataset."""
        return self.values

    @property
    def names(self) -> list[str] | None:
        """The column names, or None if the columns are unnamed."""
        return column_names(self.values)

    @property
    def group_sizes(self) -> tuple[int, ...]:
        """The ``sizes`` of the blocks if they are `CategoricalBlock` objects; see `Rows`."""
        return get_group_sizes(self.collection)

    @property
    def is_sparse(self) -> bool:
        """Whether the values are lazy, and have sparse blocks other than category codes."""
        return issparse(getattr(self.collection, "_meta", None)) and not self.group_sizes

    @property
    def is_joined(self) -> bool:
        """Whether the rows come from joined stores, whose rules for selections need row indices."""
        return isinstance(self.dataset, JoinedDataset) or is_federated(self.values)

    @property
    def pinned(self) -> JoinedDataset | None:
        """The dataset if it must stay with its `parties`, and otherwise None."""
        dataset = self.dataset
        return dataset if isinstance(dataset, JoinedDataset) and self.parties else None

    def record_ownership(self, run_id: str) -> Ownership | None:
        """Say which party holds which columns, or return None if the rows are whole."""
        return None

    def require_poolable(self, operation: str) -> None:
        """Raise IncompatibleError, which names ``operation``, if the data must stay with parties.

        This gives an early and specific error. Without it, the operation would fail when it reads
        a party's store; see `require_access`.
        """
        if self.parties is not None:
            raise IncompatibleError(
                f"{operation} needs values of single rows, and those of {self.parties} must stay "
                "with their parties: see the guide to federated learning for the calls that work "
                "from sums, such as SimpleImputer, the scalers, searches and evaluate if the "
                "parties hold whole rows"
            )

    def share_reads(self) -> Values_co:
        """Return the values in a form from which several results need only one read."""
        return self.values

    def mean(self) -> float:
        """Compute the mean of a column."""
        return float(cast(Any, self.values).mean())


def as_float_type(dtype: DTypeLike) -> FloatType:
    """Return float32 for itself, and float64 for any other dtype."""
    return np.dtype(np.float32 if dtype == np.float32 else np.float64)


class InMemory(_Container[Values_co]):
    """Values in this process, which count as a single block."""

    is_lazy: Literal[False] = False

    @property
    def dtype(self) -> FloatType:
        if isinstance(self.values, list | tuple):
            return np.dtype(np.float64)
        X = self.values if hasattr(self.values, "dtype") else self.features()
        return as_float_type(X.dtype)

    def features(self, estimator: object = None) -> BlockMatrix:
        X = read_local_features(self.values)
        is_float_matrix = type(X) is np.ndarray and X.ndim == 2 and X.dtype in FLOATS
        # `check_array` would pass such a matrix, but takes longer than predicting a row.
        if not (is_float_matrix and X.size):
            X = check_array(X, **CHECKS, estimator=estimator, input_name="X")
        block: BlockMatrix = X
        return block

    def check_features(self, check: Callable[[object], Validated]) -> Validated:
        """Return the features and the target, which ``check(features)`` validates together."""
        return check(read_local_features(self.values))

    def map(self, function: RowFunction) -> BlockMatrix:
        X = self.features(function.estimator)
        function.check_width(X.shape[1])
        result = function.apply(X)
        if isinstance(result, CategoricalBlock):
            return NamedBlock.of_block(result, function.name_columns())
        return result

    def map_raw(self, function: Callable[[Any], BlockMatrix], empty: NDArray[Any]) -> BlockMatrix:
        return function(self.values)

    def to_dask_array(self) -> da.Array:
        array: da.Array = da.from_array(self.features(), chunks=-1, asarray=False)
        return array

    def load(self) -> object:
        return widen_and_fill(self.values)


class LocalTable(InMemory[pd.DataFrame]):
    """A pandas DataFrame, which counts as a single partition."""

    @property
    def table(self) -> LocalTable:
        return self

    @property
    def dtype(self) -> FloatType:
        return float_type(self.values.dtypes)

    def list_partitions(self) -> list[Delayed]:
        """Return the partitions as Delayed objects."""
        return [delayed(self.values, traverse=False, pure=False)]

    def sum(self, function: Callable[[pd.DataFrame], Total]) -> Total:
        """Call a function on each partition, and add up the results."""
        return function(self.values)

    def map_partitions(
        self, function: Callable[[pd.DataFrame], object], lengths: tuple[int, ...] | None = None
    ) -> Any:
        """Apply a function that returns a pandas object with the same rows."""
        return function(self.values)

    def take_columns(self, columns: NDArray[np.intp]) -> pd.DataFrame:
        """Select columns by position."""
        return self.values.iloc[:, columns]

    def learn_categories(self) -> pd.DataFrame:
        """Return a table whose dtypes list the categories of each column."""
        return self.values.astype("category")

    def with_random_groups(self, y: object, lengths: tuple[int, ...]) -> LocalTable:
        """Append the column from which cross fitting takes its random folds."""
        return LocalTable(add_random_groups(self.values, y, number=0))

    def encode(
        self,
        encoder: TableEncoder,
        check: BatchCheck | None,
        lengths: tuple[int, ...] | None = None,
        dataset: BaseDataset | None = None,
    ) -> object:
        """Turn the raw columns into features."""
        return encode_rows(encoder, self.values, check)


class LocalCodes(InMemory[NamedBlock]):
    """The output of our encoders, which needs no validation."""

    @property
    def group_sizes(self) -> tuple[int, ...]:
        return self.values.sizes

    def features(self, estimator: object = None) -> BlockMatrix:
        return self.values.plain

    def check_features(self, check: Callable[[object], Validated]) -> Validated:
        # With a placeholder of the same length, the numbers of rows in X and y are still compared.
        _, target = check(np.empty((len(self.values), 1)))
        return self.values.plain, target


class Lazy(_Container[Values_co]):
    """Values that are computed block by block when they are needed."""

    is_lazy: Literal[True] = True

    def __init__(self, values: Values_co) -> None:
        super().__init__(values)
        self.origin = get_dataset(values)

    @property
    def collection(self) -> DaskCollection:
        return cast(DaskCollection, self.values)

    @property
    def dtype(self) -> FloatType:
        """The float type of the features: float32 for float32 input, and otherwise float64."""
        return as_float_type(self.collection.dtype)

    def features(self, estimator: object = None) -> da.Array:
        """Return the numeric features, as a Dask array that any worker may compute."""
        self.require_poolable("this function" if estimator is None else type(estimator).__name__)
        return lazy_arrays(X=self.collection)["X"]

    def map(self, function: RowFunction) -> da.Array:
        """Apply a function to the numeric features of whole rows; see `Rows.map`."""
        mapped = function.map_array(self.features(function.estimator))
        has_origin = self.names or self.origin is not None
        if function.name_features is None or not (function.row_shape and has_origin):
            return mapped
        return with_origin(mapped, function.name_features(), self.origin)

    def map_raw(self, function: Callable[[Any], BlockMatrix], empty: NDArray[Any]) -> da.Array:
        """Apply a function to blocks or partitions as they are; ``empty`` is like its result."""
        self.require_poolable("this function")
        blocks = open_blocks(self.collection)
        if is_of_frame(self.values) and empty.ndim <= 2:
            return map_frame(function, blocks, empty.dtype, _number_columns(empty.shape[1:]))
        return map_row_blocks(function, blocks, empty.dtype, empty.shape[1:])

    def to_dask_array(self) -> da.Array:
        """Return the numeric features as a Dask array whose chunks have whole rows."""
        refuse_extra_dimensions(self.values)
        return with_whole_samples(self.features())

    def load(self) -> object:
        """Return the values as a pandas, NumPy or SciPy object."""
        return self.join(*compute_tasks([self.parts.tolist()], is_local=False))

    @property
    def parts(self) -> NDArray[np.object_]:
        """The chunks or partitions as Delayed objects, laid out like the chunks."""
        self.require_poolable("this function")
        return to_parts(self.collection)

    def join(self, blocks: list[object]) -> object:
        """Put the computed `parts` together, as `load` returns them."""
        return join_blocks(blocks)

    @property
    def parts_to_cache(self) -> NDArray[np.object_]:
        """The `parts` in the form that takes least memory, which `from_cached` accepts."""
        # Filled copies of persisted chunks would count their memory twice.
        return to_parts(undo_filling(cast(da.Array, self.collection)))

    def from_cached(self, parts: NDArray[np.object_]) -> DaskCollection:
        """Return a Dask collection like this one, made of copies of its `parts_to_cache`."""
        like = self.collection
        array = join_chunks(parts.ravel().tolist(), fill_masked, like.chunks, like._meta)
        return CodedArray.wrap(with_known_chunks(array)[0], self.group_sizes)

    def to_arrays(self, **columns: object) -> dict[str, da.Array]:
        """Convert the features ("X") and columns such as y to Dask arrays that share reads."""
        return lazy_arrays(X=self.values, **columns)

    def align(self, y: object, sample_weight: object) -> dict[str, da.Array]:
        """Like `to_arrays`, but give all the same row chunks."""
        return align_row_chunks(**self.to_arrays(y=y, sample_weight=sample_weight))

    def divide_columns(self, X: da.Array) -> da.Array | Sequence[da.Array]:
        """Return the features of `to_arrays` as one array for each party that holds columns."""
        return X

    def describe(self, source: DaskSource) -> DaskSource:
        """Add to a source what is known here about the sizes and the owners of its chunks."""
        if not (sizes := self.group_sizes):
            return source
        n_numbers = self.collection.shape[1] - sum(sizes)
        return replace(source, row_nbytes=coded_row_nbytes(self.dtype, n_numbers, len(sizes)))


class LazyTable(Lazy["dd.DataFrame"]):
    """A Dask DataFrame or Series."""

    @property
    def table(self) -> LazyTable | None:
        return self if self.values.ndim == 2 else None

    @property
    def dtype(self) -> FloatType:
        return float_type(pd.DataFrame(self.values._meta).dtypes)

    def map(self, function: RowFunction) -> da.Array:
        fits_in_frame = len(function.row_shape) < 2
        return function.map_frame(self.values) if fits_in_frame else super().map(function)

    @cached_property
    def _frozen(self) -> dd.DataFrame:
        frozen: dd.DataFrame = freeze_frames(self.values)[0]
        return frozen

    @property
    def parts(self) -> NDArray[np.object_]:
        check_partition_sizes(self.values)
        return to_parts(self._frozen)

    parts_to_cache = parts

    def join(self, blocks: list[object]) -> object:
        from dask.dataframe.dispatch import concat

        return concat(blocks)  # unlike pandas.concat, this merges the categories

    def from_cached(self, parts: NDArray[np.object_]) -> dd.DataFrame:
        from dask_dml._utils.compat.dask import join_partitions

        loaded = [delayed(unchanged)(part) for part in parts]
        frame: dd.DataFrame = join_partitions(loaded, self._frozen._meta, self._frozen.divisions)
        return frame

    def share_reads(self) -> dd.DataFrame:
        from dask_dml._utils.compat.dask import join_partitions

        # `to_delayed` optimizes the graph, and Dask cannot rewrite what is behind a Delayed.
        frame: dd.DataFrame = join_partitions(self.values.to_delayed(), self.values._meta)
        return frame

    def list_partitions(self) -> list[Delayed]:
        """Return the partitions as Delayed objects, which compute only the frame's columns."""
        return delayed_partitions(self.values)

    def sum(self, function: Callable[[pd.DataFrame], Total]) -> Total:
        """Call a function on each partition, and add up the results in a fixed order."""
        total: Total = compute_sum(list(map(delayed(function, pure=False), self.list_partitions())))
        return total

    def map_partitions(
        self, function: Callable[[pd.DataFrame], object], lengths: tuple[int, ...] | None = None
    ) -> Any:
        """Lazily apply a function that returns a pandas object with the same rows."""
        return map_partitions(function, self.values, lengths)

    def take_columns(self, columns: NDArray[np.intp]) -> Any:
        """Select columns by position. The rows keep their lengths and their dataset's target."""
        from dask_dml._utils.compat.dask import mark_features

        return mark_features(self.values.iloc[:, columns], get_lengths(self.values), self.origin)

    def learn_categories(self) -> pd.DataFrame:
        """Return a table whose dtypes list the categories of each column, which takes a pass."""
        frame = self.values
        if len(frame.columns):
            with using_cluster():
                frame = frame.categorize(columns=list(frame.columns), index=False)
        meta: pd.DataFrame = frame._meta
        return meta

    def with_random_groups(self, y: object, lengths: tuple[int, ...]) -> LazyTable:
        """Append the column from which cross fitting takes its random folds."""
        return LazyTable(with_random_groups(self.values, y, lengths))

    def encode(
        self,
        encoder: TableEncoder,
        check: BatchCheck | None,
        lengths: tuple[int, ...] | None = None,
        dataset: BaseDataset | None = None,
    ) -> object:
        """Lazily turn the raw columns into features."""
        return encode_partitions(encoder, self.values, check, lengths, dataset)


class LazyCodes(Lazy[EncodedRows]):
    """A Dask array that is computed from the partitions of a frame, such as by an encoder."""

    @property
    def group_sizes(self) -> tuple[int, ...]:
        return self.values.encoding.group_sizes

    def map(self, function: RowFunction) -> da.Array:
        fits_in_frame = len(function.row_shape) < 2 and not self.values.is_persisted
        return function.map_frame(self.values) if fits_in_frame else super().map(function)

    def share_reads(self) -> EncodedRows:
        encoding = self.values.encoding
        frame = LazyTable(encoding.frame).share_reads()
        return EncodedRows.of_frame(replace(encoding, frame=frame))

    def align(self, y: object, sample_weight: object) -> dict[str, da.Array]:
        # The partitions of two frames are paired without counting their rows.
        features = self.values if is_dask_frame(y) else self.values.with_lengths()
        return Lazy(features).align(y, sample_weight)

    def describe(self, source: DaskSource) -> DaskSource:
        encoding = self.values.encoding
        if encoding.meta is not None:  # Sparse blocks have one, and rows of different sizes.
            return source
        # The array's shape does not reveal how many bytes a row takes after encoding.
        return replace(source, row_nbytes=encoding.row_nbytes)


class PartyResults(Lazy[PartyArray]):
    """Results for the rows of parties, which only this process may put together."""

    def mean(self) -> float:
        sums = self.values.placement.summarize(partial(np.sum, dtype=np.float64), self.values)
        return float(sum(sums) / len(self.values))

    def load(self) -> NDArray[Any]:
        return np.asarray(self.values)


class Stored(Lazy[DatasetT]):
    """A dataset, or a selection of its rows or columns."""

    def __init__(self, values: DatasetT) -> None:
        super().__init__(values)
        self.dataset = values
        self.origin = values
        self.parties = values.parties

    @property
    def collection(self) -> da.Array:
        """The features, of which integers have become floats."""
        return widen_integers(self.values.X)

    @property
    def names(self) -> list[str] | None:
        names = self.values.feature_names
        return None if names == default_names(len(names)) else list(names)

    def join(self, blocks: list[object]) -> object:
        return as_standard(join_blocks(blocks), self.names)

    def to_arrays(self, **columns: object) -> dict[str, da.Array]:
        return {"X": self.values.X, **lazy_arrays(**columns)}

    def describe(self, source: DaskSource) -> DaskSource:
        return replace(
            source,
            known_nbytes=self.values.column_block_nbytes,
            chunk_parties=() if self.parties is None else self.parties.by_chunk,
        )


class PartyRows(Stored[JoinedRows]):
    """The stores of parties that hold different rows."""

    def __init__(self, values: JoinedRows) -> None:
        super().__init__(values)
        self.pinned_rows = None if self.parties is None else values

    def map(self, function: RowFunction) -> da.Array:
        """Map at the parties. New features stay there, for the next step of a pipeline."""
        if self.parties is None or function.place is None:
            return super().map(function)
        placement = function.place(self.parties)
        # `features` refuses such data. Here it is safe, since the result is placed too.
        mapped = function.map_array(self.collection)
        if function.name_features is None or not function.row_shape:
            return placement.pin(mapped)
        names = list(map(str, function.name_features())) if self.names else None
        return self.values.with_features(mapped, placement, names)


class PartyColumns(Stored[OwnedDataset]):
    """The stores of parties that hold different columns."""

    def __init__(self, values: OwnedDataset) -> None:
        super().__init__(values)
        self.pinned_columns = None if self.parties is None else values

    def record_ownership(self, run_id: str) -> Ownership:
        first, *others = self.values.regions
        columns = {owner.name: owner.columns for owner in first}
        counterparts = {
            owner.name: first[j].name for region in others for j, owner in enumerate(region)
        }
        lookalikes = self.values._group_lookalikes()
        return Ownership(
            fit=run_id,
            columns=columns,
            target=self.values.target_party.name,
            counterparts=counterparts,
            store_words={
                store.party: tuple(sorted(store.words)) for group in lookalikes for store in group
            },
        )

    def map(self, function: RowFunction) -> da.Array:
        """Have each party compute its part of a sum, which the holder of the target adds up."""
        dataset = self.values
        parties = self.parties
        column_sum = function.apply
        if not (isinstance(column_sum, ColumnSum) and column_sum.may_cross_parties):
            if parties is not None and function.place is not None:
                raise IncompatibleError(
                    f"{type(function.estimator).__name__} needs all columns of a row, and those "
                    f"of {dataset.url} may not be brought together: only linear models and "
                    "trees predict from them"
                )
            return super().map(function)
        terms = column_sum.split([part.shape[1] for part in dataset.parts])
        contributions = [
            map_row_blocks(term, part, np.float64, (column_sum.n_sums,))
            for term, part in zip(terms, dataset.parts, strict=True)
        ]
        pooled = column_sum.add(contributions, function.dtype, function.row_shape)
        if parties is None:
            return pooled
        assert function.place is not None
        holders = [[party.name for party in region] for region in dataset.chunk_parties]
        placement = function.place(parties)
        return add_at_parties(contributions, holders, column_sum.finish, placement, like=pooled)

    def divide_columns(self, X: da.Array) -> Sequence[da.Array]:
        return list(map(RawColumns.mark_codes, self.values._part_columns, self.values.parts))

    def describe(self, source: DaskSource) -> DaskSource:
        regions = self.values.chunk_parties
        return replace(
            source,
            chunk_parties=tuple(
                party.name for region in regions for party in region if party.is_pinned
            ),
            target_part=self.values.target_part,
            # To estimate the size of a sparse part, an arbitrary worker would have to read it.
            known_nbytes=self.values.column_block_nbytes,
        )


# A subclass comes before its base.
_CONTAINERS: dict[type, Callable[[Any], Container]] = {
    NamedBlock: LocalCodes,
    EncodedRows: LazyCodes,
    PartyArray: PartyResults,
    JoinedRows: PartyRows,
    OwnedDataset: PartyColumns,
    BaseDataset: Stored,
}
