"""The queries that call a user's loss function: to check it, to evaluate it, and to run SGD."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.local_sgd import StepSums
from dask_dml._engine.query import MIN_GROUP_ROWS, Block, Query, ShardResult
from dask_dml._matrix.categorical import expand_codes
from dask_dml._utils.typing import Array
from dask_dml.core._custom import BlockFormat, call_guarded, read_only
from dask_dml.errors import IncompatibleError

# The checks use at most this many rows, and this many coordinates of the gradient.
_CHECKED_ROWS, _CHECKED_COORDINATES = 256, 64
# The best step for a finite difference depends on the scale of the data, so several are tried.
_DIFFERENCE_STEPS = (1e-5, 1e-3, 1e-7, 1e-2, 1e-9, 1e-11)
_POWER_ITERATIONS = 8


@dataclass(frozen=True, eq=False)
class Objective:
    """A user's loss function, as a function of a flat vector and of some rows of a block."""

    loss: Callable[[Any, Any, Any], Any]
    shape: tuple[int, ...]  # the shape of theta
    form: BlockFormat
    # The solvers work on theta divided by these, which makes up for badly scaled features.
    scales: Array | float = 1.0

    def __call__(self, theta: Array, block: Block, rows: Any = None) -> tuple[float, Array]:
        """Return the total loss of the given rows, by default all, and its gradient."""
        X, y = (block.X, block.y) if rows is None else (block.X[rows], block.y[rows])
        X, y = self.form.features(expand_codes(X)), read_only(y) if self.form.has_target else None
        # A trial step may overflow. The solvers notice that, and take a shorter one.
        with np.errstate(all="ignore"):
            result = call_guarded(self.loss, (theta * self.scales).reshape(self.shape), X, y)
        if not (isinstance(result, tuple | list) and len(result) == 2):
            raise _invalid(f"returned {type(result).__name__}: return the pair (loss, gradient)")
        value, gradient = (np.asarray(each, np.float64) for each in result)
        if value.size != 1:
            raise _invalid(f"returned a loss of shape {value.shape}: return its sum over the rows")
        if gradient.shape != self.shape and not gradient.size == theta.size == 1:
            raise _invalid(
                f"returned a gradient of shape {gradient.shape}, but start has shape {self.shape}: "
                "return one derivative for each entry of theta, summed over the rows"
            )
        return value.item(), gradient.ravel() * self.scales


def _invalid(problem: str) -> IncompatibleError:
    return IncompatibleError(f"Minimizer's loss function {problem}")


@dataclass(frozen=True, eq=False)
class Evaluate(Query[Any]):
    """Returns the gradient of a block, with its loss appended."""

    objective: Objective
    theta: Array

    what, order, is_aggregate = "loss and gradient", 1, True

    def __call__(self, block: Block) -> Array:
        if not len(block.y):
            return np.zeros(len(self.theta) + 1)
        with single_threaded_blas():
            value, gradient = self.objective(self.theta, block)
        return np.append(gradient, value)


@dataclass(frozen=True, eq=False)
class MiniBatchSteps(Query[StepSums]):
    """Takes SGD steps on mini-batches of a block; see `LocalSteps`."""

    objective: Objective
    seed: int
    batch_size: int
    max_full_rows: float  # larger blocks take shorter steps; see `find_max_full_steps`
    state: Array  # theta, shape (1, 1, d)
    eta: float = 0.0
    start: float = 1.0
    stop: float = 1.0
    epoch: int = 0
    first: int = 0
    stride: int = 1

    what, order, is_aggregate, has_validation = "SGD steps", 1, True, False

    @property
    def share(self) -> float:
        return 1.0 / self.stride

    def with_eta(self, eta: float) -> Self:
        return replace(self, eta=eta)

    def penalty(self, parameters: Array) -> Array:
        return np.zeros(1)

    def __call__(self, block: Block) -> StepSums:
        n_rows, theta, total = len(block.y), self.state[0, 0], 0.0
        rng = np.random.default_rng([self.seed, block.number, self.epoch, self.first])
        rows = rng.permutation(np.arange(self.first, n_rows, self.stride))
        eta = self.eta * min(self.max_full_rows / max(n_rows, 1), 1.0)
        with single_threaded_blas(), np.errstate(all="ignore"):
            for first in range(0, len(rows), self.batch_size):
                value, gradient = self.objective(theta, block, rows[first:][: self.batch_size])
                # The last batch may be short, and its step is then shorter too.
                theta = theta - eta / self.batch_size * gradient
                total += value
            losses = np.array([n_rows * total / max(len(rows), 1)])
            return StepSums(n_rows, n_rows * theta[None, None], losses)


@dataclass(frozen=True, eq=False)
class Inspect(Query[Any]):
    """Base class of the queries that examine the loss function on a few rows of one block."""

    objective: Objective
    theta: Array
    block: int

    def needed_blocks(self) -> list[int]:
        return [self.block]

    def __call__(self, block: Block) -> Any:
        rng = np.random.default_rng(0)
        rows = rng.choice(len(block.y), min(len(block.y), _CHECKED_ROWS), replace=False)
        with single_threaded_blas():
            return self.examine(block, rows, rng)

    def examine(self, block: Block, rows: Any, rng: Any) -> Any:
        """Compute the result from the given rows."""
        raise NotImplementedError


