"""The sums that one block of rows contributes: loss, gradient and weighted Gram matrix.

Dense rows are copied, one sub-block at a time, into float64 scratch memory that stays in cache,
centred and with a column of ones for the intercept. So the bits do not depend on the block's
alignment, memory order, strides or byte order, and float32 data is summed in float64. Blocks return
sums and not means, so that they can be added.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import EncodedBlock, aligned_weight
from dask_dml._engine.query import SumRecord
from dask_dml._loss.losses import HuberLoss, LossTerms, add_pair, join_outputs
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import (
    BlockMatrix,
    design_blocks,
    implicit_rows,
    score_parts,
    scratch_rows,
    split_center,
    take_columns,
    take_rows,
)
from dask_dml._matrix.sampling import SAMPLE_SEED, draw_by_curvature, sample_rows
from dask_dml._utils.typing import Array

if TYPE_CHECKING:
    from dask_dml.linear_model._objective.request import Request

# Rows and columns that are mirrored together, small enough for a processor's cache.
_BAND = 64


@dataclass(frozen=True, slots=True)
class CodedGram(SumRecord):
    """Sums that a Gram matrix is built from once all blocks are added.

    The matrix has an entry for each pair of columns, the sums have one only for pairs that can be
    in one row. With many categories they are a small part.
    """

    tables: dict[tuple[int, int], Array]  # for each pair of outputs, see `_matrix.kernels.codes`
    n_numbers: int
    sizes: tuple[int, ...]  # numbers of categories
    center: Array  # of all columns, shape (p,)
    shape: tuple[int, int]  # numbers of outputs and terms

    def __add__(self, other: Self) -> Self:
        total = {pair: table + other.tables[pair] for pair, table in self.tables.items()}
        return replace(self, tables=total)

    def build(self) -> Array:
        """Build the Gram matrix of centred columns, outputs outermost."""
        from dask_dml._matrix.kernels.codes import build_gram

        whole = {
            pair: build_gram(table, self.n_numbers, self.sizes, self.center)
            for pair, table in self.tables.items()
        }
        return join_outputs(whole, *self.shape)


@dataclass(frozen=True, slots=True)
class Statistics(SumRecord):
    """Sums over the rows of one block, or of several."""

    n_rows: int
    loss: float  # weighted sum of losses
    gradient: Array  # gradient of that sum, shape (K, q)
    gram: Array | None  # Hessian of that sum, outputs outermost, shape (K * q, K * q)
    # Gradient of the whole objective, times the inverse of the preconditioner, shape (K, q).
    preconditioned: Array | None = None
    # Takes the place of `gram` until all blocks are added; see `with_gram`.
    coded: CodedGram | None = None

    def with_gram(self) -> Self:
        """Build the Gram matrix, if blocks have added up a smaller form of it."""
        return self if self.coded is None else replace(self, gram=self.coded.build(), coded=None)


def block_statistics(
    request: Request,
    X: BlockMatrix,
    target: NDArray[np.generic],
    weight: Array | None,
) -> Statistics:
    """Compute the sums of one block.

    X has shape (n, p) and any real dtype. The target, shape (n,), has class numbers or values. A
    weight of None is 1 for all rows.
    """
    return sum_block(request, EncodedBlock(X, target, weight)).with_gram()


def sum_block(request: Request, block: EncodedBlock) -> Statistics:
    """Compute the sums of one block, to be added to those of others before `with_gram`."""
    X, target, weight, _ = block
    block = EncodedBlock(X, target, aligned_weight(weight))
    if request.share < 1.0:
        drawn = sample_rows(len(target), request.share, SAMPLE_SEED + request.draw)
        return _sum_sample(replace(request, share=1.0), block, drawn)
    if request.order == 2 and request.columns is not None:
        gram = _sum_columns(request, request.columns, block)
        return replace(sum_block(replace(request, order=1), block), gram=gram)
    if not isinstance(X, np.ndarray):
        if request.order == 1 or request.gram_share == 1.0:
            return _sum_implicit(request, block)
        drawn = sample_rows(len(target), request.gram_share)
        gram = _sum_sample(replace(request, gram_share=1.0), block, drawn).gram
        return replace(sum_block(replace(request, order=1), block), gram=gram)
    from dask_dml._loss.kernels import compiled_loss, row_terms
    from dask_dml._matrix.kernels.products import GRAM_COLUMNS
    from dask_dml.linear_model._kernels.sums import sum_rows

    loss = compiled_loss(request.loss)
    if loss is None or (request.order == 2 and X.shape[1] > GRAM_COLUMNS):
        return sum_by_blas(row_terms(request.loss), request, block)
    gram_share = request.gram_share if request.order == 2 else 0.0
    given = X, target, block.weight
    return Statistics(
        len(target), *sum_rows(loss, request.theta, request.center, gram_share, *given)
    )


def take_rows_of(block: EncodedBlock, rows: Any) -> EncodedBlock:
    """Select rows by number, or as a slice."""
    X, target, weight, _ = block
    some = X[rows] if isinstance(rows, slice) else take_rows(X, rows)
    return EncodedBlock(some, target[rows], None if weight is None else weight[rows])


def _sum_sample(request: Request, block: EncodedBlock, drawn: NDArray[np.intp]) -> Statistics:
    """Sum the rows that were drawn, and scale up to all rows."""
    sums = sum_block(request, take_rows_of(block, drawn)).with_gram()
    n_rows = len(block.target)
    factor = n_rows / max(len(drawn), 1)
    gram = None if sums.gram is None else factor * sums.gram
    return Statistics(n_rows, factor * sums.loss, factor * sums.gradient, gram)


def _sum_columns(request: Request, columns: NDArray[np.intp], block: EncodedBlock) -> Array | None:
    """Compute the Gram matrix of some columns and the intercept."""
    terms = np.append(columns, np.arange(len(request.center), request.theta.shape[1]))
    if not len(terms):
        return np.zeros((0, 0))
    theta, center = np.ascontiguousarray(request.theta[:, terms]), request.center[columns]
    some = replace(request, theta=theta, center=center, columns=None)
    return sum_block(some, block._replace(X=take_columns(block.X, columns))).with_gram().gram


def _sum_implicit(request: Request, block: EncodedBlock) -> Statistics:
    """Compute the sums of rows whose zeros are implicit; see `ImplicitRows`."""
    from dask_dml._loss.kernels import row_terms

    X, target, weight, _ = block
    rows, (n_rows, n_columns) = implicit_rows(X), X.shape
    has_width = isinstance(request.loss, HuberLoss)
    theta = request.theta[:, :-1] if has_width else request.theta
    n_outputs, n_terms = theta.shape
    shift, center = split_center(rows, request.center)
    evaluate = row_terms(request.loss)
    loss_sum = 0.0
    # The last entries belong to a column of ones: they are the sums of residuals and curvatures.
    gradient = np.zeros((n_columns + 1, n_outputs))
    # The terms of no rows tell which outputs need a Gram matrix.
    none = evaluate(np.empty((0, n_outputs)), target[:0], request.order)
    grams = {(k, j): rows.start_gram() for k, j, _ in none.iterate_pairs()}
    # Sums with the column for a width, see `LossTerms`: with others, with itself, and the slope.
    across, square, slope = np.zeros((n_columns + 1, 1)), 0.0, 0.0
    for own, part, scores in score_parts(rows, theta, shift, center):
        terms = evaluate(scores, target[own], request.order)
        if weight is not None:
            terms = terms.weigh(weight[own])
        loss_sum += _sum_in_order(terms.loss)
        part.add_gradient(shift, np.ascontiguousarray(terms.residual), gradient)
        for k, j, own_weight in terms.iterate_pairs():
            part.add_gram(shift, np.ascontiguousarray(own_weight), grams[k, j])
        if terms.width_column is not None:
            slope += _sum_in_order(terms.residual[:, 0] * terms.width_column)
            if terms.curvature is not None:
                factors = terms.curvature[:, 0] * terms.width_column
                square += _sum_in_order(factors * terms.width_column)
                part.add_gradient(shift, factors[:, None], across)
    gradient[:-1] -= center[:, None] * gradient[-1]
    sums = Statistics(n_rows, loss_sum, np.ascontiguousarray(gradient[:n_terms].T), None)
    if grams and isinstance(X, CategoricalBlock) and not has_width:
        form = X.numbers.shape[1], X.sizes
        return replace(sums, coded=CodedGram(grams, *form, request.center, theta.shape))
    gram = None
    if grams:
        whole = {pair: rows.finish_gram(gram, shift, center) for pair, gram in grams.items()}
        gram = join_outputs(whole, n_outputs, n_terms)
    if has_width:
        sums = replace(sums, gradient=np.append(sums.gradient, [[slope]], axis=1))
        if gram is not None:
            across[:-1] -= center[:, None] * across[-1]
            gram = np.block([[gram, across[:n_terms]], [across[:n_terms].T, np.array([[square]])]])
    return replace(sums, gram=gram)


def _sum_in_order(values: Array) -> float:
    """Sum from first to last; `numpy.sum` adds pairwise."""
    return float(np.cumsum(values)[-1]) if len(values) else 0.0


def sum_by_blas(
    evaluate: Callable[[Array, NDArray[np.generic], int], LossTerms],
    request: Request,
    block: EncodedBlock,
) -> Statistics:
    """Compute the sums with BLAS, which is fastest for Gram matrices of many columns."""
    from dask_dml._matrix.kernels.products import add_outer_products

    X, target, weight, _ = block
    n_outputs, n_terms = request.theta.shape
    loss_sum, gradient = 0.0, np.zeros((n_outputs, n_terms))
    size = n_outputs * n_terms if request.order == 2 else 0
    gram = np.zeros((size, size), request.gram_dtype)
    # With one output, float64 rows are used once: they can be scaled in place.
    is_in_place = n_outputs == 1 and request.gram_dtype == np.float64
    scratch = np.empty((0 if is_in_place else scratch_rows(n_terms), n_terms), request.gram_dtype)
    generator = np.random.default_rng(SAMPLE_SEED)
    start = 0
    with single_threaded_blas():
        for design in design_blocks(X, n_terms, request.center):
            own = slice(start, start + len(design))
            start = own.stop
            terms = evaluate(design @ request.theta.T, target[own], request.order)
            if terms.width_column is not None:
                design[:, -1] = terms.width_column
            if weight is None:
                loss_sum += float(terms.loss.sum())
            else:
                loss_sum += float(weight[own] @ terms.loss)
                terms = terms.weigh(weight[own])
            gradient += terms.residual.T @ design
            if terms.curvature is not None and request.gram_share < 1.0:
                drawn, factors = draw_by_curvature(
                    generator, request.gram_share, terms.curvature, terms.coupling
                )
                design, terms = design[drawn], terms.take(drawn).weigh(factors)
            for k, j, own_weight in terms.iterate_pairs():
                scaled = design if is_in_place else scratch[: len(design)]
                np.multiply(design, np.sqrt(own_weight)[:, None], out=scaled, casting="same_kind")
                if n_outputs == 1:
                    # BLAS adds to one triangle in place, which spares passes over a large matrix.
                    add_outer_products(gram, scaled)
                else:
                    # NumPy calls syrk for a matrix times its own transpose: half of the work.
                    add_pair(gram.reshape((n_outputs, n_terms) * 2), k, j, scaled.T @ scaled)
    if request.order == 1:
        return Statistics(start, loss_sum, gradient, None)
    if n_outputs == 1:
        _mirror(gram)
    return Statistics(start, loss_sum, gradient, gram.astype(np.float64, copy=False))


def _mirror(gram: NDArray[np.floating[Any]]) -> None:
    """Copy the lower triangle to the upper one."""
    for start in range(0, len(gram), _BAND):
        stop = start + _BAND
        band = gram[start:stop, start:stop]
        band[...] = np.tril(band) + np.tril(band, -1).T
        gram[start:stop, stop:] = gram[stop:, start:stop].T
