"""Kernels that find the best split of a boosted tree's nodes, and the values of their children.

As in the XGBoost paper, G and H are the sums of the gradients and hessians of a node, and N is its
number of samples. The lowercase letters are such sums over some of its bins.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, view
from dask_dml._numerics.matrix.kernels.jit import (
    INTEGERS,
    borrowing,
    inlined,
    lazy_jit_variants,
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
    monotonic_cst: NDArray[np.int64]


FEATURE_INFO = record(
    FeatureInfo,
    offsets=read_only(1, np.int64),
    zero_bins=read_only(1, np.int64),
    monotonic_cst=read_only(1, np.int64),
)


def category_flags_type(has_categories: bool) -> Any:
    """Return the type of the argument ``category_flags``, which is None for numeric data."""
    return read_only(1, np.uint8) if has_categories else types.none


class _SearchedNode(NamedTuple):
    """The node whose split is being searched."""

    sums: NodeSums
    lower: float
    upper: float
    # Multiplying by these converts the integers in a histogram back to floats.
    gradient_unit: float
    hessian_unit: float
    min_hessian_leaf: float
    loss: float  # twice the change in the objective if the node stays a leaf; normally negative


class _ThresholdScratch(NamedTuple):
    """For each threshold of one feature, the sums over the bins below it, and its gain.

    These are separate arrays because a row view of a single array costs as much as fifty additions.
    """

    g_below: Integers  # gradients
    h_below: Integers  # hessians
    n_below: Integers  # sample counts
    gains: Array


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


@lazy_jit_variants(
    lambda dtype, has_categories: (
        read_only(3, dtype),
        read_only(1, np.int64),
        types.int64,
        types.int64,
        writable(3, dtype),
        NODE_TABLE,
        FEATURE_INFO,
        category_flags_type(has_categories),
        record(SplitSettings),
        read_only(1, GRADIENT_SCALE),
        read_only(2, np.bool_),
    ),
    INTEGERS,
    (False, True),
)
def find_best_splits(
    histograms: Integers,
    built: NDArray[np.int64],
    first_slot: int,
    first_child: int,
    pool: Integers,
    table: NodeTable,
    features: FeatureInfo,
    category_flags: NDArray[np.uint8] | None,
    settings: SplitSettings,
    scales: NDArray[Any],
    is_allowed: NDArray[np.bool_],
) -> None:
    """Find the best splits of the m ``built`` nodes and of their siblings, and add their children.

    - ``histograms`` (m, 3, bins): those of the built nodes. A sibling's histogram is computed by
      subtraction from the parent's, which it overwrites.
    - ``first_slot``: where in ``pool`` to store the m new histograms.
    - ``first_child``: the first of 4 m free rows of the table.
    - ``category_flags``: which features are categorical, or None if none is.
    - ``scales``: the `GradientScale` of each tree.
    - ``is_allowed`` (2 m, p): the features that each node and its sibling may split on. If it has
      no rows, all features are allowed.
    """
    nodes = table.nodes
    values = table.values
    bitsets = table.bitsets
    offsets = features.offsets
    max_bins = 64 * bitsets.shape[1]
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    n_trees = len(scales)
    n_sums = pool.shape[1] * pool.shape[2]  # in one histogram
    scratch = _ThresholdScratch(
        g_below=empty(max_bins, pool.dtype),
        h_below=empty(max_bins, pool.dtype),
        n_below=empty(max_bins, pool.dtype),
        gains=empty(max_bins, np.float64),
    )

    for s in range(2 * len(built)):
        pair = s // 2
        is_sibling = s % 2 == 1
        # Siblings are adjacent, and their indices differ only in the lowest bit.
        node_id = built[pair] ^ 1 if is_sibling else built[pair]
        node = nodes[node_id]
        is_root = built[pair] < n_trees
        if not node.can_split or (is_root and is_sibling):
            continue

        # 1. Put the node's histogram into the pool.
        slot = nodes[node.parent].pool_slot if is_sibling else first_slot + pair
        node.pool_slot = slot
        pooled = view(pool[slot], n_sums, pool.dtype)
        built_histogram = view(histograms[pair], n_sums, pool.dtype)
        # In numba, this loop is several times faster than the equivalent array expression.
        for b in range(n_sums):
            pooled[b] = pooled[b] - built_histogram[b] if is_sibling else built_histogram[b]
        gradients = pool[slot, GRADIENTS]
        hessians = pool[slot, HESSIANS]
        counts = pool[slot, COUNTS]

        # 2. Sum up the node. Every sample is in exactly one bin of the first feature.
        g = 0
        h = 0
        n = 0
        scale = scales[node.tree]
        for b in range(offsets[1]):
            g += gradients[b]
            h += hessians[b]
            n += counts[b]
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
        search = _SearchedNode(
            sums=NodeSums(G, H, N),
            lower=node.lower,
            upper=node.upper,
            gradient_unit=g_unit,
            hessian_unit=h_unit,
            min_hessian_leaf=min_hessian,
            loss=loss,
        )
        if not H > 0.0:
            continue

        # 3. Try each feature. A split must gain more than two kinds of error could: quantization,
        # which gives G^2 an error of about `N * g_unit^2`, and floating-point rounding of `loss`,
        # which is normally negative. Until a split does, `best_left` holds the whole node.
        noise = _MIN_GAIN_TO_NOISE * g_unit * g_unit * N / H - _ROUNDING * loss
        best_gain = max(noise, settings.min_gain)
        best_left = search.sums
        bitset = bitsets[node_id]
        for column in range(len(offsets) - 1):
            start = offsets[column]
            size = offsets[column + 1] - offsets[column]
            if counts[start + features.zero_bins[column]] > N - settings.min_samples_leaf:
                continue  # In sparse data, this rules out most features.
            if len(is_allowed) > 0 and not is_allowed[s, column]:
                continue
            if category_flags is not None and category_flags[column]:
                bins = slice(start, start + size)
                gain, sums = _split_categories(
                    gradients[bins],
                    hessians[bins],
                    counts[bins],
                    search=search,
                    settings=settings,
                    best_gain=best_gain,
                    bitset=bitset,
                )
            else:
                gain, sums = _split_numbers(
                    gradients,
                    hessians,
                    counts,
                    start=start,
                    size=size,
                    monotonic_cst=features.monotonic_cst[column],
                    search=search,
                    settings=settings,
                    best_gain=best_gain,
                    bitset=bitset,
                    scratch=scratch,
                )
            if gain > best_gain:
                best_gain = gain
                best_left = sums
                node.column = column

        # 4. Add the children of the best split, if there is one.
        has_split = best_left.n_samples < N
        if has_split:
            node.gain = best_gain
            node.children = first_child + 2 * s
            right = NodeSums(
                G - best_left.sum_gradients, H - best_left.sum_hessians, N - best_left.n_samples
            )
            for side, (sum_gradients, sum_hessians, n_samples) in enumerate((best_left, right)):
                child = node.children + side
                nodes[child].n_samples = n_samples
                nodes[child].can_split = True
                shrunk = _shrink(sum_gradients, l1)
                values[child, 0] = _compute_leaf_value(
                    shrunk, sum_hessians, l2, lower=-np.inf, upper=np.inf
                )


@borrowing
def _split_numbers(
    gradients: Integers,
    hessians: Integers,
    counts: Integers,
    start: int,
    size: int,
    monotonic_cst: int,
    search: _SearchedNode,
    settings: SplitSettings,
    best_gain: float,
    bitset: NDArray[np.uint64],
    scratch: _ThresholdScratch,
) -> tuple[float, NodeSums]:
    """Find the best threshold of a numeric feature, and return its gain and the left child's sums.

    The feature has ``size`` bins from ``start`` on, of which the first is for missing values.
    ``bitset`` is overwritten only if a threshold has a higher gain than ``best_gain``. If none has,
    ``best_gain`` and the sums of the whole node are returned.
    """
    g_below, h_below, n_below, gains = scratch
    left = search.sums
    has_missing = counts[start] > 0
    # Try sending missing values to the right and, if there are any, also to the left.
    for attempt in range(2 if has_missing else 1):
        tries_missing_left = attempt == 1
        _fill_cumulative_sums(
            scratch,
            gradients,
            hessians,
            counts,
            start=start,
            size=size,
            include_missing=tries_missing_left,
        )
        _fill_gains(scratch, size, search, settings, monotonic_cst=monotonic_cst)
        if _count_larger(gains, size, best_gain) == 0:  # faster than finding the maximum
            continue

        best_bin = 0
        for b in range(1, size):
            if gains[b] > best_gain:
                best_gain = gains[b]
                best_bin = b
        left = NodeSums(
            g_below[best_bin] * search.gradient_unit,
            h_below[best_bin] * search.hessian_unit,
            float(n_below[best_bin]),
        )
        threshold = _center_in_empty_bins(n_below, best_bin, size)
        # If training has no missing values, those at prediction time go to the larger child.
        is_left_larger = 2.0 * left.n_samples > search.sums.n_samples
        send_left_up_to(bitset, threshold, tries_missing_left if has_missing else is_left_larger)
    return best_gain, left


@borrowing
def _fill_cumulative_sums(
    scratch: _ThresholdScratch,
    gradients: Integers,
    hessians: Integers,
    counts: Integers,
    start: int,
    size: int,
    include_missing: bool,
) -> None:
    """Write to ``scratch`` the sums of the left child for every threshold of one feature."""
    g_below, h_below, n_below, _ = scratch
    g = 0
    h = 0
    n = 0
    if include_missing:
        g = gradients[start]
        h = hessians[start]
        n = counts[start]
    g_below[0] = 0
    h_below[0] = 0
    n_below[0] = 0
    # Unsigned indices save Numba's check for negative ones.
    for b in range(1, size):
        at = np.uint64(start + b)
        g += gradients[at]
        h += hessians[at]
        n += counts[at]
        g_below[np.uint64(b)] = g
        h_below[np.uint64(b)] = h
        n_below[np.uint64(b)] = n


@borrowing
def _center_in_empty_bins(n_below: Integers, best_bin: int, size: int) -> int:
    """Return a threshold amid the empty bins after ``best_bin``, where new samples may fall."""
    last_empty = best_bin
    while last_empty + 1 < size and n_below[last_empty + 1] == n_below[best_bin]:
        last_empty += 1
    has_numbers_on_right = last_empty + 1 < size  # If not, only missing values go right.
    return (best_bin + last_empty) // 2 if has_numbers_on_right else last_empty


@borrowing
def _fill_gains(
    scratch: _ThresholdScratch,
    size: int,
    search: _SearchedNode,
    settings: SplitSettings,
    monotonic_cst: int,
) -> None:
    """Compute the gain of every threshold of one feature from the cumulative sums over its bins.

    As in LightGBM, the gain is twice the decrease in the objective. It is set to 0 if a child would
    be too small, or if the split would violate the monotonic constraint. The sums are read from
    ``scratch``, and the gains are written to it.
    """
    G, H, N = search.sums  # the node's gradients, hessians and samples
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    min_samples = settings.min_samples_leaf
    g_below, h_below, n_below, bin_gains = scratch
    # Conditional expressions instead of branches let the compiler vectorize this loop.
    for b in range(size):
        g = g_below[b] * search.gradient_unit
        h = h_below[b] * search.hessian_unit
        n = np.float64(n_below[b])
        g_left = _shrink(g, l1)
        g_right = _shrink(G - g, l1)
        left_value = _compute_leaf_value(g_left, h, l2, search.lower, search.upper)
        right_value = _compute_leaf_value(g_right, H - h, l2, search.lower, search.upper)
        gain = search.loss - (g_left * left_value + g_right * right_value)
        gain = gain if n >= min_samples else 0.0
        gain = gain if N - n >= min_samples else 0.0
        gain = gain if h >= search.min_hessian_leaf else 0.0
        gain = gain if H - h >= search.min_hessian_leaf else 0.0
        bin_gains[b] = gain if monotonic_cst * (right_value - left_value) >= 0.0 else 0.0


@borrowing
def _count_larger(bin_gains: Array, size: int, threshold: float) -> int:
    """Count the gains above a threshold, which is much faster than finding the maximum."""
    n_larger = 0
    for b in range(size):
        n_larger += bin_gains[b] > threshold  # Without a branch, this loop is vectorized.
    return n_larger


@inlined
def _split_categories(
    gradients: Integers,
    hessians: Integers,
    counts: Integers,
    search: _SearchedNode,
    settings: SplitSettings,
    best_gain: float,
    bitset: NDArray[np.uint64],
) -> tuple[float, NodeSums]:
    """Find the best subset of categories to send left, and return its gain and its sums.

    Categories are sorted by their sum of gradients divided by their sum of hessians. Each candidate
    subset is the first k or the last k categories in that order. ``bitset`` is overwritten only if
    a candidate has a higher gain than ``best_gain``. If none has, ``best_gain`` and the sums of the
    whole node are returned.
    """
    G, H, N = search.sums  # the node's gradients, hessians and samples
    l1 = settings.l1_regularization
    l2 = settings.l2_regularization
    min_samples = settings.min_samples_leaf
    smoothing = _CATEGORY_SMOOTHING * H / N
    # Row 0 lists the categories with the lowest scores, and row 1 those with the highest.
    extreme_categories = empty((2, _MAX_LEFT_CATEGORIES), np.int64)
    scores = empty((2, _MAX_LEFT_CATEGORIES), np.float64)
    n_eligible = 0
    best_left = search.sums
    # Against overfitting, rare categories always go right, and each candidate subset must have a
    # minimum number of samples more than the previous one.
    min_category_samples, min_added_samples = _limit_categories(N, min_samples)
    for b in range(len(counts)):
        if counts[b] >= min_category_samples:
            score = (
                gradients[b]
                * search.gradient_unit
                / (hessians[b] * search.hessian_unit + smoothing)
            )
            n_listed = min(n_eligible, _MAX_LEFT_CATEGORIES)
            _insert(score, b, n_listed, scores=scores[0], chosen=extreme_categories[0])
            _insert(-score, b, n_listed, scores=scores[1], chosen=extreme_categories[1])
            n_eligible += 1
    # Only a feature with many categories needs the extra protection against overfitting.
    if len(counts) > _FEW_BINS:
        l2 += _CATEGORY_L2 * H / N
    else:
        min_added_samples = 0.0
    # From either end of the order up to its middle, send one more category to the left at a time.
    for end in range(2):
        g = 0.0
        h = 0.0
        n = 0.0
        n_last_tried = 0.0
        for k in range(min(_MAX_LEFT_CATEGORIES, (n_eligible + 1) // 2)):
            b = extreme_categories[end, k]
            g += gradients[b] * search.gradient_unit
            h += hessians[b] * search.hessian_unit
            n += counts[b]
            is_left_too_small = n < min_samples or h < search.min_hessian_leaf
            if is_left_too_small or n - n_last_tried < min_added_samples:
                continue
            is_right_too_small = (
                N - n < max(min_samples, min_added_samples) or H - h < search.min_hessian_leaf
            )
            if is_right_too_small:
                break
            n_last_tried = n
            g_left = _shrink(g, l1)
            g_right = _shrink(G - g, l1)
            left_value = _compute_leaf_value(g_left, h, l2, search.lower, search.upper)
            right_value = _compute_leaf_value(g_right, H - h, l2, search.lower, search.upper)
            gain = search.loss - (g_left * left_value + g_right * right_value)
            if gain > best_gain:
                best_gain = gain
                best_left = NodeSums(g, h, n)
                bitset[:] = 0
                for j in range(k + 1):
                    flip_bit(bitset, extreme_categories[end, j])
    return best_gain, best_left


@inlined
def _limit_categories(n_samples: float, min_samples_leaf: float) -> tuple[float, float]:
    """Return two minimum numbers of samples for the categorical splits of a node.

    A category needs ``min_category_samples`` to go left, and each candidate subset needs
    ``min_added_samples`` more than the previous one.

    In a large node and by default, these are about LightGBM's 10 and 100. They shrink with
    ``min_samples_leaf`` and with the node, since a small node could otherwise never be split.
    """
    lowest = min_samples_leaf / 4
    highest = min(min_samples_leaf / 2, 10.0)
    min_category_samples = min(max(n_samples / 400, lowest), highest)
    min_added_samples = min(5 * (min_samples_leaf - 1), n_samples / 20, 100.0)
    return min_category_samples, min_added_samples


@borrowing
def _insert(score: float, b: int, n: int, scores: Array, chosen: NDArray[np.int64]) -> None:
    """Insert category ``b`` with sort key ``score`` into an ascending list of ``n`` categories.

    ``chosen`` holds the categories and ``scores`` their keys. If the list is full, the category
    with the highest key is dropped.
    """
    last = len(scores) - 1
    is_full = n > last
    if is_full and score >= scores[last]:
        return
    k = min(n, last)
    while k > 0 and scores[k - 1] > score:
        scores[k] = scores[k - 1]
        chosen[k] = chosen[k - 1]
        k -= 1
    scores[k] = score
    chosen[k] = b