class GradientScales(Inspect):
    """Returns a scale for each entry of theta, which evens out the sizes of the derivatives."""

    is_aggregate = True

    def examine(self, block: Block, rows: Any, rng: Any) -> Array:
        groups = np.array_split(rows, max(len(rows) // MIN_GROUP_ROWS, 1))
        squares = sum(self.objective(self.theta, block, group)[1] ** 2 for group in groups)
        sizes = np.sqrt(np.asarray(squares) / len(rows))
        typical = np.median(sizes[sizes > 0.0]) if sizes.any() else 1.0
        return np.asarray(1.0 / np.where(sizes > 0.0, sizes, typical))


@dataclass(frozen=True, eq=False)
class Curvature(Inspect):
    """Returns the largest eigenvalue of the Hessian of a mini-batch's mean loss."""

    batch_size: int
    step: float  # of the finite differences in the power iteration

    is_aggregate = True

    def examine(self, block: Block, rows: Any, rng: Any) -> float:
        rows, direction = rows[: self.batch_size], rng.normal(size=len(self.theta))
        gradient = self.objective(self.theta, block, rows)[1]
        for _ in range(_POWER_ITERATIONS):
            theta = self.theta + self.step * direction / (np.linalg.norm(direction) or 1.0)
            direction = (self.objective(theta, block, rows)[1] - gradient) / self.step
        return float(np.linalg.norm(direction)) / len(rows)


@dataclass(frozen=True, eq=False)
class CheckLoss(Inspect):
    """Returns the mean loss of a few rows, or raises an error if the loss function is faulty.

    Without ``is_smooth``, the loss and the gradient need only be finite.
    """

    is_smooth: bool

    is_aggregate = True

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        try:
            return super().evaluate_shard(n_blocks, blocks, worker)
        except IncompatibleError as error:
            # The function may be right, and the worker faulty.
            error.add_note(f"The loss was checked on block {self.block}, by worker {worker}.")
            raise

    def examine(self, block: Block, rows: Any, rng: Any) -> float:
        if block.sample_weight is not None:
            raise _invalid("gets no sample weights, but the dataset has some: pass its X and y")
        value, gradient = self.objective(self.theta, block, rows)
        check_finite(np.append(value, gradient))
        if self.is_smooth:
            self._check_sum(block, rows)
            # Terms that are missing from a gradient often vanish at a start such as zero.
            for theta in (self.theta, self.theta * 1.01 + 0.01 * rng.random(len(self.theta))):
                self._check_gradient(theta, block, rows, rng)
        return float(value) / len(rows)

    def _check_sum(self, block: Block, rows: Any) -> None:
        if len(rows) < 2:
            return
        whole, first, second = (
            np.append(*self.objective(self.theta, block, part))
            for part in (rows, *np.array_split(rows, 2))
        )
        size = np.abs(first) + np.abs(second)
        if np.any(np.abs(first + second - whole) > 1e-4 * size + 1e-6 * size.max()):
            raise _invalid(
                f"does not add up over rows: it is {whole[0]:.6g} for {len(rows)} rows, but "
                f"{first[0]:.6g} and {second[0]:.6g} for their halves (or its gradients differ in "
                "this way). Return sums and not means, and multiply any penalty by X.shape[0]"
            )

    def _check_gradient(self, theta: Array, block: Block, rows: Any, rng: Any) -> None:
        value, gradient = self.objective(theta, block, rows)
        if not np.isfinite(np.append(gradient, value)).all():
            return
        floor = 1e-5 * np.abs(gradient).max() + 1e-8 * abs(value)
        for j in sorted(rng.permutation(len(theta))[:_CHECKED_COORDINATES]):
            estimates = []
            for step in _DIFFERENCE_STEPS:
                move = np.zeros(len(theta))
                move[j] = step * max(abs(theta[j]), 1.0)
                up, down = (self.objective(theta + sign * move, block, rows)[0] for sign in (1, -1))
                estimates.append((up - down) / (2 * move[j]))
                # The last term matters only where the loss and its gradient are zero.
                allowed = (
                    5e-3 * abs(gradient[j]) + floor + 1e-6 * abs(up + down - 2 * value) / move[j]
                )
                if abs(estimates[-1] - gradient[j]) <= allowed:
                    break
            else:
                raise _invalid(
                    f"returned the derivative {gradient[j]:.6g} for entry {j} of theta, but finite "
                    f"differences of its loss give {estimates[0]:.6g}: correct the gradient, or "
                    "pass check_loss=False if the loss has kinks"
                )


def check_finite(sums: Array) -> None:
    """Raise an `IncompatibleError` unless the loss and the gradient at the start are finite."""
    if not np.isfinite(sums).all():
        raise _invalid(
            "or its gradient is NaN or infinite at the start: choose a start where both are "
            "defined, scale the features, or look for rows that give log(0) or 0 / 0"
        )
