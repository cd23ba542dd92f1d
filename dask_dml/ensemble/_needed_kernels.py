"""The kernels that the fit of a tree ensemble will need; see `_engine.compile_ahead`."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from dask_dml._numerics.loss.kernels import list_evaluator_kernels
from dask_dml._numerics.loss.losses import Loss
from dask_dml._numerics.matrix.block_format import BlockFormat
from dask_dml._numerics.matrix.kernels.jit import AnyKernel
from dask_dml.ensemble._kernels import (
    bins,
    histograms,
    impurity,
    nodes,
    partition,
    predictions,
    scores,
    sparse_histograms,
    splits,
)


@dataclass(frozen=True)
class TreeKernels:
    """Base class with the kernels that all ensembles share."""

    blocks: BlockFormat  # of the raw or the binned features
    n_rows: int
    has_categories: bool
    loss_type: type[Loss] | None = None  # None until the classes are known

    @property
    def _is_sparse(self) -> bool:
        return self.blocks.storage == "csr"

    def list_for_blocks(self) -> list[AnyKernel]:
        """Return the kernels that run where the blocks are."""
        binned = replace(
            self.blocks, storage="csr" if self._is_sparse else "dense", dtype=np.dtype(np.float64)
        )
        return [
            bins.map_stored_values_to_bins if self._is_sparse else bins.map_to_bins,
            *binned.list_summary_kernels(),
            partition.init_sample_indices,
            *self._list_for_histograms(),
            partition.partition_samples.variant(self._is_sparse),
            partition.add_leaf_values,
            # A block that is lost, moved or audited catches up by predicting with the trees so far.
            predictions.build_moves,
            predictions.add_predictions,
        ]

    def list_for_driver(self) -> list[AnyKernel]:
        """Return the kernels that grow trees from histograms."""
        return [*self._list_for_splits(), nodes.split_best_nodes, nodes.flatten_trees]

    def _list_for_histograms(self) -> list[AnyKernel]:
        raise NotImplementedError

    def _list_for_splits(self) -> list[AnyKernel]:
        raise NotImplementedError


class BoostingKernels(TreeKernels):
    """The kernels of boosting, supposing that the gradients can be packed."""

    def _list_for_histograms(self) -> list[AnyKernel]:
        build = (
            histograms.build_histograms if self._is_sparse else histograms.build_packed_histograms
        )
        return [
            *list_evaluator_kernels(self.loss_type),
            scores.store_gradients,
            scores.count_exponents,
            scores.add_losses,
            histograms.quantize_gradients,
            build.variant(histograms.choose_histogram_dtype(self.n_rows)),
        ]

    def _list_for_splits(self) -> list[AnyKernel]:
        dtype = histograms.choose_histogram_dtype(self.n_rows)
        return [splits.find_best_splits.variant(dtype, self.has_categories)]


class ForestKernels(TreeKernels):
    """The kernels of a random forest."""

    def _list_for_histograms(self) -> list[AnyKernel]:
        return [
            sparse_histograms.draw_bootstrap,
            sparse_histograms.build_sparse_histograms.variant(self._is_sparse),
            sparse_histograms.add_sparse_histograms,
        ]

    def _list_for_splits(self) -> list[AnyKernel]:
        return [
            sparse_histograms.add_sparse_histograms,
            impurity.find_purest_splits.variant(self.has_categories),
        ]
