"""Kernels that find the best split of a boosted tree's nodes, and the values of their children."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import (
    borrowing,
    inlined,
    lazy_jit_by_dtype,
    read_only,
    record,
    writable,
)
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.histograms import (
    COUNTS,
    GRADIENT_SCALE,
    GRADIENTS,
    HESSIANS,
    Integers,
)
from dask_dml.ensemble._kernels.nodes import NODE_TABLE, NodeTable, flip_bit, send_left_up_to

# Choosing the best of many subsets of categories tends to overfit, so there are these limits:
# - Categories are sorted, and their gains are computed, with extra L2 regularization. Its unit is
#   the node's mean hessian, so that it does not depend on the unit of the weights.
# - At most `_MAX_LEFT_CATEGORIES` categories go left.
# - Rare categories always go right, and candidate subsets must differ by a number of samples; see
#   `_limit_categories`.
_CATEGORY_SMOOTHING = 15.0
_CATEGORY_L2 = 25.0
_MAX_LEFT_CATEGORIES = 32
# For a categorical feature with at most this many bins, including the bin for missing values, the
# gain is computed without `_CATEGORY_L2`, and every subset in the sorted order is a candidate.
_FEW_BINS = 5
# A split is made only if its gain is more than this many times the gain that would typically result
# from the rounding noise of gradient quantization alone.
_MIN_GAIN_TO_NOISE = 16.0
# Gains below this fraction of a node's loss are floating-point rounding errors.
_ROUNDING = 1e-14


class NodeSums(NamedTuple):
    """Sums over the samples of a node."""

    sum_gradients: float
    sum_hessians: float
    n_samples: float


class SplitSettings(NamedTuple):
    """The settings that all splits of a tree share."""

    l1_regularization: float
    l2_regularization: float
    min_samples_leaf: float
    min_hessian_leaf: float
    min_gain: float


class FeatureInfo(NamedTuple):
    """What the search needs to know about each feature; see `BinLayout` and `TreeParameters`."""

    offsets: NDArray[np.int64]
    zero_bins: NDArray[np.int64]
    is_category: NDArray[np.uint8]
    monotonic_cst: NDArray[np.int64]


FEATURE_INFO = record(
    FeatureInfo,
    offsets=read_only(1, np.int64),
    zero_bins=read_only(1, np.int64),
    is_category=read_only(1, np.uint8),
    monotonic_cst=read_only(1, np.int64),
)


class _Search(NamedTuple):
    """The node whose split is being searched."""

    sums: NodeSums
    lower: float
    upper: float
    # Multiplying by these converts the integers in a histogram back to floats.
    gradient_unit: float
    hessian_unit: float
    min_hessian_leaf: float
    loss: float


@inlined
def _shrink(sum_gradients: float, l1: float) -> float:
    """Apply the L1 penalty, which moves a sum of gradients towards zero."""
    # Conditional expressions instead of branches let the compiler vectorize the caller's loop.
    clipped = sum_gradients if sum_gradients < l1 else l1
    return sum_gradients - (clipped if clipped > -l1 else -l1)


@inlined
def _compute_leaf_value(
    shrunk_gradients: float, sum_hessians: float, l2: float, lower: float, upper: float
) -> float:
    """Return a Newton step, clipped to the bounds. The learning rate is not applied yet."""
    value = -shrunk_gradients / (sum_hessians + l2) if sum_hessians + l2 > 0.0 else 0.0
    value = value if value > lower else lower
    return value if value < upper else upper


@lazy_jit_by_dtype(
    "histograms",
    lambda dtype: (
        read_only(3, dtype),
        read_only(1, np.int64),
        types.int64,
        types.int64,
        writable(3, dtype),
        NODE_TABLE,
        FEATURE_INFO,
        record(SplitSettings),
        read_only(1, GRADIENT_SCALE),
        read_only(2, np.bool_),
    ),
)
def find_best_splits(
    histograms: Integers,
    built: NDArray[np.int64],
    first_slot: int,
    first_child: int,
    pool: Integers,
    table: NodeTable,
    features: FeatureInfo,
    settings: SplitSettings,
    scales: NDArray[Any],
    is_allowed: NDArray[np.bool_],
) -> None:
    """Find the best splits of the m ``built`` nodes and of their siblings, and add their children.

    - ``histograms`` (m, 3, bins): those of the built nodes. A sibling's histogram is computed by
      subtraction from the parent's, which it overwrites.
    - ``first_slot``: where in ``pool`` to store the m new histograms.
    - ``first_child``: the first of 4 m free rows of the table.
    - ``scales``: the `GradientScale` of each tree.
    - ``is_allowed`` (2 m, p): the features that each node and its sibling may split on. If it has
      no rows, all features are allowed.
    """
    nodes = table.nodes
    values = table.values
    bitsets = table.bitsets
    offsets = features.offsets
    is_category = features.is_category
    max_bins = 64 * bitsets.shape[1]
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    # These arrays hold the cumulative sums of gradients, hessians and sample counts over a
    # feature's bins. They are three separate arrays because taking row views of a single array
    # inside the loop would be slow: each view costs as much as fifty additions.
    g_below = np.empty(max_bins, pool.dtype)
    h_below = np.empty(max_bins, pool.dtype)
    n_below = np.empty(max_bins, pool.dtype)
    bin_gains = np.empty(max_bins)
    for s in range(2 * len(built)):
        node_id = built[s // 2] ^ (s % 2)
        is_root = built[s // 2] < len(scales)
        node = nodes[node_id]
        if not node.can_split or (is_root and s % 2):
            continue
        slot = node.pool_slot = nodes[node.parent].pool_slot if s % 2 else first_slot + s // 2
        stored = pool[slot].ravel()
        new = histograms[s // 2].ravel()
        # In numba, this loop is several times faster than the equivalent array expression.
        for b in range(len(stored)):
            stored[b] = stored[b] - new[b] if s % 2 else new[b]
        gradients = pool[slot, GRADIENTS]
        hessians = pool[slot, HESSIANS]
        counts = pool[slot, COUNTS]
        # Every sample is in exactly one bin of the first feature, so those bins give the totals.
        g = 0
        h = 0
        n = 0
        scale = scales[node.tree]
        for b in range(offsets[1]):
            g = g + gradients[b]
            h = h + hessians[b]
            n = n + counts[b]
        g_unit = 1.0 / scale.gradient
        h_unit = 1.0 / scale.hessian
        G = g * g_unit
        H = h * h_unit
        N = float(n)
        value = _compute_leaf_value(_shrink(G, l1), H, l2, node.lower, node.upper)
        if is_root:
            node.n_samples = N
            values[node_id, 0] = value
        min_hessian = max(settings.min_hessian_leaf, scale.min_hessian)
        loss = _shrink(G, l1) * value
        search = _Search(
            NodeSums(G, H, N), node.lower, node.upper, g_unit, h_unit, min_hessian, loss
        )
        noise = _MIN_GAIN_TO_NOISE * g_unit * g_unit * N / H - _ROUNDING * loss
        best_gain = max(noise, settings.min_gain)
        left = search.sums
        bitset = bitsets[node_id]
        for c in range(len(offsets) - 1 if H > 0.0 else 0):
            start = offsets[c]
            size = offsets[c + 1] - offsets[c]
            if counts[start + features.zero_bins[c]] > N - settings.min_samples_leaf:
                continue  # In sparse data, this rules out most features.
            if len(is_allowed) > 0 and not is_allowed[s, c]:
                continue
            if is_category[c]:
                own = slice(start, start + size)
                gain, sums = _split_categories(
                    gradients[own], hessians[own], counts[own], search, settings, best_gain, bitset
                )
                if gain > best_gain:
                    best_gain = gain
                    left = sums
                    node.column = c
                continue
            n_missing = counts[start]
            monotonic_cst = features.monotonic_cst[c]
            # Try sending missing values to the right and, if there are any, also to the left.
            for missing_left in range(2 if n_missing > 0 else 1):
                g = 0
                h = 0
                n = 0
                if missing_left:
                    g = gradients[start]
                    h = hessians[start]
                    n = n_missing
                g_below[0] = 0
                h_below[0] = 0
                n_below[0] = 0
                for b in range(1, size):
                    # Unsigned indices avoid numba's wraparound check for negative indices.
                    at = np.uint64(start + b)
                    below = np.uint64(b)
                    g = g + gradients[at]
                    h = h + hessians[at]
                    n = n + counts[at]
                    g_below[below] = g
                    h_below[below] = h
                    n_below[below] = n
                _compute_gains(
                    g_below, h_below, n_below, size, search, settings, monotonic_cst, bin_gains
                )
                if not _count_larger(bin_gains, size, best_gain):
                    continue
                best = 0
                for b in range(1, size):
                    if bin_gains[b] > best_gain:
                        best_gain = bin_gains[b]
                        best = b
                node.column = c
                left = NodeSums(g_below[best] * g_unit, h_below[best] * h_unit, n_below[best] * 1.0)
                # If empty bins follow the best bin, put the threshold in the middle of them,
                # because new samples may fall into those bins at prediction time.
                last = best
                while last + 1 < size and n_below[last + 1] == n_below[best]:
                    last += 1
                # Bin 0 is for missing values. If the node has none in training, those seen at
                # prediction time go to the child with more samples.
                goes_left = missing_left > 0 if n_missing > 0 else 2.0 * left.n_samples > N
                send_left_up_to(bitset, (best + last) // 2 if last + 1 < size else last, goes_left)
        if left.n_samples < N:
            node.gain = best_gain
            node.children = first_child + 2 * s
            right = NodeSums(G - left.sum_gradients, H - left.sum_hessians, N - left.n_samples)
            for side, (sum_gradients, sum_hessians, n_samples) in enumerate((left, right)):
                child = node.children + side
                nodes[child].n_samples = n_samples
                nodes[child].can_split = True
                shrunk = _shrink(sum_gradients, l1)
                values[child, 0] = _compute_leaf_value(shrunk, sum_hessians, l2, -np.inf, np.inf)


@borrowing
def _compute_gains(
    g_below: Integers,
    h_below: Integers,
    n_below: Integers,
    size: int,
    search: _Search,
    settings: SplitSettings,
    monotonic_cst: int,
    bin_gains: Array,
) -> None:
    """Compute the gain of every threshold of one feature from the cumulative sums over its bins.

    As in LightGBM, the gain is twice the decrease in the objective. It is set to 0 if a child would
    be too small, or if the split would violate the monotonic constraint.
    """
    (G, H, N), lower, upper, g_unit, h_unit, min_hessian, parent_loss = search
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    min_samples = settings.min_samples_leaf
    # Conditional expressions instead of branches let the compiler vectorize this loop.
    for b in range(size):
        g = g_below[b] * g_unit
        h = h_below[b] * h_unit
        n = np.float64(n_below[b])
        g_left = _shrink(g, l1)
        g_right = _shrink(G - g, l1)
        left = _compute_leaf_value(g_left, h, l2, lower, upper)
        right = _compute_leaf_value(g_right, H - h, l2, lower, upper)
        gain = parent_loss - (g_left * left + g_right * right)
        gain = gain if n >= min_samples else 0.0
        gain = gain if N - n >= min_samples else 0.0
        gain = gain if h >= min_hessian else 0.0
        gain = gain if H - h >= min_hessian else 0.0
        bin_gains[b] = gain if monotonic_cst * (right - left) >= 0.0 else 0.0


@borrowing
def _count_larger(bin_gains: Array, size: int, threshold: float) -> int:
    """Count the gains above a threshold, which is much faster than finding the maximum."""
    n_larger = 0
    for b in range(size):
        n_larger += bin_gains[b] > threshold
    return n_larger


@inlined
def _split_categories(
    gradients: Integers,
    hessians: Integers,
    counts: Integers,
    search: _Search,
    settings: SplitSettings,
    best_gain: float,
    bitset: NDArray[np.uint64],
) -> tuple[float, NodeSums]:
    """Find the best subset of categories to send left, and return its gain and its sums.

    Categories are sorted by their sum of gradients divided by their sum of hessians. Each candidate
    subset is the first k or the last k categories in that order. ``bitset`` is overwritten only if
    a candidate has a higher gain than ``best_gain``.
    """
    (G, H, N), lower, upper, g_unit, h_unit, min_hessian, parent_loss = search
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    min_samples = settings.min_samples_leaf
    smoothing = _CATEGORY_SMOOTHING * H / N
    chosen = np.empty((2, _MAX_LEFT_CATEGORIES), np.int64)
    scores = np.empty((2, _MAX_LEFT_CATEGORIES))
    n_known = 0
    left = search.sums
    min_category, min_step = _limit_categories(N, min_samples)
    for b in range(len(counts)):
        if counts[b] >= min_category:
            score = gradients[b] * g_unit / (hessians[b] * h_unit + smoothing)
            _insert(score, b, min(n_known, _MAX_LEFT_CATEGORIES), scores[0], chosen[0])
            _insert(-score, b, min(n_known, _MAX_LEFT_CATEGORIES), scores[1], chosen[1])
            n_known += 1
    if len(counts) > _FEW_BINS:
        l2 += _CATEGORY_L2 * H / N
    else:
        min_step = 0.0
    for side in range(2):
        g = 0.0
        h = 0.0
        m = 0.0
        tried = 0.0
        for k in range(min(_MAX_LEFT_CATEGORIES, (n_known + 1) // 2)):
            b = chosen[side, k]
            g = g + gradients[b] * g_unit
            h = h + hessians[b] * h_unit
            m = m + counts[b]
            if m < min_samples or h < min_hessian or m - tried < min_step:
                continue
            if N - m < max(min_samples, min_step) or H - h < min_hessian:
                break
            tried = m
            g_left = _shrink(g, l1)
            g_right = _shrink(G - g, l1)
            on_left = _compute_leaf_value(g_left, h, l2, lower, upper)
            on_right = _compute_leaf_value(g_right, H - h, l2, lower, upper)
            gain = parent_loss - (g_left * on_left + g_right * on_right)
            if gain > best_gain:
                best_gain = gain
                left = NodeSums(g, h, m)
                bitset[:] = 0
                for j in range(k + 1):
                    flip_bit(bitset, chosen[side, j])
    return best_gain, left


@inlined
def _limit_categories(n_samples: float, min_samples_leaf: float) -> tuple[float, float]:
    """Return the fewest samples of a category that may go left, and between two candidate subsets.

    In a large node and by default, these are about LightGBM's 10 and 100. They shrink with
    ``min_samples_leaf`` and with the node, since a small node could otherwise never be split.
    """
    min_category = min(max(n_samples / 400, min_samples_leaf / 4), min_samples_leaf / 2, 10.0)
    return min_category, min(5 * (min_samples_leaf - 1), n_samples / 20, 100.0)


@borrowing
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
    scores[k] = score
    chosen[k] = b
