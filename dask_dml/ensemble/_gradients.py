"""What blocks compute for gradient boosting: losses, gradients and their histograms."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._loss.losses import Loss
from dask_dml._matrix.sampling import is_sampled
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import BlockSamples, HistogramQuery, TreeBlockState
from dask_dml.ensemble._early_stopping import BlockScorer
from dask_dml.ensemble._kernels.histograms import (
    GRADIENT_SCALE,
    GradientScale,
    GradientStats,
    Integers,
    build_histograms,
    build_packed_histograms,
    quantize_gradients,
)
from dask_dml.ensemble._kernels.partition import IN_BAG
from dask_dml.ensemble._kernels.scores import Derivatives, add_losses, store_gradients
from dask_dml.ensemble._leaf_quantiles import OFFSETS, bin_digits, rank_residuals
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import DataError
from dask_dml.metrics._plan import add_summaries

# Losses are computed in batches of this many values, so that they stay in the CPU cache.
_PIECE_VALUES = 32_768
_MIN_PIECE_ROWS = 1024
# The size of a typical gradient is this quantile of the sizes of about this many samples.
_TYPICAL_QUANTILE = 0.9
_N_MAGNITUDES = 512
_MAX_LOG_LOSS_HESSIAN = 0.25


class BoostingObjective(NamedTuple):
    """The loss that the next trees minimize, and the settings for subsampling."""

    loss: Loss
    baseline: Array  # raw prediction before the first tree, shape (K,)
    subsample: float
    seed: int
    scorer: BlockScorer | None  # computes the scores for early stopping, unless the loss is used


@dataclass(frozen=True)
class BoostingSums:
    """The loss of the current ensemble, and statistics of its gradients; see `store_gradients`."""

    # Both arrays have two entries: the sum over the training set, then over the validation set.
    loss: Array
    weight: Array
    gradient_stats: Array  # one row per field of `GradientStats`, and one column per tree
    magnitudes: NDArray[
        np.float32
    ]  # absolute gradients and hessians of a few samples, shape (m, 2)
    scores: Any = None  # the result of `BlockScorer.summarize`

    def __add__(self, other: Self) -> Self:
        stats = GradientStats(*self.gradient_stats).merge(GradientStats(*other.gradient_stats))
        return type(self)(
            self.loss + other.loss,
            self.weight + other.weight,
            np.array(stats),
            np.concatenate([self.magnitudes, other.magnitudes]),
            add_summaries(self.scores, other.scores),
        )

    @property
    def nbytes(self) -> int:
        return self.loss.nbytes * 2 + self.gradient_stats.nbytes + self.magnitudes.nbytes

    @property
    def means(self) -> Array:
        """Mean loss on the training set and on the validation set; NaN for an empty set."""
        return np.asarray(self.loss / np.where(self.weight > 0.0, self.weight, np.nan))

    @property
    def stats(self) -> list[GradientStats]:
        """The statistics of each tree. Raises DataError if the gradients overflowed float32."""
        if not np.isfinite(self.gradient_stats).all():
            raise DataError(
                "y, sample_weight or offset has values that are too large to compute with: rescale "
                "them. For a loss with a log link, the offset is the logarithm of the exposure"
            )
        return [GradientStats(*stats) for stats in self.gradient_stats.T.tolist()]

    def choose_scales(self, dtype: np.dtype[Any]) -> tuple[NDArray[Any], np.dtype[Any]]:
        """Return each tree's `GradientScale`, and the integer type of the histograms.

        That type is ``dtype``, unless packing the gradients would lose those of typical samples.
        """
        stats = self.stats
        typical = [_get_typical(sizes) for sizes in self.magnitudes.T]
        scales = [GradientScale.choose(each, dtype) for each in stats]
        if not all(scale.resolves(*typical) for scale in scales):
            scales = [*map(GradientScale.unpacked, stats)]
            dtype = np.dtype(np.int64)
        return np.array(scales, GRADIENT_SCALE), dtype


def _get_typical(sizes: NDArray[np.float32]) -> float:
    positive = np.sort(sizes[sizes > 0.0])
    return float(positive[int(_TYPICAL_QUANTILE * (len(positive) - 1))]) if len(positive) else 0.0


class BoostingBlockState(TreeBlockState):
    """A block's training state for boosting, where each tree corrects the previous ones.

    A sample's contribution to a tree is its gradient and hessian; see `quantize_gradients`.
    """

    _is_quantized = False
    _seed = 0  # of the random numbers for quantization

    def _reset_raw_predictions(self, objective: BoostingObjective) -> Array:
        target = self.samples.target
        offset = self.samples.offset
        return objective.baseline[:, None] + (np.zeros(len(target)) if offset is None else offset)

    def _add_trees(self, bins: Any, trees: Trees, first: int, objective: Any) -> None:
        # If all trees are needed, we use `trees` itself, because it caches its prediction tables.
        missing = trees.take(first, len(trees)) if first else trees
        missing.add_predictions(bins, self.layout, self.raw_predictions)

    def _begin_trees(
        self, objective: BoostingObjective, n_finished: int
    ) -> tuple[BoostingSums, NDArray[np.bool_]]:
        from dask_dml._loss.kernels import make_loss_evaluator

        samples = self.samples
        n_trees = len(objective.baseline)
        n_rows = len(samples.target)
        seed = objective.seed + 1 + n_finished // n_trees
        is_drawn = samples.is_training & is_sampled(
            samples.first, n_rows, objective.subsample, seed
        )
        if self._contributions.shape != (n_trees, 2 * n_rows):
            self._contributions = np.empty((n_trees, 2 * n_rows), np.int32)
        self._is_quantized = False
        self._seed = objective.seed + n_finished
        totals = np.zeros((2, 2))
        stats = np.zeros((len(GradientStats._fields), n_trees))
        evaluate = make_loss_evaluator(objective.loss, self.buffer_pool.empty)
        n_piece = max(_PIECE_VALUES // n_trees, _MIN_PIECE_ROWS)
        for start in range(0, n_rows, n_piece):
            batch = slice(start, start + n_piece)
            terms = evaluate(self.raw_predictions[:, batch].T, samples.target[batch], 2)
            weight = np.empty(0) if samples.weight is None else samples.weight[batch]
            derivatives = Derivatives._make(
                np.empty((0, 0)) if part is None else np.ascontiguousarray(part.T)
                for part in (terms.gradient, terms.hessian, terms.coupling)
            )
            where = is_drawn, start, self._contributions
            store_gradients(derivatives, weight, *where, GradientStats(*stats))
            add_losses(terms.loss, weight, samples.is_validation, start, totals[0], totals[1])
        scorer = objective.scorer
        magnitudes = self._sample_magnitudes(objective.loss)
        scores = None if scorer is None else scorer.summarize(samples, self.raw_predictions)
        return BoostingSums(totals[0], totals[1], stats, magnitudes, scores), is_drawn[None]

    def _sample_magnitudes(self, loss: Loss) -> NDArray[np.float32]:
        """Return the sizes of the gradients and hessians of evenly spaced samples."""
        samples: BlockSamples = self.samples
        step = max(samples.n_total // _N_MAGNITUDES, 1) | 1
        chosen = slice(-samples.first % step, None, step)
        if loss.link != "logit":
            pairs = self._contributions[0].view(np.float32).reshape(-1, 2)
            return np.asarray(np.abs(pairs[chosen]))
        # A classifier's small gradients belong to samples that it already predicts well, and may be
        # rounded coarsely. Only small weights call for more precision.
        weight = np.empty(0) if samples.weight is None else samples.weight[chosen]
        return np.outer(weight, [1.0, _MAX_LOG_LOSS_HESSIAN]).astype(np.float32)

    def quantize(self, scales: NDArray[Any]) -> None:
        """Pack the gradients, unless that has been done or ``scales`` are for unpacked ones."""
        if not self._is_quantized and scales[0]["hessian_bits"]:
            quantize_gradients(self._contributions, self.samples.first, self._seed, scales)
        self._is_quantized = True

    def bin_residuals(
        self, leaves: NDArray[np.int64], upper: NDArray[np.int64]
    ) -> NDArray[np.uint8]:
        """Return a histogram bin for each sample's residual; see `BuildResidualHistograms`."""
        ranks = rank_residuals(self.samples.target - self.raw_predictions[0])
        if not len(upper):
            return bin_digits(ranks)
        wanted = np.full(len(ranks), -1)
        for (start, stop), digit in zip(self.spans[leaves, IN_BAG], upper, strict=True):
            wanted[self.sample_indices[0, start:stop]] = digit
        return bin_digits(ranks, wanted)


