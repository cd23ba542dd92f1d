"""The sums that one block of rows contributes: loss, gradient and weighted Gram matrix.

Dense rows are copied one sub-block at a time into a float64 scratch buffer that fits in the CPU
cache. The copy is centered and has a column of ones for the intercept. As a result, the sums are
bit-for-bit identical regardless of the block's alignment, memory order, strides or byte order, and
float32 data is accumulated in float64. Blocks return sums rather than means so that their results
can simply be added.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, aligned_weight
from dask_dml._engine.solvers.linear_sums.dense_sums import sum_dense_rows
from dask_dml._engine.solvers.linear_sums.output_pairs import add_pair, iterate_pairs, join_outputs
from dask_dml._engine.solvers.linear_sums.spec import SumSpec
from dask_dml._engine.sums import SumRecord, add_results
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.compiled import compiled_loss, make_loss_evaluator
from dask_dml._math.loss.losses import LossTerms
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.coded_rows import build_gram
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    ImplicitRows,
    design_blocks,
    implicit_rows,
    score_parts,
    scratch_rows,
    split_center,
    take_columns,
    take_rows,
)
from dask_dml._math.matrix.products import GRAM_COLUMNS, add_outer_products
from dask_dml._math.matrix.sampling import SAMPLE_SEED, draw_by_hessian, sample_rows
from dask_dml._utils.arrays import take_optional
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

# `_mirror` copies a matrix's lower triangle to its upper one in bands of this many rows, so that
# each band fits in the CPU cache.
_BAND = 64


@dataclass(frozen=True, slots=True)
class CodedGram(SumRecord):
    """A compact form of the Gram matrix of data with one-hot encoded categorical features.

    A full Gram matrix has an entry for every pair of columns. `tables` only covers the pairs that
    can be non-zero in the same row, so it is much smaller when there are many categories. It is
    expanded to the full matrix after the results of all blocks have been added.
    """

    # One table of sums for each pair of model outputs. `coded_rows` defines the layout.
    tables: dict[tuple[int, int], Array]
    n_numbers: int  # number of numeric features
    sizes: tuple[int, ...]  # number of categories of each categorical feature
    center: Array  # value that is subtracted from each column to center it, shape (p,)
    shape: tuple[int, int]  # (number of outputs, coefficients per output including any intercept)

    def __add__(self, other: Self) -> Self:
        return replace(self, tables=add_results(self.tables, other.tables))

    def build(self) -> Array:
        """Build the full Gram matrix of the centered features, with entries grouped by output."""
        pair_grams = {
            pair: build_gram(table, self.n_numbers, self.sizes, self.center)
            for pair, table in self.tables.items()
        }
        n_outputs, n_terms = self.shape
        return join_outputs(pair_grams, n_outputs, n_terms)


@dataclass(frozen=True, slots=True)
class Statistics(SumRecord):
    """The loss and its derivatives, summed over the rows of one or more blocks.

    In the shapes, K is the number of outputs. q is the number of coefficients per output, including
    any intercept.
    """

    n_rows: int
    loss: float  # weighted sum of losses
    gradient: Array  # gradient of `loss`, shape (K, q)
    gram: Array | None  # Hessian of `loss`, with entries grouped by output, shape (K * q, K * q)
    # The objective's gradient (including the penalty), multiplied by the inverse of the
    # preconditioner. The shape is (K, q).
    preconditioned: Array | None = None
    # For categorical data, the Hessian is stored here in compact form, and `gram` is None.
    # `with_gram` expands it after the results of all blocks have been added.
    coded: CodedGram | None = None

    def with_gram(self) -> Self:
        """Return these sums with the compact Gram matrix (`coded`), if any, expanded to `gram`."""
        return self if self.coded is None else replace(self, gram=self.coded.build(), coded=None)


def block_statistics(
    request: SumSpec,
    X: BlockMatrix,
    target: NDArray[np.generic],
    weight: Array | None,
) -> Statistics:
    """Sum the loss and its derivatives over the rows of one block.

    X has shape (n, p) and any real dtype. The target has shape (n,) and holds class indices or
    regression targets. If `weight` is None, every row has weight 1.
    """
    return sum_block(request, EncodedBlock(X, target, weight)).with_gram()


def sum_block(request: SumSpec, block: EncodedBlock) -> Statistics:
    """Sum the loss and its derivatives over the rows of one block.

    For categorical data, the Gram matrix is returned in compact form. Add up the results of all
    blocks first, and then call `Statistics.with_gram` to expand it.
    """
    X, target, weight, _ = block
    block = EncodedBlock(X, target, aligned_weight(weight))
    if request.share < 1.0:
        # All sums are estimated from a subsample.
        drawn = sample_rows(len(target), request.share)
        return _sum_sample(replace(request, share=1.0), block, drawn)
    if request.order == 2 and request.columns is not None:
        # The gradient covers all columns, but the Gram matrix only some.
        gram = _sum_gram_of_columns(request, request.columns, block)
        return replace(_sum_without_gram(request, block), gram=gram)
    if isinstance(X, np.ndarray):
        return _sum_dense(request, block)
    if request.order == 1 or request.gram_fraction == 1.0:
        return _sum_implicit(request, block)
    # The rows are sparse or categorical, and only their Gram matrix comes from a subsample.
    drawn = sample_rows(len(target), request.gram_fraction)
    gram = _sum_sample(replace(request, gram_fraction=1.0), block, drawn).gram
    return replace(_sum_without_gram(request, block), gram=gram)


def _sum_without_gram(request: SumSpec, block: EncodedBlock) -> Statistics:
    return sum_block(replace(request, order=1), block)


def _sum_dense(request: SumSpec, block: EncodedBlock) -> Statistics:
    """Sum with the compiled kernel, or with BLAS if there is none or the Gram matrix is large."""
    assert isinstance(block.X, np.ndarray)
    loss = compiled_loss(request.loss)
    has_large_gram = request.order == 2 and block.X.shape[1] > GRAM_COLUMNS
    if loss is None or has_large_gram:
        return sum_by_blas(make_loss_evaluator(request.loss), request, block)
    loss_sum, gradient, gram = sum_dense_rows(
        loss,
        theta=request.theta,
        center=request.center,
        gram_fraction=request.gram_fraction if request.order == 2 else 0.0,
        X=block.X,
        target=block.target,
        weight=block.weight,
    )
    return Statistics(len(block.target), loss_sum, gradient, gram)


def take_encoded_rows(block: EncodedBlock, rows: slice | NDArray[np.intp]) -> EncodedBlock:
    """Select rows of a block by an array of indices or a slice."""
    X, target, weight, _ = block
    subset = X[rows] if isinstance(rows, slice) else take_rows(X, rows)
    return EncodedBlock(subset, target[rows], take_optional(weight, rows))


def _sum_sample(request: SumSpec, block: EncodedBlock, drawn: NDArray[np.intp]) -> Statistics:
    """Sum over the subsample `drawn`, and scale the result to estimate the whole block's sums."""
    sums = sum_block(request, take_encoded_rows(block, drawn)).with_gram()
    n_rows = len(block.target)
    factor = n_rows / max(len(drawn), 1)
    gram = None if sums.gram is None else factor * sums.gram
    return Statistics(n_rows, factor * sums.loss, factor * sums.gradient, gram)


