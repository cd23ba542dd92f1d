"""Finds the best splits of nodes, given their histograms."""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled_late, inlined, read_only
from dask_dml._utils.typing import Array

# Categories with fewer rows in a node always go right. The score by which categories are sorted
# and the gain of their split are shrunk, since the best of many groups looks better than it is.
_LEAST_ROWS_OF_CATEGORY, _SHRINKAGE, _MOST_CATEGORIES = 10, 10.0, 32
# Rows by which the groups that are tried differ at least, from each other and from none and all.
_LEAST_ROWS_OF_GROUP = 100
# Neither is needed in columns with so few bins, the one for missing values included.
_FEW_BINS = 5


@compiled_late(
    read_only(3, np.int32),
    read_only(2, np.int64),
    changed(3, types.int32),
    read_only(1, np.int64),
    read_only(1, np.uint8),
    read_only(2, np.uint8),
    read_only(1, np.int64),
    read_only(2),
    read_only(1),
    changed(1),
    changed(1, types.int64),
    changed(2, types.uint8),
    changed(2),
)
def find_splits(
    counted: NDArray[np.int32],
    places: NDArray[np.int64],
    sums: NDArray[np.int32],
    offsets: NDArray[np.int64],
    is_category: NDArray[np.uint8],
    is_allowed: NDArray[np.uint8],
    direction: NDArray[np.int64],
    bounds: Array,
    settings: Array,
    gains: Array,
    columns: NDArray[np.int64],
    rules: NDArray[np.uint8],
    left: Array,
) -> None:
    """Find the best splits of some nodes and their siblings, two after each other.

    ``counted`` has the histograms (m, 3, bins) of the nodes, and ``sums`` those of the tree. Those
    of node i and of its sibling belong at the two ``places[i]``, where the sibling finds that of
    the parent. The root has no sibling, but -1.
    ``settings`` has the units of gradients and curvatures, the L2 penalty, and the least number of
    rows and the least curvature of a child. ``direction`` is 1 or -1 for columns along which
    predictions may only rise or fall; they stay within the ``bounds`` (nodes, 2). Each node gets
    the gain, the column, the rule of `part_rows`, and the gradient, curvature and rows of its left
    child.
    """
    most_bins, node = rules.shape[1], np.empty(3)
    # Sums up to each bin of a column. Views of arrays are made outside of the loop over columns,
    # where each would take as long as fifty additions.
    g_below, h_below, n_below = (
        np.empty(most_bins, np.int32),
        np.empty(most_bins, np.int32),
        np.empty(most_bins, np.int32),
    )
    found = np.empty(most_bins)
    for s in range(len(gains)):
        place = places[s // 2, s % 2]
        kept, new = sums[place].ravel(), counted[s // 2].ravel()
        for b in range(len(kept)):  # numba takes several times as long for whole arrays
            kept[b] = kept[b] - new[b] if s % 2 else new[b]
        g_sums, h_sums, n_sums = sums[place, 0], sums[place, 1], sums[place, 2]
        node[0] = g_sums[: offsets[1]].sum() * settings[0]
        node[1] = h_sums[: offsets[1]].sum() * settings[1]
        node[2] = n_sums[: offsets[1]].sum()
        limits, rule = bounds[s], rules[s]
        gains[s] = 0.0
        for c in range(len(offsets) - 1):
            if not is_allowed[s, c]:
                continue
            start, size = offsets[c], offsets[c + 1] - offsets[c]
            if is_category[c]:
                own, best = slice(start, start + size), gains[s]
                gain = _split_categories(
                    g_sums[own],
                    h_sums[own],
                    n_sums[own],
                    node,
                    limits,
                    settings,
                    gains[s],
                    rule,
                    left[s],
                )
                if gain > gains[s]:
                    gains[s], columns[s] = gain, c
                continue
            n_missing = n_sums[start]
            # Missing values go right first, and then left if there are any.
            for missing_left in range(2 if n_missing > 0 else 1):
                g, h, n = np.int32(0), np.int32(0), np.int32(0)
                if missing_left:
                    g, h, n = g_sums[start], h_sums[start], n_missing
                for b in range(1, size):
                    # Unsigned, since numba lets signed numbers count from the end of an array.
                    at, below = np.uint64(start + b), np.uint64(b)
                    g = np.int32(g + g_sums[at])
                    h = np.int32(h + h_sums[at])
                    n = np.int32(n + n_sums[at])
                    g_below[below], h_below[below], n_below[below] = g, h, n
                _find_gains(
                    g_below, h_below, n_below, size, node, limits, settings, direction[c], found
                )
                if not _count_larger(found, size, gains[s]):
                    continue
                best = 0
                for b in range(1, size):
                    if found[b] > gains[s]:
                        gains[s], best = found[b], b
                if best > 0:
                    columns[s] = c
                    left[s, 0] = g_below[best] * settings[0]
                    left[s, 1] = h_below[best] * settings[1]
                    left[s, 2] = n_below[best]
                    # Bins without rows are shared between both sides: later rows may have them.
                    last = best
                    while last + 1 < size and n_below[last + 1] == n_below[best]:
                        last += 1
                    best = (best + last) // 2 if last + 1 < size else last
                    rule[:] = 0
                    rule[1 : best + 1] = 1
                    # If no value is missing here, later ones go where most rows go.
                    goes_left = missing_left if n_missing > 0 else 2.0 * left[s, 2] > node[2]
                    rule[0] = 1 if goes_left else 0


@inlined
def _find_gains(
    g_below: NDArray[np.int32],
    h_below: NDArray[np.int32],
    n_below: NDArray[np.int32],
    size: int,
    node: Array,
    limits: Array,
    settings: Array,
    direction: int,
    found: Array,
) -> None:
    """Compute the gains of all thresholds of a column, given the sums up to each.

    A gain is by how much a split lowers the objective, times two. It is 0 for children that are too
    small, and for those in the wrong direction.
    """
    G, H, N = node[0], node[1], node[2]
    g_unit, h_unit, penalty = settings[0], settings[1], settings[2]
    least_rows, least_h, lower, upper = settings[3], settings[4], limits[0], limits[1]
    before = G * _value(G, H, penalty, lower, upper)
    # Choices instead of branches, so that the compiler computes several gains at once.
    for b in range(size):
        g, h, n = g_below[b] * g_unit, h_below[b] * h_unit, np.float64(n_below[b])
        left, right = -g / (h + penalty), (g - G) / (H - h + penalty)
        left = left if left > lower else lower
        left = left if left < upper else upper
        right = right if right > lower else lower
        right = right if right < upper else upper
        gain = before - (g * left + (G - g) * right)
        gain = gain if n >= least_rows else 0.0
        gain = gain if N - n >= least_rows else 0.0
        gain = gain if h >= least_h else 0.0
        gain = gain if H - h >= least_h else 0.0
        found[b] = gain if direction * (right - left) >= 0.0 else 0.0


@inlined
def _count_larger(found: Array, size: int, threshold: float) -> int:
    """Count the gains above a threshold, which takes much less time than finding the largest."""
    n_larger = 0
    for b in range(size):
        n_larger += found[b] > threshold
    return n_larger


@inlined
def _value(g: float, h: float, penalty: float, lower: float, upper: float) -> Any:
    """Return the best value of a leaf."""
    value = -g / (h + penalty) if h + penalty > 0.0 else 0.0
    value = value if value > lower else lower
    return value if value < upper else upper


@inlined
def _split_categories(
    gradients: NDArray[np.int32],
    curvatures: NDArray[np.int32],
    counts: NDArray[np.int32],
    node: Array,
    limits: Array,
    settings: Array,
    least_gain: float,
    rule: NDArray[np.uint8],
    left: Array,
) -> Any:
    """Find the best set of categories that go left, among those with the least or largest means."""
    G, H, n = node
    g_unit, h_unit, penalty, least_rows, least_h = settings
    chosen = np.empty((2, _MOST_CATEGORIES), np.int64)
    scores = np.empty((2, _MOST_CATEGORIES))
    n_known = 0
    for b in range(len(counts)):
        if counts[b] >= _LEAST_ROWS_OF_CATEGORY:
            score = gradients[b] * g_unit / (curvatures[b] * h_unit + _SHRINKAGE)
            _insert(score, b, min(n_known, _MOST_CATEGORIES), scores[0], chosen[0])
            _insert(-score, b, min(n_known, _MOST_CATEGORIES), scores[1], chosen[1])
            n_known += 1
    before = G * _value(G, H, penalty, limits[0], limits[1])
    least_step = 0.0
    if len(counts) > _FEW_BINS:
        penalty, least_step = penalty + _SHRINKAGE, _LEAST_ROWS_OF_GROUP
    best = least_gain
    for side in range(2):
        g, h, m, tried = 0.0, 0.0, 0.0, 0.0
        for k in range(min(_MOST_CATEGORIES, (n_known + 1) // 2)):
            b = chosen[side, k]
            g, h, m = g + gradients[b] * g_unit, h + curvatures[b] * h_unit, m + counts[b]
            if m < least_rows or h < least_h or m - tried < least_step:
                continue
            if n - m < max(least_rows, least_step) or H - h < least_h:
                break
            tried = m
            on_left = _value(g, h, penalty, limits[0], limits[1])
            on_right = _value(G - g, H - h, penalty, limits[0], limits[1])
            gain = before - (g * on_left + (G - g) * on_right)
            if gain > best:
                best = gain
                rule[:] = 0
                for j in range(k + 1):
                    rule[chosen[side, j]] = 1
                left[0], left[1], left[2] = g, h, m
    return best


@inlined
def _insert(score: float, b: int, n: int, scores: Array, chosen: NDArray[np.int64]) -> None:
    """Insert a category into the ``n`` with the least scores so far, which stay sorted."""
    last = len(scores) - 1
    if n > last and score >= scores[last]:
        return
    k = min(n, last)
    while k > 0 and scores[k - 1] > score:
        scores[k], chosen[k] = scores[k - 1], chosen[k - 1]
        k -= 1
    scores[k], chosen[k] = score, b
