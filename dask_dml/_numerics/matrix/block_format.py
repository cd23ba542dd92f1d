"""What is known about blocks before they are read, and decides which kernels they need."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Self, cast

import numpy as np

from dask_dml._numerics.matrix.categorical import CategoricalBlock
from dask_dml._numerics.matrix.operations import BlockMatrix, Csr, is_csr

if TYPE_CHECKING:
    from dask_dml._numerics.matrix.kernels.jit import AnyKernel


@dataclass(frozen=True)
class BlockFormat:
    """The form in which kernels will receive the blocks of a fit."""

    storage: Literal["dense", "csr", "codes"]
    dtype: np.dtype[np.floating]
    index_dtype: np.dtype[np.integer]  # of the block as a CSR matrix
    n_columns: int
    is_weighted: bool
    has_whole_rows: bool  # False if the columns are split across blocks

    @classmethod
    def of(
        cls, example: BlockMatrix, n_columns: int, is_weighted: bool, has_whole_rows: bool
    ) -> Self:
        """Describe blocks of the same type as ``example``, which may be empty."""
        storage: Literal["dense", "csr", "codes"] = "dense"
        index_dtype = np.dtype(np.int32)
        if isinstance(example, CategoricalBlock):
            storage = "codes"
            index_dtype = example[:0].to_csr().indices.dtype
        elif is_csr(example):
            storage = "csr"
            index_dtype = cast(Csr, example).indices.dtype
        return cls(
            storage=storage,
            dtype=np.dtype(np.float32 if example.dtype == np.float32 else np.float64),
            index_dtype=index_dtype,
            n_columns=n_columns,
            is_weighted=is_weighted,
            has_whole_rows=has_whole_rows,
        )

    def list_summary_kernels(self) -> list[AnyKernel]:
        """Return the kernels of `sum_columns`, with which every fit begins."""
        from dask_dml._numerics.matrix.kernels import codes, moments, sparse

        kernels: list[AnyKernel] = [moments.add_columns.variant(np.dtype(np.float64))]  # for y
        if self.storage == "csr":
            return [*kernels, sparse.add_moments.variant(self.dtype, self.index_dtype)]
        kernels.append(moments.add_columns.variant(self.dtype))
        if self.storage == "codes":
            kernels.append(codes.count_codes.variant(self.dtype))
        return kernels

    def list_key_kernels(self) -> list[AnyKernel]:
        """Return the kernels with which CSR blocks leave out their empty columns."""
        from dask_dml._numerics.matrix.kernels import keys

        rank_columns = keys.rank_columns.variant(self.index_dtype)
        return [rank_columns, keys.list_columns, keys.locate_in_union, keys.add_statistics]

    def list_implicit_kernels(self) -> list[AnyKernel]:
        """Return the kernels of `ImplicitRows` for raw predictions, gradients and Gram matrices."""
        from dask_dml._numerics.matrix.kernels import codes, products, sparse

        if self.storage == "codes":
            kernels = [family.variant(self.dtype) for family in codes.PRODUCTS]
        else:
            kernels = [family.variant(self.dtype, self.index_dtype) for family in sparse.PRODUCTS]
        return [*kernels, products.center_and_mirror]
