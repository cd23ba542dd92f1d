"""Kernels that find the split of a forest's node that most reduces its impurity.

They read the sparse histograms that `sparse_histograms` describes. Weights and targets stay in the
integer units of those histograms, and only the results are converted.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.elementary import log
from dask_dml._matrix.kernels.jit import borrowing, inlined, lazy_jit, read_only, record
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.nodes import (
    ALL_BITS,
    NODE_TABLE,
    NodeTable,
    flip_bit,
    mix_bits,
    send_left_up_to,
)
from dask_dml.ensemble._kernels.sparse_histograms import KEY_AND_COUNT, TARGET, WEIGHT, CellFormat
from dask_dml.ensemble._kernels.splits import FEATURE_INFO, FeatureInfo
from dask_dml.errors import FitError

WRONG_HISTOGRAMS = (
    "the histograms of a node do not match its bins, so a worker has miscalculated: fit again with "
    "FaultPolicy(audit=1.0) to find out which"
)
# With more than two classes, categories are sorted by the frequency of one class at a time. This
# many of the node's most frequent classes are tried.
_MAX_CLASS_ORDERS = 3
# For sorting, a category's mean is shrunk as if it had this many more samples at the node's mean.
_CATEGORY_SMOOTHING = 2.0
# With many categories and few samples, some subset always has a high gain by chance. The gain is
# therefore divided by 1 plus this factor times their number over the root of the number of samples.
_CATEGORY_DISCOUNT = 0.75
# If all the features that a node has drawn are constant in it, their number is multiplied by this.
_REDRAW_FACTOR = 4
_ROUNDING = 1e-15
# The gain of a split that does not reduce a node's impurity. It is positive, because the splits
# below such a split may well reduce it.
_NO_GAIN = 1e-200


class ImpuritySettings(NamedTuple):
    """The settings that all splits of a forest share."""

    n_classes: int  # 0 for regression
    # Whether the impurity is entropy or Poisson deviance, and not Gini impurity or squared error.
    is_logarithmic: bool
    min_samples_split: float
    min_samples_leaf: float
    min_weight_leaf: float
    min_gain: float
    # A sum of integers is converted to a float by multiplying it by its unit. Targets are measured
    # from `origin`, the smallest one.
    weight_unit: float
    target_unit: float
    origin: float
    has_rounded_weights: bool


class _Totals(NamedTuple):
    """Sums over the samples of a node."""

    n_samples: int
    weight: int
    target: int  # for two classes, the weight of the second one
    impurity: float  # the sum of `_term` over the weights of the classes


@lazy_jit(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    types.int64,
    NODE_TABLE,
    FEATURE_INFO,
    read_only(1, np.int32),
    record(CellFormat),
    record(ImpuritySettings),
)
def find_purest_splits(
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
    examined: NDArray[np.int64],
    first_child: int,
    table: NodeTable,
    features: FeatureInfo,
    feature_of_bin: NDArray[np.int32],
    cell_format: CellFormat,
    settings: ImpuritySettings,
) -> None:
    """Find the best splits of the m ``examined`` nodes, and add their children to the table.

    ``first_child`` is the first of 2 m free rows. A node that has to draw more features and be
    examined again keeps its flag ``can_split``, and all other nodes lose it.
    """
    nodes = table.nodes
    values = table.values
    bitsets = table.bitsets
    offsets = features.offsets
    class_bits, count_bits = cell_format
    max_bins = 64 * bitsets.shape[1]
    bin_shift = class_bits + count_bits
    class_mask = (1 << class_bits) - 1
    # The cells of a feature's i-th occupied bin start at `groups[i]`. A candidate split sends the
    # first few of these bins to the left, in the sequence given by `order`.
    groups = np.empty(max_bins + 2, np.int64)
    order = np.empty(max_bins + 1, np.int64)
    best_cells = np.empty((max_bins + 1, 2), np.int64)
    keys = np.empty(max_bins + 1)
    class_totals = np.zeros(class_mask + 1, np.int64)
    class_left = np.zeros(class_mask + 1, np.int64)
    for s, node_id in enumerate(examined):
        node = nodes[node_id]
        at = starts[s]
        stop = starts[s + 1]
        node.can_split = False
        n_samples = 0
        weight = 0
        target = 0
        impurity = 0.0
        if at == stop:  # The tree's bootstrap sample is empty.
            continue
        # Every sample is in exactly one cell of the first feature, so those cells give the totals.
        class_totals[:] = 0
        end = offsets[_get_feature(feature_of_bin, cells[at, 0] >> bin_shift) + 1]
        for k in range(at, stop):
            if cells[k, KEY_AND_COUNT] >> bin_shift >= end:
                break
            n_samples += cells[k, KEY_AND_COUNT] & ((1 << count_bits) - 1)
            weight += cells[k, WEIGHT]
            class_totals[(cells[k, KEY_AND_COUNT] >> count_bits) & class_mask] += cells[k, WEIGHT]
            target += 0 if class_bits else cells[k, TARGET]
        for label in range(settings.n_classes):
            impurity += _term(class_totals[label], settings.is_logarithmic)
        totals = _Totals(n_samples, weight, class_totals[1] if class_bits else target, impurity)
        if node.depth == 0:
            is_mixed = _set_value(nodes, values, node_id, totals, class_totals, settings)
            if not is_mixed or n_samples < settings.min_samples_split:
                continue
        best_gain = 0.0
        best_rank = np.uint64(0)
        n_best = 0
        n_best_left = 0
        has_varied = False
        while at < stop:
            c = _get_feature(feature_of_bin, cells[at, KEY_AND_COUNT] >> bin_shift)
            n_groups = 0
            previous = -1
            end = offsets[c + 1]
            # Bins that a faulty worker has sent out of order must not overflow `groups`.
            while at < stop and previous <= cells[at, KEY_AND_COUNT] >> bin_shift < end:
                b = cells[at, KEY_AND_COUNT] >> bin_shift
                groups[n_groups] = at
                n_groups = n_groups + (b != previous)
                previous = b
                at = at + 1
            groups[n_groups] = at
            if n_groups < 2:
                continue
            has_varied = True
            is_category = features.is_category[c] > 0
            has_missing = cells[groups[0], KEY_AND_COUNT] >> bin_shift == offsets[c]
            n_orders = 2 if has_missing and n_groups > 2 else 1
            if is_category:
                is_multiclass = settings.n_classes > 2 and n_groups > 2
                n_orders = min(_MAX_CLASS_ORDERS, settings.n_classes) if is_multiclass else 1
            for variant in range(n_orders):
                # In a numeric feature's first order, missing values come last and so go right.
                shift = 1 if has_missing and variant == 0 and not is_category else 0
                for i in range(n_groups):
                    order[i] = i + shift if i + shift < n_groups else 0
                if is_category and n_groups > 2:
                    label = _rank_class(class_totals, variant) if settings.n_classes > 2 else 1
                    mean = (class_totals[label] if class_bits else target) / weight
                    prior = _CATEGORY_SMOOTHING * weight / n_samples
                    for i in range(n_groups):
                        own_weight = 0
                        own_target = 0
                        for k in range(groups[i], groups[i + 1]):
                            own_weight += cells[k, WEIGHT]
                            if not class_bits:
                                own_target += cells[k, TARGET]
                            elif (cells[k, KEY_AND_COUNT] >> count_bits) & class_mask == label:
                                own_target += cells[k, WEIGHT]
                        keys[i] = (own_target - mean * own_weight) / (own_weight + prior)
                    _sort_by_keys(order, keys, n_groups)
                gain, n_left = _scan(
                    cells,
                    groups,
                    order,
                    n_groups,
                    totals,
                    class_totals,
                    class_left,
                    features.monotonic_cst[c],
                    cell_format,
                    settings,
                )
                if is_category:
                    gain /= 1.0 + _CATEGORY_DISCOUNT * (n_groups - 2) / np.sqrt(n_samples)
                # Ties are frequent in small nodes. Breaking them at random decorrelates the trees.
                rank = mix_bits(node.path + np.uint64(3 + 2 * c + variant))
                if gain > best_gain or (gain == best_gain > 0.0 and rank > best_rank):
                    best_gain = gain
                    best_rank = rank
                    node.column = c
                    n_best = n_groups
                    n_best_left = n_left
                    for i in range(n_groups):
                        best_cells[i, 0], best_cells[i, 1] = groups[order[i]], groups[order[i] + 1]
        if not has_varied and node.n_features < len(offsets) - 1:
            node.can_split = True
            node.n_features = min(_REDRAW_FACTOR * node.n_features, len(offsets) - 1)
        if best_gain == 0.0 or best_gain < settings.min_gain:
            continue
        node.gain = best_gain
        node.children = first_child + 2 * s
        class_left[:] = 0
        n_samples = 0
        weight = 0
        target = 0
        c = node.column
        for i in range(n_best_left):
            for k in range(best_cells[i, 0], best_cells[i, 1]):
                n_samples += cells[k, KEY_AND_COUNT] & ((1 << count_bits) - 1)
                weight += cells[k, WEIGHT]
                class_left[(cells[k, KEY_AND_COUNT] >> count_bits) & class_mask] += cells[k, WEIGHT]
                target += 0 if class_bits else cells[k, TARGET]
        # Bins that have no samples here, such as that of missing values, go to the larger child.
        is_left_larger = 2 * n_samples > totals.n_samples
        for child in range(node.children, node.children + 2):
            sums = _Totals(n_samples, weight, class_left[1] if class_bits else target, 0.0)
            nodes[child].can_split = _set_value(nodes, values, child, sums, class_left, settings)
            n_samples = totals.n_samples - n_samples
            weight = totals.weight - weight
            target = totals.target - target
            for label in range(settings.n_classes):
                class_left[label] = class_totals[label] - class_left[label]
        for i in range(n_best):
            order[i] = (cells[best_cells[i, 0], KEY_AND_COUNT] >> bin_shift) - offsets[c]
        bitset = bitsets[node_id]
        if features.is_category[c]:
            bitset[:] = ALL_BITS if is_left_larger else np.uint64(0)
            for i in range(n_best):
                if (i < n_best_left) != is_left_larger:
                    flip_bit(bitset, order[i])
            continue
        # The threshold goes in the middle of any empty bins, where new samples may fall.
        below = order[n_best_left - 1]
        above = order[n_best_left]
        last = (below + above - 1) // 2 if above > 0 else offsets[c + 1] - offsets[c] - 1
        is_missing_left = order[0] == 0 or (is_left_larger and order[n_best - 1] != 0)
        send_left_up_to(bitset, last if below > 0 else 0, is_missing_left)


@borrowing
def _get_feature(feature_of_bin: NDArray[np.int32], index: int) -> int:
    if not 0 <= index < len(feature_of_bin):
        raise FitError(WRONG_HISTOGRAMS)
    return int(feature_of_bin[index])


@inlined
def _term(weight: float, is_logarithmic: bool) -> float:
    """Return a class's term in the entropy or the Gini impurity, given its weight."""
    x = np.float64(weight)
    return float(x * log(max(x, 1.0)) if is_logarithmic else x * x)


