"""What blocks compute for gradient boosting: losses, gradients and their histograms."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml import _kernels
from dask_dml._engine.sums import Payload, add_all
from dask_dml._numerics.loss.compiled import compiled_loss
from dask_dml._numerics.loss.losses import Loss
from dask_dml._numerics.matrix.operations import BlockMatrix
from dask_dml._numerics.matrix.sampling import is_sampled
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout
from dask_dml.ensemble._block_state import BlockArrays, DenseBins, HistogramQuery, TreeBlockState
from dask_dml.ensemble._leaf_quantiles import DIGIT_LAYOUT, bin_digits, rank_residuals
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._quantization import GRADIENT_SCALE, GradientScale, GradientStats, Integers
from dask_dml.errors import DataError

if TYPE_CHECKING:  # Workers import scikit-learn only if a scorer is used.
    from dask_dml.ensemble._early_stopping import BlockScorer

# Losses in Python are computed in batches of this many values, so that they stay in the CPU cache.
_PIECE_VALUES = 32_768
_MIN_PIECE_ROWS = 1024
# The size of a typical gradient is this quantile of the sizes of all samples.
_TYPICAL_QUANTILE = 0.9
_MAX_LOG_LOSS_HESSIAN = 0.25
_WITH_HESSIAN = 2  # the `order` of `Loss.evaluate`


class BoostingObjective(NamedTuple):
    """The loss that the next trees minimize, and the settings for subsampling."""

    loss: Loss
    baseline: Array  # raw prediction before the first tree, shape (K,)
    subsample: float
    seed: int
    scorer: BlockScorer | None  # computes the scores for early stopping, unless the loss is used


class SplitSettings(NamedTuple):
    """The settings that all splits of a tree share."""

    l1_regularization: float
    l2_regularization: float
    min_samples_leaf: float
    min_hessian_leaf: float
    min_gain: float
    tree_feature_fraction: float  # fraction of the features that is sampled for each tree
    node_feature_fraction: float  # fraction of those that is sampled at each node
    max_thresholds: float  # how many are drawn for a numeric feature; infinity for all


class Derivatives(NamedTuple):
    """The loss of m samples, and its derivatives for K outputs, each of shape (K, m)."""

    loss: Array
    gradient: Array
    hessian: Array
    # If outputs are coupled, as in softmax, the true hessian diagonal is `hessian - coupling**2`.
    # Otherwise, this array is empty.
    coupling: Array


class GradientStore(NamedTuple):
    """Where the kernels put the weighted derivatives of a block's samples, and their sums."""

    weight: Array  # empty if the samples are unweighted
    is_drawn: NDArray[np.bool_]  # which samples the trees are trained on
    is_validation: NDArray[np.bool_]
    contributions: NDArray[np.int32]  # see `_kernels/trees/gradients.h`
    stats: GradientStats
    # Both have two entries: the sum over the training set, then over the validation set.
    loss_sums: Array
    weight_sums: Array


@dataclass(frozen=True)
class BoostingSums(Payload):
    """The loss of the current ensemble, and statistics of its gradients; see `GradientStore`."""

    loss: Array
    weight: Array
    gradient_stats: Array  # one row per field of `GradientStats`, and one column per tree
    # How many gradients and hessians have each binary exponent, shape (2, N_EXPONENTS).
    magnitudes: NDArray[np.int64]
    scores: Any = None  # the result of `BlockScorer.summarize`

    def __add__(self, other: Self) -> Self:
        stats = GradientStats(*self.gradient_stats).merge(GradientStats(*other.gradient_stats))
        return type(self)(
            loss=self.loss + other.loss,
            weight=self.weight + other.weight,
            gradient_stats=np.array(stats),
            magnitudes=self.magnitudes + other.magnitudes,
            scores=add_all(self.scores, other.scores),
        )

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
                "them. For a loss with a log link, the offset is the logarithm of the exposure. "
                "If the fit has diverged, lower learning_rate"
            )
        return [GradientStats(*stats) for stats in self.gradient_stats.T.tolist()]

    def choose_scales(self, dtype: np.dtype[Any]) -> tuple[NDArray[Any], np.dtype[Any]]:
        """Return each tree's `GradientScale`, and the integer type of the histograms.

        Normally, a sample's gradient and hessian are packed into one int32, and the type is
        ``dtype``. If that rounds typical samples too coarsely, they stay apart, and it is int64.
        """
        stats = self.stats
        typical_gradient, typical_hessian = map(_compute_typical, self.magnitudes)
        scales = [GradientScale.choose(tree_stats, dtype) for tree_stats in stats]
        if not all(scale.resolves(typical_gradient, typical_hessian) for scale in scales):
            scales = [GradientScale.unpacked(tree_stats) for tree_stats in stats]
            dtype = np.dtype(np.int64)
        return np.array(scales, GRADIENT_SCALE), dtype