def _sum_gram_of_columns(
    request: SumSpec, columns: NDArray[np.intp], block: EncodedBlock
) -> Array | None:
    """Compute the Gram matrix for the given columns only, plus the intercept if there is one."""
    non_feature_terms = np.arange(len(request.center), request.theta.shape[1])
    terms = np.append(columns, non_feature_terms)
    if not len(terms):
        return np.zeros((0, 0))
    theta = np.ascontiguousarray(request.theta[:, terms])
    center = request.center[columns]
    narrow_request = replace(request, theta=theta, center=center, columns=None)
    sums = sum_block(narrow_request, block._replace(X=take_columns(block.X, columns)))
    return sums.with_gram().gram


def _sum_implicit(request: SumSpec, block: EncodedBlock) -> Statistics:
    """Sum the loss and its derivatives over a sparse or categorical block, without densifying.

    If the loss also fits its scale (`has_width`), that is the last term, and is summed apart.
    Otherwise, the Gram matrix of a categorical block is returned in compact form.
    """
    X, target, weight, _ = block
    rows = implicit_rows(X)
    n_rows, n_columns = X.shape
    has_width = request.loss.has_width
    theta = request.theta[:, :-1] if has_width else request.theta
    n_outputs, n_terms = theta.shape
    # One part of the center, `shift`, is subtracted from the rows, and the rest from the sums.
    shift, implicit_center = split_center(rows, request.center)
    evaluate = make_loss_evaluator(request.loss)
    loss_sum = 0.0
    # `gradient` has one extra row for the intercept. That row accumulates the plain sum of the
    # per-sample loss derivatives.
    gradient = np.zeros((n_columns + 1, n_outputs))
    # Evaluate the loss on an empty array, only to learn which pairs of outputs need a Gram matrix.
    empty_terms = evaluate(np.empty((0, n_outputs)), target[:0], request.order)
    grams = {(k, j): rows.start_gram() for k, j, _ in iterate_pairs(empty_terms)}
    width_sums = _WidthSums(cross_terms=np.zeros((n_columns + 1, 1)))

    for span, part, raw_prediction in score_parts(rows, theta, shift, implicit_center):
        loss_terms = evaluate(raw_prediction, target[span], request.order)
        if weight is not None:
            loss_terms = loss_terms.apply_weight(weight[span])
        loss_sum += _sum_in_order(loss_terms.loss)
        part.add_gradient(shift, np.ascontiguousarray(loss_terms.gradient), gradient)
        for k, j, pair_weight in iterate_pairs(loss_terms):
            part.add_gram(shift, np.ascontiguousarray(pair_weight), grams[k, j])
        width_sums.add(part, shift, loss_terms)

    # Subtracting `implicit_center` would make the rows dense, so correct the sums instead.
    gradient[:-1] -= implicit_center[:, None] * gradient[-1]
    sums = Statistics(n_rows, loss_sum, np.ascontiguousarray(gradient[:n_terms].T), gram=None)
    if grams and isinstance(X, CategoricalBlock) and not has_width:
        coded = CodedGram(
            tables=grams,
            n_numbers=X.numbers.shape[1],
            sizes=X.sizes,
            center=request.center,
            shape=theta.shape,
        )
        return replace(sums, coded=coded)
    if grams:
        pair_grams = {
            pair: rows.finish_gram(gram, shift, implicit_center) for pair, gram in grams.items()
        }
        sums = replace(sums, gram=join_outputs(pair_grams, n_outputs, n_terms))
    return width_sums.append_to(sums, implicit_center) if has_width else sums