@borrowing
def _scan(
    cells: NDArray[np.int64],
    groups: NDArray[np.int64],
    order: NDArray[np.int64],
    n_groups: int,
    totals: _Totals,
    class_totals: NDArray[np.int64],
    class_left: NDArray[np.int64],
    monotonic_cst: int,
    cell_format: CellFormat,
    settings: ImpuritySettings,
) -> tuple[float, int]:
    """Move a feature's bins to the left child one by one, and return the best gain and position.

    The gain is the decrease in the impurity times the node's weight, or 0 if no split is allowed.
    """
    class_bits, count_bits = cell_format
    is_logarithmic = settings.is_logarithmic
    class_mask = (1 << class_bits) - 1
    count_mask = (1 << count_bits) - 1
    for label in range(settings.n_classes):
        class_left[label] = 0
    n_left = 0
    weight = 0
    target = 0
    left_terms = 0.0
    right_terms = totals.impurity
    best_gain = -1.0
    best = 0
    W = np.float64(totals.weight)
    for i in range(n_groups - 1):
        group = np.uint64(order[i])
        for k in range(np.uint64(groups[group]), np.uint64(groups[group + np.uint64(1)])):
            n_left = n_left + (cells[k, 0] & count_mask)
            weight = weight + cells[k, WEIGHT]
            if not class_bits:
                target += cells[k, TARGET]
                continue
            own = np.uint64((cells[k, KEY_AND_COUNT] >> count_bits) & class_mask)
            before = class_left[own]
            whole = class_totals[own]
            after = class_left[own] = before + cells[k, WEIGHT]
            left_terms += _term(after, is_logarithmic) - _term(before, is_logarithmic)
            right_terms += _term(whole - after, is_logarithmic) - _term(
                whole - before, is_logarithmic
            )
        if min(n_left, totals.n_samples - n_left) < settings.min_samples_leaf:
            continue
        w_left = np.float64(weight)
        w_right = np.float64(totals.weight - weight)
        if min(w_left, w_right) * settings.weight_unit < settings.min_weight_leaf:
            continue
        target = class_left[1] if class_bits else target
        t_left = np.float64(target)
        t_right = np.float64(totals.target - target)
        # This is the difference of the children's means, times both of their weights.
        difference = t_right * w_left - t_left * w_right
        if monotonic_cst * difference < 0.0:
            continue
        if class_bits and is_logarithmic:
            gain = (left_terms - w_left * log(w_left)) + (right_terms - w_right * log(w_right))
            gain = max(gain - (totals.impurity - W * log(W)), 0.0)
        elif class_bits:
            gain = (left_terms * w_right + right_terms * w_left) / (w_left * w_right)
            gain = max(gain - totals.impurity / W, 0.0)
        else:
            noise = _ROUNDING * t_left * w_right
            if settings.has_rounded_weights:
                noise += totals.n_samples * (W + totals.target)
            if abs(difference) <= noise:
                continue
            gain = difference * difference / (w_left * w_right * W)
            if is_logarithmic:
                gain = _compute_poisson_gain(t_left, w_left, t_right, w_right, settings)
        if gain > best_gain:
            best_gain = gain
            best = i + 1
    unit = settings.weight_unit / (0.6931471805599453 if is_logarithmic and class_bits else 1.0)
    if not (class_bits or is_logarithmic):
        unit = settings.target_unit * (settings.target_unit / settings.weight_unit)
    return (max(best_gain * unit, _NO_GAIN) if best else 0.0), best


