"""Documents of every container, and the blocks of features that are made of them.

Lazy documents become a `FrameEncoding` with one column. Functions that encode them are sent to the
workers once: a vocabulary may have millions of words.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from operator import call
from typing import Any

import cloudpickle
import dask
import dask.array as da
import numpy as np
import pandas as pd
from dask.delayed import delayed

from dask_dml._data.dask_collections import (
    EncodedRows,
    FrameEncoding,
    compose_forms,
    is_dask_frame,
    known_lengths,
    unchanged,
    unwrap_array,
)
from dask_dml._data.dtypes import is_missing_value, value_type
from dask_dml.errors import DataError

Form = Callable[[Any], Any]


def open_documents(X: Any, kinds: Any = (str, bytes)) -> FrameEncoding | list[Any]:
    """Open documents of some types: lazy ones as a table with one column, others as a list.

    DataError says what to do with a single text, several columns, and values that are no text.
    """
    if isinstance(X, FrameEncoding):
        return X
    if isinstance(X, str):
        raise DataError(
            "Iterable over raw text documents expected, string object received: give a list, [X]"
        )
    lengths, parts = None, None
    if type(X).__module__.startswith("dask.bag"):
        parts = X.to_delayed()
    elif not (kinds is object and isinstance(X, list | tuple)):  # dicts are documents, not rows
        X = unwrap_array(X, "X")
        if isinstance(X, EncodedRows) and not X.is_persisted:  # such as imputed text
            X = X.to_frame([*X.columns])
        X = _take_column(X)
    if isinstance(X, da.Array):
        lengths, parts = known_lengths(X), X.to_delayed().tolist()
    if parts is not None:
        import dask.dataframe as dd

        frames = [delayed(_as_frame, pure=True)(part) for part in parts]
        with dask.config.set({"dataframe.convert-string": False}):  # documents may be bytes
            X = dd.from_delayed(frames, meta=_as_frame([]), verify_meta=False)[0]
    if not is_dask_frame(X):
        return read_documents(X, kinds)
    dtype = value_type(X.dtype)
    if dtype.kind in "biufcmM" and kinds is not object:
        raise DataError(f"{_name(X)} has {dtype} values, where text is needed: {_ADVICE}")
    frame = X.to_frame()
    encoding = FrameEncoding(frame, unchanged, frame.columns, np.dtype(object), np.nan, lengths)
    return replace(encoding, is_of_frame=parts is None)


_ADVICE = "choose a column with text, or convert this one with astype(str)"


def _name(column: Any) -> str:
    name = getattr(column, "name", None)
    return f"the column {name!r} of X" if isinstance(name, str) else "X"


def _take_column(X: Any) -> Any:
    """Return the only column of a frame or matrix, and other values as they are."""
    if getattr(X, "ndim", 1) == 1:
        return X
    if len(X.shape) != 2 or X.shape[1] != 1:
        found, example = f"shape {X.shape}", ""
        if hasattr(X, "columns"):  # a lazy frame does not know its shape
            found = f"{len(X.columns)} columns"
            example = f", for example X[{X.columns[0]!r}]" if len(X.columns) else ""
        raise DataError(
            f"Expected a 1-dimensional array of text, got {found}: give one column{example}"
        )
    return X[X.columns[0]] if hasattr(X, "columns") else X[:, 0]


def _as_frame(documents: Any) -> pd.DataFrame:
    return pd.DataFrame({0: pd.Series(list(documents), dtype=object)})


def read_documents(values: Any, kinds: Any = (str, bytes)) -> list[Any]:
    """Return documents in this process as a list, with "" for missing ones."""
    found = values.tolist() if hasattr(values, "tolist") else list(values)
    for row, value in enumerate(found):
        if isinstance(value, str):
            continue
        if is_missing_value(value):
            found[row] = ""
        elif not isinstance(value, kinds):
            raise DataError(
                f"{_name(values)} has {value!r} in row {row}, a {type(value).__name__}, where text "
                f"is needed: {_ADVICE}"
            )
    return found


def encode_blocks(rows: FrameEncoding | da.Array, form: Form, none: Any) -> Any:
    """Encode blocks lazily by ``form``; the result of blocks without rows is ``none``."""
    step: Any = partial(_encode_block, form, none)
    is_sparse = not isinstance(none, np.ndarray)
    if is_sparse:
        step = delayed(pickle.loads, pure=True)(cloudpickle.dumps(step))
    if isinstance(rows, da.Array):
        chunks = rows.chunks[0], (none.shape[1],)
        blocks = rows.rechunk({1: -1})
        return da.map_blocks(call, step, blocks, dtype=none.dtype, chunks=chunks, meta=none)
    if not rows.is_raw:
        step = compose_forms(rows.form, step)
    row_nbytes = none.dtype.itemsize * none.shape[1]
    encoding = FrameEncoding(
        rows.frame, step, pd.RangeIndex(none.shape[1]), none.dtype, row_nbytes, rows.lengths
    )
    meta = none if is_sparse else None
    return EncodedRows.of_frame(replace(encoding, meta=meta, is_of_frame=rows.is_of_frame))


def _encode_block(form: Form, none: Any, block: Any) -> Any:
    return form(block) if block.shape[0] else none
