"""A two-level preconditioner for sparse or categorical data with too many features for a Hessian.

The one-hot columns of a feature add up to the intercept's column, so along their sum only the
penalty has curvature. A diagonal preconditioner overestimates that curvature by orders of
magnitude. This one uses the Hessian of a small *coarse* problem, which keeps the features of most
curvature and merges the other categories of each one-hot group into one. The diagonal serves only
for what is left. With the Hessian H of the intercept-only model, its diagonal D, and the map Z from
coarse columns to features, the inverse of H is approximated by::

    Z (Z' H Z)^-1 Z' + D^-1 - Z (Z' D Z)^-1 Z'

Building it takes one pass, which counts in ``n_passes_`` but is not in ``history_``. In a sparse
matrix, adjacent columns that are never nonzero together form a group, so hashed features gain less.

See Nicolaides 1987 for piecewise constant coarse spaces, and Tang, Nabben, Vuik & Erlangga 2009.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import scipy.linalg
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.executor import Executor
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, sum_block
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.losses import SquaredLoss
from dask_dml._math.matrix.categorical import NO_COLUMN
from dask_dml._math.matrix.column_groups import (
    label_groups,
    merge_columns,
)
from dask_dml._math.matrix.operations import Csr, is_csr, row_counts
from dask_dml._utils.arrays import locate_largest, positive_or_one
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Problem

# The diagonal suffices for a feature unless its loss has this many times the penalty's curvature.
MIN_CURVATURE_RATIO = 10.0
# The coarse problem keeps at most this many features, and merges at most this many groups.
_MAX_KEPT = 1000
_MAX_GROUPS = 400
# Every block returns a Gram matrix, so small blocks keep fewer features: the matrix has at most
# this many entries for each value that a block can store.
_ENTRIES_PER_VALUE = 4
# A group is nearly collinear with the intercept only if it covers this fraction of the rows.
_MIN_COVERAGE = 0.5
# Long CSR rows are subsampled, so that the Gram matrix takes about `_PRODUCTS_PER_VALUE` products
# for each stored value. The subsample has at least `_MIN_ROWS_PER_TERM` rows for each coarse term.
_PRODUCTS_PER_VALUE = 8
_MIN_ROWS_PER_TERM = 10
# The coarse Hessian's diagonal is raised by this fraction, which exceeds its rounding errors.
_JITTER = 1e-10


@dataclass(frozen=True, slots=True)
class CoarseQuery(EncodedQuery[Statistics]):
    """Evaluates `request` on merged columns; see `merge_columns` for `destinations`."""

    request: Request
    destinations: NDArray[np.intp]
    min_fraction: float  # at least this fraction of the rows is evaluated

    what = "Hessian of the frequent features"
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> Statistics:
        """Sum the Gram matrix of a block whose columns are merged into the coarse features."""
        merged = merge_columns(block.X, self.destinations)
        request = self.request
        n_stored = cast("Csr", block.X).nnz if is_csr(block.X) else 0
        if n_stored:
            # A row's cost grows with the square of its length, so long rows are subsampled.
            row_lengths = row_counts(merged) + 1  # with the intercept
            n_products = 0.5 * float(np.sum(row_lengths**2))  # The Gram matrix is symmetric.
            affordable_fraction = _PRODUCTS_PER_VALUE * n_stored / n_products
            request = replace(request, share=min(max(affordable_fraction, self.min_fraction), 1.0))
        return sum_block(request, block._replace(X=merged))

    def finish(self, total: Statistics) -> Statistics:
        return total.with_gram()

    @property
    def result_nbytes(self) -> int:
        return self.request.result_nbytes


@dataclass(frozen=True, eq=False)
class TwoLevelPreconditioner:
    """Approximates the inverse Hessian of the intercept-only model, with m coarse terms."""

    problem: Problem
    merge: Csr  # adds up the terms that form each coarse term, shape (m, q)
    factors: tuple[Array, ...]  # lower Cholesky factor of each output's coarse Hessian
    diagonals: Array  # diagonal of each output's Hessian, shape (K, q)

    def __call__(self, gradient: Array) -> Array:
        """Precondition a gradient, in the solver's coordinates."""
        scale = self.problem.scale
        slopes = self.problem.remove_shifts(gradient.reshape(-1, len(scale)) * scale)
        steps = slopes / self.diagonals
        for output, factor in enumerate(self.factors):
            coarse_slopes = self.merge @ slopes[output]
            # Within the coarse problem, replace the diagonal's step with the exact one.
            exact_step = scipy.linalg.cho_solve((factor, True), coarse_slopes, check_finite=False)
            diagonal_step = coarse_slopes / (self.merge @ self.diagonals[output])
            steps[output] += self.merge.T @ (exact_step - diagonal_step)
        return (self.problem.remove_shifts(steps) * scale).ravel()


