"""The single entry point for input data: `open_rows` opens features, targets and weights."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Protocol

import dask.array as da
import numpy as np
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.utils.validation import check_X_y

from dask_dml._data.blocks.block_source import ArraySource, Source, dask_source
from dask_dml._data.collections.base_dataset import BaseDataset, Parties
from dask_dml._data.collections.chunking import choose_grid
from dask_dml._data.collections.conversion import (
    refuse_missing,
    unwrap_array,
)
from dask_dml._data.collections.coordinates import check_same_rows, read_coordinates
from dask_dml._data.collections.dask_arrays import (
    RowArray,
    RowValues,
    as_chunked_array,
    known_lengths,
    map_row_blocks,
    ravel_column,
    refuse_extra_dimensions,
)
from dask_dml._data.collections.row_order import check_row_order
from dask_dml._data.inputs.containers import (
    CHECKS,
    FLOATS,
    Container,
    FloatType,
    InMemory,
    RowFunction,
    container_of,
    open_container,
)
from dask_dml._data.inputs.encoded_features import recover_record
from dask_dml._data.parties.federated_dataset import (
    JoinedDataset,
    JoinedRows,
    OwnedDataset,
    require_target,
)
from dask_dml._data.values.names import default_names
from dask_dml._data.values.origins import FeatureOrigin, get_record, parse_origins
from dask_dml._data.values.plain_values import plain_values
from dask_dml._data.values.targets import TargetKind, advise_on_text, check_offset
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, is_csr, matrix_nbytes
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import DataError

# The memory budget that is passed to `choose_grid`. Blocks get at most 1/32 of it, which is 8 MB.
# Blocks of NumPy input are sent to workers inside tasks, and Dask warns about tasks over 10 MB.
_GRID_BYTES = 32 * 8_000_000


class TargetConsumer(Protocol):
    """An estimator, as far as it says which targets it accepts."""

    @property
    def _target_kind(self) -> TargetKind: ...
    @property
    def _is_multi_output(self) -> bool: ...


class _AnyTarget:
    _target_kind = TargetKind.NONE
    _is_multi_output = True


_ANY_TARGET = _AnyTarget()


def open_rows(
    X: object,
    y: object = None,
    sample_weight: object = None,
    *,
    argument: str = "X",
    reads_files: bool = False,
) -> Rows:
    """Open features together with their target and weights, without reading any data.

    Parameters
    ----------
    X : array-like, sparse matrix, DataFrame, dask array or DataFrame, Dataset, path, URL or store
        xarray, HDF5 and Zarr arrays stay lazy, as do memory maps that need a dtype conversion.
    y, sample_weight : array-like, dask array or Series, optional
    argument : str
        Name to use for X in error messages.
    reads_files : bool
        Whether X may name CSV or Parquet files, which are opened as a dask DataFrame.

    Raises
    ------
    DataError
        If the user must convert an input first, such as a dask Bag.
    StoreError
        If X names a store that cannot be opened.
    """
    check_same_rows(X, y, sample_weight)
    coordinates = read_coordinates(X, argument)
    X = open_container(X, argument, reads_files=reads_files).values
    if y is not None and isinstance(X, np.memmap) and X.dtype not in FLOATS:
        X = as_chunked_array(X)  # Otherwise fit or score would convert the whole array in memory.
    rows = Rows(
        X,
        unwrap_array(y, "y"),
        unwrap_array(sample_weight, "sample_weight"),
        coordinates=coordinates,
    )
    check_row_order(X, rows.y, rows.sample_weight)
    return rows


def open_with_target(X: object, y: object) -> tuple[object, object]:
    """Open a table or table files, and split off the target if y is a column name."""
    table: Any = open_rows(X, reads_files=True).X
    if not (isinstance(y, str) and hasattr(table, "columns")):
        return table, y
    if y not in table.columns:
        raise DataError(f"X has no column {y!r}: give y the name or the values of the target")
    return table.drop(columns=y), table[y]


def get_column(table: Any, column: str, caller: str) -> Any:
    """Return a column of a table or dataset, or raise an error that names the ``caller``."""
    if isinstance(table, BaseDataset):
        if column == table.target:
            return table.y
        table = table.to_frame()
    names = getattr(table, "columns", ())
    if column in names:
        return table[column]
    raise DataError(
        f"{caller}: there is no such column in the table; it has {join_reprs(list(names)[:30])}"
    )


def get_parties(value: object) -> Parties | None:
    """Return the parties on whose workers a value must stay, or None. Nothing is opened."""
    return container_of(value).parties


@dataclass(frozen=True, eq=False)
class Rows:
    """Features, together with their target and weights if these are known.

    The fields can hold whatever a user passed; `source`, `features` and `to_score` validate them.
    To do something with X, ask its `container`.
    """

    X: object
    y: ArrayLike | None = None
    sample_weight: ArrayLike | None = None
    offset: object = None  # a number for each row that is added to a model's raw predictions
    coordinates: list[str] | None = None  # the labels of a DataArray's columns
    continues_fit: bool = False  # whether a fitted model has made these features its own

    @cached_property
    def container(self) -> Container:
        """X, in the class for its kind."""
        return container_of(self.X)

    @property
    def dataset(self) -> BaseDataset | None:
        """X if it is a `Dataset` or a subset or join of datasets, and otherwise None."""
        return self.container.dataset

    @property
    def is_lazy(self) -> bool:
        """Whether the features are computed block by block when they are needed."""
        return self.container.is_lazy

    @property
    def parties(self) -> Parties | None:
        """The parties on whose workers the data must stay, or None if it may be pooled."""
        return self.container.parties

    @property
    def is_pinned(self) -> bool:
        """Whether the data must stay on the workers of its `parties`."""
        return self.parties is not None

    @property
    def pinned(self) -> JoinedDataset | None:
        """X if it must stay on the workers of its `parties`, and otherwise None."""
        return self.container.pinned

    @property
    def pinned_rows(self) -> JoinedRows | None:
        """X if parties hold different rows of it, which must stay with them, and otherwise None."""
        return self.container.pinned_rows

    @property
    def pinned_columns(self) -> OwnedDataset | None:
        """Like `pinned_rows`, if the parties hold different columns."""
        return self.container.pinned_columns

    @property
    def has_party_rows(self) -> bool:
        """Whether parties hold different rows, which must stay with them."""
        return self.pinned_rows is not None

    def disclose_bins(self, operation: str) -> None:
        """Declare that ``operation`` can reveal single values of parties.

        This warns once for each dataset. In a study, it needs the permission of all sites instead.
        """
        if self.pinned_rows is not None:
            self.pinned_rows._disclose_bins(operation)

    def require_poolable(self, operation: str) -> None:
        """Raise IncompatibleError, which names ``operation``, if the rows stay with parties."""
        self.container.require_poolable(operation)

    @property
    def origin(self) -> BaseDataset | None:
        """The dataset that X is, or that a transformer has computed X from."""
        return self.container.origin

    def collections(self, operation: str) -> Rows:
        """Replace a dataset with its dask arrays, which any worker may compute.

        Its integer features become floats. Its target and weights are used unless others were
        given. ``operation`` names the call in the error for data that must stay with its parties.
        """
        self.require_poolable(operation)
        origin = self.origin
        if origin is None:
            return self
        y = origin.y if self.y is None else self.y
        weight = origin.sample_weight if self.sample_weight is None else self.sample_weight
        return replace(self, X=self.container.collection, y=y, sample_weight=weight)

    @property
    def dtype(self) -> FloatType:
        """The float type of the features: float32 for float32 input, and otherwise float64."""
        return self.container.dtype

    @cached_property
    def names(self) -> list[str] | None:
        """The column names, or None if the columns are unnamed."""
        return self.container.names

    @cached_property
    def feature_origins(self) -> list[FeatureOrigin]:
        """The origin of each feature, or nothing unless one of our transformers has told it."""
        known = parse_origins(get_record(self.X) or recover_record())
        names = (self.names or ()) if known else ()
        if known.keys().isdisjoint(names):
            return []
        return [known.get(name) or FeatureOrigin((name,)) for name in names]

    @property
    def group_sizes(self) -> tuple[int, ...]:
        """If the last features are one-hot and stored as codes, how many each code stands for."""
        return self.container.group_sizes

    def without_target(self) -> Rows:
        """Return the rows with a dummy target of zeros, for unsupervised models."""
        if not self.container.is_lazy:
            return replace(self, y=_make_zeros(self.container.features()))
        # X is converted together with lazy weights, and the zeros must share that read.
        weight = self.sample_weight if container_of(self.sample_weight).is_lazy else None
        X = self.container.to_arrays(sample_weight=weight)["X"]
        if lengths := known_lengths(X):
            y = da.zeros(sum(lengths), chunks=(lengths,), dtype=np.int8)
        else:
            # The zeros take their lengths from the blocks, for which one column chunk is enough.
            y = map_row_blocks(_make_zeros, X.blocks[:, :1], np.int8)
        return replace(self, y=y)

    def target_and_weight(self, estimator: object) -> tuple[ArrayLike, ArrayLike | None]:
        """Return the target and weights, falling back to those stored in the underlying dataset."""
        y = self.y
        weight = self.sample_weight
        dataset = self.origin
        if dataset is not None:
            y = require_target(dataset) if y is None else y
            weight = dataset.sample_weight if weight is None else weight
        if y is None:
            raise ValueError(
                f"{type(estimator).__name__} requires y to be passed, but the target y is None"
            )
        is_estimator = isinstance(estimator, BaseEstimator)
        if dataset is not None and is_estimator and is_classifier(estimator):
            y = dataset._require_classes(y, type(estimator).__name__)
        return self._split_by_party(y, "y"), self._split_by_party(weight, "sample_weight")

    def _split_by_party(self, values: Any, argument: str) -> Any:
        """Chunk in-memory values like federated rows, so that a party is sent only its own.

        Lazy values, scalars and None are returned unchanged, as are all values if the rows may be
        pooled.
        """
        dataset = self.dataset
        if dataset is None or not self.is_pinned:
            return values
        if container_of(values).is_lazy or np.ndim(values) == 0:
            return values
        plain = plain_values(values, argument)
        if len(plain) != dataset.n_rows:
            return plain  # `align_row_chunks` reports this
        return da.from_array(plain, chunks=(dataset.grid.row_chunks, *plain.shape[1:]))

    def features(self, estimator: object = None) -> RowArray:
        """Return the numeric features: a dask array if they are lazy, and otherwise a single block.

        Blocks are NumPy arrays, CSR matrices or category codes. In-memory data is validated by
        scikit-learn, whose errors name ``estimator``. Federated data that must stay on its parties'
        workers is rejected, because Dask could compute the returned array on any worker.
        """
        refuse_extra_dimensions(self.X)
        return self.container.features(estimator)

    def map(self, function: RowFunction) -> RowArray:
        """Apply a function to blocks of the numeric features, and return the rows of its results.

        These are a NumPy array for X in memory, and otherwise a Dask array. That of a Dask frame
        can be aligned with it, and that of parties stays with them.
        """
        refuse_extra_dimensions(self.X)
        return self.container.map(function)

    def to_score(self, estimator: object) -> tuple[object, RowValues, RowValues | None]:
        """Return (X, y, sample_weight) for computing a score.

        Either all three are in memory, or all are lazy and have the same row chunks. If X is a
        `Dataset`, it stays one. Missing values in the target or the weights raise a DataError.
        """
        y, weight = self.target_and_weight(estimator)
        X = self.X
        if self.container.is_lazy:
            aligned = self.container.align(y, weight)
            y = aligned["y"]
            weight = aligned.get("sample_weight")
            if self.dataset is None:
                X = aligned["X"]
        else:
            y = plain_values(y, "y")
            if weight is not None:
                weight = plain_values(weight, "sample_weight")
        return X, refuse_missing(y, "y"), refuse_missing(weight, "sample_weight")

    def source(self, estimator: TargetConsumer = _ANY_TARGET) -> Source:
        """Return a `Source`, which supplies the data in blocks for fitting.

        ``estimator`` determines which kinds of target are accepted. By default, the blocks
        have ``y`` as it is given, or zeros.
        """
        refuse_extra_dimensions(self.X)
        if self.y is None and estimator._target_kind is TargetKind.NONE:
            return self.without_target().source(estimator)
        y, weight = self.target_and_weight(estimator)
        if not self.container.is_lazy:
            return self._local_source(self.container, y, weight, estimator)

        container = self.container
        arrays = container.to_arrays(y=y, sample_weight=weight, offset=self.offset)
        target = arrays["y"]
        if not _takes_target_columns(estimator):
            target = ravel_column(target, "y")
        source = dask_source(
            container.divide_columns(arrays["X"]),
            target,
            sample_weight=arrays.get("sample_weight"),
            feature_names=None if self.names is None else tuple(self.names),
            offset=arrays.get("offset"),
        )
        return container.describe(source)

    def _local_source(
        self, container: InMemory[object], y: object, weight: object, estimator: TargetConsumer
    ) -> ArraySource:
        """Validate in-memory data, and split it into blocks."""
        is_numeric = estimator._target_kind is TargetKind.NUMBERS
        check = partial(
            check_X_y,
            y=_read_local_target(y, is_numeric),
            multi_output=_takes_target_columns(estimator),
            y_numeric=is_numeric,
            estimator=estimator,
            **CHECKS,
        )
        X, target = container.check_features(check)
        if is_csr(X):
            X = as_csr(X, X.dtype)  # sorts the indices and sums duplicates

        n_rows, n_columns = X.shape
        value_nbytes = matrix_nbytes(X) / (n_rows * n_columns)
        grid = choose_grid(n_rows, n_columns, value_nbytes, memory_bytes=_GRID_BYTES)
        return ArraySource(
            X,
            target,
            feature_names=tuple(self.names) if self.names else default_names(n_columns),
            sample_weight=None if weight is None else _read_local_weight(weight, n_rows),
            row_chunks=grid.row_chunks,
            offset=None if self.offset is None else check_offset(self.offset, n_rows),
        )


def _read_local_target(y: object, is_numeric: bool) -> NDArray[Any]:
    """Return an in-memory target as an array. If it must be numeric, objects become floats."""
    target = plain_values(y, "y")
    if target.dtype.kind == "f":  # Other dtypes are checked in the first pass over the data.
        refuse_missing(target, "y")
    if is_numeric and target.dtype == object:
        try:
            return target.astype(np.float64)
        except (TypeError, ValueError) as error:
            raise DataError(
                f"Input y holds text, and numbers are needed: {error}; {advise_on_text(target)}"
            ) from error
    return target


def _read_local_weight(sample_weight: object, n_rows: int) -> NDArray[Any]:
    """Return in-memory weights, or a single weight for all rows, with shape (n_rows,)."""
    weight = np.asarray(plain_values(sample_weight, "sample_weight"))
    if weight.ndim == 0:
        return np.full(n_rows, float(weight))
    if weight.ndim != 1:
        raise DataError(f"sample_weight must be 1D array or scalar, got shape {weight.shape}")
    if len(weight) != n_rows:
        raise DataError(f"sample_weight.shape == {weight.shape}, expected ({n_rows},)!")
    return weight


def _takes_target_columns(estimator: TargetConsumer) -> bool:
    """Whether the estimator accepts a 2-D target."""
    # A custom model that declares no kind of target gets y as it is.
    return estimator._is_multi_output or estimator._target_kind is TargetKind.NONE


def _make_zeros(X: BlockMatrix) -> NDArray[np.int8]:
    return np.zeros(X.shape[0], np.int8)