@inlined
def _compute_poisson_gain(
    t_left: float, w_left: float, t_right: float, w_right: float, settings: ImpuritySettings
) -> float:
    """Return the decrease in half the Poisson deviance, or -1 if a child's mean would be zero."""
    left = _compute_mean(t_left, w_left, settings)
    right = _compute_mean(t_right, w_right, settings)
    if min(left, right) <= 0.0:
        return -1.0
    mean = _compute_mean(t_left + t_right, w_left + w_right, settings)
    return float(w_left * left * log(left / mean) + w_right * right * log(right / mean))


@inlined
def _compute_mean(target: float, weight: float, settings: ImpuritySettings) -> float:
    return settings.origin + target / weight * (settings.target_unit / settings.weight_unit)


@borrowing
def _set_value(
    nodes: NDArray[Any],
    values: Array,
    node_id: int,
    sums: _Totals,
    class_weights: NDArray[np.int64],
    settings: ImpuritySettings,
) -> bool:
    """Set a node's size, and its mean or class frequencies. Return False if it has one class."""
    nodes[node_id].n_samples = sums.n_samples
    is_mixed = True
    if settings.n_classes == 0:
        values[node_id, 0] = _compute_mean(1.0 * sums.target, 1.0 * sums.weight, settings)
    n_omitted = settings.n_classes - values.shape[1]  # Of two classes, only the second is stored.
    for label in range(settings.n_classes):
        values[node_id, max(label - n_omitted, 0)] = class_weights[label] / sums.weight
        is_mixed &= class_weights[label] < sums.weight
    return is_mixed


@borrowing
def _rank_class(class_weights: NDArray[np.int64], rank: int) -> int:
    """Return the class that has the largest weight for ``rank=0``, the second for 1, and so on."""
    chosen = -1
    limit = np.iinfo(np.int64).max
    for _ in range(rank + 1):
        previous = chosen
        largest = -1
        for label, weight in enumerate(class_weights):
            if weight > largest and (weight < limit or (weight == limit and label > previous)):
                chosen = label
                largest = weight
        limit = largest
    return chosen


@borrowing
def _sort_by_keys(order: NDArray[np.int64], keys: Array, n: int) -> None:
    """Sort ``order[:n]`` by the keys of its entries. Shellsort compiles faster than `argsort`."""
    gap = n
    while gap > 1:
        gap = gap // 3 + 1
        for i in range(gap, n):
            moved = order[i]
            j = i
            while j >= gap and keys[order[j - gap]] > keys[moved]:
                order[j] = order[j - gap]
                j = j - gap
            order[j] = moved
