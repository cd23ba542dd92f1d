"""Lazily stacks the outputs of a `ColumnTransformer`'s transformers (*branches*) side by side."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from dask.delayed import Delayed, delayed
from scipy.sparse import csr_matrix, hstack, issparse

from dask_dml._data.columns.encoders import GROUP_COLUMN
from dask_dml._data.columns.surrogate import SurrogateSample
from dask_dml._data.conversion import read_local_features, unwrap_array
from dask_dml._data.dask_frames import (
    EncodedRows,
    FrameEncoding,
    as_partition_argument,
    bind_converter,
    compose_converters,
    convert_partition,
    freeze_frames,
    is_dask_frame,
    unchanged,
)
from dask_dml._data.dtypes import check_numeric, non_numeric_kind
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import as_dense, max_row_nbytes


@dataclass(frozen=True, eq=False)
class BranchOutput:
    """The lazy output of one of the transformers in a `ColumnTransformer`.

    The function ``converter`` turns each partition of ``frame`` into a block of the same type as
    ``meta``: an array, a sparse matrix, a `CategoricalBlock` or a DataFrame.
    """

    frame: Any
    converter: Callable[[Any], Any] | Delayed
    meta: Any
    surrogate: Any = None

    @classmethod
    def of_result(cls, result: Any, is_sparse: bool) -> BranchOutput:
        """Wrap the Dask DataFrame or `EncodedRows` that a transformer returned."""
        rows = unwrap_array(result, "X")
        if not isinstance(rows, EncodedRows):
            return cls(result, unchanged, result._meta)
        table = rows.encoding
        converter = rows.encoding.converter
        meta: Any = np.empty((0, len(table.columns)), table.dtype)
        if is_dask_frame(result):  # `set_output` asked for a DataFrame, so blocks must be dense
            converter = compose_converters(converter, as_dense)
        elif table.has_codes:
            function = (
                converter.compute(scheduler="sync") if isinstance(converter, Delayed) else converter
            )
            meta = function(table.frame._meta)
        elif is_sparse or table.meta is not None:
            meta = csr_matrix(meta)
        return cls(table.frame, converter, meta, table.surrogate)

    def weighted(self, weight: float | None) -> BranchOutput:
        """Return the features multiplied by ``weight``, or unchanged if it is None."""
        if weight is None:
            return self
        weigh = partial(_weigh, weight)
        surrogate = self.surrogate
        if isinstance(surrogate, SurrogateSample):
            columns = [*range(surrogate.shape[1])]
            surrogate = surrogate.derive(
                surrogate.to_numpy() * weight, columns, surrogate.columns
            ).rounded()
        return BranchOutput(
            self.frame, compose_converters(self.converter, weigh), weigh(self.meta), surrogate
        )


def _weigh(weight: float, block: Any) -> Any:
    return (block.toarray() if isinstance(block, CategoricalBlock) else block) * weight


def has_non_numeric_values(block: Any) -> bool:
    """Whether a block may hold non-numeric values, such as text, categories or times."""
    dtypes = block.dtypes if isinstance(block, pd.DataFrame) else [getattr(block, "dtype", None)]
    return any(getattr(dtype, "kind", "") == "O" or non_numeric_kind(dtype) for dtype in dtypes)


def has_integers(block: Any) -> bool:
    """Whether a block is a DataFrame with integer columns, which a cast to float could round."""
    return isinstance(block, pd.DataFrame) and any(dtype.kind in "iu" for dtype in block.dtypes)


def stack_frames(blocks: Sequence[Any], index: pd.Index[Any], names: Any) -> pd.DataFrame:
    """Stack blocks horizontally into a DataFrame, preserving the dtype of each column."""
    frames = [
        block.reset_index(drop=True)
        if isinstance(block, pd.DataFrame)
        else pd.DataFrame(values := as_dense(block), dtype=values.dtype)
        for block in blocks
    ]
    return pd.concat(frames, axis=1).set_axis(index).set_axis([*names], axis=1)


def stack_codes(blocks: Sequence[Any]) -> CategoricalBlock:
    """Stack blocks side by side into a `CategoricalBlock`: numeric columns, then category codes."""
    coded = [block for block in blocks if isinstance(block, CategoricalBlock)]
    numbers = [
        block.numbers if isinstance(block, CategoricalBlock) else as_dense(_as_numbers(block))
        for block in blocks
    ]
    sizes = tuple(size for block in coded for size in block.sizes)
    codes = np.hstack([block.codes for block in coded])
    # The kernels need C-contiguous arrays, and the values of a DataFrame are in Fortran order.
    return CategoricalBlock(
        np.ascontiguousarray(np.hstack(numbers)), np.ascontiguousarray(codes), sizes
    )


def _stack_sparse(blocks: Sequence[Any]) -> Any:
    return hstack([csr_matrix(_as_numbers(block)) for block in blocks], format="csr")


def _stack_dense(blocks: Sequence[Any]) -> Any:
    return np.hstack([as_dense(_as_numbers(block)) for block in blocks])


def _as_numbers(block: Any) -> Any:
    return block.to_csr() if isinstance(block, CategoricalBlock) else read_local_features(block)


def join_features(
    branches: Sequence[BranchOutput], table: FrameEncoding, names: Any, layout: str
) -> Any:
    """Lazily stack the outputs of a `ColumnTransformer`'s transformers, reading ``table`` once.

    ``layout`` is the type of the stacked blocks: "sparse" (CSR matrices), "codes"
    (`CategoricalBlock`) or "dense" (arrays). Returns `EncodedRows`, or a Dask DataFrame if the
    layout is dense and some features are not numeric.
    """
    import dask.dataframe as dd

    frames = [each.frame for each in branches]
    metas = [each.meta for each in branches]
    if any(GROUP_COLUMN in frame.columns for frame in frames):
        # Target encoding assigns cross-validation folds by partition, so its partitions are
        # fixed. We fix those of the other transformers too, so that all outputs still line up.
        frames = freeze_frames(*frames)
    joined = dd.map_partitions(
        _join_partitions,
        *frames,
        meta=_join_partitions(*(frame._meta for frame in frames)),
        align_dataframes=False,
        enforce_metadata=False,
    )
    converters: Any = [each.converter for each in branches]
    if any(isinstance(converter, Delayed) for converter in converters):
        converters = delayed(converters, pure=True)
    columns = [frame.columns for frame in frames]
    typed = None
    if layout == "dense" and any(
        has_non_numeric_values(each) or has_integers(each) for each in metas
    ):
        converter = bind_converter(partial(_as_table, columns, names), converters)
        meta = stack_frames(metas, joined._meta.index, names)
        typed = joined.map_partitions(
            convert_partition, as_partition_argument(converter), meta=meta, enforce_metadata=False
        )
        if any(map(has_non_numeric_values, metas)):
            return typed
    for meta in metas:
        if isinstance(meta, pd.DataFrame):
            check_numeric(meta)
    stack = {"sparse": _stack_sparse, "codes": stack_codes, "dense": _stack_dense}[layout]
    meta = stack(metas)
    row_nbytes = max_row_nbytes(meta)
    surrogates = [each.surrogate for each in branches]
    has_surrogates = layout == "dense" and all(
        isinstance(each, SurrogateSample) for each in surrogates
    )
    encoding = replace(
        table,
        frame=joined,
        converter=bind_converter(partial(_as_block, columns, stack, meta.dtype), converters),
        # Sparse output has no column names, just as for in-memory input.
        columns=pd.RangeIndex(len(names)) if layout == "sparse" else names,
        dtype=meta.dtype,
        row_nbytes=row_nbytes,
        surrogate=SurrogateSample.side_by_side(surrogates, names, meta.dtype)
        if has_surrogates
        else None,
        has_codes=layout == "codes",
        meta=meta if issparse(meta) else None,
    )
    rows = EncodedRows.of_frame(encoding)
    rows.typed_frame = typed
    return rows


def _join_partitions(*parts: pd.DataFrame) -> pd.DataFrame:
    """Put the input partitions of all transformers side by side; `_apply_branches` undoes this."""
    names = map(str, range(sum(part.shape[1] for part in parts)))
    joined = stack_frames(parts, parts[0].index, names)
    joined.attrs = {"branches": [part.attrs for part in parts]}
    return joined


def _apply_branches(
    columns: Sequence[Any], converters: Sequence[Any], joined: pd.DataFrame
) -> list[Any]:
    blocks = []
    start = 0
    branch_attrs = joined.attrs.get("branches") or [{}] * len(converters)
    for names, converter, attrs in zip(columns, converters, branch_attrs, strict=True):
        part = joined.iloc[:, start : start + len(names)].set_axis(names, axis=1)
        part.attrs = attrs
        blocks.append(converter(part))
        start += len(names)
    return blocks


def _as_table(
    columns: Sequence[Any], names: Any, converters: Sequence[Any], part: Any
) -> pd.DataFrame:
    return stack_frames(_apply_branches(columns, converters, part), part.index, names)


def _as_block(
    columns: Sequence[Any], stack: Any, dtype: Any, converters: Sequence[Any], part: Any
) -> Any:
    block = stack(_apply_branches(columns, converters, part))
    if isinstance(block, CategoricalBlock):
        return replace(block, numbers=block.numbers.astype(dtype, copy=False))
    return block.astype(dtype, copy=False)
