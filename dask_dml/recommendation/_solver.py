"""Alternating least squares on a matrix that holds every interaction twice.

The matrix has a row for each user, with the user's items, and a row for each item, with its users.
A round sends the factors of one side, and the blocks answer with the best factors for their rows of
the other side. Blocks keep nothing between rounds, and no floats are added across blocks. The
result therefore depends neither on the workers nor on the blocks.

For ratings, the last column of the factors holds the biases.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from dask_dml._engine.query import Block, Query
from dask_dml._engine.solver import ALL_ROUNDS, Solver, State
from dask_dml._math import kernels
from dask_dml._math.matrix.padding import pad_length
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError

# The L2 penalty on a bias shrinks it as much as this many extra ratings equal to the mean would.
_BIAS_PENALTY = 5.0


class ALSObjective(NamedTuple):
    """The constants of the loss function."""

    is_implicit: bool
    confidence: float
    regularization: float
    mean: float  # of the ratings; 0 for implicit feedback

    @property
    def n_biases(self) -> int:
        """How many columns follow the factors: only ratings have a bias."""
        return 0 if self.is_implicit else 1

    def penalties(self, width: int) -> Array:
        """Return the penalty on the square of each column of the factors."""
        penalties = np.full(width, self.regularization)
        if not self.is_implicit:
            penalties[-1] = _BIAS_PENALTY
        return penalties


@dataclass(frozen=True, eq=False)
class FixedSide:
    """The factors of one side, rotated so that their columns are orthogonal, for solving the other.

    For implicit feedback, all pairs without an interaction then add only a diagonal matrix to each
    least-squares problem. For ratings, a column of ones takes the place of the biases.
    """

    objective: ALSObjective
    columns: NDArray[np.float32]  # shape (n, k), padded with zeros to a multiple of `LANES`
    squares: Array  # the sum of squares of each of these columns
    biases: NDArray[np.float32]  # shape (n,), or empty for implicit feedback
    rotation: NDArray[np.float32]  # orthogonal, shape (k, k)

    @classmethod
    def of(cls, factors: NDArray[np.float32], objective: ALSObjective) -> Self:
        """Rotate and pad one side's factors. For ratings, their last column holds the biases."""
        n_rows, width = factors.shape
        k = width - objective.n_biases
        n_padded = pad_length(width)
        # The eigenvectors of the Gram matrix make the columns orthogonal, and its eigenvalues are
        # then their sums of squares.
        eigenvalues, eigenvectors = np.linalg.eigh((factors.T @ factors)[:k, :k].astype(np.float64))
        rotation = np.eye(width, n_padded, dtype=np.float32)
        rotation[:k, :k] = eigenvectors
        columns = factors @ rotation
        squares = np.zeros(n_padded)
        squares[:k] = np.maximum(eigenvalues, 0.0)
        # If there are biases, a column of ones replaces them. Its coefficient will be the bias of
        # the user or item that is solved for.
        columns[:, k:width] = 1.0
        squares[k:width] = n_rows
        return cls(
            objective,
            columns=columns,
            squares=squares,
            biases=factors[:, k:].ravel(),
            rotation=rotation[:, :width],
        )

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return self.columns.nbytes + self.biases.nbytes

    def solve(self, matrix: csr_array) -> tuple[NDArray[np.float32], Array]:
        """Solve for the factors of each user (or item), given its row of interactions.

        Returns the factors, in the rotated basis of `columns`, and the loss of each row.
        """
        objective = self.objective
        n_rows = matrix.shape[0]
        width = len(self.rotation)
        indptr = matrix.indptr.astype(np.int64)
        indices = matrix.indices.astype(np.int64)
        diagonal = np.ones(len(self.squares))  # The padding keeps a 1, to avoid dividing by 0.
        diagonal[:width] = objective.penalties(width)
        if objective.is_implicit:
            # An interaction adds confidence * (1 - score)^2 to the loss.
            confidences = objective.confidence * matrix.data
            targets = confidences  # The kernel takes the weight times the target, which is 1.
            loss_at_zero = confidences
            # Every pair counts with a weight of 1, even without an interaction. That adds the Gram
            # matrix, which the rotation has made diagonal. An interaction adds its remaining
            # weight.
            weights = confidences - 1.0
            diagonal = diagonal + self.squares
        else:
            targets = matrix.data - objective.mean - self.biases[indices]
            weights = np.ones(len(targets))
            loss_at_zero = targets**2
        factors = np.empty((n_rows, len(diagonal)), np.float32)
        losses = sum_per_row(matrix, loss_at_zero)
        mean_square = self.squares / len(self.columns)
        # This fills `factors`, and lowers `losses` from their values at zero.
        kernels.solve_factors(
            indptr,
            indices,
            weights=weights,
            targets=targets,
            other=self.columns,
            diagonal=diagonal,
            mean_square=mean_square,
            factors=factors,
            losses=losses,
        )
        return factors[:, :width], losses


