"""Loss, gradient and Gram matrix of dense rows; scores and gradients of some of their columns.

Rows are copied in sub-blocks that stay in cache, as float64, centred, with a column of ones for the
intercept and perhaps one for the width of the loss. A copy consists of *panels*: eight columns of
all rows, then the next eight. Wide rows are not copied if only a gradient is wanted, and neither
are blocks of columns, whose scores and gradients take a pass each.

Every sum has a fixed order:

- the score of a row is the sum of eight sums, each over every eighth column;
- within a sub-block, the loss is the sum of eight sums, each over every eighth row;
- within a sub-block, the gradient is the sum of four sums, each over every fourth row. Gradients
  without a copy or of eight outputs together, and Gram matrices, are summed in row order;
- sub-blocks are added in order.

If the Gram matrix uses only a share of the rows, these are neighbours in each sub-block, because
they are in cache already.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._loss.kernels import SIGNATURE, CompiledLoss, TermArrays
from dask_dml._loss.losses import join_outputs, output_pairs
from dask_dml._matrix.kernels.jit import changed, compiled, inlined, read_only
from dask_dml._matrix.kernels.moments import dense_pieces
from dask_dml._matrix.kernels.products import add_tile
from dask_dml._matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    first_of,
    load,
    prefetch,
    spread,
    store,
    total,
    totals,
)
from dask_dml._utils.typing import Array

_SCRATCH_BYTES = 128 * 1024
_MOST_ROWS = 256
_LEAST_ROWS = 16
# Rows with more terms than this are not copied to panels; their sub-blocks may be larger.
_WIDE_TERMS = 128
_WIDE_BYTES = 512 * 1024
# Rows are prefetched from memory this far ahead, in cache lines: reading is as slow as computing.
_ROWS_AHEAD = 64


def sum_rows(
    loss: CompiledLoss,
    theta: Array,
    center: Array,
    gram_share: float,
    X: NDArray[np.generic],
    target: NDArray[np.generic],
    weight: Array | None,
) -> tuple[float, Array, Array | None]:
    """Compute loss, gradient and Gram matrix of dense rows; see `Request`.

    The Gram matrix uses about `gram_share` of the rows, and is scaled up to all. It is None if the
    share is 0.
    """
    n_outputs, n_terms = theta.shape
    theta, center = _pad(theta), _pad(center)
    padded = theta.shape[1]
    pairs = np.array(output_pairs(n_outputs, loss.is_coupled), np.int64)
    grams = np.zeros((len(pairs) if gram_share else 0, padded, padded))
    loss_sum, gradient = np.zeros(1), np.zeros_like(theta)
    # Copying wide rows does not pay if they are used only for one score and one gradient.
    is_wide = not gram_share and n_outputs == 1 and not loss.has_width and padded > _WIDE_TERMS
    fitting = (_WIDE_BYTES if is_wide else _SCRATCH_BYTES) // (8 * (padded + 3 * n_outputs))
    most_rows = min(max(fitting // LANES * LANES, _LEAST_ROWS), _MOST_ROWS)
    gram_rows = math.ceil(gram_share * most_rows)
    values = np.require(target, np.int32 if target.dtype == np.int32 else np.float64, ["C", "A"])
    function = loss.evaluate, loss.parameters, loss.has_width
    for rows, piece in dense_pieces(X, most_rows):
        given = piece, values[rows], np.empty(0) if weight is None else weight[rows]
        sizes = n_terms, most_rows, gram_rows, rows.start // most_rows
        kernel = _summing_kernel(piece.dtype, values.dtype)
        kernel(*function, *given, theta, center, *sizes, is_wide, pairs, loss_sum, gradient, grams)
    gram = None
    if gram_share:
        n_whole, n_left = divmod(len(X), most_rows)
        n_used = n_whole * gram_rows + min(n_left, gram_rows)
        whole = {
            (k, j): np.triu(upper) + np.triu(upper, 1).T
            for (k, j), upper in zip(pairs, grams, strict=True)
        }
        gram = join_outputs(whole, n_outputs, n_terms) * (len(X) / max(n_used, 1))
    return float(loss_sum[0]), np.ascontiguousarray(gradient[:, :n_terms]), gram


def score_columns(X: NDArray[np.generic], theta: Array, center: Array) -> Array:
    """Compute ``(X - center) @ theta.T``, shape (n, K)."""
    scores, theta, center = np.empty((len(X), len(theta))), _pad(theta), _pad(center)
    for rows, piece in dense_pieces(X, _MOST_ROWS):
        _column_kernel(_put_scores, piece.dtype)(piece, center, theta, scores[rows])
    return scores


def sum_columns(X: NDArray[np.generic], center: Array, residual: Array) -> Array:
    """Compute ``residual.T @ (X - center)``, shape (K, p)."""
    center = _pad(center)
    gradient = np.zeros((residual.shape[1], len(center)))
    for rows, piece in dense_pieces(X, _MOST_ROWS):
        _column_kernel(_sum_columns, piece.dtype)(piece, center, residual[rows], gradient)
    return gradient[:, : X.shape[1]]


def _pad(rows: Array) -> Array:
    """Append zeros, so that the last axis has a multiple of eight."""
    length = rows.shape[-1]
    padded = np.zeros((*rows.shape[:-1], -(-length // LANES) * LANES))
    padded[..., :length] = rows
    return padded


@functools.cache
def _summing_kernel(dtype: Any, target_dtype: Any) -> Any:
    count = types.int64
    loss = types.FunctionType(SIGNATURE), changed(1), types.boolean
    rows = read_only(2, dtype), read_only(1, target_dtype), read_only(1)
    sizes = count, count, count, count, types.boolean
    sums = read_only(2, np.int64), changed(1), changed(2), changed(3)
    return compiled(_add_sums, types.void(*loss, *rows, changed(2), changed(1), *sizes, *sums))


@functools.cache
def _column_kernel(function: Callable[..., None], dtype: Any) -> Any:
    arguments = read_only(2, dtype), changed(1), read_only(2), changed(2)
    return compiled(function, types.void(*arguments))


def _add_sums(
    evaluate: Any,
    parameters: Array,
    has_width: bool,
    X: Any,
    target: Any,
    weight: Array,
    theta: Array,
    center: Array,
    n_terms: int,
    most_rows: int,
    gram_rows: int,
    first_subblock: int,
    is_wide: bool,
    pairs: Any,
    loss_sum: Array,
    gradient: Array,
    grams: Array,
) -> None:
    n_rows, n_columns = X.shape
    n_outputs, padded = theta.shape
    n_panels = padded // LANES
    # Panels may be larger than the data. The rest is zero, or has residuals of zero.
    panels = _panels(1 if is_wide else n_panels, most_rows)
    scaled = _panels(n_panels if len(grams) else 0, most_rows)
    last = np.zeros(LANES)
    if n_terms - int(has_width) > n_columns:
        last[n_columns % LANES] = 1.0
        panels[min(n_columns // LANES, len(panels) - 1), :, n_columns % LANES] = 1.0
    part = np.zeros((1, padded))
    targets, losses, factors = np.zeros(most_rows), np.zeros(most_rows), np.zeros(most_rows)
    scores = np.zeros((n_outputs, most_rows))
    residuals = np.zeros((n_outputs, most_rows))
    curvatures = np.zeros((n_outputs, most_rows))
    terms = TermArrays(losses, residuals, curvatures)
    for start in range(0, n_rows, most_rows):
        m = min(most_rows, n_rows - start)
        whole = (m + LANES - 1) // LANES * LANES
        if is_wide:
            _fill_tails(X, start, m, center, last, panels)
            _score_rows(X, start, m, theta, center, panels, scores)
        else:
            if has_width:
                panels[(n_terms - 1) // LANES, :, (n_terms - 1) % LANES] = 0.0
            _fill_and_score(X, start, m, center, last, theta, panels, scores)
        # Targets are converted here: a copy of the whole block would need new memory each round.
        targets[:m] = target[start : start + m]
        evaluate(scores, targets[:m], parameters, terms)
        if has_width:
            for i in range(m):
                is_in = len(weight) == 0 or weight[start + i] > 0.0
                panels[(n_terms - 1) // LANES, i, (n_terms - 1) % LANES] = (
                    scores[0, i] if is_in else 0.0
                )
        if len(weight):
            _weigh(losses, weight, start, m)
            for k in range(n_outputs):
                _weigh(residuals[k], weight, start, m)
        losses[m:whole] = 0.0
        residuals[:, m:whole] = 0.0
        subtotal = spread(0.0)
        for i in range(0, whole, LANES):
            subtotal += load(losses, i)
        loss_sum[0] += total(subtotal)
        if is_wide:
            part[:] = 0.0
            _add_gradient_of_rows(X, start, m, center, panels, residuals, part)
            gradient += part
        else:
            _add_gradient(panels, residuals, whole, gradient)
        n_in_gram = min(gram_rows, m)
        # The first of these rows depends on the sub-block's number in a pseudo-random way.
        draw = (first_subblock + start // most_rows) * 2654435761 % 4294967296 // 65536
        first = draw % (m - n_in_gram + 1)
        for number in range(len(grams)):
            k, j = pairs[number, 0], pairs[number, 1]
            for i in range(m):
                factors[i] = curvatures[k, i] * (1.0 if k == j else curvatures[j, i])
            if len(weight):
                _weigh(factors, weight, start, m)
            _add_gram(panels, factors, first, n_in_gram, scaled, grams[number])


@inlined
def _weigh(values: Array, weight: Array, start: int, m: int) -> None:
    # A row of weight 0 adds nothing, even if its loss overflows.
    for i in range(m):
        w = weight[start + i]
        values[i] = values[i] * w if w > 0.0 else 0.0


@inlined
def _panels(n_panels: int, n_rows: int) -> Array:
    """Allocate panels of zeros, in which each row's eight numbers fill one cache line."""
    # Panels have room for more rows, so that a row's numbers never lie a multiple of 4096 bytes
    # apart. At that distance, processors mistake a load for one of data that was just stored.
    room = n_rows + LANES
    size = n_panels * room * LANES
    buffer = np.zeros(size + LANES)
    skipped = -buffer.ctypes.data % 64 // 8
    return buffer[skipped : skipped + size].reshape(n_panels, room, LANES)