@dataclass
class _WidthSums:
    """The derivatives with respect to the width of the Huber loss, for sparse or categorical rows.

    They are those of an extra feature, whose values are `LossTerms.width_column`.
    """

    cross_terms: Array  # its Gram entries with each feature and the intercept, shape (p + 1, 1)
    diagonal: float = 0.0  # its Gram entry with itself
    gradient: float = 0.0

    def add(self, rows: ImplicitRows, shift: Array, terms: LossTerms) -> None:
        """Add the rows' derivatives with respect to the loss's scale parameter (its width).

        `shift` is the part of the center that is subtracted from the rows' stored values.
        """
        width_column = terms.width_column
        if width_column is None:
            return
        self.gradient += _sum_in_order(terms.gradient[:, 0] * width_column)
        if terms.hessian is not None:
            weighted = terms.hessian[:, 0] * width_column
            self.diagonal += _sum_in_order(weighted * width_column)
            rows.add_gradient(shift, weighted[:, None], self.cross_terms)

    def append_to(self, sums: Statistics, center: Array) -> Statistics:
        """Add the width as the last term of the gradient and of any Gram matrix."""
        gradient = np.append(sums.gradient, [[self.gradient]], axis=1)
        if sums.gram is None:
            return replace(sums, gradient=gradient)
        centered = self.cross_terms.copy()
        # The last row is the intercept's, and holds the plain sum that centers the others.
        centered[:-1] -= center[:, None] * centered[-1]
        border = centered[: len(sums.gram)]  # drops the intercept's row if the model has none
        gram = np.block([[sums.gram, border], [border.T, np.array([[self.diagonal]])]])
        return replace(sums, gradient=gradient, gram=gram)


