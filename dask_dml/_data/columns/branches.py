"""Lazy results of several transformers for the same rows, side by side."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from dask.delayed import Delayed, delayed
from scipy.sparse import csr_matrix, hstack, issparse

from dask_dml._data.columns.stand_ins import StandIn
from dask_dml._data.columns.target_sums import GROUP_COLUMN
from dask_dml._data.dask_collections import (
    EncodedRows,
    FrameEncoding,
    bind_form,
    compose_forms,
    is_dask_frame,
    read_local_features,
    settle_frames,
    unchanged,
    unwrap_array,
)
from dask_dml._data.dtypes import check_numeric, non_numeric_kind
from dask_dml._matrix.categorical import CategoricalBlock


@dataclass(frozen=True, eq=False)
class Features:
    """A branch's result: ``form`` turns each partition of ``frame`` into a block like ``meta``.

    Blocks are arrays, sparse matrices, `CategoricalBlock` or DataFrames.
    """

    frame: Any
    form: Callable[[Any], Any] | Delayed
    meta: Any
    stand_in: Any = None

    @classmethod
    def of_result(cls, result: Any, is_sparse: bool) -> Features:
        """Describe the dask DataFrame or the `EncodedRows` that a transformer has returned."""
        rows = unwrap_array(result, "X")
        if not isinstance(rows, EncodedRows):
            return cls(result, unchanged, result._meta)
        table, form = rows.encoding, rows.encoding.form
        meta: Any = np.empty((0, len(table.columns)), table.dtype)
        if is_dask_frame(result):  # even codes become a frame if `set_output` asks for one
            form = compose_forms(form, _as_dense)
        elif table.has_codes:
            function = form.compute(scheduler="sync") if isinstance(form, Delayed) else form
            meta = function(table.frame._meta)
        elif is_sparse or table.meta is not None:
            meta = csr_matrix(meta)
        return cls(table.frame, form, meta, table.stand_in)

    def weighted(self, weight: float | None) -> Features:
        """Return the features times a factor."""
        if weight is None:
            return self
        weigh, known = partial(_weigh, weight), self.stand_in
        if isinstance(known, StandIn):
            columns = [*range(known.shape[1])]
            known = known.follow(known.to_numpy() * weight, columns, known.columns).rounded()
        return Features(self.frame, compose_forms(self.form, weigh), weigh(self.meta), known)


def _as_dense(block: Any) -> Any:
    return block.toarray() if hasattr(block, "toarray") else block


def _weigh(weight: float, block: Any) -> Any:
    return (block.toarray() if isinstance(block, CategoricalBlock) else block) * weight


def has_other_values(block: Any) -> bool:
    """Whether a block may hold non-numeric values, such as text, categories or times."""
    dtypes = block.dtypes if isinstance(block, pd.DataFrame) else [getattr(block, "dtype", None)]
    return any(getattr(dtype, "kind", "") == "O" or non_numeric_kind(dtype) for dtype in dtypes)


def has_integers(block: Any) -> bool:
    """Whether a block is a DataFrame with integers, such as ids, that floats could round."""
    return isinstance(block, pd.DataFrame) and any(dtype.kind in "iu" for dtype in block.dtypes)


def stack_frames(blocks: Sequence[Any], index: pd.Index[Any], names: Any) -> pd.DataFrame:
    """Put blocks side by side in a DataFrame, whose columns keep their types."""
    frames = [
        block.reset_index(drop=True)
        if isinstance(block, pd.DataFrame)
        else pd.DataFrame(values := _as_dense(block), dtype=values.dtype)
        for block in blocks
    ]
    return pd.concat(frames, axis=1).set_axis(index).set_axis([*names], axis=1)


def stack_codes(blocks: Sequence[Any]) -> CategoricalBlock:
    """Put blocks side by side: first all numbers, then all codes."""
    coded = [block for block in blocks if isinstance(block, CategoricalBlock)]
    numbers = [
        block.numbers if isinstance(block, CategoricalBlock) else _as_dense(_as_numbers(block))
        for block in blocks
    ]
    sizes = tuple(size for block in coded for size in block.sizes)
    codes = np.hstack([block.codes for block in coded])
    # The kernels need C order, which the values of a DataFrame do not have.
    return CategoricalBlock(
        np.ascontiguousarray(np.hstack(numbers)), np.ascontiguousarray(codes), sizes
    )


def _stack_sparse(blocks: Sequence[Any]) -> Any:
    return hstack([csr_matrix(_as_numbers(block)) for block in blocks], format="csr")


def _stack_dense(blocks: Sequence[Any]) -> Any:
    return np.hstack([_as_dense(_as_numbers(block)) for block in blocks])


def _as_numbers(block: Any) -> Any:
    return block.to_csr() if isinstance(block, CategoricalBlock) else read_local_features(block)


def join_features(
    branches: Sequence[Features], table: FrameEncoding, names: Any, layout: str
) -> Any:
    """Put the features of branches side by side, lazily, reading their ``table`` only once.

    The ``layout`` is "sparse", "codes" or "dense". Returns `EncodedRows`, or a dask DataFrame if
    dense features are not all numbers.
    """
    import dask.dataframe as dd

    frames, metas = [each.frame for each in branches], [each.meta for each in branches]
    if any(GROUP_COLUMN in frame.columns for frame in frames):
        frames = settle_frames(*frames)  # to match the cross-fitted branch, which is settled
    joined = dd.map_partitions(
        _join_partitions,
        *frames,
        meta=_join_partitions(*(frame._meta for frame in frames)),
        align_dataframes=False,
        enforce_metadata=False,
    )
    forms: Any = [each.form for each in branches]
    if any(isinstance(form, Delayed) for form in forms):
        forms = delayed(forms, pure=True)
    columns = [frame.columns for frame in frames]
    typed = None
    if layout == "dense" and any(has_other_values(each) or has_integers(each) for each in metas):
        form = bind_form(partial(_as_table, columns, names), forms)
        meta = stack_frames(metas, joined._meta.index, names)
        typed = joined.map_partitions(_call, form, meta=meta, enforce_metadata=False)
        if any(map(has_other_values, metas)):
            return typed
    for meta in metas:
        if isinstance(meta, pd.DataFrame):
            check_numeric(meta)
    stack = {"sparse": _stack_sparse, "codes": stack_codes, "dense": _stack_dense}[layout]
    meta = stack(metas)
    row_nbytes = meta.dtype.itemsize * meta.shape[1]
    if layout == "codes":
        row_nbytes = meta.dtype.itemsize * meta.numbers.shape[1] + 4 * len(meta.sizes)
    known = [each.stand_in for each in branches]
    is_known = layout == "dense" and all(isinstance(each, StandIn) for each in known)
    encoding = replace(
        table,
        frame=joined,
        form=bind_form(partial(_as_block, columns, stack, meta.dtype), forms),
        columns=pd.RangeIndex(len(names)) if layout == "sparse" else names,  # as in memory
        dtype=meta.dtype,
        row_nbytes=row_nbytes,
        stand_in=StandIn.side_by_side(known, names, meta.dtype) if is_known else None,
        has_codes=layout == "codes",
        meta=meta if issparse(meta) else None,
    )
    rows = EncodedRows.of_frame(encoding)
    rows.typed_frame = typed
    return rows


def _join_partitions(*parts: pd.DataFrame) -> pd.DataFrame:
    """Put the partitions that branches start from into one, which `_apply_forms` takes apart."""
    names = map(str, range(sum(part.shape[1] for part in parts)))
    joined = stack_frames(parts, parts[0].index, names)
    joined.attrs = {"branches": [part.attrs for part in parts]}
    return joined


def _apply_forms(columns: Sequence[Any], forms: Sequence[Any], joined: pd.DataFrame) -> list[Any]:
    blocks, start = [], 0
    notes = joined.attrs.get("branches") or [{}] * len(forms)
    for names, form, attrs in zip(columns, forms, notes, strict=True):
        part = joined.iloc[:, start : start + len(names)].set_axis(names, axis=1)
        part.attrs = attrs
        blocks.append(form(part))
        start += len(names)
    return blocks


def _as_table(columns: Sequence[Any], names: Any, forms: Sequence[Any], part: Any) -> pd.DataFrame:
    return stack_frames(_apply_forms(columns, forms, part), part.index, names)


def _as_block(
    columns: Sequence[Any], stack: Any, dtype: Any, forms: Sequence[Any], part: Any
) -> Any:
    block = stack(_apply_forms(columns, forms, part))
    if isinstance(block, CategoricalBlock):
        return replace(block, numbers=block.numbers.astype(dtype, copy=False))
    return block.astype(dtype, copy=False)


def _call(part: Any, form: Callable[[Any], Any]) -> Any:
    return form(part)