@dataclass(frozen=True, slots=True)
class Histograms:
    """Per-bin sums of gradients, hessians and sample counts for some tree nodes."""

    sums: Integers | None  # shape (nodes, 3, bins); None means that all sums are zero

    def __add__(self, other: Self) -> Self:
        if self.sums is None or other.sums is None:
            return other if self.sums is None else self
        return type(self)(self.sums + other.sums)

    @property
    def zero(self) -> Self:
        """Empty histograms; this declares that the order of additions is free (see `TreeSum`)."""
        return type(self)(None)

    @property
    def nbytes(self) -> int:
        return 0 if self.sums is None else self.sums.nbytes


@dataclass(frozen=True)
class BuildHistograms(HistogramQuery[Histograms]):
    """Builds the histograms of the gradients and hessians of some nodes, for all features."""

    scales: NDArray[Any]  # the `GradientScale` of each tree
    dtype: np.dtype[Any]  # integer type of the histograms

    def _build(self, states: Sequence[BoostingBlockState], addresses: NDArray[Any]) -> Histograms:
        layout = states[0].layout
        return self._sum(states, addresses, layout.n_narrow, layout.offsets)

    def _sum(
        self,
        states: Sequence[BoostingBlockState],
        addresses: NDArray[Any],
        n_narrow: int,
        offsets: NDArray[np.int64],
    ) -> Histograms:
        for state in states:
            state.quantize(self.scales)
        sums = states[0].buffer_pool.empty((len(self.nodes), 3, int(offsets[-1])), self.dtype)
        arguments = addresses, n_narrow, offsets, self.scales, self.nodes, sums
        if self.scales[0]["hessian_bits"] and not np.count_nonzero(addresses["row_starts"]):
            build_packed_histograms(*arguments)
        else:
            build_histograms(states[0].layout.zero_bins, *arguments)
        return Histograms(sums)


@dataclass(frozen=True)
class BuildResidualHistograms(BuildHistograms):
    """Builds a histogram of the residuals in each leaf, in order to find their quantile.

    Residuals are mapped to 20-bit integers. The first pass bins them by their upper 10 bits, and
    the second by their lower 10 bits; see `_leaf_quantiles`.
    """

    # The upper 10 bits of each leaf's quantile, as found by the first pass. Empty during that pass.
    upper: NDArray[np.int64]

    def _build(self, states: Sequence[BoostingBlockState], addresses: NDArray[Any]) -> Histograms:
        bins = [state.bin_residuals(self.nodes[:, 0], self.upper) for state in states]
        addresses["row_bins"] = [each.ctypes.data for each in bins]
        addresses["row_starts"] = 0
        return self._sum(states, addresses, 0, OFFSETS)
