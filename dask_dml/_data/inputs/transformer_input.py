"""The kinds of data that a transformer works on, once its input is opened.

A transformer does not ask which kind it has. It calls `fit`, `fit_transform` or `transform` of the
input, which calls back the transformer's method for that kind, such as ``_fit_in_memory`` or
``_fit_table``. `set_output.py` is the way out.

No statistics pass between the steps of a pipeline: each reads the rows that it gets, so no step can
misfit the next.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
import pandas as pd
from dask.delayed import Delayed, delayed
from numpy.typing import NDArray
from sklearn.base import BaseEstimator

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import snapshot_function
from dask_dml._data.collections.dask_arrays import known_lengths, map_row_blocks, with_origin
from dask_dml._data.collections.dask_frames import EncodedRows, FrameEncoding, GivenAs
from dask_dml._data.encoding.summarize import Summarizer, sum_partitions, sum_summaries
from dask_dml._data.values.notation import get_decimals
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import BlockMatrix, is_csr, max_row_nbytes
from dask_dml.errors import IncompatibleError

if TYPE_CHECKING:
    import dask.dataframe as dd

Converter = Callable[[pd.DataFrame], BlockMatrix]


class TransformerInput(ABC):
    """Opened data. ``source`` shows the columns and dtypes, and has none unless X is a table."""

    @property
    def source(self) -> pd.DataFrame:
        return pd.DataFrame()

    @property
    def dtypes(self) -> set[object]:
        """The distinct dtypes of the columns."""
        return set(self.source.dtypes)

    @property
    def decimals(self) -> dict[str, str]:
        """The decimal separator of each column that was read from CSV."""
        return {}

    @abstractmethod
    def fit(self, step: BaseEstimator, y: object, **options: object) -> None:
        """Fit a transformer to this data."""

    @abstractmethod
    def transform(self, step: BaseEstimator, **options: object) -> object:
        """Return the output of a fitted transformer, which `in_container` has yet to wrap."""

    def fit_transform(self, step: BaseEstimator, y: object, **options: object) -> object:
        """Fit a transformer, and return its output."""
        self.fit(step, y, **options)
        return self.transform(step)


def reject_options(step: BaseEstimator, options: Mapping[str, object]) -> None:
    """Raise IncompatibleError if any of scikit-learn's further arguments is given."""
    given = [name for name, value in options.items() if value is not None]
    if given:
        raise IncompatibleError(
            f"{type(step).__name__} supports {given[0]}=... only for in-memory data: omit it for "
            "Dask collections and datasets"
        )


@dataclass(frozen=True, eq=False)
class MemoryInput(TransformerInput):
    """Anything that scikit-learn takes, other than a DataFrame."""

    X: object

    @property
    def dtypes(self) -> set[object]:
        return {getattr(self.X, "dtype", None)}

    def fit(self, step: BaseEstimator, y: object, **options: object) -> None:
        step._fit_in_memory(self.X, y, **options)

    def transform(self, step: BaseEstimator, **options: object) -> object:
        return step._transform_in_memory(self.X, **options)

    def fit_transform(self, step: BaseEstimator, y: object, **options: object) -> object:
        return step._fit_transform_in_memory(self.X, y, **options)


class PandasInput(MemoryInput):
    """A pandas DataFrame."""

    X: pd.DataFrame

    @property
    def source(self) -> pd.DataFrame:
        return self.X

    @property
    def dtypes(self) -> set[object]:
        return set(self.X.dtypes)

    @property
    def decimals(self) -> dict[str, str]:
        return get_decimals(self.X)


@dataclass(frozen=True, eq=False, kw_only=True)
class LazyInput(TransformerInput):
    """Rows that are computed part by part. Functions get each part as a pandas DataFrame."""

    lengths: tuple[int, ...] | None = None  # the number of rows in each part, if known
    dataset: BaseDataset | None = None  # where the rows come from

    def fit(self, step: BaseEstimator, y: object, **options: object) -> None:
        step._fit_table(self, y, **options)

    def transform(self, step: BaseEstimator, **options: object) -> object:
        reject_options(step, options)
        return step._transform_table(self)

    def fit_transform(self, step: BaseEstimator, y: object, **options: object) -> object:
        return step._fit_transform_table(self, y, **options)

    @abstractmethod
    def sum(self, summarize: Summarizer, y: object = None) -> Any:
        """Read the rows, and return the sum of ``summarize(part, number, y=...)``."""

    @abstractmethod
    def map(self, converter: Converter, empty: BlockMatrix, columns: pd.Index[Any]) -> da.Array:
        """Lazily convert each part to a block like ``empty``, whose features are ``columns``."""

    @abstractmethod
    def as_frame(self) -> FrameInput:
        """Return the same rows, for a step that selects or adds columns."""


