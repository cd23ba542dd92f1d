"""Lazily stacks the outputs of a `ColumnTransformer`'s transformers (*branches*) side by side."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import numpy as np
import pandas as pd
from dask.delayed import Delayed, delayed
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import csr_matrix, hstack, issparse

from dask_dml._numerics.matrix.categorical import CategoricalBlock
from dask_dml._numerics.matrix.operations import BlockMatrix, Csr, as_dense, max_row_nbytes
from dask_dml._partitions.conversion import read_local_features, unwrap_array
from dask_dml._partitions.dask_frames import (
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
from dask_dml._partitions.values.dtypes import check_numeric, non_numeric_kind
from dask_dml._tables.encoding.encoders import GROUP_COLUMN
from dask_dml._tables.encoding.surrogate import SurrogateSample

if TYPE_CHECKING:
    import dask.dataframe as dd

# The type of the stacked blocks: CSR matrices, `CategoricalBlock` objects or arrays.
BlockFormat: TypeAlias = Literal["sparse", "codes", "dense"]
_Converters: TypeAlias = Sequence[Callable[[pd.DataFrame], Any]]


@dataclass(frozen=True, eq=False)
class BranchOutput:
    """The lazy output of one of the transformers in a `ColumnTransformer`.

    The function ``converter`` turns each partition of ``frame`` into a block of the same type as
    ``meta``: an array, a sparse matrix, a `CategoricalBlock` or a DataFrame.
    """

    frame: dd.DataFrame
    converter: Callable[[Any], Any] | Delayed
    meta: Any
    surrogate: object = None

    @classmethod
    def of_result(cls, result: Any, is_sparse: bool) -> BranchOutput:
        """Wrap the Dask DataFrame or `EncodedRows` that a transformer returned."""
        rows = unwrap_array(result, "X")
        if not isinstance(rows, EncodedRows):
            return cls(result, unchanged, result._meta)
        encoding = rows.encoding
        converter = encoding.converter
        # An empty block shows the type of the output: dense, category codes or sparse.
        meta: Any = np.empty((0, len(encoding.columns)), encoding.dtype)
        if is_dask_frame(result):  # `set_output` asked for a DataFrame, so blocks must be dense
            converter = compose_converters(converter, as_dense)
        elif encoding.has_codes:
            local_converter = converter
            if isinstance(converter, Delayed):
                local_converter = converter.compute(scheduler="sync")
            meta = local_converter(encoding.frame._meta)
        elif is_sparse or encoding.meta is not None:  # Dense blocks have no `meta`.
            meta = csr_matrix(meta)
        return cls(encoding.frame, converter, meta, encoding.surrogate)

    def weighted(self, weight: float | None) -> BranchOutput:
        """Return the features multiplied by ``weight``, or unchanged if it is None."""
        if weight is None:
            return self
        weigh = partial(_weigh, weight)
        surrogate = self.surrogate
        if isinstance(surrogate, SurrogateSample):
            values = surrogate.to_numpy() * weight
            all_columns = list(range(surrogate.shape[1]))
            # `rounded` changes no values. It marks them as inexact, which products may be.
            surrogate = surrogate.derive(values, all_columns, surrogate.columns).rounded()
        converter = compose_converters(self.converter, weigh)
        return BranchOutput(self.frame, converter, weigh(self.meta), surrogate)


def _weigh(weight: float, block: Any) -> Any:
    return (block.toarray() if isinstance(block, CategoricalBlock) else block) * weight


def has_non_numeric_values(block: object) -> bool:
    """Whether a block may hold non-numeric values, such as text, categories or times."""
    dtypes = block.dtypes if isinstance(block, pd.DataFrame) else [getattr(block, "dtype", None)]
    return any(getattr(dtype, "kind", "") == "O" or non_numeric_kind(dtype) for dtype in dtypes)


def has_integers(block: object) -> bool:
    """Whether a block is a DataFrame with integer columns, which a cast to float could round."""
    return isinstance(block, pd.DataFrame) and any(dtype.kind in "iu" for dtype in block.dtypes)


def stack_frames(
    blocks: Sequence[BlockMatrix | pd.DataFrame], index: pd.Index[Any], names: Iterable[Hashable]
) -> pd.DataFrame:
    """Stack blocks horizontally into a DataFrame, preserving the dtype of each column."""
    frames = []
    for block in blocks:
        if isinstance(block, pd.DataFrame):
            frames.append(block.reset_index(drop=True))
        else:
            values = as_dense(block)
            frames.append(pd.DataFrame(values, dtype=values.dtype))
    return pd.concat(frames, axis=1).set_axis(index).set_axis(list(names), axis=1)


def stack_codes(blocks: Sequence[BlockMatrix | pd.DataFrame]) -> CategoricalBlock:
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


def _stack_sparse(blocks: Sequence[BlockMatrix | pd.DataFrame]) -> Csr:
    return hstack([csr_matrix(_as_numbers(block)) for block in blocks], format="csr")


def _stack_dense(blocks: Sequence[BlockMatrix | pd.DataFrame]) -> NDArray[Any]:
    return np.hstack([as_dense(_as_numbers(block)) for block in blocks])


def _as_numbers(block: BlockMatrix | pd.DataFrame) -> Any:
    return block.to_csr() if isinstance(block, CategoricalBlock) else read_local_features(block)


def join_features(
    branches: Sequence[BranchOutput],
    table: FrameEncoding,
    names: pd.Index[Any],
    layout: BlockFormat,
) -> EncodedRows | dd.DataFrame:
    """Lazily stack the outputs of a `ColumnTransformer`'s transformers, reading ``table`` once.

    The result is a Dask DataFrame if the layout is dense and some features are not numeric.
    """
    inputs = _join_inputs([branch.frame for branch in branches])
    input_columns = [branch.frame.columns for branch in branches]
    metas = [branch.meta for branch in branches]
    converters: Any = [branch.converter for branch in branches]
    if any(isinstance(converter, Delayed) for converter in converters):
        converters = delayed(converters, pure=True)

    # An array would lose the dtypes of text and integers. With text, the result is a DataFrame.
    # With integers, it is an array that carries that DataFrame as `typed_frame`.
    typed_frame = None
    has_non_numbers = any(map(has_non_numeric_values, metas))
    if layout == "dense" and (has_non_numbers or any(map(has_integers, metas))):
        to_table = bind_converter(partial(_as_table, input_columns, names), converters)
        frame: dd.DataFrame = inputs.map_partitions(
            convert_partition,
            as_partition_argument(to_table),
            meta=stack_frames(metas, inputs._meta.index, names),
            enforce_metadata=False,
        )
        if has_non_numbers:
            return frame
        typed_frame = frame

    for meta in metas:
        if isinstance(meta, pd.DataFrame):
            check_numeric(meta)
    stack = _STACKERS[layout]
    empty_block = stack(metas)
    dtype = empty_block.dtype
    to_block = bind_converter(partial(_as_block, input_columns, stack, dtype), converters)
    encoding = replace(
        table,
        frame=inputs,
        converter=to_block,
        # Sparse output has no column names, just as for in-memory input.
        columns=pd.RangeIndex(len(names)) if layout == "sparse" else names,
        dtype=dtype,
        row_nbytes=max_row_nbytes(empty_block),
        surrogate=_join_surrogates(branches, names, dtype) if layout == "dense" else None,
        has_codes=layout == "codes",
        meta=empty_block if issparse(empty_block) else None,
    )
    rows = EncodedRows.of_frame(encoding)
    rows.typed_frame = typed_frame
    return rows


_STACKERS: dict[BlockFormat, Callable[[Sequence[Any]], Any]] = {
    "sparse": _stack_sparse,
    "codes": stack_codes,
    "dense": _stack_dense,
}


def _join_surrogates(
    branches: Sequence[BranchOutput], names: pd.Index[Any], dtype: DTypeLike
) -> SurrogateSample | None:
    """Put the surrogate samples side by side, or return None if a branch has none."""
    surrogates = []
    for branch in branches:
        if not isinstance(branch.surrogate, SurrogateSample):
            return None
        surrogates.append(branch.surrogate)
    return SurrogateSample.side_by_side(surrogates, names, dtype)


def _join_inputs(frames: Sequence[dd.DataFrame]) -> dd.DataFrame:
    """Lazily put the branches' input frames side by side, partition by partition."""
    import dask.dataframe as dd

    if any(GROUP_COLUMN in frame.columns for frame in frames):
        # Target encoding assigns cross-validation folds by partition, so its partitions are
        # fixed. We fix those of the other transformers too, so that all outputs still line up.
        frames = freeze_frames(*frames)
    joined: dd.DataFrame = dd.map_partitions(
        _join_partitions,
        *frames,
        meta=_join_partitions(*(frame._meta for frame in frames)),
        align_dataframes=False,
        enforce_metadata=False,
    )
    return joined