def build_preconditioner(
    executor: Executor, problem: Problem, predecessors: NDArray[np.intp]
) -> TwoLevelPreconditioner | None:
    """Build the preconditioner of a problem with an L2 penalty, in one pass.

    It depends only on the data, so a resumed fit builds the same one again. Returns None if the
    coarse Hessian cannot be factorized, as after an overflow, which the solver then reports.
    """
    # Reduce the features to a few coarse ones. Important features stay, and the rest of a one-hot
    # group is added up. `destinations` maps each feature to its coarse feature, if it has one.
    destinations = _select_coarse_features(problem, label_groups(predecessors))
    merge = _build_merge_matrix(destinations)
    center = merge @ problem.center
    if problem.fit_intercept:
        merge = scipy.sparse.block_diag([merge, np.ones((1, 1))], format="csr")

    n_coarse = merge.shape[0]
    # The Hessian of the squared loss is the plain Gram matrix.
    request = Request(SquaredLoss(), np.zeros((1, n_coarse)), center, order=2)
    min_fraction = _MIN_ROWS_PER_TERM * n_coarse / problem.summary.n_rows
    gram = executor.run_round(CoarseQuery(request, destinations, min_fraction)).total.gram
    assert gram is not None
    gram = _restore_outliers(gram, problem, destinations)

    curvatures = _compute_curvatures(problem)
    strengths = problem.strengths
    try:
        factors = tuple(_factorize(curvature * gram, merge @ strengths) for curvature in curvatures)
    except (scipy.linalg.LinAlgError, ValueError):
        return None
    diagonals = np.outer(curvatures, problem.term_squares) + strengths
    return TwoLevelPreconditioner(problem, merge, factors, diagonals)


def _build_merge_matrix(destinations: NDArray[np.intp]) -> Csr:
    """Return the matrix whose row i has a 1 for each feature that goes into coarse feature i."""
    features = np.flatnonzero(destinations != NO_COLUMN)
    shape = int(destinations.max()) + 1, len(destinations)
    positions = destinations[features], features
    return scipy.sparse.csr_array((np.ones(len(features)), positions), shape)


def compute_curvature_ratios(problem: Problem) -> Array:
    """Return the loss's typical curvature along each feature, divided by the L2 penalty's."""
    squares = problem.summary.feature_moments.sum_of_squares(problem.center)
    return np.asarray(problem.typical_curvature * squares / problem.penalty.strength)


