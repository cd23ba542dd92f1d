"""Kernels that find the split of a forest's node that most reduces its impurity.

They read the sparse histograms that `sparse_histograms` describes. Weights and targets stay in the
integer units of those histograms, and only the results are converted.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.elementary import log
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    inlined,
    lazy_jit_variants,
    read_only,
    record,
)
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
from dask_dml.ensemble._kernels.splits import FEATURE_INFO, FeatureInfo, category_flags_type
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
_LOG_2 = 0.6931471805599453  # converts an entropy to bits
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


@lazy_jit_variants(
    lambda has_categories: (
        read_only(2, np.int64),
        read_only(1, np.int64),
        read_only(1, np.int64),
        types.int64,
        NODE_TABLE,
        FEATURE_INFO,
        category_flags_type(has_categories),
        read_only(1, np.int32),
        record(CellFormat),
        record(ImpuritySettings),
    ),
    (False, True),
)
def find_purest_splits(
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
    examined: NDArray[np.int64],
    first_child: int,
    table: NodeTable,
    features: FeatureInfo,
    category_flags: NDArray[np.uint8] | None,
    feature_of_bin: NDArray[np.int32],
    cell_format: CellFormat,
    settings: ImpuritySettings,
) -> None:
    """Find the best splits of the m ``examined`` nodes, and add their children to the table.

    ``first_child`` is the first of 2 m free rows. A node that has to draw more features and be
    examined again keeps its flag ``can_split``, and all other nodes lose it. ``category_flags``
    says which features are categorical, or is None if none is.
    """
    nodes = table.nodes
    values = table.values
    bitsets = table.bitsets
    offsets = features.offsets
    monotonic_cst = features.monotonic_cst
    n_features = len(offsets) - 1
    max_bins = 64 * bitsets.shape[1]
    bin_shift = cell_format.class_bits + cell_format.count_bits
    # The cells of a feature's i-th occupied bin start at `groups[i]`. A candidate split sends the
    # first few of these bins to the left, in the sequence given by `order`.
    groups = empty(max_bins + 2, np.int64)
    order = empty(max_bins + 1, np.int64)
    category_scores = empty(max_bins + 1, np.float64)
    # The start and stop of each bin's cells, in the order of the best split so far.
    best_cells = empty((max_bins + 1, 2), np.int64)
    class_totals = zeros(1 << cell_format.class_bits, np.int64)
    class_left = zeros(1 << cell_format.class_bits, np.int64)

    for position, node_id in enumerate(examined):
        node = nodes[node_id]
        node.can_split = False
        next_cell = starts[position]
        stop = starts[position + 1]
        if next_cell == stop:  # The tree's bootstrap sample is empty.
            continue

        # 1. Sum up the node. Every sample is in exactly one cell of the first feature.
        first_feature = _get_feature(feature_of_bin, cells[next_cell, KEY_AND_COUNT] >> bin_shift)
        totals = _sum_node(
            cells,
            start=next_cell,
            stop=stop,
            end_bin=offsets[first_feature + 1],
            class_totals=class_totals,
            cell_format=cell_format,
            settings=settings,
        )
        if node.depth == 0:
            is_mixed = _set_value(
                nodes, values, node_id, sums=totals, class_weights=class_totals, settings=settings
            )
            if not is_mixed or totals.n_samples < settings.min_samples_split:
                continue

        # 2. Scan the bins of each drawn feature, in one or more orders.
        best_gain = 0.0
        best_tiebreak = np.uint64(0)
        # A plain 0 would make numba compile the helpers once more, for that constant.
        n_best_bins = np.int64(0)
        n_best_left = np.int64(0)
        has_varying_feature = False
        while next_cell < stop:
            first_bin = cells[next_cell, KEY_AND_COUNT] >> bin_shift
            column = _get_feature(feature_of_bin, first_bin)
            n_groups = _group_by_bin(
                cells,
                start=next_cell,
                stop=stop,
                end_bin=offsets[column + 1],
                bin_shift=bin_shift,
                groups=groups,
            )
            next_cell = groups[n_groups]
            if n_groups < 2:
                continue
            has_varying_feature = True
            is_category = False if category_flags is None else category_flags[column] > 0
            has_missing = first_bin == offsets[column]
            for order_number in range(_count_orders(n_groups, is_category, has_missing, settings)):
                # In a numeric feature's first order, missing values come last and so go right.
                is_missing_last = has_missing and order_number == 0 and not is_category
                rotation = 1 if is_missing_last else 0  # 1 gives the order 1, 2, ..., 0.
                for i in range(n_groups):
                    order[i] = i + rotation if i + rotation < n_groups else 0
                if category_flags is not None and is_category and n_groups > 2:
                    # Sort the categories by their mean target, or by the frequency of one class.
                    label = _rank_class(class_totals, order_number) if settings.n_classes > 2 else 1
                    _score_categories(
                        cells,
                        groups=groups,
                        n_groups=n_groups,
                        totals=totals,
                        class_totals=class_totals,
                        label=np.int64(label),
                        cell_format=cell_format,
                        keys=category_scores,
                    )
                    _sort_by_keys(order, category_scores, n_groups)
                gain, n_left = _scan(
                    cells,
                    groups=groups,
                    order=order,
                    n_groups=n_groups,
                    totals=totals,
                    class_totals=class_totals,
                    class_left=class_left,
                    monotonic_cst=monotonic_cst[column],
                    cell_format=cell_format,
                    settings=settings,
                )
                if is_category:
                    # Among many categories, some subset has a high gain by chance.
                    gain /= 1.0 + _CATEGORY_DISCOUNT * (n_groups - 2) / np.sqrt(totals.n_samples)
                # Ties are frequent in small nodes. Breaking them at random decorrelates the trees.
                # The offsets 1 and 2 are taken by the hashes of the node's children.
                tiebreak = mix_bits(node.path + np.uint64(3 + 2 * column + order_number))
                wins_tie = gain == best_gain and gain > 0.0 and tiebreak > best_tiebreak
                if gain > best_gain or wins_tie:
                    best_gain = gain
                    best_tiebreak = tiebreak
                    node.column = column
                    n_best_bins = np.int64(n_groups)
                    n_best_left = n_left
                    for i in range(n_groups):
                        best_cells[i, 0] = groups[order[i]]
                        best_cells[i, 1] = groups[order[i] + 1]
        # If all drawn features are constant in this node, try again with more of them.
        if not has_varying_feature and node.n_features < n_features:
            node.can_split = True
            node.n_features = min(_REDRAW_FACTOR * node.n_features, n_features)
        if best_gain == 0.0 or best_gain < settings.min_gain:
            continue

        # 3. Add the children.
        node.gain = best_gain
        node.children = first_child + 2 * position
        sums = _sum_bins(
            cells, best_cells, n_bins=n_best_left, class_weights=class_left, cell_format=cell_format
        )
        is_left_larger = 2 * sums.n_samples > totals.n_samples
        for child in range(node.children, node.children + 2):
            nodes[child].can_split = _set_value(
                nodes, values, child, sums=sums, class_weights=class_left, settings=settings
            )
            # Turn `sums` and `class_left` into those of the right child, for the second iteration.
            sums = _Totals(
                n_samples=totals.n_samples - sums.n_samples,
                weight=totals.weight - sums.weight,
                target=totals.target - sums.target,
                impurity=0.0,
            )
            for label in range(settings.n_classes):
                class_left[label] = class_totals[label] - class_left[label]

        # 4. Record which bins go left. `order` is reused for their indices within the feature.
        column = node.column
        for i in range(n_best_bins):
            order[i] = (cells[best_cells[i, 0], KEY_AND_COUNT] >> bin_shift) - offsets[column]
        _fill_bitset(
            bitsets[node_id],
            occupied=order,
            n_occupied=n_best_bins,
            n_left=n_best_left,
            n_bins=offsets[column + 1] - offsets[column],
            is_category=False if category_flags is None else category_flags[column] > 0,
            is_left_larger=is_left_larger,
        )


@borrowing
def _sum_node(
    cells: NDArray[np.int64],
    start: int,
    stop: int,
    end_bin: int,
    class_totals: NDArray[np.int64],
    cell_format: CellFormat,
    settings: ImpuritySettings,
) -> _Totals:
    """Return a node's totals, by summing the cells of its first feature.

    The node has ``cells[start:stop]``, and that feature's bins end at ``end_bin``. ``class_totals``
    receives the weight of each class. For regression, ``class_bits`` is 0.
    """
    class_bits, count_bits = cell_format
    class_mask = (1 << class_bits) - 1
    count_mask = (1 << count_bits) - 1
    n_samples = 0
    weight = 0
    target = 0
    for label in range(len(class_totals)):
        class_totals[label] = 0
    for k in range(start, stop):
        key = cells[k, KEY_AND_COUNT] >> count_bits
        bin_index = key >> class_bits
        if bin_index >= end_bin:
            break
        n_samples += cells[k, KEY_AND_COUNT] & count_mask
        weight += cells[k, WEIGHT]
        class_totals[key & class_mask] += cells[k, WEIGHT]
        if not class_bits:
            target += cells[k, TARGET]
    impurity = 0.0
    for label in range(settings.n_classes):
        impurity += _term(class_totals[label], settings.is_logarithmic)
    return _Totals(n_samples, weight, class_totals[1] if class_bits else target, impurity)


@borrowing
def _sum_bins(
    cells: NDArray[np.int64],
    spans: NDArray[np.int64],
    n_bins: int,
    class_weights: NDArray[np.int64],
    cell_format: CellFormat,
) -> _Totals:
    """Sum the cells in the first ``n_bins`` (start, stop) spans, and fill ``class_weights``.

    The impurity is not computed.
    """
    class_bits, count_bits = cell_format
    class_mask = (1 << class_bits) - 1
    count_mask = (1 << count_bits) - 1
    n_samples = 0
    weight = 0
    target = 0
    for label in range(len(class_weights)):
        class_weights[label] = 0
    for i in range(n_bins):
        for k in range(spans[i, 0], spans[i, 1]):
            key = cells[k, KEY_AND_COUNT] >> count_bits
            n_samples += cells[k, KEY_AND_COUNT] & count_mask
            weight += cells[k, WEIGHT]
            class_weights[key & class_mask] += cells[k, WEIGHT]
            if not class_bits:
                target += cells[k, TARGET]
    return _Totals(n_samples, weight, class_weights[1] if class_bits else target, impurity=0.0)


@borrowing
def _group_by_bin(
    cells: NDArray[np.int64],
    start: int,
    stop: int,
    end_bin: int,
    bin_shift: int,
    groups: NDArray[np.int64],
) -> int:
    """Group one feature's cells by their bin, and return the number of occupied bins.

    The feature's cells begin at ``start``, and end at ``stop`` or at the bin ``end_bin``.
    Afterwards, the i-th occupied bin has ``cells[groups[i] : groups[i + 1]]``.
    """
    n_groups = 0
    previous_bin = -1
    at = start
    while at < stop:
        bin_index = cells[np.uint64(at), KEY_AND_COUNT] >> bin_shift
        # Bins that a faulty worker has sent out of order must not overflow `groups`.
        if bin_index >= end_bin or bin_index < previous_bin:
            break
        groups[np.uint64(n_groups)] = at
        n_groups += bin_index != previous_bin  # Branch-free: only a new bin keeps the entry.
        previous_bin = bin_index
        at += 1
    groups[n_groups] = at
    return n_groups


@borrowing
def _count_orders(
    n_bins: int, is_category: bool, has_missing: bool, settings: ImpuritySettings
) -> int:
    """Return in how many orders the ``n_bins`` occupied bins of a feature are scanned."""
    if n_bins <= 2:
        return 1
    if is_category:
        # With more than two classes, each order sorts by the frequency of a different class.
        return min(_MAX_CLASS_ORDERS, settings.n_classes) if settings.n_classes > 2 else 1
    return 2 if has_missing else 1  # Missing values may go right or left.


@borrowing
def _score_categories(
    cells: NDArray[np.int64],
    groups: NDArray[np.int64],
    n_groups: int,
    totals: _Totals,
    class_totals: NDArray[np.int64],
    label: int,
    cell_format: CellFormat,
    keys: Array,
) -> None:
    """Write to ``keys`` by how much each category's smoothed mean exceeds the node's mean.

    For classification, the mean is the frequency of the class ``label``. Category i has the cells
    from ``groups[i]`` to ``groups[i + 1]``.
    """
    class_bits, count_bits = cell_format
    class_mask = (1 << class_bits) - 1
    node_mean = (class_totals[label] if class_bits else totals.target) / totals.weight
    prior_weight = _CATEGORY_SMOOTHING * totals.weight / totals.n_samples
    for i in range(n_groups):
        weight = 0
        target = 0
        for k in range(groups[i], groups[i + 1]):
            weight += cells[k, WEIGHT]
            if not class_bits:
                target += cells[k, TARGET]
            elif (cells[k, KEY_AND_COUNT] >> count_bits) & class_mask == label:
                target += cells[k, WEIGHT]
        keys[i] = (target - node_mean * weight) / (weight + prior_weight)


@borrowing
def _fill_bitset(
    bitset: NDArray[np.uint64],
    occupied: NDArray[np.int64],
    n_occupied: int,
    n_left: int,
    n_bins: int,
    is_category: bool,
    is_left_larger: bool,
) -> None:
    """Fill the bitset of a split that sends the first ``n_left`` of the ``occupied`` bins left.

    Categories and missing values (bin 0) that the node has not seen go to the larger child. The
    ``occupied`` bins of a numeric feature ascend, except that bin 0 may come last.
    """
    if is_category:
        for word in range(len(bitset)):
            bitset[word] = ALL_BITS if is_left_larger else np.uint64(0)
        for i in range(n_occupied):
            goes_left = i < n_left
            if goes_left != is_left_larger:
                flip_bit(bitset, occupied[i])
        return

    last_left = occupied[n_left - 1]
    first_right = occupied[n_left]
    if last_left <= 0:  # Only missing values go left.
        threshold = np.int64(0)
    elif first_right <= 0:  # Only missing values go right.
        threshold = np.int64(n_bins - 1)
    else:  # The threshold goes in the middle of any empty bins, where new samples may fall.
        threshold = (last_left + first_right - 1) // 2
    is_missing_first = occupied[0] == 0
    is_missing_last = occupied[n_occupied - 1] == 0
    is_missing_left = is_missing_first or (is_left_larger and not is_missing_last)
    send_left_up_to(bitset, threshold, is_missing_left)


@borrowing
def _get_feature(feature_of_bin: NDArray[np.int32], index: int) -> int:
    """Return the feature of a bin. Its index comes from a worker, and is therefore checked."""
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
    The position is the number of bins that go left. They are moved in the given ``order``, and bin
    g has the cells from ``groups[g]`` to ``groups[g + 1]``. ``class_left`` is scratch space.
    """
    class_bits, count_bits = cell_format
    is_logarithmic = settings.is_logarithmic
    class_mask = (1 << class_bits) - 1
    count_mask = (1 << count_bits) - 1
    for label in range(settings.n_classes):
        class_left[label] = 0
    n_left = 0
    left_weight = 0
    left_target = 0
    # Each child's sum over its class weights w: of w log(w) for entropy, or of w^2 for Gini.
    left_terms = 0.0
    right_terms = totals.impurity
    best_gain = -1.0
    best_position = 0
    w_total = np.float64(totals.weight)
    for i in range(n_groups - 1):
        # Move one bin to the left.
        group = np.uint64(order[i])
        for k in range(np.uint64(groups[group]), np.uint64(groups[group + np.uint64(1)])):
            n_left += cells[k, KEY_AND_COUNT] & count_mask
            left_weight += cells[k, WEIGHT]
            if not class_bits:  # regression
                left_target += cells[k, TARGET]
                continue
            moved_class = np.uint64((cells[k, KEY_AND_COUNT] >> count_bits) & class_mask)
            old_left = class_left[moved_class]
            new_left = old_left + cells[k, WEIGHT]
            old_right = class_totals[moved_class] - old_left
            new_right = class_totals[moved_class] - new_left
            class_left[moved_class] = new_left
            left_terms += _term(new_left, is_logarithmic) - _term(old_left, is_logarithmic)
            right_terms += _term(new_right, is_logarithmic) - _term(old_right, is_logarithmic)

        # Skip a split that is not allowed.
        if min(n_left, totals.n_samples - n_left) < settings.min_samples_leaf:
            continue
        w_left = np.float64(left_weight)
        w_right = np.float64(totals.weight - left_weight)
        if min(w_left, w_right) * settings.weight_unit < settings.min_weight_leaf:
            continue
        if class_bits:
            # A monotonic constraint applies to the frequency of the second class.
            left_target = class_left[1]
        t_left = np.float64(left_target)
        t_right = np.float64(totals.target - left_target)
        # This is the difference of the children's means, times both of their weights.
        difference = t_right * w_left - t_left * w_right
        if monotonic_cst * difference < 0.0:
            continue

        if class_bits and is_logarithmic:  # entropy
            gain = (left_terms - w_left * log(w_left)) + (right_terms - w_right * log(w_right))
            gain = max(gain - (totals.impurity - w_total * log(w_total)), 0.0)
        elif class_bits:  # Gini impurity
            gain = (left_terms * w_right + right_terms * w_left) / (w_left * w_right)
            gain = max(gain - totals.impurity / w_total, 0.0)
        else:  # squared error or Poisson deviance
            # Skip the split if rounding errors could explain the difference of the means.
            noise = _ROUNDING * t_left * w_right
            if settings.has_rounded_weights:
                # Each sample's weight and weighted target may be off by one unit.
                noise += totals.n_samples * (w_total + totals.target)
            if abs(difference) <= noise:
                continue
            gain = difference * difference / (w_left * w_right * w_total)
            if is_logarithmic:
                gain = _compute_poisson_gain(t_left, w_left, t_right, w_right, settings)
        if gain > best_gain:
            best_gain = gain
            best_position = i + 1

    if best_position == 0:
        return 0.0, best_position
    # Convert the gain from the integer units of the histograms.
    if class_bits and is_logarithmic:
        unit = settings.weight_unit / _LOG_2
    elif class_bits or is_logarithmic:
        unit = settings.weight_unit
    else:
        unit = settings.target_unit * (settings.target_unit / settings.weight_unit)
    return max(best_gain * unit, _NO_GAIN), best_position


