"""Kernels that compute leaf values and find the best split of each node from its histogram."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import (
    inlined,
    jitable,
    lazy_jit,
    read_only,
    record,
    record_dtype,
    writable,
)
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.histograms import COUNTS, GRADIENTS, HESSIANS

# Limits on categorical splits:
# - A category with fewer than `_MIN_CATEGORY_SAMPLES` samples in a node always goes right.
# - `_SHRINKAGE` is extra L2 regularisation, used both to sort the categories and to compute gains.
#   Without it, choosing the best of many subsets of categories tends to overfit.
# - At most `_MAX_LEFT_CATEGORIES` categories go left.
_MIN_CATEGORY_SAMPLES, _SHRINKAGE, _MAX_LEFT_CATEGORIES = 10, 10.0, 32
# A categorical split is searched by moving categories to the left child one at a time. A candidate
# is evaluated only if at least this many samples have moved since the last candidate, and at least
# this many remain in the right child.
_MIN_SUBSET_SAMPLES = 100
# For a categorical feature with at most this many bins, including the bin for missing values, the
# gain is computed without `_SHRINKAGE`, and `_MIN_SUBSET_SAMPLES` does not apply.
_FEW_BINS = 5


class NodeSums(NamedTuple):
    """Sums over the samples of a node."""

    sum_gradients: float
    sum_hessians: float
    n_samples: float


class SplitSettings(NamedTuple):
    """The settings that all splits of a tree share."""

    # Histograms store gradients and hessians as integers. Multiplying by these two units converts
    # them back to floats.
    gradient_unit: float
    hessian_unit: float
    l2_regularization: float
    min_samples_leaf: float
    min_hessian_leaf: float


class Features(NamedTuple):
    """Each feature's first histogram bin, whether it is categorical, and its monotonic constraint.

    The fields are the same as in `TreeParameters`.
    """

    offsets: NDArray[np.int64]
    is_category: NDArray[np.uint8]
    monotonic_cst: NDArray[np.int64]


class SplitInfo(NamedTuple):
    """The best split of a node. A gain of 0 means that the node cannot be split."""

    gain: float
    column: int
    # The sums of gradients and hessians, and the number of samples, in the left child.
    left_gradients: float
    left_hessians: float
    left_samples: float


SPLIT_INFO = record_dtype(SplitInfo)


@jitable
def compute_leaf_value(
    sum_gradients: float, sum_hessians: float, l2: float, lower: float, upper: float
) -> float:
    """Return a leaf's value: a Newton step, clipped to [``lower``, ``upper``].

    The learning rate is not applied yet.
    """
    # Conditional expressions instead of branches let the compiler vectorise the caller's loop.
    value = -sum_gradients / (sum_hessians + l2) if sum_hessians + l2 > 0.0 else 0.0
    value = value if value > lower else lower
    return value if value < upper else upper


@lazy_jit(
    read_only(3, np.int32),
    read_only(2, np.int64),
    writable(3, types.int32),
    record(
        Features,
        offsets=read_only(1, np.int64),
        is_category=read_only(1, np.uint8),
        monotonic_cst=read_only(1, np.int64),
    ),
    record(SplitSettings),
    read_only(2, np.uint8),
    read_only(2),
    writable(1, SPLIT_INFO),
    writable(2, types.uint8),
)
def find_best_splits(
    new_histograms: NDArray[np.int32],
    slots: NDArray[np.int64],
    histograms: NDArray[np.int32],
    features: Features,
    settings: SplitSettings,
    is_allowed: NDArray[np.uint8],
    bounds: Array,
    splits: NDArray[Any],
    left_masks: NDArray[np.uint8],
) -> None:
    """Find the best split of each node in a batch. The nodes come in m pairs of siblings.

    These arguments describe the pairs:

    - ``new_histograms`` (m, 3, bins): the histogram of the smaller node of each pair.
    - ``histograms``: the array that stores all the tree's histograms. It is updated in place.
    - ``slots`` (m, 2): two indices into ``histograms`` for each pair. The smaller node's histogram
      is copied to the first index. The second index holds the parent's histogram; subtracting the
      smaller node's turns it into the sibling's. The root has no sibling, so its second index is
      -1.

    These arguments have one row per node:

    - ``is_allowed``: a mask of the features that the node may split on.
    - ``bounds``: the lower and upper bound on the leaf values of the node's children.
    - ``splits`` (output): the node's best split, as a `SplitInfo` record.
    - ``left_masks`` (output): a mask of the bins that go left; see `partition_samples`.
    """
    offsets, is_category = features.offsets, features.is_category
    monotonic_cst, max_bins = features.monotonic_cst, left_masks.shape[1]
    # These arrays hold the cumulative sums of gradients, hessians and sample counts over a
    # feature's bins. They are three separate arrays because taking row views of a single array
    # inside the loop would be slow: each view costs as much as fifty additions.
    g_below, h_below, n_below = (
        np.empty(max_bins, np.int32),
        np.empty(max_bins, np.int32),
        np.empty(max_bins, np.int32),
    )
    bin_gains = np.empty(max_bins)
    for s in range(len(splits)):
        slot = slots[s // 2, s % 2]
        stored, new = histograms[slot].ravel(), new_histograms[s // 2].ravel()
        # In numba, this loop is several times faster than the equivalent array expression.
        for b in range(len(stored)):
            stored[b] = stored[b] - new[b] if s % 2 else new[b]
        sum_gradients, sum_hessians, counts = (
            histograms[slot, GRADIENTS],
            histograms[slot, HESSIANS],
            histograms[slot, COUNTS],
        )
        # Every sample is in exactly one bin of the first feature, so those bins give the totals.
        node = NodeSums(
            sum_gradients[: offsets[1]].sum() * settings.gradient_unit,
            sum_hessians[: offsets[1]].sum() * settings.hessian_unit,
            float(counts[: offsets[1]].sum()),
        )
        (lower, upper), split, left_mask = bounds[s], splits[s], left_masks[s]
        limits, split.gain = (lower, upper), 0.0
        for c in range(len(offsets) - 1):
            if not is_allowed[s, c]:
                continue
            start, size = offsets[c], offsets[c + 1] - offsets[c]
            if is_category[c]:
                feature_bins, best_gain = slice(start, start + size), split.gain
                _split_categories(
                    sum_gradients[feature_bins],
                    sum_hessians[feature_bins],
                    counts[feature_bins],
                    node,
                    limits,
                    settings,
                    split,
                    left_mask,
                )
                if split.gain > best_gain:
                    split.column = c
                continue
            n_missing = counts[start]
            # Try sending missing values to the right and, if there are any, also to the left.
            for missing_left in range(2 if n_missing > 0 else 1):
                g, h, n = np.int32(0), np.int32(0), np.int32(0)
                if missing_left:
                    g, h, n = sum_gradients[start], sum_hessians[start], n_missing
                for b in range(1, size):
                    # Unsigned indices avoid numba's wraparound check for negative indices.
                    at, below = np.uint64(start + b), np.uint64(b)
                    g = np.int32(g + sum_gradients[at])
                    h = np.int32(h + sum_hessians[at])
                    n = np.int32(n + counts[at])
                    g_below[below], h_below[below], n_below[below] = g, h, n
                _compute_gains(
                    g_below,
                    h_below,
                    n_below,
                    size,
                    node,
                    limits,
                    settings,
                    monotonic_cst[c],
                    bin_gains,
                )
                if not _count_larger(bin_gains, size, split.gain):
                    continue
                best = 0
                for b in range(1, size):
                    if bin_gains[b] > split.gain:
                        split.gain, best = bin_gains[b], b
                if best > 0:
                    split.column = c
                    split.left_gradients = g_below[best] * settings.gradient_unit
                    split.left_hessians = h_below[best] * settings.hessian_unit
                    split.left_samples = n_below[best]
                    # If empty bins follow the best bin, put the threshold in the middle of them,
                    # because new samples may fall into those bins at prediction time.
                    last = best
                    while last + 1 < size and n_below[last + 1] == n_below[best]:
                        last += 1
                    best = (best + last) // 2 if last + 1 < size else last
                    left_mask[:] = 0
                    left_mask[1 : best + 1] = 1
                    # Bin 0 is for missing values. If the node has none in training, those seen at
                    # prediction time go to the child with more samples.
                    goes_left = (
                        missing_left if n_missing > 0 else 2.0 * split.left_samples > node.n_samples
                    )
                    left_mask[0] = 1 if goes_left else 0


@inlined
def _compute_gains(
    g_below: NDArray[np.int32],
    h_below: NDArray[np.int32],
    n_below: NDArray[np.int32],
    size: int,
    node: NodeSums,
    limits: tuple[float, float],
    settings: SplitSettings,
    monotonic_cst: int,
    bin_gains: Array,
) -> None:
    """Compute the gain of every threshold of one feature from the cumulative sums over its bins.

    The gain is twice the decrease in the objective. It is set to 0 if a child would be too small,
    or if the split would violate the monotonic constraint.
    """
    G, H, N = node.sum_gradients, node.sum_hessians, node.n_samples
    g_unit, h_unit, l2 = settings.gradient_unit, settings.hessian_unit, settings.l2_regularization
    min_samples, min_hessian = settings.min_samples_leaf, settings.min_hessian_leaf
    lower, upper = limits
    parent_loss = G * compute_leaf_value(G, H, l2, lower, upper)
    # Conditional expressions instead of branches let the compiler vectorise this loop.
    for b in range(size):
        g, h, n = g_below[b] * g_unit, h_below[b] * h_unit, np.float64(n_below[b])
        left = compute_leaf_value(g, h, l2, lower, upper)
        right = compute_leaf_value(G - g, H - h, l2, lower, upper)
        gain = parent_loss - (g * left + (G - g) * right)
        gain = gain if n >= min_samples else 0.0
        gain = gain if N - n >= min_samples else 0.0
        gain = gain if h >= min_hessian else 0.0
        gain = gain if H - h >= min_hessian else 0.0
        bin_gains[b] = gain if monotonic_cst * (right - left) >= 0.0 else 0.0


@inlined
def _count_larger(bin_gains: Array, size: int, threshold: float) -> int:
    """Count the gains above a threshold, which is much faster than finding the maximum."""
    n_larger = 0
    for b in range(size):
        n_larger += bin_gains[b] > threshold
    return n_larger


@inlined
def _split_categories(
    gradients: NDArray[np.int32],
    hessians: NDArray[np.int32],
    counts: NDArray[np.int32],
    node: NodeSums,
    limits: tuple[float, float],
    settings: SplitSettings,
    split: Any,
    left_mask: NDArray[np.uint8],
) -> None:
    """Find the best subset of categories to send left.

    Categories are sorted by their sum of gradients divided by their sum of hessians. Each candidate
    subset is the first k or the last k categories in that order. ``split`` and ``left_mask`` are
    overwritten only if a candidate has a higher gain than ``split.gain``.
    """
    G, H, n = node.sum_gradients, node.sum_hessians, node.n_samples
    g_unit, h_unit, l2 = settings.gradient_unit, settings.hessian_unit, settings.l2_regularization
    min_samples, min_hessian = settings.min_samples_leaf, settings.min_hessian_leaf
    lower, upper = limits
    chosen = np.empty((2, _MAX_LEFT_CATEGORIES), np.int64)
    scores = np.empty((2, _MAX_LEFT_CATEGORIES))
    n_known = 0
    for b in range(len(counts)):
        if counts[b] >= _MIN_CATEGORY_SAMPLES:
            score = gradients[b] * g_unit / (hessians[b] * h_unit + _SHRINKAGE)
            _insert(score, b, min(n_known, _MAX_LEFT_CATEGORIES), scores[0], chosen[0])
            _insert(-score, b, min(n_known, _MAX_LEFT_CATEGORIES), scores[1], chosen[1])
            n_known += 1
    parent_loss = G * compute_leaf_value(G, H, l2, lower, upper)
    min_step = 0.0
    if len(counts) > _FEW_BINS:
        l2, min_step = l2 + _SHRINKAGE, _MIN_SUBSET_SAMPLES
    for side in range(2):
        g, h, m, tried = 0.0, 0.0, 0.0, 0.0
        for k in range(min(_MAX_LEFT_CATEGORIES, (n_known + 1) // 2)):
            b = chosen[side, k]
            g, h, m = g + gradients[b] * g_unit, h + hessians[b] * h_unit, m + counts[b]
            if m < min_samples or h < min_hessian or m - tried < min_step:
                continue
            if n - m < max(min_samples, min_step) or H - h < min_hessian:
                break
            tried = m
            on_left = compute_leaf_value(g, h, l2, lower, upper)
            on_right = compute_leaf_value(G - g, H - h, l2, lower, upper)
            gain = parent_loss - (g * on_left + (G - g) * on_right)
            if gain > split.gain:
                split.gain = gain
                left_mask[:] = 0
                for j in range(k + 1):
                    left_mask[chosen[side, j]] = 1
                split.left_gradients, split.left_hessians, split.left_samples = g, h, m


@inlined
def _insert(score: float, b: int, n: int, scores: Array, chosen: NDArray[np.int64]) -> None:
    """Insert category ``b`` with sort key ``score`` into an ascending list of ``n`` categories.

    ``chosen`` holds the categories and ``scores`` their keys. If the list is full, the category
    with the highest key is dropped.
    """
    last = len(scores) - 1
    if n > last and score >= scores[last]:
        return
    k = min(n, last)
    while k > 0 and scores[k - 1] > score:
        scores[k], chosen[k] = scores[k - 1], chosen[k - 1]
        k -= 1
    scores[k], chosen[k] = score, b