def _count_magnitudes(bits: NDArray[np.int32]) -> NDArray[np.int64]:
    counts = np.zeros((2, _kernels.N_EXPONENTS), np.int64)
    _kernels.count_exponents(bits, counts)
    return counts


def _compute_typical(counts: NDArray[np.int64]) -> float:
    """Return the `_TYPICAL_QUANTILE` of the positive sizes, or 0 if there are none.

    It is rounded down to a power of two, which loses nothing, since scales are powers of two too.
    """
    n_positive = counts.cumsum() - counts[0]
    if not n_positive[-1]:
        return 0.0
    exponent = np.argmax(n_positive > _TYPICAL_QUANTILE * (n_positive[-1] - 1))
    return float(2.0 ** (exponent - _kernels.EXPONENT_BIAS))


def _transpose_for_kernel(values: Array | None) -> Array:
    """Return a contiguous transpose. None becomes an empty array, since the kernel needs one."""
    return np.empty((0, 0)) if values is None else np.ascontiguousarray(values.T)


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

    def _add_trees(
        self, bins: BlockMatrix, trees: Trees, first: int, objective: BoostingObjective
    ) -> None:
        # If all trees are needed, we use `trees` itself, because it caches its prediction tables.
        missing = trees.take(first, len(trees)) if first else trees
        missing.add_predictions(bins, self.layout, self.raw_predictions)

    def _begin_trees(
        self, objective: BoostingObjective, n_finished: int
    ) -> tuple[BoostingSums, NDArray[np.bool_]]:
        """Compute the gradients for the next trees; return their sums, and which rows are drawn."""
        samples = self.samples
        n_trees = len(objective.baseline)
        n_rows = len(samples.target)
        iteration = n_finished // n_trees
        # `objective.seed` itself selects the validation set.
        subsample_seed = objective.seed + 1 + iteration
        is_in_subsample = is_sampled(samples.first, n_rows, objective.subsample, subsample_seed)
        is_drawn = samples.is_training & is_in_subsample
        shape = n_trees, 2 * n_rows  # Each sample has a gradient and a hessian.
        if self._contributions.shape != shape:
            self._contributions = np.empty(shape, np.int32)
        self._is_quantized = False
        self._seed = objective.seed + n_finished  # for the random rounding of the gradients
        # The mask has a single row, because all trees of an iteration share the subsample.
        return self._compute_gradients(objective, is_drawn), is_drawn[None]

    def _compute_gradients(
        self, objective: BoostingObjective, is_drawn: NDArray[np.bool_]
    ) -> BoostingSums:
        """Store the gradients and hessians of the drawn samples, and sum up the losses of all."""
        samples = self.samples
        store = GradientStore(
            weight=np.empty(0) if samples.weight is None else np.ascontiguousarray(samples.weight),
            is_drawn=is_drawn,
            is_validation=samples.is_validation,
            contributions=self._contributions,
            stats=GradientStats(*np.zeros((len(GradientStats._fields), len(objective.baseline)))),
            loss_sums=np.zeros(2),
            weight_sums=np.zeros(2),
        )
        if (loss := compiled_loss(objective.loss)) is None:
            self._evaluate_in_python(objective.loss, store)
        else:
            target = np.ascontiguousarray(samples.target)
            _kernels.compute_gradients(loss, self.raw_predictions, target, store)

        scorer = objective.scorer
        if objective.loss.link == "logit":
            magnitudes = self._weight_magnitudes
        else:
            magnitudes = _count_magnitudes(self._contributions[0])
        scores = None if scorer is None else scorer.summarize(samples, self.raw_predictions)
        return BoostingSums(
            loss=store.loss_sums,
            weight=store.weight_sums,
            gradient_stats=np.array(store.stats.coarsen()),
            magnitudes=magnitudes,
            scores=scores,
        )

    def _evaluate_in_python(self, loss: Loss, store: GradientStore) -> None:
        n_trees, n_rows = self.raw_predictions.shape
        for batch in batch_slices(n_rows, max(_PIECE_VALUES // n_trees, _MIN_PIECE_ROWS)):
            raw_predictions = self.raw_predictions[:, batch].T
            terms = loss.evaluate(raw_predictions, self.samples.target[batch], _WITH_HESSIAN)
            derivatives = Derivatives(
                loss=terms.loss,
                gradient=_transpose_for_kernel(terms.gradient),
                hessian=_transpose_for_kernel(terms.hessian),
                coupling=_transpose_for_kernel(terms.coupling),
            )
            _kernels.store_gradients(derivatives, batch.start, store)

    @cached_property
    def _weight_magnitudes(self) -> NDArray[np.int64]:
        """The magnitudes of the largest gradients and hessians that a classifier's weights allow.

        Its small gradients belong to samples that it already predicts well, and may be rounded
        coarsely. Only small weights call for more precision.
        """
        weight = np.empty(0) if self.samples.weight is None else self.samples.weight
        with np.errstate(over="ignore"):  # `BoostingSums.stats` reports that.
            largest = np.outer(weight, [1.0, _MAX_LOG_LOSS_HESSIAN]).astype(np.float32)
        return _count_magnitudes(largest.ravel().view(np.int32))

    def quantize(self, scales: NDArray[Any]) -> None:
        """Convert the gradients and hessians to packed integers in place, once per batch.

        They stay floats if ``scales`` come from `GradientScale.unpacked`.
        """
        is_packed = scales[0]["hessian_bits"] > 0
        if is_packed and not self._is_quantized:
            _kernels.quantize_gradients(self._contributions, self.samples.first, self._seed, scales)
        self._is_quantized = True

    def bin_residuals(
        self, leaves: NDArray[np.int64], upper: NDArray[np.int64]
    ) -> NDArray[np.uint8]:
        """Return a histogram bin for each sample's residual, in the search for leaf quantiles.

        Residuals are rounded to 20-bit integers, and a quantile is found 10 bits at a time. In the
        first pass, ``upper`` is empty, and samples are binned by their upper 10 bits. In the
        second, ``upper`` has those bits of the quantile of each of the ``leaves``. Samples that
        share them are binned by their lower 10 bits, and the rest go to bin 0, which is ignored.
        """
        ranks = rank_residuals(self.samples.target - self.raw_predictions[0])
        is_first_pass = len(upper) == 0
        if is_first_pass:
            return bin_digits(ranks)
        # Out-of-bag samples keep the -1, which matches no residual.
        upper_of_sample = np.full(len(ranks), -1)
        spans = self.spans[leaves, _kernels.IN_BAG]
        for (start, stop), upper_bits in zip(spans, upper, strict=True):
            upper_of_sample[self.sample_indices[0, start:stop]] = upper_bits
        return bin_digits(ranks, upper_of_sample)


@dataclass(frozen=True, slots=True)
class Histograms(Payload):
    """Per-bin sums of gradients, hessians and sample counts for some tree nodes."""

    sums: Integers | None  # shape (nodes, 3, bins); None means that all sums are zero

    def __add__(self, other: Self) -> Self:
        return type(self)(add_all(self.sums, other.sums))

    @property
    def zero(self) -> Self:
        """Empty histograms; this declares that the order of additions is free (see `TreeSum`)."""
        return type(self)(None)


@dataclass(frozen=True)
class BuildHistograms(HistogramQuery[Histograms]):
    """Builds the histograms of the gradients and hessians of some nodes, for all features."""

    scales: NDArray[Any]  # the `GradientScale` of each tree
    dtype: np.dtype[Any]  # integer type of the histograms

    is_aggregate = True

    def _build(
        self, states: Sequence[BoostingBlockState], blocks: Sequence[BlockArrays]
    ) -> Histograms:
        return self._sum(states, blocks, states[0].layout)

    def _sum(
        self, states: Sequence[BoostingBlockState], blocks: Sequence[BlockArrays], layout: BinLayout
    ) -> Histograms:
        """Build the histograms of the requested nodes over all blocks."""
        for state in states:
            state.quantize(self.scales)
        shape = len(self.nodes), 3, int(layout.offsets[-1])
        sums = states[0].buffer_pool.empty(shape, self.dtype)
        _kernels.build_histograms(blocks, layout, self.scales, self.nodes, sums)
        return Histograms(sums)


@dataclass(frozen=True)
class BuildResidualHistograms(BuildHistograms):
    """Builds a histogram of the residuals in each leaf, in order to find their quantile.

    Residuals are mapped to 20-bit integers. The first pass bins them by their upper 10 bits, and
    the second by their lower 10 bits; see `_leaf_quantiles`.
    """

    # The upper 10 bits of each leaf's quantile, as found by the first pass. Empty during that pass.
    upper: NDArray[np.int64]

    is_aggregate = True

    def _build(
        self, states: Sequence[BoostingBlockState], blocks: Sequence[BlockArrays]
    ) -> Histograms:
        # The kernel reads the bins of the residuals in place of the blocks' data.
        of_residuals = []
        for state, block in zip(states, blocks, strict=True):
            bins = state.bin_residuals(self.nodes[:, 0], self.upper)
            of_residuals.append(block._replace(dense=DenseBins(bins), sparse=None))
        return self._sum(states, of_residuals, DIGIT_LAYOUT)
