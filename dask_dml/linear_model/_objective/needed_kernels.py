"""The kernels that the fit of a linear model will need; see `_engine.compile_ahead`."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dask_dml._numerics.loss.losses import Loss
from dask_dml._numerics.matrix.block_format import BlockFormat
from dask_dml._solvers.linear_sums.block_sums import list_sum_kernels

if TYPE_CHECKING:
    from dask_dml._numerics.matrix.kernels.jit import AnyKernel


@dataclass(frozen=True)
class ProblemKernels:
    """The `ListKernels` of a `Problem`."""

    blocks: BlockFormat
    loss_type: type[Loss]
    n_outputs: int
    # Whether wide rows also need the kernel of narrow ones: the Huber loss always uses it, and an
    # L1 penalty asks for the Gram matrix of a few columns.
    copies_wide_rows: bool
    scores_folds: bool  # whether many models are scored at once, for cross-validation
    is_narrowed: bool  # whether the empty columns of sparse data are left out

    def __call__(self) -> list[AnyKernel]:
        from dask_dml._numerics.matrix.kernels.products import add_product

        kernels = list_sum_kernels(self.blocks, self.loss_type, self.n_outputs)
        if self.copies_wide_rows:
            narrow = replace(self.blocks, n_columns=1)
            kernels += list_sum_kernels(narrow, self.loss_type, self.n_outputs)
        if self.is_narrowed:
            kernels += self.blocks.list_key_kernels()
        if self.scores_folds:
            kernels.append(add_product)
        return kernels
