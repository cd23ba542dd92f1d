"""What blocks compute for gradient boosting: losses and gradients."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.sums import Payload, add_all
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import compiled_loss
from dask_dml._math.loss.losses import Loss
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._math.matrix.sampling import Subsample
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import (
    BlockArrays,
    StartTrees,
    TreeBlockState,
)
from dask_dml.ensemble._leaf_quantiles import bin_digits, rank_residuals
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._quantization import GRADIENT_SCALE, GradientStats, ScaleRule
from dask_dml.errors import DataError

if TYPE_CHECKING:  # Workers import scikit-learn only if a scorer is used.
    from dask_dml.ensemble._early_stopping import BlockScorer

# Losses in Python are computed in batches of this many values, so that they stay in the CPU cache.
_PIECE_VALUES = 32_768
_MIN_PIECE_ROWS = 1024
_MAX_LOG_LOSS_HESSIAN = 0.25
_WITH_HESSIAN = 2  # the `order` of `Loss.evaluate`


class BoostingObjective(NamedTuple):
    """The loss that the next trees minimize, and the settings for subsampling."""

    loss: Loss
    baseline: Array  # raw prediction before the first tree, shape (K,)
    subsample: float
    seed: int
    scorer: BlockScorer | None  # computes the scores for early stopping, unless the loss is used
    is_refit: bool = False

    @property
    def identity(self) -> bytes:
        return self.baseline.tobytes() + bytes(self.is_refit)

    def get_subsample(self, iteration: int) -> Subsample | None:
        """Return which samples an iteration draws. `seed` itself selects the validation set."""
        return Subsample.of(self.subsample, self.seed + 1 + iteration)


def get_rounding_seed(start: StartTrees) -> int:
    """Return the seed for the random rounding of the gradients of some boosted trees."""
    assert isinstance(start.objective, BoostingObjective)
    return start.objective.seed + start.n_finished


class InteractionGroups(NamedTuple):
    """Sets of features that may interact within a branch."""

    starts: NDArray[np.int64]  # Group i has `features[starts[i] : starts[i + 1]]`.
    features: NDArray[np.int64]


class SplitSettings(NamedTuple):
    """The settings that all splits of a tree share."""

    l1_regularization: float
    l2_regularization: float
    min_samples_leaf: float
    min_gain: float
    tree_feature_fraction: float  # fraction of the features that is sampled for each tree
    node_feature_fraction: float  # fraction of those that is sampled at each node
    max_thresholds: float  # how many are drawn for a numeric feature; infinity for all
    interaction_groups: InteractionGroups | None


class Derivatives(NamedTuple):
    """The loss of m samples, and its derivatives for K outputs, each of shape (K, m)."""

    loss: Array
    gradient: Array
    hessian: Array
    # If outputs are coupled, as in softmax, the true hessian diagonal is `hessian - coupling**2`.
    # Otherwise, this array is empty.
    coupling: Array


@dataclass(frozen=True)
class BoostingSums(Payload):
    """The loss of the current ensemble, and statistics of its gradients."""

    # Both arrays have two entries: the sum over the training set, then over the validation set.
    loss: Array
    weight: Array
    gradient_stats: Array  # one row per field of `GradientStats`, and one column per tree
    # How many gradients and hessians have each binary exponent, shape (2, N_EXPONENTS).
    magnitudes: NDArray[np.int64]
    scores: Any = None  # the result of `BlockScorer.summarize`

    def __add__(self, other: Self) -> Self:
        total = self._copy(scores=add_all(self.scores, other.scores))
        kernels.add_boosting_sums(total, other._copy())
        return total

    def _copy(self, scores: object = None) -> Self:
        """Return arrays that the kernels accept. Received ones may be read-only or unaligned."""
        return type(self)(
            loss=self.loss.copy(),
            weight=self.weight.copy(),
            gradient_stats=self.gradient_stats.copy(),
            magnitudes=self.magnitudes.copy(),
            scores=scores,
        )

    @property
    def means(self) -> Array:
        """Mean loss on the training set and on the validation set; NaN for an empty set."""
        return compute_means(self.loss, self.weight)

    @property
    def first_stats(self) -> GradientStats:
        """The statistics of the first tree."""
        return GradientStats(*self.gradient_stats[:, 0].tolist())

    def choose_scales(self, rule: ScaleRule) -> NDArray[Any]:
        """Return each tree's `GradientScale`. Raises DataError if the gradients overflowed."""
        if not np.isfinite(self.gradient_stats).all():
            raise DataError(
                "y, sample_weight or offset has values that are too large to compute with: rescale "
                "them. For a loss with a log link, the offset is the logarithm of the exposure. "
                "If the fit has diverged, lower learning_rate"
            )
        scales = np.empty(self.gradient_stats.shape[1], GRADIENT_SCALE)
        kernels.choose_scales(
            np.ascontiguousarray(self.gradient_stats, np.float64),
            np.ascontiguousarray(self.magnitudes, np.int64),
            training_weight=float(self.weight[kernels.TRAINING]),
            rule=rule,
            scales=scales,
        )
        return scales


def compute_means(losses: Array, weights: Array) -> Array:
    """Divide sums of losses by sums of weights. An empty set has the mean NaN."""
    return np.asarray(losses / np.where(weights > 0.0, weights, np.nan))


