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
from scipy.sparse import csr_matrix, hstack

from dask_dml._data.collections.conversion import read_local_features
from dask_dml._data.collections.dask_frames import (
    as_partition_argument,
    bind_converter,
    compose_converters,
    convert_partition,
    freeze_frames,
    has_partitions,
    is_dask_frame,
    partitions_of,
    unchanged,
)
from dask_dml._data.encoding.encoders import GROUP_COLUMN
from dask_dml._data.values.dtypes import non_numeric_kind
from dask_dml._data.values.plain_values import check_numeric
from dask_dml._math.matrix.categorical import CategoricalBlock, empty_codes
from dask_dml._math.matrix.operations import BlockMatrix, Csr, as_dense, stack_columns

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

    @classmethod
    def of_result(cls, result: Any) -> BranchOutput | None:
        """Wrap a transformer's lazy result, or return None unless it has a frame's partitions."""
        if is_dask_frame(result):
            return cls(result, unchanged, result._meta)
        if not has_partitions(result):
            return None
        encoding = result.encoding
        # An empty block shows the type of the output: dense, category codes or sparse.
        meta = partitions_of(encoding, "X").meta
        if sizes := encoding.group_sizes:
            meta = empty_codes(meta.shape[1], sizes, meta.dtype)
        return cls(encoding.frame, encoding.converter, meta)

    def weighted(self, weight: float | None) -> BranchOutput:
        """Return the features multiplied by ``weight``, or unchanged if it is None."""
        if weight is None:
            return self
        weigh = partial(_weigh, weight)
        converter = compose_converters(self.converter, weigh)
        return BranchOutput(self.frame, converter, weigh(self.meta))


def _weigh(weight: float, block: Any) -> Any:
    return block * weight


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
    matrices = [
        block if isinstance(block, CategoricalBlock) else as_dense(_as_numbers(block))
        for block in blocks
    ]
    stacked: CategoricalBlock = stack_columns(matrices)
    return stacked


def _stack_sparse(blocks: Sequence[BlockMatrix | pd.DataFrame]) -> Csr:
    return hstack([csr_matrix(_as_numbers(block)) for block in blocks], format="csr")


def _stack_dense(blocks: Sequence[BlockMatrix | pd.DataFrame]) -> NDArray[Any]:
    return np.hstack([as_dense(_as_numbers(block)) for block in blocks])


def _as_numbers(block: BlockMatrix | pd.DataFrame) -> Any:
    return block.to_csr() if isinstance(block, CategoricalBlock) else read_local_features(block)


def join_as_table(branches: Sequence[BranchOutput], names: pd.Index[Any]) -> dd.DataFrame:
    """Lazily stack the outputs of a `ColumnTransformer`'s transformers, keeping their dtypes."""
    inputs = _join_inputs([branch.frame for branch in branches])
    frame: dd.DataFrame = inputs.map_partitions(
        convert_partition,
        as_partition_argument(_bind_branches(partial(_as_table, names), branches)),
        meta=stack_frames([branch.meta for branch in branches], inputs._meta.index, names),
        enforce_metadata=False,
    )
    return frame


def join_as_blocks(branches: Sequence[BranchOutput], layout: BlockFormat) -> BranchOutput:
    """Lazily stack numeric outputs into one block for each partition."""
    metas = [branch.meta for branch in branches]
    for meta in metas:
        if isinstance(meta, pd.DataFrame):
            check_numeric(meta)
    stack = _STACKERS[layout]
    empty = stack(metas)
    converter = _bind_branches(partial(_as_block, stack, empty.dtype), branches)
    return BranchOutput(_join_inputs([branch.frame for branch in branches]), converter, empty)


def _bind_branches(function: Callable[..., Any], branches: Sequence[BranchOutput]) -> Any:
    """Give a function the input columns and the converter of each branch."""
    input_columns = [branch.frame.columns for branch in branches]
    converters: Any = [branch.converter for branch in branches]
    if any(isinstance(converter, Delayed) for converter in converters):
        converters = delayed(converters, pure=True)
    return bind_converter(partial(function, input_columns), converters)


_STACKERS: dict[BlockFormat, Callable[[Sequence[Any]], Any]] = {
    "sparse": _stack_sparse,
    "codes": stack_codes,
    "dense": _stack_dense,
}


def _join_inputs(frames: Sequence[dd.DataFrame]) -> dd.DataFrame:
    """Lazily put the branches' input frames side by side, partition by partition."""
    import dask.dataframe as dd

    from dask_dml._utils.compat.dask import has_ever_had

    if any(has_ever_had(frame, GROUP_COLUMN) for frame in frames):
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
    output_names: pd.Index[Any],
    input_columns: Sequence[pd.Index[Any]],
    converters: _Converters,
    joined: pd.DataFrame,
) -> pd.DataFrame:
    """Apply each branch to its columns of a partition, and stack the outputs as a DataFrame."""
    return stack_frames(
        _apply_branches(input_columns, converters, joined), joined.index, output_names
    )


def _as_block(
    stack: Callable[[Sequence[Any]], Any],
    dtype: DTypeLike,
    input_columns: Sequence[pd.Index[Any]],
    converters: _Converters,
    joined: pd.DataFrame,
) -> Any:
    """Apply each branch to its columns of a partition, and stack the outputs as one block."""
    block = stack(_apply_branches(input_columns, converters, joined))
    if isinstance(block, CategoricalBlock):
        return replace(block, numbers=block.numbers.astype(dtype, copy=False))
    return block.astype(dtype, copy=False)