def _sum_in_order(values: Array) -> float:
    """Sum sequentially from first to last, unlike `numpy.sum`, which sums pairwise."""
    return float(np.cumsum(values)[-1]) if len(values) else 0.0


def sum_by_blas(
    evaluate: Callable[[Array, NDArray[np.generic], int], LossTerms],
    request: SumSpec,
    block: EncodedBlock,
) -> Statistics:
    """Sum the loss and its derivatives with BLAS, which is fastest for large Gram matrices."""
    X, target, weight, _ = block
    n_outputs, n_terms = request.theta.shape
    loss_sum = 0.0
    gradient = np.zeros((n_outputs, n_terms))
    gram = _GramByBlas(request) if request.order == 2 else None
    with single_threaded_blas():
        for span, design in design_blocks(X, n_terms, request.center):
            loss_terms = evaluate(design @ request.theta.T, target[span], request.order)
            # A loss that fits its width has it as the last term, and supplies that column.
            if loss_terms.width_column is not None:
                design[:, -1] = loss_terms.width_column
            if weight is None:
                loss_sum += float(loss_terms.loss.sum())
            else:
                loss_sum += float(weight[span] @ loss_terms.loss)
                loss_terms = loss_terms.apply_weight(weight[span])
            gradient += loss_terms.gradient.T @ design
            if gram is not None:
                gram.add(design, loss_terms)
    return Statistics(len(target), loss_sum, gradient, gram=None if gram is None else gram.finish())


class _GramByBlas:
    """Sums a Gram matrix over chunks of rows, weighted by the second derivatives of the loss."""

    def __init__(self, request: SumSpec) -> None:
        self._n_outputs, n_terms = request.theta.shape
        self._fraction = request.gram_fraction
        self._generator = np.random.default_rng(SAMPLE_SEED)
        self._gram = np.zeros((request.theta.size, request.theta.size), request.gram_dtype)
        # With a single output, each float64 chunk of rows is used only once, so it can be
        # multiplied by the row weights in place.
        is_in_place = self._n_outputs == 1 and request.gram_dtype == np.float64
        scratch_shape = (scratch_rows(n_terms), n_terms)
        self._scratch = None if is_in_place else np.empty(scratch_shape, request.gram_dtype)

    def add(self, design: Array, loss_terms: LossTerms) -> None:
        """Add the rows ``design``, or a weighted subsample of them. This may overwrite them."""
        if loss_terms.hessian is not None and self._fraction < 1.0:
            drawn, importance_weights = draw_by_hessian(
                self._generator, self._fraction, loss_terms.hessian, loss_terms.coupling
            )
            design = design[drawn]
            loss_terms = loss_terms.take(drawn).apply_weight(importance_weights)

        n_rows, n_terms = design.shape
        scaled = design if self._scratch is None else self._scratch[:n_rows]
        by_output = self._gram.reshape(self._n_outputs, n_terms, self._n_outputs, n_terms)
        # Each pair of outputs (k, j) has its own row weights.
        for k, j, pair_weight in iterate_pairs(loss_terms):
            np.multiply(design, np.sqrt(pair_weight)[:, None], out=scaled, casting="same_kind")
            if self._n_outputs == 1:
                add_outer_products(self._gram, scaled)
            else:
                # NumPy uses syrk for a matrix times its own transpose, which halves the work.
                add_pair(by_output, k, j, scaled.T @ scaled)

    def finish(self) -> Array:
        """Return the full matrix as float64."""
        if self._n_outputs == 1:
            _mirror(self._gram)  # `add_outer_products` sums only the lower triangle.
        return self._gram.astype(np.float64, copy=False)


def _mirror(gram: NDArray[np.floating[Any]]) -> None:
    """Copy the lower triangle to the upper one, in bands of rows that fit in the CPU cache."""
    for band in batch_slices(len(gram), _BAND):
        diagonal_tile = gram[band, band]
        diagonal_tile[...] = np.tril(diagonal_tile) + np.tril(diagonal_tile, -1).T
        gram[band, band.stop :] = gram[band.stop :, band].T