def sum_per_row(matrix: csr_array, values: Array) -> Array:
    """Sum one value per entry of a CSR matrix over each row."""
    rows = np.repeat(np.arange(matrix.shape[0]), np.diff(matrix.indptr))
    return np.asarray(np.bincount(rows, values, matrix.shape[0]), np.float64)


@dataclass(frozen=True, eq=False)
class SideQuery(Query[Any]):
    """Computes arrays for one side's rows. A block's y holds its sorted row numbers."""

    numbers: range

    is_bulky = True

    def __call__(self, block: Block) -> dict[int, tuple[NDArray[Any], ...]]:
        """Return ``{block number: (row numbers, *arrays)}`` for the block's rows of this side."""
        first, stop = np.searchsorted(block.y, (self.numbers.start, self.numbers.stop))
        return {block.number: (block.y[first:stop], *self.evaluate(block.X[first:stop]))}

    def evaluate(self, matrix: csr_array) -> tuple[NDArray[Any], ...]:
        """Return arrays with one row for each row of a CSR matrix."""
        raise NotImplementedError

    def finish(self, total: dict[int, tuple[NDArray[Any], ...]]) -> list[NDArray[Any]]:
        """Assemble the blocks' pieces of each array, in the order of the row numbers.

        Each block's answer is a tuple: its row numbers, and then its piece of each array.
        """
        answers = list(total.values())
        _, *first_pieces = answers[0]
        n_rows = len(self.numbers)
        arrays = [np.empty((n_rows, *first.shape[1:]), first.dtype) for first in first_pieces]
        for row_numbers, *pieces in answers:
            for array, piece in zip(arrays, pieces, strict=True):
                array[row_numbers - self.numbers.start] = piece
        return arrays


class RowMoments(SideQuery):
    """Returns each row's number of entries, and the sums of its values and of their squares."""

    def evaluate(self, matrix: csr_array) -> tuple[NDArray[Any], ...]:
        """Return the number, the sum and the sum of squares of each row's entries."""
        return (
            np.diff(matrix.indptr),
            sum_per_row(matrix, matrix.data),
            sum_per_row(matrix, matrix.data**2),
        )


@dataclass(frozen=True, eq=False)
class SolveSide(SideQuery):
    """Returns the best factors of each row, and its loss."""

    fixed: FixedSide

    @property
    def label(self) -> str:
        return "items" if self.numbers.start else "users"  # The users are numbered first, from 0.

    def evaluate(self, matrix: csr_array) -> tuple[NDArray[Any], ...]:
        return self.fixed.solve(matrix)


@dataclass(frozen=True, kw_only=True)
class ALSState(State):
    """State of `ALSSolver`."""

    solved: NDArray[np.float32]  # the factors of the side that was solved last
    items: NDArray[np.float32] | None = None  # set at the end, when `solved` holds the users
    n_rounds: int = 0


@dataclass(frozen=True)
class ALSSolver(Solver[ALSState]):
    """Solves for the users and the items in turn, beginning and ending with the users."""

    objective: ALSObjective
    n_users: int
    n_items: int
    n_factors: int
    max_iter: int
    seed: int

    def start(self) -> ALSState:
        """Start from small random item factors, with biases of zero."""
        shape = self.n_items, self.n_factors + self.objective.n_biases
        items = np.random.default_rng(self.seed).standard_normal(shape, np.float32)
        items[:, self.n_factors :] = 0.0
        return ALSState(solved=items * np.float32(0.1 / math.sqrt(self.n_factors)))

    def ask(self, state: ALSState) -> SolveSide:
        users = range(self.n_users)
        items = range(self.n_users, self.n_users + self.n_items)
        side = users if state.n_rounds % 2 == 0 else items
        return SolveSide(side, FixedSide.of(state.solved, self.objective))

    def tell(self, state: ALSState, query: Any, answer: list[Any]) -> ALSState:
        """Record the side that was just solved. Rounds alternate, and the last is the users'."""
        solved, losses = answer
        fixed = query.fixed
        n_factors = self.n_factors
        is_last = state.n_rounds == 2 * self.max_iter
        # The losses include the penalty of the solved side, but not that of the fixed one.
        factor_penalty = self.objective.regularization * fixed.squares[:n_factors].sum()
        bias_penalty = _BIAS_PENALTY * np.square(fixed.biases).sum()
        value = float(losses.sum() + factor_penalty + bias_penalty)
        if not (math.isfinite(value) and np.isfinite(solved).all()):
            raise FitError("the factors overflowed: rescale the values, for example with np.log1p")
        return ALSState(
            solved=solved,
            # In the last round, the previous state holds the items. The users were solved in a
            # rotated basis, so the items must be rotated too.
            items=state.solved @ fixed.rotation if is_last else None,
            n_rounds=state.n_rounds + 1,
            n_iter=state.n_rounds // 2,
            value=value,
            reason=ALL_ROUNDS if is_last else "",
        )