def _select_coarse_features(problem: Problem, groups: NDArray[np.intp]) -> NDArray[np.intp]:
    """Return the coarse feature that each feature is added to, or `NO_COLUMN`.

    `groups` labels each feature with its one-hot group, in ascending order. A feature stays
    separate if it has much curvature. Otherwise it is merged with the rest of its group if that
    covers enough rows, or else left out.
    """
    is_in_covering_group = np.isin(groups, _select_covering_groups(problem, groups))
    is_separate = _mark_separate_features(problem)
    merged_features = np.flatnonzero(is_in_covering_group & ~is_separate)

    # The first of a group's merged features stands for all of them.
    their_groups = groups[merged_features]
    first_of_group = np.searchsorted(their_groups, their_groups)
    representative_of_each = merged_features[first_of_group]

    # Separate features and representatives get consecutive columns.
    has_own_column = is_separate.copy()
    has_own_column[representative_of_each] = True
    destinations = np.full(len(groups), NO_COLUMN, np.intp)
    destinations[has_own_column] = np.arange(np.count_nonzero(has_own_column))
    destinations[merged_features] = destinations[representative_of_each]
    return destinations


def _select_covering_groups(problem: Problem, groups: NDArray[np.intp]) -> NDArray[np.intp]:
    """Return the labels of the one-hot groups that are nonzero in enough rows to be merged."""
    summary = problem.summary
    # By the Cauchy-Schwarz inequality, a feature is nonzero in at least this fraction of the rows.
    mean_squares = summary.variance + summary.mean**2
    frequencies = summary.mean**2 / positive_or_one(mean_squares)
    coverage = np.asarray(np.bincount(groups, frequencies), np.float64)
    largest = locate_largest(coverage, _MAX_GROUPS)
    return np.asarray(largest[coverage[largest] >= _MIN_COVERAGE])


def _mark_separate_features(problem: Problem) -> NDArray[np.bool_]:
    """Mark the features of most curvature, as many as a block's Gram matrix has room for."""
    summary = problem.summary
    block_values = summary.longest_row * summary.n_rows // len(summary.row_chunks)
    max_entries = min(_ENTRIES_PER_VALUE * block_values, _MAX_KEPT**2 // problem.loss.n_outputs)
    max_features = max(math.isqrt(max_entries), 1)
    ratios = compute_curvature_ratios(problem)
    largest = locate_largest(ratios, max_features)
    is_separate = np.zeros(len(ratios), dtype=bool)
    is_separate[largest] = ratios[largest] > MIN_CURVATURE_RATIO
    return is_separate


def _restore_outliers(gram: Array, problem: Problem, destinations: NDArray[np.intp]) -> Array:
    """Raise the diagonal where a subsample has missed most of a feature's sum of squares.

    One-hot columns are left alone: they have no outliers, and their groups must stay collinear.
    """
    summary = problem.summary
    is_indicator = (summary.lower == 0.0) & (summary.upper == 1.0)
    columns = np.flatnonzero((destinations != NO_COLUMN) & ~is_indicator)
    # A coarse feature should have at least the sum of squares of its largest member.
    expected = np.zeros(len(gram))
    squares = summary.feature_moments.sum_of_squares(problem.center)
    np.maximum.at(expected, destinations[columns], squares[columns])
    missing = expected - np.diagonal(gram)
    return np.asarray(gram + np.diag(np.where(missing > 0.5 * expected, missing, 0.0)))


def _compute_curvatures(problem: Problem) -> Array:
    """Return, for each output, the factor that turns the Gram matrix into the loss's Hessian."""
    if not problem.loss.shift_invariant:
        return np.full(problem.loss.n_outputs, problem.typical_curvature)
    # For class frequencies p, the multinomial loss has the Hessian ``diag(p) - p p^T``. Up to a
    # shift of all outputs, ``diag(p)`` has the same inverse.
    summary = problem.summary
    frequencies = np.maximum(summary.class_weight / summary.weight, 1.0 / summary.n_rows)
    return problem.multiplier * frequencies


def _factorize(loss_hessian: Array, strengths: Array) -> Array:
    """Return the lower Cholesky factor of the Hessian, with the L2 penalty and jitter added."""
    hessian = loss_hessian + np.diag(strengths + _JITTER * np.diagonal(loss_hessian))
    with single_threaded_blas():
        return np.asarray(scipy.linalg.cholesky(hessian, lower=True))
