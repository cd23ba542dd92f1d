"""Input handling for text documents, and lazy encoding of documents into blocks of features.

Documents in a Dask collection ("lazy" documents) become a `FrameInput` with one column.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from operator import call
from typing import Any

import cloudpickle
import dask.array as da
import pandas as pd
from dask.delayed import Delayed, delayed

from dask_dml._data.collections.conversion import unwrap_array
from dask_dml._data.collections.dask_arrays import known_lengths
from dask_dml._data.collections.dask_frames import (
    EncodedRows,
    GivenAs,
    compose_converters,
    is_dask_frame,
)
from dask_dml._data.inputs.rows import Rows
from dask_dml._data.inputs.transformer_input import FrameInput, LazyInput, MemoryInput
from dask_dml._data.values.dtypes import is_missing_value, value_type
from dask_dml._faults.interrupts import spare_workers
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.packing import unpickle
from dask_dml.errors import DataError

Converter = Callable[[Any], Any]
DocumentTypes = type | tuple[type, ...]

_ADVICE = "choose a column with text, or convert this one with astype(str)"


def open_documents(X: Any, kinds: DocumentTypes = (str, bytes)) -> FrameInput | MemoryInput:
    """Return Dask input as a one-column table, and in-memory input as a list.

    ``kinds`` are the accepted types of a document. Raises DataError for a single string, for
    several columns, and for values that are not text.
    """
    spare_workers()
    if isinstance(X, FrameInput):
        return X
    if isinstance(X, str):
        raise DataError(
            "Iterable over raw text documents expected, string object received: give a list, [X]"
        )
    if type(X).__module__.startswith("dask.bag"):
        return _open_parts(X.to_delayed(), "files", lengths=None)

    # With a custom analyzer, a list may hold dicts as documents; do not read them as table rows.
    if kinds is object and isinstance(X, list | tuple):
        return MemoryInput(read_documents(X, kinds))
    X = unwrap_array(X, "X")
    if isinstance(X, EncodedRows) and not X.is_persisted:  # e.g. the output of an imputer
        X = X.to_frame()
    X = _take_column(X)

    if isinstance(X, da.Array):
        return _open_parts(X.to_delayed().tolist(), "array", known_lengths(X))
    if not is_dask_frame(X):
        return MemoryInput(read_documents(X, kinds))
    dtype = value_type(X.dtype)
    if dtype.kind in "biufcmM" and kinds is not object:
        raise DataError(f"{_name(X)} has {dtype} values, where text is needed: {_ADVICE}")
    return FrameInput(X.to_frame())


def _open_parts(
    parts: Iterable[Delayed], given_as: GivenAs, lengths: tuple[int, ...] | None
) -> FrameInput:
    """Open the partitions of a Dask Bag, or the chunks of an array."""
    from dask_dml._utils.compat.dask import join_partitions

    frames = [delayed(_as_frame, pure=True)(part) for part in parts]
    return FrameInput(join_partitions(frames, meta=_as_frame([])), given_as, lengths=lengths)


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
    return X[X.columns[0]] if hasattr(X, "iloc") else X[:, 0]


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


def encode_documents(documents: LazyInput, converter: Converter, empty: BlockMatrix) -> da.Array:
    """Lazily apply ``converter`` to each partition.

    ``empty`` is an output block with zero rows. It defines the output's type and number of columns,
    and is the result for any block without rows.
    """
    return documents.map(_share(converter, empty), empty, pd.RangeIndex(empty.shape[1]))


def encode_counts(rows: Rows, converter: Converter, empty: BlockMatrix) -> Any:
    """Like `encode_documents`, for the blocks of a lazy matrix."""
    step = _share(converter, empty)
    if isinstance(rows.X, EncodedRows) and not rows.X.is_persisted:
        # A vectorizer's lazy output is weighted in the same task that computes it.
        counts = rows.X.encoding
        table = FrameInput(counts.frame, counts.given_as, lengths=counts.lengths)
        weigh = compose_converters(counts.converter, step)
        return table.map(weigh, empty, pd.RangeIndex(empty.shape[1]))
    blocks = rows.container.to_dask_array()
    chunks = blocks.chunks[0], (empty.shape[1],)
    return da.map_blocks(call, step, blocks, dtype=empty.dtype, chunks=chunks, meta=empty)


def _share(converter: Converter, empty: BlockMatrix) -> Any:
    """Make a converter, which may hold a large vocabulary, a task that all blocks depend on."""
    step = partial(_encode_block, converter, empty)
    return delayed(unpickle, pure=True)(cloudpickle.dumps(step))


def _encode_block(converter: Converter, empty: Any, block: Any) -> Any:
    return converter(block) if block.shape[0] else empty