def _join_partitions(*parts: pd.DataFrame) -> pd.DataFrame:
    """Put the input partitions of all transformers side by side; `_apply_branches` undoes this."""
    # The columns are numbered, since several transformers may take the same one.
    names = map(str, range(sum(part.shape[1] for part in parts)))
    joined = stack_frames(parts, parts[0].index, names)
    joined.attrs = {"branches": [part.attrs for part in parts]}
    return joined


def _apply_branches(
    columns: Sequence[pd.Index[Any]], converters: _Converters, joined: pd.DataFrame
) -> list[Any]:
    """Split a joined partition into each branch's ``columns``, and convert each part."""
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
    input_columns: Sequence[pd.Index[Any]],
    output_names: pd.Index[Any],
    converters: _Converters,
    joined: pd.DataFrame,
) -> pd.DataFrame:
    """Apply each branch to its columns of a partition, and stack the outputs as a DataFrame."""
    return stack_frames(
        _apply_branches(input_columns, converters, joined), joined.index, output_names
    )


def _as_block(
    input_columns: Sequence[pd.Index[Any]],
    stack: Callable[[Sequence[Any]], Any],
    dtype: DTypeLike,
    converters: _Converters,
    joined: pd.DataFrame,
) -> Any:
    """Apply each branch to its columns of a partition, and stack the outputs as one block."""
    block = stack(_apply_branches(input_columns, converters, joined))
    if isinstance(block, CategoricalBlock):
        return replace(block, numbers=block.numbers.astype(dtype, copy=False))
    return block.astype(dtype, copy=False)
