"""Input handling for text documents, and lazy encoding of documents into blocks of features.

Documents in a Dask collection ("lazy" documents) are wrapped in a `FrameEncoding`, which pairs a
Dask DataFrame with a function to apply to each partition. That function is sent to the workers only
once, since it may hold a vocabulary of millions of words.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any

import cloudpickle
import dask.array as da
import numpy as np
import pandas as pd
from dask.delayed import Delayed, delayed

from dask_dml._numerics.matrix.operations import max_row_nbytes
from dask_dml._partitions.conversion import unwrap_array
from dask_dml._partitions.dask_arrays import known_lengths, with_whole_samples
from dask_dml._partitions.dask_frames import (
    EncodedRows,
    FrameEncoding,
    compose_converters,
    is_dask_frame,
    unchanged,
)
from dask_dml._partitions.values.dtypes import is_missing_value, value_type
from dask_dml._utils.packing import unpickle
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd

Converter = Callable[[Any], Any]
DocumentTypes = type | tuple[type, ...]

_ADVICE = "choose a column with text, or convert this one with astype(str)"


def open_documents(X: Any, kinds: DocumentTypes = (str, bytes)) -> FrameEncoding | list[Any]:
    """Return Dask input as a one-column `FrameEncoding`, and in-memory input as a list.

    ``kinds`` are the accepted types of a document. Raises DataError for a single string, for
    several columns, and for values that are not text.
    """
    if isinstance(X, FrameEncoding):
        return X
    if isinstance(X, str):
        raise DataError(
            "Iterable over raw text documents expected, string object received: give a list, [X]"
        )
    if type(X).__module__.startswith("dask.bag"):
        return _open_parts(X.to_delayed(), lengths=None)

    # With a custom analyzer, a list may hold dicts as documents; do not read them as table rows.
    if kinds is object and isinstance(X, list | tuple):
        return read_documents(X, kinds)
    X = unwrap_array(X, "X")
    if isinstance(X, EncodedRows) and not X.is_persisted:  # e.g. the output of an imputer
        X = X.to_frame(list(X.columns))
    X = _take_column(X)

    if isinstance(X, da.Array):
        return _open_parts(X.to_delayed().tolist(), known_lengths(X))
    if not is_dask_frame(X):
        return read_documents(X, kinds)
    dtype = value_type(X.dtype)
    if dtype.kind in "biufcmM" and kinds is not object:
        raise DataError(f"{_name(X)} has {dtype} values, where text is needed: {_ADVICE}")
    return _open_series(X)


def _open_series(documents: dd.Series) -> FrameEncoding:
    frame = documents.to_frame()
    return FrameEncoding(frame, unchanged, frame.columns, dtype=np.dtype(object), row_nbytes=np.nan)


def _open_parts(parts: Iterable[Delayed], lengths: tuple[int, ...] | None) -> FrameEncoding:
    """Open the partitions of a Dask Bag, or the chunks of an array."""
    from dask_dml._compat.dask import join_partitions

    frames = [delayed(_as_frame, pure=True)(part) for part in parts]
    documents = join_partitions(frames, meta=_as_frame([]))[0]
    return replace(_open_series(documents), lengths=lengths, is_of_frame=False)


def _name(column: object) -> str:
    """Return how an error message refers to the documents."""
    name = getattr(column, "name", None)
    return f"the column {name!r} of X" if isinstance(name, str) else "X"


def _take_column(X: Any) -> Any:
    """Return the only column of a DataFrame or 2D array; 1D input is returned unchanged."""
    if getattr(X, "ndim", 1) == 1:
        return X
    if len(X.shape) != 2 or X.shape[1] != 1:
        actual = f"shape {X.shape}"
        example = ""
        if hasattr(X, "columns"):  # a Dask DataFrame does not know its number of rows
            actual = f"{len(X.columns)} columns"
            example = f", for example X[{X.columns[0]!r}]" if len(X.columns) else ""
        raise DataError(
            f"Expected a 1-dimensional array of text, got {actual}: give one column{example}"
        )
    return X[X.columns[0]] if hasattr(X, "columns") else X[:, 0]


def _as_frame(documents: Iterable[object]) -> pd.DataFrame:
    return pd.DataFrame({0: pd.Series(list(documents), dtype=object)})


def read_documents(values: Any, kinds: DocumentTypes = (str, bytes)) -> list[Any]:
    """Return in-memory documents as a list, with "" in place of missing ones."""
    documents = values.tolist() if hasattr(values, "tolist") else list(values)
    for row, value in enumerate(documents):
        if isinstance(value, str):
            continue
        if is_missing_value(value):
            documents[row] = ""
        elif not isinstance(value, kinds):
            raise DataError(
                f"{_name(values)} has {value!r} in row {row}, a {type(value).__name__}, where text "
                f"is needed: {_ADVICE}"
            )
    return documents


def encode_blocks(rows: FrameEncoding | da.Array, converter: Converter, empty: Any) -> Any:
    """Lazily apply ``converter`` to each block of ``rows``.

    ``empty`` is an output block with zero rows. It defines the output's type and number of columns,
    and is the result for any block without rows.
    """
    step: Any = partial(_encode_block, converter, empty)
    is_sparse = not isinstance(empty, np.ndarray)
    if is_sparse:
        # A converter with sparse output may hold a large vocabulary. Make it the result of a task
        # that all blocks depend on, so that the graph contains it only once.
        step = delayed(unpickle, pure=True)(cloudpickle.dumps(step))
    if isinstance(rows, da.Array):
        chunks = rows.chunks[0], (empty.shape[1],)
        blocks = with_whole_samples(rows)
        return da.map_blocks(call, step, blocks, dtype=empty.dtype, chunks=chunks, meta=empty)
    if not rows.is_raw:
        step = compose_converters(rows.converter, step)
    encoding = FrameEncoding(
        frame=rows.frame,
        converter=step,
        columns=pd.RangeIndex(empty.shape[1]),
        dtype=empty.dtype,
        row_nbytes=max_row_nbytes(empty),
        lengths=rows.lengths,
        meta=empty if is_sparse else None,
        is_of_frame=rows.is_of_frame,
    )
    return EncodedRows.of_frame(encoding)


def _encode_block(converter: Converter, empty: Any, block: Any) -> Any:
    return converter(block) if block.shape[0] else empty
