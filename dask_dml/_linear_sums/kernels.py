"""Kernels for the loss, gradient and Gram matrix of a linear model on dense data.

In this module, a *score* is a raw prediction, and a *term* is one coefficient of one output.

`sum_dense_rows` copies the rows into cache-sized *sub-blocks*, converting them to float64 and
centering them. The copy gains a column of ones for the intercept. It gains another column if the
loss has a scale parameter to estimate (its *width*), as in Huber regression. The copy is laid out
in *panels*: the first eight columns of all rows, then the next eight, and so on. Rows with many
columns are read in place instead, if only a gradient is needed.

`compute_dense_scores` and `compute_dense_gradient` are for data that is split by columns. Each
makes one pass over its columns, reading them in place.

To keep results deterministic, every sum has a fixed order:

- A row's score is the total of eight partial sums, each over every eighth column.
- A sub-block's loss is the total of eight partial sums, each over every eighth row.
- A sub-block's gradient is the total of four partial sums, each over every fourth row. It is summed
  in row order instead if the rows are read in place, or if eight outputs are computed at once.
- A sub-block's Gram matrix is summed in row order.
- The results of the sub-blocks are added in order.

If the Gram matrix is estimated from a subsample, that subsample is a contiguous run of rows from
each sub-block, because those rows are already in the CPU cache.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._linear_sums.output_pairs import join_outputs, output_pairs
from dask_dml._loss.kernels import SIGNATURE, CompiledLoss, TermArrays
from dask_dml._matrix.kernels.jit import compiled, inlined, read_only, record, writable
from dask_dml._matrix.kernels.moments import dense_pieces
from dask_dml._matrix.kernels.products import add_tile
from dask_dml._matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    blend,
    load,
    prefetch,
    splat,
    store,
    total,
    totals,
)
from dask_dml._utils.typing import Array

_SCRATCH_BYTES = 128 * 1024
_MAX_ROWS = 256
_MIN_ROWS = 16
# With more coefficients than this, a gradient is computed from X in place rather than from a copy.
# The rows are then processed in larger batches, of about `_WIDE_BYTES`.
_WIDE_TERMS = 128
_WIDE_BYTES = 512 * 1024
# Prefetch this many rows ahead, because reading from memory takes as long as the arithmetic.
_ROWS_AHEAD = 64


class _DenseRows(NamedTuple):
    """A run of consecutive rows from a dense block, with their targets and sample weights."""

    X: Any
    target: Any
    weight: Array  # empty if the rows are not weighted
    # The kernel splits the whole block into cache-sized sub-blocks. This is the index of the
    # sub-block at which these rows start.
    first_subblock: int


class _Batching(NamedTuple):
    """Settings for the `_add_sums` kernel: what to compute, and how to batch the rows."""

    # Number of coefficients per output, including any intercept, before padding to a multiple of 8.
    n_terms: int
    # Whether the last coefficient is the scale parameter of the loss, as in Huber regression.
    has_width: bool
    # Whether the rows have so many columns that they are read in place instead of being copied.
    is_wide: bool
    # The rows are processed in cache-sized sub-blocks of `max_rows` rows. Only `gram_rows` rows of
    # each sub-block contribute to the Gram matrices.
    max_rows: int
    gram_rows: int
    # One Gram matrix is computed for each pair of output indices in this array, shape (pairs, 2).
    pairs: NDArray[np.int64]


class _Sums(NamedTuple):
    """The arrays in which `_add_sums` accumulates its results.

    K is the number of outputs. "terms" is the number of coefficients per output, padded to a
    multiple of eight.
    """

    loss: Array  # shape (1,)
    gradient: Array  # shape (K, terms)
    # The upper triangle of one Gram matrix per pair of outputs, shape (pairs, terms, terms). The
    # array is empty if no Gram matrix is needed.
    grams: Array


def sum_dense_rows(
    loss: CompiledLoss,
    theta: Array,
    center: Array,
    gram_fraction: float,
    X: NDArray[np.generic],
    target: NDArray[np.generic],
    weight: Array | None,
) -> tuple[float, Array, Array | None]:
    """Compute the loss, gradient and Gram matrix of dense rows; see `Request`.

    The Gram matrix is computed on about `gram_fraction` of the rows and scaled up to all rows. It
    is None if that fraction is 0.
    """
    n_outputs, n_terms = theta.shape
    theta = _pad(theta)
    center = _pad(center)
    padded = theta.shape[1]
    pairs = np.array(output_pairs(n_outputs, loss.is_coupled), np.int64)
    grams = np.zeros((len(pairs) if gram_fraction else 0, padded, padded))
    sums = _Sums(np.zeros(1), np.zeros_like(theta), grams)
    # Rows with many columns are read in place if they are needed only for one raw prediction and
    # one gradient. Copying them first would cost more than it saves.
    is_wide = not gram_fraction and n_outputs == 1 and not loss.has_width and padded > _WIDE_TERMS
    fitting = (_WIDE_BYTES if is_wide else _SCRATCH_BYTES) // (8 * (padded + 3 * n_outputs))
    max_rows = min(max(fitting // LANES * LANES, _MIN_ROWS), _MAX_ROWS)
    gram_rows = math.ceil(gram_fraction * max_rows)
    values = np.require(target, np.int32 if target.dtype == np.int32 else np.float64, ["C", "A"])
    plan = _Batching(n_terms, loss.has_width, is_wide, max_rows, gram_rows, pairs)
    for rows, piece in dense_pieces(X, max_rows):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        given = _DenseRows(piece, values[rows], piece_weight, rows.start // max_rows)
        kernel = _summing_kernel(piece.dtype, values.dtype)
        kernel(loss.evaluate, loss.parameters, given, theta, center, plan, sums)
    gram = None
    if gram_fraction:
        n_whole, n_left = divmod(len(X), max_rows)
        n_used = n_whole * gram_rows + min(n_left, gram_rows)
        whole = {
            (k, j): np.triu(upper) + np.triu(upper, 1).T
            for (k, j), upper in zip(pairs, grams, strict=True)
        }
        gram = join_outputs(whole, n_outputs, n_terms) * (len(X) / max(n_used, 1))
    return sums.loss.item(), np.ascontiguousarray(sums.gradient[:, :n_terms]), gram


def compute_dense_scores(X: NDArray[np.generic], theta: Array, center: Array) -> Array:
    """Compute ``(X - center) @ theta.T``, shape (n, K)."""
    scores = np.empty((len(X), len(theta)))
    theta = _pad(theta)
    center = _pad(center)
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        _column_kernel(_write_scores, piece.dtype)(piece, center, theta, scores[rows])
    return scores


def compute_dense_gradient(X: NDArray[np.generic], center: Array, residual: Array) -> Array:
    """Compute ``residual.T @ (X - center)``, shape (K, p)."""
    center = _pad(center)
    gradient = np.zeros((residual.shape[1], len(center)))
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        _column_kernel(_sum_columns, piece.dtype)(piece, center, residual[rows], gradient)
    return gradient[:, : X.shape[1]]


def _pad(rows: Array) -> Array:
    """Pad the last axis with zeros to a multiple of the SIMD vector length, eight."""
    length = rows.shape[-1]
    padded = np.zeros((*rows.shape[:-1], -(-length // LANES) * LANES))
    padded[..., :length] = rows
    return padded


@functools.cache
def _summing_kernel(dtype: Any, target_dtype: Any) -> Any:
    loss = types.FunctionType(SIGNATURE), writable(1)
    rows = record(
        _DenseRows, X=read_only(2, dtype), target=read_only(1, target_dtype), weight=read_only(1)
    )
    plan = record(_Batching, pairs=read_only(2, np.int64))
    sums = record(_Sums, loss=writable(1), gradient=writable(2), grams=writable(3))
    return compiled(_add_sums, types.void(*loss, rows, writable(2), writable(1), plan, sums))


@functools.cache
def _column_kernel(function: Callable[..., None], dtype: Any) -> Any:
    arguments = read_only(2, dtype), writable(1), read_only(2), writable(2)
    return compiled(function, types.void(*arguments))


def _add_sums(
    evaluate: Any,
    parameters: Array,
    rows: _DenseRows,
    theta: Array,
    center: Array,
    plan: _Batching,
    sums: _Sums,
) -> None:
    X = rows.X
    target = rows.target
    weight = rows.weight
    n_terms = plan.n_terms
    has_width = plan.has_width
    is_wide = plan.is_wide
    max_rows = plan.max_rows
    pairs = plan.pairs
    loss_sum = sums.loss
    gradient = sums.gradient
    grams = sums.grams
    n_rows, n_columns = X.shape
    n_outputs, padded = theta.shape
    n_panels = padded // LANES
    # `panels` holds a centered copy of the current rows, in groups of eight columns. It may have
    # more rows and columns than the data. Spare columns are zero, and spare rows have zero
    # residuals, so neither adds to the sums.
    panels = _panels(1 if is_wide else n_panels, max_rows)
    scaled = _panels(n_panels if len(grams) else 0, max_rows)
    last = np.zeros(LANES)
    if n_terms - int(has_width) > n_columns:
        last[n_columns % LANES] = 1.0
        panels[min(n_columns // LANES, len(panels) - 1), :, n_columns % LANES] = 1.0
    part = np.zeros((1, padded))
    targets = np.zeros(max_rows)
    losses = np.zeros(max_rows)
    factors = np.zeros(max_rows)
    scores = np.zeros((n_outputs, max_rows))
    residuals = np.zeros((n_outputs, max_rows))
    curvatures = np.zeros((n_outputs, max_rows))
    terms = TermArrays(losses, residuals, curvatures)
    for start in range(0, n_rows, max_rows):
        m = min(max_rows, n_rows - start)
        whole = (m + LANES - 1) // LANES * LANES
        if is_wide:
            _fill_tails(X, start, m, center, last, panels)
            _score_rows(X, start, m, theta, center, panels, scores)
        else:
            if has_width:
                panels[(n_terms - 1) // LANES, :, (n_terms - 1) % LANES] = 0.0
            _fill_and_score(X, start, m, center, last, theta, panels, scores)
        # Convert only the current rows' targets to float64, to avoid copying all of y on each call.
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
        subtotal = splat(0.0)
        for i in range(0, whole, LANES):
            subtotal += load(losses, i)
        loss_sum[0] += total(subtotal)
        if is_wide:
            part[:] = 0.0
            _add_gradient_of_rows(X, start, m, center, panels, residuals, part)
            gradient += part
        else:
            _add_gradient(panels, residuals, whole, gradient)
        n_in_gram = min(plan.gram_rows, m)
        # The Gram matrix uses `n_in_gram` consecutive rows of this sub-block. The first of them is
        # chosen pseudo-randomly, by a multiplicative hash of the sub-block's index.
        draw = (rows.first_subblock + start // max_rows) * 2654435761 % 4294967296 // 65536
        first = draw % (m - n_in_gram + 1)
        for number in range(len(grams)):
            k, j = pairs[number]
            for i in range(m):
                factors[i] = curvatures[k, i] * (1.0 if k == j else curvatures[j, i])
            if len(weight):
                _weigh(factors, weight, start, m)
            _add_gram(panels, factors, first, n_in_gram, scaled, grams[number])


@inlined
def _weigh(values: Array, weight: Array, start: int, m: int) -> None:
    # A row with zero weight must add nothing, even if its loss has overflowed.
    for i in range(m):
        w = weight[start + i]
        values[i] = values[i] * w if w > 0.0 else 0.0


@inlined
def _panels(n_panels: int, n_rows: int) -> Array:
    """Allocate a zeroed buffer for ``n_rows`` rows, stored as ``n_panels`` groups of eight columns.

    The buffer is aligned so that a row's eight values in each group fill one cache line.
    """
    # Allocate eight spare rows, so that the column groups do not lie a multiple of 4096 bytes
    # apart. At that distance, the CPU mistakes a load for a read of data that it has just stored,
    # and stalls (4K aliasing).
    capacity = n_rows + LANES
    size = n_panels * capacity * LANES
    buffer = np.zeros(size + LANES)
    skipped = -buffer.ctypes.data % 64 // 8
    return buffer[skipped : skipped + size].reshape(n_panels, capacity, LANES)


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
    """Center m rows of X, copy them into ``panels``, and write their raw predictions to ``scores``.

    The rows are processed eight at a time.
    This is one long function because Numba updates array reference counts on every nested call.
    """
    n_columns = X.shape[1]
    capacity = panels.shape[1]
    n_panels = len(panels)
    n_outputs = len(theta)
    n_of_columns = (n_columns + LANES - 1) // LANES
    n_fast = _n_fast(X, start, m)
    n_ahead = _ROWS_AHEAD * n_columns
    line = LINE_BYTES // X.itemsize
    n_lines = LANES * n_columns // line + 1
    padding = load(last, 0)
    for i in range(0, m, LANES):
        row = (start + i) * n_columns
        s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = splat(0.0)
        n_scored = 0
        if i < n_fast:
            n_scored = n_of_columns
            offset = row + n_ahead
            for _ in range(n_lines):
                prefetch(X, offset)
                offset += line
            for g in range(n_of_columns):
                t = load(theta, g * LANES)
                shift = load(center, g * LANES)
                at = row + g * LANES
                put = (g * capacity + i) * LANES
                # A SIMD load that passes the last column reads into the next row. Keep this row's
                # `n_own` values, and replace the rest with padding.
                n_own = n_columns - g * LANES
                x = blend(load(X, at) - shift, padding, n_own)
                store(panels, put, x)
                s0 += x * t
                x = blend(load(X, at + n_columns) - shift, padding, n_own)
                store(panels, put + 8, x)
                s1 += x * t
                x = blend(load(X, at + 2 * n_columns) - shift, padding, n_own)
                store(panels, put + 16, x)
                s2 += x * t
                x = blend(load(X, at + 3 * n_columns) - shift, padding, n_own)
                store(panels, put + 24, x)
                s3 += x * t
                x = blend(load(X, at + 4 * n_columns) - shift, padding, n_own)
                store(panels, put + 32, x)
                s4 += x * t
                x = blend(load(X, at + 5 * n_columns) - shift, padding, n_own)
                store(panels, put + 40, x)
                s5 += x * t
                x = blend(load(X, at + 6 * n_columns) - shift, padding, n_own)
                store(panels, put + 48, x)
                s6 += x * t
                x = blend(load(X, at + 7 * n_columns) - shift, padding, n_own)
                store(panels, put + 56, x)
                s7 += x * t
        else:
            for k in range(i, min(i + LANES, m)):
                for j in range(n_columns):
                    panels[j // LANES, k, j % LANES] = X[start + k, j] - center[j]
        for k in range(n_outputs):
            for g in range(n_scored, n_panels):
                t = load(theta, (k * n_panels + g) * LANES)
                at = (g * capacity + i) * LANES
                s0 += load(panels, at) * t
                s1 += load(panels, at + 8) * t
                s2 += load(panels, at + 16) * t
                s3 += load(panels, at + 24) * t
                s4 += load(panels, at + 32) * t
                s5 += load(panels, at + 40) * t
                s6 += load(panels, at + 48) * t
                s7 += load(panels, at + 56) * t
            store(scores, k * scores.shape[1] + i, totals(s0, s1, s2, s3, s4, s5, s6, s7))
            s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = splat(0.0)
            n_scored = 0


@inlined
def _n_fast(X: Any, start: int, m: int) -> int:
    """Return how many of the m rows from `start` can be read by SIMD loads without overrunning `X`.

    The count is rounded down to a multiple of eight.
    """
    n_columns = X.shape[1]
    return int(min(m, (X.size - LANES) // n_columns - start) // LANES * LANES)


@inlined
def _fill_tails(X: Any, start: int, m: int, center: Array, last: Array, tails: Array) -> None:
    """Copy the columns that do not fill a SIMD vector of eight into the buffer ``tails``.

    These are the last ``n_columns % 8`` columns of the m rows from `start`. They are centered, and
    padded to eight with the values in ``last``: a 1 for any intercept, and zeros.
    """
    n_columns = X.shape[1]
    first = n_columns // LANES * LANES
    n_left = n_columns - first
    n_fast = _n_fast(X, start, m) if n_left else 0
    if n_fast > 0:
        shift = load(center, first)
        padding = load(last, 0)
        for i in range(n_fast):
            # The SIMD load passes the last column and reads into the next row. Keep this row's
            # `n_left` values, and replace the rest with padding.
            values = load(X, (start + i) * n_columns + first) - shift
            store(tails, i * LANES, blend(values, padding, n_left))
    for i in range(max(n_fast, 0), m):
        for j in range(first, n_columns):
            tails[0, i, j - first] = X[start + i, j] - center[j]


@inlined
def _four_rows(start: int, i: int, m: int, n_columns: int) -> Any:
    """Return the flat offsets of four consecutive rows, the first of which is ``start + i``.

    Only m rows from ``start`` are valid. Any row beyond them gets the last valid row's offset.
    """
    first = start + i
    last = start + m - 1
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
    """Write the raw predictions of the m rows from `start` to ``scores``, reading `X` in place.

    Only the last ``n_columns % 8`` columns are read from a copy, ``tails``; see `_fill_tails`.
    """
    n_columns = X.shape[1]
    padded = theta.shape[1]
    n_whole = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(theta)):
            at = k * padded
            s0 = s1 = s2 = s3 = splat(0.0)
            for j in range(0, n_whole, LANES):
                t = load(theta, at + j)
                shift = load(center, j)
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
    """Add each row times its residual to `sums`, in row order and without copying the rows.

    The entries of `residuals` after the first m must be zero, as rows are processed four at a time.
    """
    n_columns = X.shape[1]
    padded = sums.shape[1]
    n_whole = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(sums)):
            f0 = splat(residuals[k, i])
            f1 = splat(residuals[k, i + 1])
            f2 = splat(residuals[k, i + 2])
            f3 = splat(residuals[k, i + 3])
            for j in range(0, n_whole, LANES):
                shift = load(center, j)
                at = k * padded + j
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
                part += splat(residuals[k, i]) * load(tails, i * LANES)
            store(sums, at, part)


@inlined
def _add_gradient(panels: Array, residuals: Array, whole: int, gradient: Array) -> None:
    n_panels = panels.shape[0]
    capacity = panels.shape[1]
    n_outputs, width = residuals.shape
    n_tiled = n_outputs // LANES * LANES
    for g in range(n_panels):
        at = g * capacity * LANES
        for k in range(0, n_tiled, LANES):
            to = (k * n_panels + g) * LANES
            add_tile(residuals, k * width, width, 1, panels, at, whole, gradient, to, n_panels)
        for k in range(n_tiled, n_outputs):
            s0 = s1 = s2 = s3 = splat(0.0)
            for i in range(0, whole, 4):
                s0 += splat(residuals[k, i]) * load(panels, at + i * LANES)
                s1 += splat(residuals[k, i + 1]) * load(panels, at + (i + 1) * LANES)
                s2 += splat(residuals[k, i + 2]) * load(panels, at + (i + 2) * LANES)
                s3 += splat(residuals[k, i + 3]) * load(panels, at + (i + 3) * LANES)
            to = (k * n_panels + g) * LANES
            store(gradient, to, load(gradient, to) + ((s0 + s1) + (s2 + s3)))


@inlined
def _add_gram(
    panels: Array, factors: Array, first: int, m: int, scaled: Array, gram: Array
) -> None:
    """Add weighted rows to the upper triangle of the Gram matrix.

    The diagonal 8 x 8 tiles are written in full, but their entries below the diagonal are unused.
    """
    n_panels = panels.shape[0]
    capacity = panels.shape[1]
    for g in range(n_panels):
        for i in range(first, first + m):
            at = (g * capacity + i) * LANES
            store(scaled, at, splat(factors[i]) * load(panels, at))
    size = capacity * LANES
    skipped = first * LANES
    for g in range(n_panels):
        for a in range(g + 1):
            to = (a * LANES * n_panels + g) * LANES
            at = a * size + skipped
            panel = g * size + skipped
            add_tile(scaled, at, 1, LANES, panels, panel, m, gram, to, n_panels)


def _write_scores(X: Any, center: Array, theta: Array, scores: Array) -> None:
    no_intercept = np.zeros(LANES)
    tails = _panels(1, _MAX_ROWS)
    part = np.zeros((len(theta), _MAX_ROWS))
    for start in range(0, len(X), _MAX_ROWS):
        m = min(_MAX_ROWS, len(X) - start)
        _fill_tails(X, start, m, center, no_intercept, tails)
        _score_rows(X, start, m, theta, center, tails, part)
        scores[start : start + m] = part[:, :m].T


def _sum_columns(X: Any, center: Array, residual: Array, gradient: Array) -> None:
    no_intercept = np.zeros(LANES)
    tails = _panels(1, _MAX_ROWS)
    residuals = np.zeros((len(gradient), _MAX_ROWS))
    part = np.zeros_like(gradient)
    for start in range(0, len(X), _MAX_ROWS):
        m = min(_MAX_ROWS, len(X) - start)
        _fill_tails(X, start, m, center, no_intercept, tails)
        residuals[:, m:] = 0.0
        for i in range(m):
            for k in range(len(gradient)):
                residuals[k, i] = residual[start + i, k]
        part[:] = 0.0
        _add_gradient_of_rows(X, start, m, center, tails, residuals, part)
        gradient += part
