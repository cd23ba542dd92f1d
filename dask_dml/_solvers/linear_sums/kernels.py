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

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import DTypeLike, NDArray

from dask_dml._numerics.loss.kernels import SIGNATURE, CompiledLoss, TermArrays
from dask_dml._numerics.matrix.kernels.arrays import zeros
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    borrowing,
    inlined,
    lazy_jit_variants,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.products import add_tile
from dask_dml._numerics.matrix.kernels.simd import (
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
from dask_dml._numerics.matrix.moments import dense_pieces
from dask_dml._solvers.linear_sums.output_pairs import join_outputs, output_pairs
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
_KNUTH_MULTIPLIER = 2654435761  # a prime near 2**32 divided by the golden ratio


class _DenseRows(NamedTuple):
    """A run of consecutive rows from a dense block, with their targets."""

    X: NDArray[np.generic]
    # The targets are either class indices or numbers, and the other array is empty.
    classes: NDArray[np.int32]
    numbers: Array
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
    """Compute the loss, gradient and Gram matrix of dense rows, centered at `center`.

    The Gram matrix is computed on about `gram_fraction` of the rows and scaled up to all rows. It
    is None if that fraction is 0.
    """
    n_outputs, n_terms = theta.shape
    theta = _pad(theta)
    center = _pad(center)
    n_padded_terms = theta.shape[1]
    plan = _plan_batches(loss, n_outputs, n_terms, gram_fraction)
    n_grams = len(plan.pairs) if gram_fraction else 0
    sums = _Sums(
        loss=np.zeros(1),
        gradient=np.zeros_like(theta),
        grams=np.zeros((n_grams, n_padded_terms, n_padded_terms)),
    )

    has_classes = target.dtype == np.int32
    classes = np.ascontiguousarray(target) if has_classes else np.empty(0, np.int32)
    numbers = np.empty(0) if has_classes else np.ascontiguousarray(target, np.float64)
    is_weighted = weight is not None
    has_tiles = n_outputs >= LANES
    n_tiled = n_outputs // LANES * LANES if has_tiles else None
    for span, piece in dense_pieces(X, plan.max_rows):
        rows = _DenseRows(piece, classes[span], numbers[span], span.start // plan.max_rows)
        piece_weight = None if weight is None else weight[span]
        arguments = loss.evaluate, loss.parameters, rows, piece_weight, theta, center, plan, sums
        if plan.is_wide:
            _add_wide_sums.variant(piece.dtype, is_weighted)(*arguments)
        else:
            _add_sums.variant(piece.dtype, is_weighted, has_tiles)(*arguments, n_tiled)

    gram = _assemble_gram(sums, plan, n_rows=len(X)) if gram_fraction else None
    return sums.loss.item(), np.ascontiguousarray(sums.gradient[:, :n_terms]), gram


def _plan_batches(
    loss: CompiledLoss, n_outputs: int, n_terms: int, gram_fraction: float
) -> _Batching:
    """Choose the size of the sub-blocks, and whether they are copied."""
    n_padded_terms = _pad_length(n_terms)
    # Rows with many columns are read in place if they are needed only for one raw prediction and
    # one gradient. Copying them first would cost more than it saves.
    needs_copy = gram_fraction > 0.0 or n_outputs > 1 or loss.has_width
    is_wide = n_padded_terms > _WIDE_TERMS and not needs_copy
    # Besides its values, a row has a score, a residual and a curvature for each output.
    row_bytes = 8 * (n_padded_terms + 3 * n_outputs)
    n_fitting = (_WIDE_BYTES if is_wide else _SCRATCH_BYTES) // row_bytes
    rounded_down = n_fitting // LANES * LANES
    max_rows = min(max(rounded_down, _MIN_ROWS), _MAX_ROWS)
    return _Batching(
        n_terms=n_terms,
        has_width=loss.has_width,
        is_wide=is_wide,
        max_rows=max_rows,
        gram_rows=math.ceil(gram_fraction * max_rows),
        pairs=np.array(output_pairs(n_outputs, loss.is_coupled), np.int64),
    )


def _assemble_gram(sums: _Sums, plan: _Batching, n_rows: int) -> Array:
    """Join the kernel's upper triangles into one Gram matrix, scaled up to all `n_rows` rows."""
    pair_grams = {
        (k, j): np.triu(upper) + np.triu(upper, 1).T
        for (k, j), upper in zip(plan.pairs, sums.grams, strict=True)
    }
    # Only `gram_rows` rows of each subblock have contributed.
    n_full_subblocks, n_last_rows = divmod(n_rows, plan.max_rows)
    n_used = n_full_subblocks * plan.gram_rows + min(n_last_rows, plan.gram_rows)
    return join_outputs(pair_grams, len(sums.gradient), plan.n_terms) * (n_rows / max(n_used, 1))


def compute_dense_scores(X: NDArray[np.generic], theta: Array, center: Array) -> Array:
    """Compute ``(X - center) @ theta.T``, shape (n, K)."""
    scores = np.empty((len(X), len(theta)))
    theta = _pad(theta)
    center = _pad(center)
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        _write_scores.variant(piece.dtype)(piece, center, theta, scores[rows])
    return scores


def compute_dense_gradient(X: NDArray[np.generic], center: Array, residual: Array) -> Array:
    """Compute ``residual.T @ (X - center)``, shape (K, p)."""
    center = _pad(center)
    gradient = np.zeros((residual.shape[1], len(center)))
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        _sum_columns.variant(piece.dtype)(piece, center, residual[rows], gradient)
    return gradient[:, : X.shape[1]]


def _pad(rows: Array) -> Array:
    """Pad the last axis with zeros to a multiple of the SIMD vector length, eight."""
    length = rows.shape[-1]
    padded = np.zeros((*rows.shape[:-1], _pad_length(length)))
    padded[..., :length] = rows
    return padded


def _pad_length(length: int) -> int:
    return math.ceil(length / LANES) * LANES


def _wide_sum_types(dtype: DTypeLike, is_weighted: bool) -> tuple[Any, ...]:
    rows = record(
        _DenseRows, X=read_only(2, dtype), classes=read_only(1, np.int32), numbers=read_only(1)
    )
    plan = record(_Batching, pairs=read_only(2, np.int64))
    sums = record(_Sums, loss=writable(1), gradient=writable(2), grams=writable(3))
    return (
        types.FunctionType(SIGNATURE),  # evaluate
        writable(1),  # parameters
        rows,
        read_only(1) if is_weighted else types.none,  # weight
        writable(2),  # theta
        writable(1),  # center
        plan,
        sums,
    )


def _sum_types(dtype: DTypeLike, is_weighted: bool, has_tiles: bool) -> tuple[Any, ...]:
    return *_wide_sum_types(dtype, is_weighted), types.int64 if has_tiles else types.none


def _column_types(dtype: DTypeLike) -> tuple[Any, ...]:
    """Return the types of X, the center, an input and an output."""
    return read_only(2, dtype), writable(1), read_only(2), writable(2)


@lazy_jit_variants(_sum_types, FLOATS, (False, True), (False, True))
def _add_sums(
    evaluate: Callable[..., None],
    parameters: Array,
    rows: _DenseRows,
    weight: Array | None,
    theta: Array,
    center: Array,
    plan: _Batching,
    sums: _Sums,
    n_tiled: int | None,
) -> None:
    """Add the loss, gradient and Gram matrices of `rows` to `sums`, m rows at a time.

    `evaluate` and `parameters` are those of a `CompiledLoss`. See `_add_gradient` for `n_tiled`.
    """
    X = rows.X
    classes = rows.classes
    numbers = rows.numbers
    n_terms = plan.n_terms
    has_width = plan.has_width
    max_rows = plan.max_rows
    pairs = plan.pairs
    loss_sum = sums.loss
    gradient = sums.gradient
    grams = sums.grams
    n_rows, n_columns = X.shape
    n_outputs, n_padded_terms = theta.shape
    n_panels = n_padded_terms // LANES
    n_grams = len(grams)
    # `panels` holds a centered copy of the current rows, in groups of eight columns. It may have
    # more rows and columns than the data. Spare columns are zero, and spare rows have zero
    # residuals, so neither adds to the sums.
    panels = _allocate_panels(n_panels, max_rows)
    scaled = _allocate_panels(n_panels if n_grams else 0, max_rows)
    # The intercept's column of ones follows the features. If the loss fits its scale (width), that
    # term's column comes last.
    tail_padding = zeros(LANES, np.float64)
    width_panel, width_lane = divmod(n_terms - 1, LANES)
    n_without_width = n_terms - 1 if has_width else n_terms
    has_intercept = n_without_width > n_columns
    if has_intercept:
        tail_padding[n_columns % LANES] = 1.0
        for i in range(max_rows):
            panels[n_columns // LANES, i, n_columns % LANES] = 1.0
    subblock_target = zeros(max_rows, np.float64)
    losses = zeros(max_rows, np.float64)
    gram_weights = zeros(max_rows, np.float64)
    scores = zeros((n_outputs, max_rows), np.float64)
    residuals = zeros((n_outputs, max_rows), np.float64)
    curvatures = zeros((n_outputs, max_rows), np.float64)
    loss_terms = TermArrays(losses, residuals, curvatures)
    for start in range(0, n_rows, max_rows):
        m = min(max_rows, n_rows - start)
        m_padded = (m + LANES - 1) // LANES * LANES

        # 1. Compute the raw predictions.
        if has_width:
            # The previous sub-block's `width_column` must not enter the scores.
            for i in range(max_rows):
                panels[width_panel, i, width_lane] = 0.0
        _fill_and_score(X, start, m, center, tail_padding, theta, panels, scores)

        # 2. Evaluate the loss and its derivatives.
        _copy_targets(classes, numbers, start, m, subblock_target)
        evaluate(scores, subblock_target[:m], parameters, loss_terms)
        if has_width:
            # The loss has replaced the scores with its `width_column`.
            for i in range(m):
                has_weight = True if weight is None else weight[start + i] > 0.0
                panels[width_panel, i, width_lane] = scores[0, i] if has_weight else 0.0

        # 3. Add up the loss and the gradient.
        loss_sum[0] += _weigh_and_sum(losses, residuals, weight, start, m)
        _add_gradient(panels, residuals, m_padded, n_tiled, gradient)

        # 4. Add up the Gram matrices.
        n_in_gram = min(plan.gram_rows, m)
        # The Gram matrix uses `n_in_gram` consecutive rows of this sub-block. The first of them is
        # chosen pseudo-randomly, by the upper 16 bits of a 32-bit hash of the sub-block's index.
        subblock = rows.first_subblock + start // max_rows
        draw = subblock * _KNUTH_MULTIPLIER % 2**32 // 2**16
        first = draw % (m - n_in_gram + 1)
        # Each pair of outputs (k, j) has its own Gram matrix. The rows' weights in it are those of
        # `iterate_pairs`: only a coupled loss has k != j, and its `curvatures` are probabilities.
        for pair in range(n_grams):
            k = pairs[pair, 0]
            j = pairs[pair, 1]
            for i in range(m):
                gram_weights[i] = curvatures[k, i] * (1.0 if k == j else curvatures[j, i])
            if weight is not None:
                _weigh(gram_weights, weight, start, m)
            _add_gram(panels, gram_weights, first, n_in_gram, scaled, grams[pair])


@lazy_jit_variants(_wide_sum_types, FLOATS, (False, True))
def _add_wide_sums(
    evaluate: Callable[..., None],
    parameters: Array,
    rows: _DenseRows,
    weight: Array | None,
    theta: Array,
    center: Array,
    plan: _Batching,
    sums: _Sums,
) -> None:
    """Like `_add_sums`, for one output and no Gram matrix. The rows are read in place."""
    X = rows.X
    classes = rows.classes
    numbers = rows.numbers
    max_rows = plan.max_rows
    loss_sum = sums.loss
    gradient = sums.gradient
    n_rows, n_columns = X.shape
    n_padded_terms = theta.shape[1]
    tails = _allocate_panels(1, max_rows)  # for the last columns, which do not fill a SIMD vector
    tail_padding = zeros(LANES, np.float64)
    has_intercept = plan.n_terms > n_columns
    if has_intercept:
        tail_padding[n_columns % LANES] = 1.0
        for i in range(max_rows):
            tails[0, i, n_columns % LANES] = 1.0
    subblock_gradient = zeros((1, n_padded_terms), np.float64)
    subblock_target = zeros(max_rows, np.float64)
    losses = zeros(max_rows, np.float64)
    scores = zeros((1, max_rows), np.float64)
    residuals = zeros((1, max_rows), np.float64)
    loss_terms = TermArrays(losses, residuals, zeros((1, max_rows), np.float64))
    for start in range(0, n_rows, max_rows):
        m = min(max_rows, n_rows - start)
        _fill_tails(X, start, m, center, tail_padding, tails)
        _score_rows(X, start, m, theta, center, tails, scores)
        _copy_targets(classes, numbers, start, m, subblock_target)
        evaluate(scores, subblock_target[:m], parameters, loss_terms)
        loss_sum[0] += _weigh_and_sum(losses, residuals, weight, start, m)
        _add_gradient_of_rows(X, start, m, center, tails, residuals, subblock_gradient)
        _flush_gradient(subblock_gradient, gradient)


@borrowing
def _copy_targets(
    classes: NDArray[np.int32], numbers: Array, start: int, m: int, out: Array
) -> None:
    """Convert the targets of m rows to float64, which avoids copying all of y on each call."""
    has_classes = len(classes) > 0
    for i in range(m):
        row = np.uint64(start + i)
        out[i] = classes[row] if has_classes else numbers[row]


@borrowing
def _flush_gradient(subblock_gradient: Array, gradient: Array) -> None:
    """Add a sub-block's gradient to the total, and zero it."""
    for at in range(0, gradient.size, LANES):
        store(gradient, at, load(gradient, at) + load(subblock_gradient, at))
        store(subblock_gradient, at, splat(0.0))


@borrowing
def _weigh_and_sum(
    losses: Array, residuals: Array, weight: Array | None, start: int, m: int
) -> Any:
    """Apply any sample weights to the losses and residuals of m rows, and return the total loss.

    The residuals are also padded with zeros to a multiple of eight rows.
    """
    zero = splat(0.0)
    last_vector = (m - 1) // LANES * LANES
    for k in range(len(residuals)):
        values = residuals[k]
        if weight is not None:
            _weigh(values, weight, start, m)
        store(values, last_vector, blend(load(values, last_vector), zero, m - last_vector))
    if weight is not None:
        _weigh(losses, weight, start, m)
    subtotal = zero
    for i in range(0, m, LANES):
        subtotal += blend(load(losses, i), zero, m - i)
    return total(subtotal)


@borrowing
def _weigh(values: Array, weight: Array, start: int, m: int) -> None:
    """Multiply ``values[:m]`` by ``weight[start : start + m]``, in place."""
    # A row with zero weight must add nothing, even if its loss has overflowed.
    for i in range(m):
        w = weight[np.uint64(start + i)]
        values[i] = values[i] * w if w > 0.0 else 0.0


@inlined
def _allocate_panels(n_panels: int, n_rows: int) -> Any:
    """Allocate a zeroed buffer for ``n_rows`` rows, stored as ``n_panels`` groups of eight columns.

    The buffer is aligned so that a row's eight values in each group fill one cache line.
    """
    # Allocate eight spare rows, so that the column groups do not lie a multiple of 4096 bytes
    # apart. At that distance, the CPU mistakes a load for a read of data that it has just stored,
    # and stalls (4K aliasing).
    rows_per_panel = n_rows + LANES
    return zeros((n_panels, rows_per_panel, LANES), np.float64)


@borrowing
def _fill_and_score(
    X: NDArray[np.floating],
    start: int,
    m: int,
    center: Array,
    tail_padding: Array,
    theta: Array,
    panels: Array,
    scores: Array,
) -> None:
    """Center m rows of X, copy them into ``panels``, and write their raw predictions to ``scores``.

    The rows are processed eight at a time, with one accumulator each, `s0` to `s7`. The first
    output is scored while the rows are copied, and the other outputs from the copy. See
    `_fill_tails` for `tail_padding`.

    This is one long function because Numba updates array reference counts on every nested call.
    """
    n_columns = X.shape[1]
    rows_per_panel = panels.shape[1]
    n_panels = len(panels)
    n_outputs = len(theta)
    n_feature_panels = (n_columns + LANES - 1) // LANES
    n_simd_rows = _count_simd_rows(X, start, m)
    n_values_ahead = _ROWS_AHEAD * n_columns
    values_per_line = LINE_BYTES // X.itemsize
    n_prefetched_lines = LANES * n_columns // values_per_line + 1
    padding = load(tail_padding, 0)
    for i in range(0, m, LANES):
        row_offset = (start + i) * n_columns
        s0 = splat(0.0)
        s1 = splat(0.0)
        s2 = splat(0.0)
        s3 = splat(0.0)
        s4 = splat(0.0)
        s5 = splat(0.0)
        s6 = splat(0.0)
        s7 = splat(0.0)
        n_scored_panels = 0
        if i < n_simd_rows:
            n_scored_panels = n_feature_panels
            # Prefetch the cache lines of eight later rows.
            offset = row_offset + n_values_ahead
            for _ in range(n_prefetched_lines):
                prefetch(X, offset)
                offset += values_per_line
            for panel in range(n_feature_panels):
                coef = load(theta, panel * LANES)
                shift = load(center, panel * LANES)
                at = row_offset + panel * LANES
                to = (panel * rows_per_panel + i) * LANES
                # A SIMD load that passes the last column reads into the next row. Keep this row's
                # `n_valid` values, and replace the rest with padding.
                n_valid = n_columns - panel * LANES
                x = blend(load(X, at) - shift, padding, n_valid)
                store(panels, to, x)
                s0 += x * coef
                x = blend(load(X, at + n_columns) - shift, padding, n_valid)
                store(panels, to + 8, x)
                s1 += x * coef
                x = blend(load(X, at + 2 * n_columns) - shift, padding, n_valid)
                store(panels, to + 16, x)
                s2 += x * coef
                x = blend(load(X, at + 3 * n_columns) - shift, padding, n_valid)
                store(panels, to + 24, x)
                s3 += x * coef
                x = blend(load(X, at + 4 * n_columns) - shift, padding, n_valid)
                store(panels, to + 32, x)
                s4 += x * coef
                x = blend(load(X, at + 5 * n_columns) - shift, padding, n_valid)
                store(panels, to + 40, x)
                s5 += x * coef
                x = blend(load(X, at + 6 * n_columns) - shift, padding, n_valid)
                store(panels, to + 48, x)
                s6 += x * coef
                x = blend(load(X, at + 7 * n_columns) - shift, padding, n_valid)
                store(panels, to + 56, x)
                s7 += x * coef
        else:
            # These rows are fewer than eight, or too near the end of X for SIMD loads.
            for k in range(i, min(i + LANES, m)):
                for j in range(n_columns):
                    panels[j // LANES, k, j % LANES] = X[start + k, j] - center[j]
        # Score from the copy. The first output skips the panels that were scored above.
        for k in range(n_outputs):
            for panel in range(n_scored_panels, n_panels):
                coef = load(theta, (k * n_panels + panel) * LANES)
                at = (panel * rows_per_panel + i) * LANES
                s0 += load(panels, at) * coef
                s1 += load(panels, at + 8) * coef
                s2 += load(panels, at + 16) * coef
                s3 += load(panels, at + 24) * coef
                s4 += load(panels, at + 32) * coef
                s5 += load(panels, at + 40) * coef
                s6 += load(panels, at + 48) * coef
                s7 += load(panels, at + 56) * coef
            store(scores, k * scores.shape[1] + i, totals(s0, s1, s2, s3, s4, s5, s6, s7))
            s0 = splat(0.0)
            s1 = splat(0.0)
            s2 = splat(0.0)
            s3 = splat(0.0)
            s4 = splat(0.0)
            s5 = splat(0.0)
            s6 = splat(0.0)
            s7 = splat(0.0)
            n_scored_panels = 0


@borrowing
def _count_simd_rows(X: NDArray[np.floating], start: int, m: int) -> int:
    """Return how many of the m rows from `start` can be read by SIMD loads without overrunning `X`.

    The count is rounded down to a multiple of eight. It can be negative at the very end of `X`.
    """
    n_columns = X.shape[1]
    n_safe_rows = (X.size - LANES) // n_columns
    return int(min(m, n_safe_rows - start) // LANES * LANES)


@borrowing
def _fill_tails(
    X: NDArray[np.floating], start: int, m: int, center: Array, tail_padding: Array, tails: Array
) -> None:
    """Copy the columns that do not fill a SIMD vector of eight into the buffer ``tails``.

    These are the last ``n_columns % 8`` columns of the m rows from `start`. They are centered, and
    padded to eight with the values in ``tail_padding``: a 1 for any intercept, and zeros.
    """
    n_columns = X.shape[1]
    first_column = n_columns // LANES * LANES
    n_in_tail = n_columns - first_column
    n_simd_rows = _count_simd_rows(X, start, m) if n_in_tail else 0
    if n_simd_rows > 0:
        shift = load(center, first_column)
        padding = load(tail_padding, 0)
        for i in range(n_simd_rows):
            # The SIMD load passes the last column and reads into the next row. Keep this row's
            # `n_in_tail` values, and replace the rest with padding.
            values = load(X, (start + i) * n_columns + first_column) - shift
            store(tails, i * LANES, blend(values, padding, n_in_tail))
    # The remaining rows are copied value by value. `n_simd_rows` can be negative at the end of X.
    for i in range(max(n_simd_rows, 0), m):
        for j in range(first_column, n_columns):
            tails[0, i, j - first_column] = X[start + i, j] - center[j]


@inlined
def _four_rows(start: int, i: int, m: int, n_columns: int) -> tuple[int, int, int, int]:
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


@borrowing
def _score_rows(
    X: NDArray[np.floating],
    start: int,
    m: int,
    theta: Array,
    center: Array,
    tails: Array,
    scores: Array,
) -> None:
    """Write the raw predictions of the m rows from `start` to ``scores``, reading `X` in place.

    Only the last ``n_columns % 8`` columns are read from a copy, ``tails``; see `_fill_tails`.

    Row ``start + i`` goes to ``scores[:, i]``. The rows are processed four at a time, so up to
    three meaningless scores follow the first m.
    """
    n_columns = X.shape[1]
    n_padded_terms = theta.shape[1]
    tail_start = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(theta)):
            at = k * n_padded_terms
            s0 = splat(0.0)
            s1 = splat(0.0)
            s2 = splat(0.0)
            s3 = splat(0.0)
            for j in range(0, tail_start, LANES):
                coef = load(theta, at + j)
                shift = load(center, j)
                s0 += (load(X, r0 + j) - shift) * coef
                s1 += (load(X, r1 + j) - shift) * coef
                s2 += (load(X, r2 + j) - shift) * coef
                s3 += (load(X, r3 + j) - shift) * coef
            if n_padded_terms > tail_start:
                coef = load(theta, at + tail_start)
                s0 += load(tails, i * LANES) * coef
                s1 += load(tails, (i + 1) * LANES) * coef
                s2 += load(tails, (i + 2) * LANES) * coef
                s3 += load(tails, (i + 3) * LANES) * coef
            scores[k, i] = total(s0)
            scores[k, i + 1] = total(s1)
            scores[k, i + 2] = total(s2)
            scores[k, i + 3] = total(s3)


@borrowing
def _add_gradient_of_rows(
    X: NDArray[np.floating],
    start: int,
    m: int,
    center: Array,
    tails: Array,
    residuals: Array,
    sums: Array,
) -> None:
    """Add each row times its residual to `sums`, in row order and without copying the rows.

    The entries of `residuals` after the first m must be zero, as rows are processed four at a time.

    Row ``start + i`` has the residuals ``residuals[:, i]``. Its last ``n_columns % 8`` columns are
    read from `tails`; see `_fill_tails`.
    """
    n_columns = X.shape[1]
    n_padded_terms = sums.shape[1]
    tail_start = n_columns // LANES * LANES
    for i in range(0, m, 4):
        r0, r1, r2, r3 = _four_rows(start, i, m, n_columns)
        for k in range(len(sums)):
            f0 = splat(residuals[k, i])
            f1 = splat(residuals[k, i + 1])
            f2 = splat(residuals[k, i + 2])
            f3 = splat(residuals[k, i + 3])
            for j in range(0, tail_start, LANES):
                shift = load(center, j)
                at = k * n_padded_terms + j
                subtotal = load(sums, at) + f0 * (load(X, r0 + j) - shift)
                subtotal += f1 * (load(X, r1 + j) - shift)
                subtotal += f2 * (load(X, r2 + j) - shift)
                subtotal += f3 * (load(X, r3 + j) - shift)
                store(sums, at, subtotal)
    if n_padded_terms > tail_start:
        for k in range(len(sums)):
            at = k * n_padded_terms + tail_start
            subtotal = load(sums, at)
            for i in range(m):
                subtotal += splat(residuals[k, i]) * load(tails, i * LANES)
            store(sums, at, subtotal)


@borrowing
def _add_gradient(
    panels: Array, residuals: Array, m_padded: int, n_tiled: int | None, gradient: Array
) -> None:
    """Add ``residuals @ rows`` to `gradient`, for the first `m_padded` rows in `panels`.

    The first `n_tiled` outputs are processed eight at a time, and the others one at a time. It is
    None if there are fewer than eight. `at` and `to` are flat offsets into `panels` and `gradient`.
    """
    n_panels = panels.shape[0]
    rows_per_panel = panels.shape[1]
    n_outputs, stride = residuals.shape
    first_single = 0 if n_tiled is None else n_tiled
    for panel in range(n_panels):
        at = panel * rows_per_panel * LANES
        if n_tiled is not None:
            for k in range(0, n_tiled, LANES):
                to = (k * n_panels + panel) * LANES
                add_tile(
                    residuals, k * stride, stride, 1, panels, at, m_padded, gradient, to, n_panels
                )
        for k in range(first_single, n_outputs):
            # There are four partial sums, each over every fourth row.
            s0 = splat(0.0)
            s1 = splat(0.0)
            s2 = splat(0.0)
            s3 = splat(0.0)
            for i in range(0, m_padded, 4):
                s0 += splat(residuals[k, i]) * load(panels, at + i * LANES)
                s1 += splat(residuals[k, i + 1]) * load(panels, at + (i + 1) * LANES)
                s2 += splat(residuals[k, i + 2]) * load(panels, at + (i + 2) * LANES)
                s3 += splat(residuals[k, i + 3]) * load(panels, at + (i + 3) * LANES)
            to = (k * n_panels + panel) * LANES
            store(gradient, to, load(gradient, to) + ((s0 + s1) + (s2 + s3)))


@borrowing
def _add_gram(
    panels: Array, factors: Array, first: int, m: int, scaled: Array, gram: Array
) -> None:
    """Add the m rows from `first`, weighted by `factors`, to the Gram matrix's upper triangle.

    The diagonal 8 x 8 tiles are written in full, but their entries below the diagonal are unused.

    `scaled` is a buffer for the weighted rows, with the shape of `panels`.
    """
    n_panels = panels.shape[0]
    rows_per_panel = panels.shape[1]
    for panel in range(n_panels):
        for i in range(first, first + m):
            at = (panel * rows_per_panel + i) * LANES
            store(scaled, at, splat(factors[i]) * load(panels, at))
    for right_panel in range(n_panels):
        for left_panel in range(right_panel + 1):
            # Each 8 x 8 tile is the product of two panels. Offsets are flat.
            left = (left_panel * rows_per_panel + first) * LANES
            right = (right_panel * rows_per_panel + first) * LANES
            to = (left_panel * LANES * n_panels + right_panel) * LANES
            add_tile(scaled, left, 1, LANES, panels, right, m, gram, to, n_panels)


@lazy_jit_variants(_column_types, FLOATS)
def _write_scores(X: NDArray[np.floating], center: Array, theta: Array, scores: Array) -> None:
    """Write ``(X - center) @ theta.T`` to `scores`."""
    no_intercept = zeros(LANES, np.float64)
    tails = _allocate_panels(1, _MAX_ROWS)  # for the last columns, which do not fill a SIMD vector
    subblock_scores = zeros((len(theta), _MAX_ROWS), np.float64)
    for start in range(0, len(X), _MAX_ROWS):
        n_rows = min(_MAX_ROWS, len(X) - start)
        _fill_tails(X, start, n_rows, center, no_intercept, tails)
        _score_rows(X, start, n_rows, theta, center, tails, subblock_scores)
        for i in range(n_rows):
            for k in range(len(theta)):
                scores[start + i, k] = subblock_scores[k, i]


@lazy_jit_variants(_column_types, FLOATS)
def _sum_columns(X: NDArray[np.floating], center: Array, residual: Array, gradient: Array) -> None:
    """Add ``residual.T @ (X - center)`` to `gradient`."""
    no_intercept = zeros(LANES, np.float64)
    tails = _allocate_panels(1, _MAX_ROWS)
    subblock_residuals = zeros((len(gradient), _MAX_ROWS), np.float64)
    subblock_gradient = zeros(gradient.shape, np.float64)
    for start in range(0, len(X), _MAX_ROWS):
        m = min(_MAX_ROWS, len(X) - start)
        _fill_tails(X, start, m, center, no_intercept, tails)
        subblock_residuals[:, m:] = 0.0
        for i in range(m):
            for k in range(len(gradient)):
                subblock_residuals[k, i] = residual[start + i, k]
        _add_gradient_of_rows(X, start, m, center, tails, subblock_residuals, subblock_gradient)
        _flush_gradient(subblock_gradient, gradient)