@dataclass(frozen=True, eq=False)
class FrameInput(LazyInput):
    """A Dask DataFrame. ``given_as`` is what the user gave."""

    frame: dd.DataFrame
    given_as: GivenAs = "frame"

    @property
    def source(self) -> pd.DataFrame:
        meta: pd.DataFrame = self.frame._meta
        return meta

    @property
    def decimals(self) -> dict[str, str]:
        return get_decimals(self.frame)

    def sum(self, summarize: Summarizer, y: object = None) -> Any:
        return sum_partitions(summarize, self.frame, y)

    def map(
        self, converter: Converter | Delayed, empty: BlockMatrix, columns: pd.Index[Any]
    ) -> da.Array:
        encoding = FrameEncoding(
            frame=self.frame,
            converter=converter if isinstance(converter, Delayed) else snapshot_function(converter),
            columns=columns,
            dtype=empty.dtype,
            row_nbytes=max_row_nbytes(empty),
            lengths=self.lengths,
            dataset=self.dataset,
            group_sizes=empty.sizes if isinstance(empty, CategoricalBlock) else (),
            meta=empty if is_csr(empty) else None,
        )
        return EncodedRows.of_frame(encoding).as_result_of(self.given_as)

    def as_frame(self) -> FrameInput:
        return self


@dataclass(frozen=True, eq=False, kw_only=True)
class SummarizedInput(FrameInput):
    """The input of a step whose ``_summarizer`` a `ColumnTransformer` has already run."""

    summary: Any

    def sum(self, summarize: Summarizer, y: object = None) -> Any:
        return self.summary


@dataclass(frozen=True, eq=False)
class ArrayInput(LazyInput):
    """A Dask array whose dense blocks have whole rows."""

    array: da.Array
    columns: pd.Index[Any]

    @cached_property
    def source(self) -> pd.DataFrame:
        return pd.DataFrame(np.empty((0, len(self.columns)), self.array.dtype), None, self.columns)

    def sum(self, summarize: Summarizer, y: object = None) -> Any:
        if y is not None:  # Frames know how to pair their partitions with any kind of target.
            return self.as_frame().sum(summarize, y)
        chunks = self.array.to_delayed().ravel()
        starts = [0, *accumulate(known_lengths(self.array) or [0] * len(chunks))]
        task = delayed(summarize_block, pure=False)
        shared = snapshot_function(partial(summarize, y=None))
        columns = delayed(self.columns, traverse=False)
        return sum_summaries(
            [task(shared, columns, chunk, i, starts[i]) for i, chunk in enumerate(chunks)]
        )

    def map(self, converter: Converter, empty: BlockMatrix, columns: pd.Index[Any]) -> da.Array:
        if not isinstance(empty, np.ndarray):  # Only `EncodedRows` lets NumPy expand such blocks.
            return self.as_frame().map(converter, empty, columns)
        convert = partial(transform_block, converter, self.columns)
        rows = map_row_blocks(convert, self.array, empty.dtype, (len(columns),))
        return with_origin(rows, columns, self.dataset)

    def as_frame(self) -> FrameInput:
        from dask_dml._utils.compat.dask import frame_of_array, keep_objects

        frame = keep_objects(frame_of_array(self.array, self.columns))
        return FrameInput(frame, "array", lengths=self.lengths, dataset=self.dataset)


def summarize_block(
    summarize: Callable[[pd.DataFrame, int], object],
    columns: pd.Index[Any] | None,
    block: NDArray[Any],
    number: int,
    start: int,
) -> object:
    """Summarize chunk ``number`` of an array. Its rows, from ``start`` on, seed the sample."""
    index = pd.RangeIndex(start, start + len(block))
    return summarize(pd.DataFrame(block, index, columns, copy=False), number)


def transform_block(
    converter: Converter, columns: pd.Index[Any], block: NDArray[Any]
) -> BlockMatrix:
    """Convert a block of an array, under the names that the transformer expects."""
    # The copy that pandas makes is column-major, which a fit would convert back in every round.
    return converter(pd.DataFrame(block.copy(), columns=columns, copy=False))