@inlined
def _fill_and_score(
    X: Any,
    start: int,
    m: int,
    center: Array,
    last: Array,
    theta: Array,
    panels: Array,
    scores: Array,
) -> None:
    """Copy centred rows into the panels and compute their scores, eight rows at a time.

    This is one long function because numba counts array references at each call of another.
    """
    n_columns, room = X.shape[1], panels.shape[1]
    n_panels, n_outputs = len(panels), len(theta)
    n_of_columns = (n_columns + LANES - 1) // LANES
    n_fast = _n_fast(X, start, m)
    n_ahead = _ROWS_AHEAD * n_columns
    line = LINE_BYTES // X.itemsize
    n_lines = LANES * n_columns // line + 1
    filling = load(last, 0)
    for i in range(0, m, LANES):
        row = (start + i) * n_columns
        s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = spread(0.0)
        n_scored = 0
        if i < n_fast:
            n_scored = n_of_columns
            place = row + n_ahead
            for _ in range(n_lines):
                prefetch(X, place)
                place += line
            for g in range(n_of_columns):
                t, shift = load(theta, g * LANES), load(center, g * LANES)
                at, put = row + g * LANES, (g * room + i) * LANES
                # Numbers beyond the last column belong to the next row and are replaced.
                n_own = n_columns - g * LANES
                x = first_of(load(X, at) - shift, filling, n_own)
                store(panels, put, x)
                s0 += x * t
                x = first_of(load(X, at + n_columns) - shift, filling, n_own)
                store(panels, put + 8, x)
                s1 += x * t
                x = first_of(load(X, at + 2 * n_columns) - shift, filling, n_own)
                store(panels, put + 16, x)
                s2 += x * t
                x = first_of(load(X, at + 3 * n_columns) - shift, filling, n_own)
                store(panels, put + 24, x)
                s3 += x * t
                x = first_of(load(X, at + 4 * n_columns) - shift, filling, n_own)
                store(panels, put + 32, x)
                s4 += x * t
                x = first_of(load(X, at + 5 * n_columns) - shift, filling, n_own)
                store(panels, put + 40, x)
                s5 += x * t
                x = first_of(load(X, at + 6 * n_columns) - shift, filling, n_own)
                store(panels, put + 48, x)
                s6 += x * t
                x = first_of(load(X, at + 7 * n_columns) - shift, filling, n_own)
                store(panels, put + 56, x)
                s7 += x * t
        else:
            for k in range(i, min(i + LANES, m)):
                for j in range(n_columns):
                    panels[j // LANES, k, j % LANES] = X[start + k, j] - center[j]
        for k in range(n_outputs):
            for g in range(n_scored, n_panels):
                t = load(theta, (k * n_panels + g) * LANES)
                at = (g * room + i) * LANES
                s0 += load(panels, at) * t
                s1 += load(panels, at + 8) * t
                s2 += load(panels, at + 16) * t
                s3 += load(panels, at + 24) * t
                s4 += load(panels, at + 32) * t
                s5 += load(panels, at + 40) * t
                s6 += load(panels, at + 48) * t
                s7 += load(panels, at + 56) * t
            store(scores, k * scores.shape[1] + i, totals(s0, s1, s2, s3, s4, s5, s6, s7))
            s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = spread(0.0)
            n_scored = 0


@inlined
def _n_fast(X: Any, start: int, m: int) -> int:
    """Number of the m rows, in groups of eight, that can be read eight numbers at a time."""
    n_columns = X.shape[1]
    return int(min(m, (X.size - LANES) // n_columns - start) // LANES * LANES)


@inlined
def _fill_tails(X: Any, start: int, m: int, center: Array, last: Array, tails: Array) -> None:
    """Copy the last columns of wide rows, fewer than eight, and the ones into a panel."""
    n_columns = X.shape[1]
    first = n_columns // LANES * LANES
    n_left = n_columns - first
    n_fast = _n_fast(X, start, m) if n_left else 0
    if n_fast > 0:
        shift, filling = load(center, first), load(last, 0)
        for i in range(n_fast):
            # Numbers beyond the last column belong to the next row and are replaced.
            values = load(X, (start + i) * n_columns + first) - shift
            store(tails, i * LANES, first_of(values, filling, n_left))
    for i in range(max(n_fast, 0), m):
        for j in range(first, n_columns):
            tails[0, i, j - first] = X[start + i, j] - center[j]


@inlined
def _four_rows(start: int, i: int, m: int, n_columns: int) -> Any:
    """Return the places of four rows; the last of all m rows stands for those beyond it."""
    first, last = start + i, start + m - 1
    return (
        first * n_columns,
        min(first + 1, last) * n_columns,
        min(first + 2, last) * n_columns,
        min(first + 3, last) * n_columns,
    )


@inlined
def _score_rows(
    X: Any, start: int, m: int, theta: Array, center: Array, tails: Array, scores: Array
) -> None:
    """Compute scores without a copy of the rows, except for their last columns."""
    n_columns, padded = X.shape[1], theta.shape[1]
    n_whole = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(theta)):
            at = k * padded
            s0 = s1 = s2 = s3 = spread(0.0)
            for j in range(0, n_whole, LANES):
                t, shift = load(theta, at + j), load(center, j)
                s0 += (load(X, r0 + j) - shift) * t
                s1 += (load(X, r1 + j) - shift) * t
                s2 += (load(X, r2 + j) - shift) * t
                s3 += (load(X, r3 + j) - shift) * t
            if padded > n_whole:
                t = load(theta, at + n_whole)
                s0 += load(tails, i * LANES) * t
                s1 += load(tails, (i + 1) * LANES) * t
                s2 += load(tails, (i + 2) * LANES) * t
                s3 += load(tails, (i + 3) * LANES) * t
            scores[k, i], scores[k, i + 1] = total(s0), total(s1)
            scores[k, i + 2], scores[k, i + 3] = total(s2), total(s3)


@inlined
def _add_gradient_of_rows(
    X: Any, start: int, m: int, center: Array, tails: Array, residuals: Array, sums: Array
) -> None:
    """Add multiples of rows to sums, in row order and without a copy.

    Residuals are zero beyond the m rows.
    """
    n_columns, padded = X.shape[1], sums.shape[1]
    n_whole = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(sums)):
            f0, f1 = spread(residuals[k, i]), spread(residuals[k, i + 1])
            f2, f3 = spread(residuals[k, i + 2]), spread(residuals[k, i + 3])
            for j in range(0, n_whole, LANES):
                shift, at = load(center, j), k * padded + j
                part = load(sums, at) + f0 * (load(X, r0 + j) - shift)
                part += f1 * (load(X, r1 + j) - shift)
                part += f2 * (load(X, r2 + j) - shift)
                part += f3 * (load(X, r3 + j) - shift)
                store(sums, at, part)
    if padded > n_whole:
        for k in range(len(sums)):
            at = k * padded + n_whole
            part = load(sums, at)
            for i in range(m):
                part += spread(residuals[k, i]) * load(tails, i * LANES)
            store(sums, at, part)


@inlined
def _add_gradient(panels: Array, residuals: Array, whole: int, gradient: Array) -> None:
    n_panels, room = panels.shape[0], panels.shape[1]
    n_outputs, width = residuals.shape
    n_tiled = n_outputs // LANES * LANES
    for g in range(n_panels):
        at = g * room * LANES
        for k in range(0, n_tiled, LANES):
            to = (k * n_panels + g) * LANES
            add_tile(residuals, k * width, width, 1, panels, at, whole, gradient, to, n_panels)
        for k in range(n_tiled, n_outputs):
            s0 = s1 = s2 = s3 = spread(0.0)
            for i in range(0, whole, 4):
                s0 += spread(residuals[k, i]) * load(panels, at + i * LANES)
                s1 += spread(residuals[k, i + 1]) * load(panels, at + (i + 1) * LANES)
                s2 += spread(residuals[k, i + 2]) * load(panels, at + (i + 2) * LANES)
                s3 += spread(residuals[k, i + 3]) * load(panels, at + (i + 3) * LANES)
            to = (k * n_panels + g) * LANES
            store(gradient, to, load(gradient, to) + ((s0 + s1) + (s2 + s3)))


@inlined
def _add_gram(
    panels: Array, factors: Array, first: int, m: int, scaled: Array, gram: Array
) -> None:
    """Add rows to the upper triangle; entries left of it in a group of eight are meaningless."""
    n_panels, room = panels.shape[0], panels.shape[1]
    for g in range(n_panels):
        for i in range(first, first + m):
            at = (g * room + i) * LANES
            store(scaled, at, spread(factors[i]) * load(panels, at))
    size, skipped = room * LANES, first * LANES
    for g in range(n_panels):
        for a in range(g + 1):
            to = (a * LANES * n_panels + g) * LANES
            at, panel = a * size + skipped, g * size + skipped
            add_tile(scaled, at, 1, LANES, panels, panel, m, gram, to, n_panels)


def _put_scores(X: Any, center: Array, theta: Array, scores: Array) -> None:
    nothing, tails = np.zeros(LANES), _panels(1, _MOST_ROWS)
    part = np.zeros((len(theta), _MOST_ROWS))
    for start in range(0, len(X), _MOST_ROWS):
        m = min(_MOST_ROWS, len(X) - start)
        _fill_tails(X, start, m, center, nothing, tails)
        _score_rows(X, start, m, theta, center, tails, part)
        scores[start : start + m] = part[:, :m].T


def _sum_columns(X: Any, center: Array, residual: Array, gradient: Array) -> None:
    nothing, tails = np.zeros(LANES), _panels(1, _MOST_ROWS)
    residuals, part = np.zeros((len(gradient), _MOST_ROWS)), np.zeros_like(gradient)
    for start in range(0, len(X), _MOST_ROWS):
        m = min(_MOST_ROWS, len(X) - start)
        _fill_tails(X, start, m, center, nothing, tails)
        residuals[:, m:] = 0.0
        for i in range(m):
            for k in range(len(gradient)):
                residuals[k, i] = residual[start + i, k]
        part[:] = 0.0
        _add_gradient_of_rows(X, start, m, center, tails, residuals, part)
        gradient += part