@inlined
def _compute_poisson_gain(
    t_left: float, w_left: float, t_right: float, w_right: float, settings: ImpuritySettings
) -> float:
    """Return the decrease in half the Poisson deviance, or -1 if a child's mean would be zero.

    ``t_*`` and ``w_*`` are a child's sums of weighted targets and of weights, in integer units.
    """
    left = _compute_mean(t_left, w_left, settings)
    right = _compute_mean(t_right, w_right, settings)
    if min(left, right) <= 0.0:
        return -1.0
    mean = _compute_mean(t_left + t_right, w_left + w_right, settings)
    return float(w_left * left * log(left / mean) + w_right * right * log(right / mean))


@inlined
def _compute_mean(target: float, weight: float, settings: ImpuritySettings) -> float:
    """Return the mean in the units of y, from sums in the integer units of the histograms."""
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
        values[node_id, 0] = _compute_mean(float(sums.target), float(sums.weight), settings)
    # With two classes, `values` has one column, for the second class. Both are written to it, and
    # the second one stays.
    n_omitted = settings.n_classes - values.shape[1]
    for label in range(settings.n_classes):
        values[node_id, max(label - n_omitted, 0)] = class_weights[label] / sums.weight
        is_mixed &= class_weights[label] < sums.weight
    return is_mixed


@borrowing
def _rank_class(class_weights: NDArray[np.int64], rank: int) -> int:
    """Return the class that has the largest weight for ``rank=0``, the second for 1, and so on."""
    chosen = -1
    previous_weight = np.iinfo(np.int64).max
    # Each pass picks the heaviest class that is not yet picked. Ties go to the lower label.
    for _ in range(rank + 1):
        previous_label = chosen
        chosen_weight = -1
        for label, weight in enumerate(class_weights):
            ranks_after_previous = weight < previous_weight or (
                weight == previous_weight and label > previous_label
            )
            if ranks_after_previous and weight > chosen_weight:
                chosen = label
                chosen_weight = weight
        previous_weight = chosen_weight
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
                j -= gap
            order[j] = moved