class GradientStore(NamedTuple):
    """Where the kernels put the weighted derivatives of a block's samples, and their sums."""

    first: int  # index of the first sample in the whole dataset
    weight: Array  # empty if the samples are unweighted
    is_validation: NDArray[np.bool_]
    fixed_magnitudes: NDArray[np.int64] | None  # which then replace those of the gradients
    is_drawn: NDArray[np.bool_]  # receives which samples the trees are trained on
    contributions: NDArray[np.int32]  # see `_math/kernels/trees/gradients.h`
    sums: BoostingSums


class BlockTargets(NamedTuple):
    """A block's targets, which are one of these."""

    classes: NDArray[np.int32] | None
    numbers: Array | None


class BoostedBlock(NamedTuple):
    """All that the kernels need to start trees on a block, and to grow them."""

    arrays: BlockArrays
    raw_predictions: Array
    targets: BlockTargets
    store: GradientStore


class UnroundedBlock(NamedTuple):
    """What `quantize_gradients` needs of a block."""

    contributions: NDArray[np.int32]
    first: int


def _transpose_for_kernel(values: Array | None) -> Array:
    """Return a contiguous transpose. None becomes an empty array, since the kernel needs one."""
    return np.empty((0, 0)) if values is None else np.ascontiguousarray(values.T)


class BoostingBlockState(TreeBlockState):
    """A block's training state for boosting, where each tree corrects the previous ones.

    A sample's contribution to a tree is its gradient and hessian; see `quantize_gradients`.
    """

    is_quantized = False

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
        n_trees = len(objective.baseline)
        shape = n_trees, 2 * len(self.samples.target)  # Each sample has a gradient and a hessian.
        if self._contributions.shape != shape:
            self._contributions = np.empty(shape, np.int32)
        self.is_quantized = False
        store = self._make_store(objective)
        kernels.draw_samples(store, objective.get_subsample(n_finished // n_trees))
        if (loss := compiled_loss(objective.loss)) is None:
            self._evaluate_in_python(objective.loss, store)
        else:
            kernels.compute_gradients(loss, self.raw_predictions, self._targets, store)
        kernels.summarize_gradients(store)
        scorer = objective.scorer
        scores = None if scorer is None else scorer.summarize(self.samples, self.raw_predictions)
        # The mask has a single row, because all trees of an iteration share the subsample.
        return replace(store.sums, scores=scores), store.is_drawn[None]

    @property
    def _targets(self) -> BlockTargets:
        target = np.ascontiguousarray(self.samples.target)
        return (
            BlockTargets(target, None) if target.dtype == np.int32 else BlockTargets(None, target)
        )

    def _make_store(self, objective: BoostingObjective) -> GradientStore:
        samples = self.samples
        sums = BoostingSums(
            loss=np.empty(2),
            weight=np.empty(2),
            gradient_stats=np.empty((len(GradientStats._fields), len(objective.baseline))),
            magnitudes=np.empty((2, kernels.N_EXPONENTS), np.int64),
        )
        return GradientStore(
            first=samples.first,
            weight=np.empty(0) if samples.weight is None else np.ascontiguousarray(samples.weight),
            is_validation=samples.is_validation,
            fixed_magnitudes=self._weight_magnitudes if objective.loss.link == "logit" else None,
            is_drawn=np.empty(len(samples.target), np.bool_),
            contributions=self._contributions,
            sums=sums,
        )

    def describe(self, objective: Any, n_nodes: int) -> BoostedBlock:
        """Return the arrays of a block that has started trees, with room for ``n_nodes`` nodes."""
        store = self._make_store(objective)
        return BoostedBlock(self.locate(n_nodes), self.raw_predictions, self._targets, store)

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
            kernels.store_gradients(derivatives, batch.start, store)

    @cached_property
    def _weight_magnitudes(self) -> NDArray[np.int64]:
        """The magnitudes of the largest gradients and hessians that a classifier's weights allow.

        Its small gradients belong to samples that it already predicts well, and may be rounded
        coarsely. Only small weights call for more precision.
        """
        weight = np.empty(0) if self.samples.weight is None else self.samples.weight
        with np.errstate(over="ignore"):  # `BoostingSums.choose_scales` reports that.
            largest = np.outer(weight, [1.0, _MAX_LOG_LOSS_HESSIAN]).astype(np.float32)
        counts = np.zeros((2, kernels.N_EXPONENTS), np.int64)
        kernels.count_exponents(largest.ravel(), counts)
        return counts

    @property
    def unrounded(self) -> UnroundedBlock:
        """The gradients, while they are not quantized."""
        return UnroundedBlock(self._contributions, self.samples.first)

    def quantize(self, scales: NDArray[Any], start: StartTrees) -> None:
        """Convert the gradients and hessians to packed integers in place, once per batch."""
        if not self.is_quantized:
            kernels.quantize_gradients(*self.unrounded, get_rounding_seed(start), scales)
            self.is_quantized = True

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
        spans = self.spans[leaves, kernels.IN_BAG]
        for (start, stop), upper_bits in zip(spans, upper, strict=True):
            upper_of_sample[self.sample_indices[0, start:stop]] = upper_bits
        return bin_digits(ranks, upper_of_sample)
