"""The queries that call a user's loss function: to check it, to evaluate it, and to run SGD."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial, update_wrapper
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._engine.sgd.local_sgd import LocalSteps, StepSums
from dask_dml._engine.sgd.shortfall import MAX_WHITENED, whiten
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.matrix.categorical import expand_codes
from dask_dml._utils.typing import Array
from dask_dml.core._custom import BlockFormat, call_guarded, make_read_only
from dask_dml.errors import IncompatibleError

# The checks use at most this many rows, and this many coordinates of the gradient.
_CHECKED_ROWS = 256
_CHECKED_COORDINATES = 64
_CHECKED_GROUPS = 16  # The more groups, the more often a penalty inside the loss is counted.
# The best step for a finite difference depends on the scale of the data, so several are tried.
_DIFFERENCE_STEPS = (1e-5, 1e-3, 1e-7, 1e-2, 1e-9, 1e-11)
_GRADIENT_RTOL = 5e-3  # how far a derivative may be from its finite difference
_POWER_ITERATIONS = 8


@dataclass(frozen=True, eq=False, kw_only=True)
class CustomObjective:
    """A user's loss and penalty, as functions of a flat vector.

    What is minimized is their sum, divided by the total weight of the rows.
    """

    loss: Callable[..., Any]
    penalty: Callable[[Array], Any] | None = None
    shape: tuple[int, ...]  # the shape of theta
    form: BlockFormat
    n_rows: int
    total_weight: float
    # The solvers work on theta divided by these, which makes up for badly scaled features.
    scales: Array | float = 1.0

    def sum_loss(
        self, theta: Array, block: Block, rows: NDArray[np.intp] | None = None
    ) -> tuple[float, Array]:
        """Return the total loss of the given rows, by default all, and its gradient."""
        X = block.X if rows is None else block.X[rows]
        y = block.y if rows is None else block.y[rows]
        X = self.form.features(expand_codes(X))
        y = make_read_only(y) if self.form.has_target else None
        loss = self.loss
        weight = block.sample_weight
        if weight is not None:
            weight = aligned_weight(weight if rows is None else weight[rows])
            # The wrapper keeps the function's name, for error messages.
            loss = update_wrapper(partial(loss, sample_weight=make_read_only(weight)), loss)
        return self._call("loss", loss, theta, X, y)

    def compute_penalty(self, theta: Array) -> tuple[float, Array]:
        """Return the penalty and its gradient, divided by the total weight."""
        if self.penalty is None:
            return 0.0, np.zeros(len(theta))
        value, gradient = self._call("penalty", self.penalty, theta)
        return value / self.total_weight, gradient / self.total_weight

    def estimate(self, theta: Array, block: Block, rows: NDArray[np.intp]) -> tuple[float, Array]:
        """Estimate the mean loss, and the gradient of the whole objective, from some rows."""
        value, gradient = self.sum_loss(theta, block, rows)
        expected_weight = len(rows) * self.total_weight / self.n_rows
        _, penalty_gradient = self.compute_penalty(theta)
        return value / expected_weight, gradient / expected_weight + penalty_gradient

    def complete(self, theta: Array, sums: Array) -> tuple[float, Array]:
        """Return the objective and its gradient, given the total of `Evaluate` at one point.

        ``sums`` holds the gradient of the loss, followed by the loss itself.
        """
        penalty, penalty_gradient = self.compute_penalty(theta)
        means = sums / self.total_weight
        return float(means[-1]) + penalty, means[:-1] + penalty_gradient

    def _call(
        self, name: str, function: Callable[..., Any], theta: Array, *data: object
    ) -> tuple[float, Array]:
        """Call the user's loss or penalty, as `name` says, and validate what it returns.

        ``data`` is X and y for the loss, and empty for the penalty. ``theta`` and the returned
        gradient are flat and rescaled, as the solvers need them.
        """
        # A trial step may overflow. The solvers notice that, and take a shorter one.
        with np.errstate(all="ignore"):
            result = call_guarded(function, (theta * self.scales).reshape(self.shape), *data)
        if not (isinstance(result, tuple | list) and len(result) == 2):
            type_name = type(result).__name__
            raise _invalid(f"returned {type_name}: return the pair ({name}, gradient)", name)
        value = np.asarray(result[0], np.float64)
        gradient = np.asarray(result[1], np.float64)
        if value.size != 1:
            remedy = "its sum over the rows" if data else "one number"
            raise _invalid(f"returned a {name} of shape {value.shape}: return {remedy}", name)
        is_scalar = gradient.size == 1 and theta.size == 1
        if gradient.shape != self.shape and not is_scalar:
            raise _invalid(
                f"returned a gradient of shape {gradient.shape}, but start has shape {self.shape}: "
                "return one derivative for each entry of theta",
                name,
            )
        return value.item(), gradient.ravel() * self.scales


def _invalid(problem: str, function_name: str = "loss") -> IncompatibleError:
    return IncompatibleError(f"Minimizer's {function_name} function {problem}")


@dataclass(frozen=True, eq=False)
class Evaluate(Query[Array]):
    """Returns a row for each point, with the gradient of a block's loss and then the loss."""

    objective: CustomObjective
    points: Sequence[Array]

    what = "loss and gradient"
    order = 1
    is_aggregate = True

    def __call__(self, block: Block) -> Array:
        """Return a row for each point, with the block's gradient followed by its loss."""
        if not len(block.y):
            return np.zeros((len(self.points), len(self.points[0]) + 1))
        with single_threaded_blas():
            results = [self.objective.sum_loss(theta, block) for theta in self.points]
        return np.array([np.append(gradient, value) for value, gradient in results])


@dataclass(frozen=True, eq=False)
class WholeObjective:
    """The objective on all rows; see `TrueObjective`."""

    run_query: Callable[[Query[Any]], Any]
    objective: CustomObjective
    inspected_block: int

    def differentiate(self, point: Array) -> tuple[float, Array]:
        (sums,) = self.run_query(Evaluate(self.objective, [point]))
        return self.objective.complete(point, sums)

    def evaluate(self, points: Sequence[Array]) -> Array:
        sums = self.run_query(Evaluate(self.objective, points))
        return np.array([value for value, _ in map(self.objective.complete, points, sums)])

    def list_directions(self, point: Array, gradient: Array) -> list[Array]:
        """Return the gradient and, for few enough parameters, a rough Newton direction."""
        if len(point) > MAX_WHITENED:
            return [gradient]
        moments = self.run_query(GradientMoments(self.objective, point, self.inspected_block))
        return [gradient, whiten(gradient, moments)]


@dataclass(frozen=True, eq=False, kw_only=True)
class MiniBatchSteps(LocalSteps):
    """Takes SGD steps on mini-batches of a block. `state` is theta, with the shape (1, 1, d)."""

    objective: CustomObjective

    what = "SGD steps"
    order = 1
    is_aggregate = True

    def penalty(self, state: Array) -> Array:
        value, _ = self.objective.compute_penalty(state[0, 0])
        return np.array([value])

    def __call__(self, block: Block) -> StepSums:
        n_rows = len(block.y)
        rows = self.schedule.select_rows(block.number, n_rows, self.part)
        n_batches = math.ceil(len(rows) / self.schedule.batch_size)
        batches = np.array_split(rows, n_batches) if n_batches else []
        eta = self.eta * self.schedule.compute_rate_factor(n_rows, self.part)
        theta = self.state[0, 0]  # The state has the shape (1, 1, n_parameters).
        mean_loss = 0.0
        with single_threaded_blas(), np.errstate(all="ignore"):
            for batch in batches:
                value, gradient = self.objective.estimate(theta, block, batch)
                theta = theta - eta * gradient
                mean_loss += value * len(batch) / len(rows)
            # The results are weighted by the block's size, for the average over all blocks.
            return StepSums(
                n_rows=n_rows,
                state=n_rows * theta[None, None],
                losses=np.array([n_rows * mean_loss]),
            )


@dataclass(frozen=True, eq=False)
class Inspect(Query[Any]):
    """Base class of the queries that examine the loss function on a few rows of one block."""

    objective: CustomObjective
    theta: Array
    block: int

    def needed_blocks(self) -> list[int]:
        return [self.block]

    def __call__(self, block: Block) -> Any:
        """Call `examine` on a fixed random sample of the rows, avoiding those of weight 0."""
        rng = np.random.default_rng(0)
        rows = np.arange(len(block.y))
        if block.sample_weight is not None and block.sample_weight.any():
            rows = np.flatnonzero(block.sample_weight)
        rows = rng.choice(rows, min(len(rows), _CHECKED_ROWS), replace=False)
        with single_threaded_blas():
            return self.examine(block, rows, rng)

    def examine(self, block: Block, rows: NDArray[np.intp], rng: np.random.Generator) -> Any:
        """Compute the result from the given rows."""
        raise NotImplementedError

    def _list_group_gradients(self, block: Block, rows: NDArray[np.intp]) -> list[Array]:
        """Return the gradients of groups that are just large enough not to reveal their rows."""
        groups = np.array_split(rows, max(len(rows) // MIN_GROUP_ROWS, 1))
        return [self.objective.sum_loss(self.theta, block, group)[1] for group in groups]


class GradientScales(Inspect):
    """Returns a scale for each entry of theta, which evens out the sizes of the derivatives."""

    is_aggregate = True

    def examine(self, block: Block, rows: NDArray[np.intp], rng: np.random.Generator) -> Array:
        """Return 1 / the size of each parameter's derivative; the median size replaces a 0."""
        squares = sum(gradient**2 for gradient in self._list_group_gradients(block, rows))
        sizes = np.sqrt(np.asarray(squares) / len(rows))
        typical = np.median(sizes[sizes > 0.0]) if sizes.any() else 1.0
        return np.asarray(1.0 / np.where(sizes > 0.0, sizes, typical))


class GradientMoments(Inspect):
    """Returns the second moments of the rows' gradients, which resemble the Hessian."""

    is_aggregate = True

    def examine(self, block: Block, rows: NDArray[np.intp], rng: np.random.Generator) -> Array:
        """Sum the outer products of the gradients of small groups of rows."""
        gradients = np.array(self._list_group_gradients(block, rows))
        with np.errstate(all="ignore"):
            return np.asarray(gradients.T @ gradients)


@dataclass(frozen=True, eq=False)
class Curvature(Inspect):
    """Returns the largest eigenvalue of the Hessian of the objective on a mini-batch."""

    batch_size: int
    step: float  # of the finite differences in the power iteration

    is_aggregate = True

    def examine(self, block: Block, rows: NDArray[np.intp], rng: np.random.Generator) -> float:
        """Estimate the Hessian's largest eigenvalue by power iteration.

        The change of the gradient over a small step stands in for the product with the Hessian.
        """
        rows = rows[: self.batch_size]
        direction = rng.normal(size=len(self.theta))
        _, gradient = self.objective.estimate(self.theta, block, rows)
        for _ in range(_POWER_ITERATIONS):
            length = np.linalg.norm(direction) or 1.0
            moved_theta = self.theta + self.step * direction / length
            _, moved_gradient = self.objective.estimate(moved_theta, block, rows)
            direction = (moved_gradient - gradient) / self.step
        return float(np.linalg.norm(direction))


@dataclass(frozen=True, eq=False)
class CheckLoss(Inspect):
    """Raises an error if the loss function is faulty.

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

    def examine(self, block: Block, rows: NDArray[np.intp], rng: np.random.Generator) -> int:
        """Run the checks. The number of rows is returned only because a query needs a result."""
        if block.sample_weight is not None:
            # Equal weights, or zeros, would hide a mistake in their use.
            block = block._replace(sample_weight=rng.uniform(0.5, 2.0, len(block.y)))
        loss = partial(self.objective.sum_loss, block=block, rows=rows)
        check_finite_at_start(self._sum_as_vector(self.theta, block, rows))
        if self.is_smooth:
            # A penalty inside the loss usually vanishes at a start such as zero.
            for distance in (0.0, 0.01, 1.0):
                self._check_sum(_move_away(self.theta, distance, rng), block, rows)
            self._check_weights(block, rows)
            _check_gradient("loss", loss, self.theta, rng)
        return len(rows)

    def _sum_as_vector(self, theta: Array, block: Block, rows: NDArray[np.intp]) -> Array:
        """Return the loss of the rows, followed by its gradient."""
        value, gradient = self.objective.sum_loss(theta, block, rows)
        return np.append(value, gradient)

    def _check_sum(self, theta: Array, block: Block, rows: NDArray[np.intp]) -> None:
        """Raise an error unless the losses and gradients of groups of rows add up to the whole."""
        max_groups = max(len(rows) // MIN_GROUP_ROWS, 1)
        n_groups = min(_CHECKED_GROUPS, max_groups)
        groups = np.array_split(rows, n_groups)
        whole = self._sum_as_vector(theta, block, rows)  # the loss, and then its gradient
        parts = [self._sum_as_vector(theta, block, group) for group in groups]
        if np.isfinite([whole, *parts]).all() and not _adds_up(parts, whole):
            raise _invalid(
                f"does not add up over rows: it is {whole[0]:.6g} for {len(rows)} rows, but "
                f"{np.sum(parts, axis=0)[0]:.6g} in all for {len(groups)} parts of them (or its "
                "gradients differ in this way). Return sums and not means, and pass any term that "
                "does not depend on the rows as Minimizer(penalty=...)"
            )

    def _check_weights(self, block: Block, rows: NDArray[np.intp]) -> None:
        """Raise an error unless doubling the weights doubles the loss and its gradient."""
        if block.sample_weight is None:
            return
        doubled = block._replace(sample_weight=2.0 * block.sample_weight)
        once = self._sum_as_vector(self.theta, block, rows)  # the loss, and then its gradient
        twice = self._sum_as_vector(self.theta, doubled, rows)
        if not _adds_up([once, once], twice):
            raise _invalid(
                f"is {once[0]:.6g}, and {twice[0]:.6g} if sample_weight is doubled: multiply each "
                "row's loss and gradient by its weight"
            )


def check_penalty(objective: CustomObjective, theta: Array, is_smooth: bool) -> None:
    """Raise an `IncompatibleError` unless the penalty and its gradient are finite at ``theta``.

    If ``is_smooth``, the gradient must also agree with finite differences.
    """
    if objective.penalty is None:
        return
    # `compute_penalty` divides by the total weight, but messages should show the user's values.
    penalty = replace(objective, total_weight=1.0).compute_penalty
    value, gradient = penalty(theta)
    if not np.isfinite(np.append(value, gradient)).all():
        raise _invalid("or its gradient is NaN or infinite at start: choose another", "penalty")
    if is_smooth:
        _check_gradient("penalty", penalty, theta, np.random.default_rng(0))


def _adds_up(parts: Sequence[Array], whole: Array) -> bool:
    """Whether the parts sum to `whole`, up to the rounding errors of a float32 loss."""
    magnitude = np.abs(parts).sum(axis=0)
    error = np.abs(np.sum(parts, axis=0) - whole)
    return bool(np.all(error <= 1e-4 * magnitude + 1e-6 * magnitude.max()))


def _move_away(theta: Array, distance: float, rng: np.random.Generator) -> Array:
    """Return a random point near theta. ``distance`` is both a relative and an absolute shift."""
    return theta * (1.0 + distance) + distance * rng.random(len(theta))


def _check_gradient(
    name: str,
    function: Callable[[Array], tuple[float, Array]],
    start: Array,
    rng: np.random.Generator,
) -> None:
    """Compare some entries of the gradient with finite differences of several step sizes.

    Raises `IncompatibleError` if no step size confirms an entry. ``name`` is "loss" or "penalty".
    """
    # Terms that are missing from a gradient often vanish at a start such as zero.
    for theta in (start, _move_away(start, 0.01, rng)):
        value, gradient = function(theta)
        if not np.isfinite(np.append(gradient, value)).all():
            continue
        for j in sorted(rng.permutation(len(theta))[:_CHECKED_COORDINATES]):
            _check_derivative(name, function, theta, j, value=value, gradient=gradient)


def _check_derivative(
    name: str,
    function: Callable[[Array], tuple[float, Array]],
    theta: Array,
    j: int,
    *,
    value: float,
    gradient: Array,
) -> None:
    """Raise an error unless the finite difference of some step size confirms ``gradient[j]``."""
    rounding_error = 1e-5 * np.abs(gradient).max() + 1e-8 * abs(value)
    estimates = []
    for step in _DIFFERENCE_STEPS:
        move = np.zeros(len(theta))
        move[j] = step * max(abs(theta[j]), 1.0)
        up, _ = function(theta + move)
        down, _ = function(theta - move)
        estimates.append((up - down) / (2 * move[j]))
        # This term matters only where the function and its gradient are zero.
        curvature_error = 1e-6 * abs(up + down - 2 * value) / move[j]
        allowed = _GRADIENT_RTOL * abs(gradient[j]) + rounding_error + curvature_error
        if abs(estimates[-1] - gradient[j]) <= allowed:
            return
    raise _invalid(
        f"returned the derivative {gradient[j]:.6g} for entry {j} of theta, but finite "
        f"differences of its {name} give {estimates[0]:.6g}: correct the gradient, or "
        f"pass check_loss=False if the {name} has kinks",
        name,
    )


def check_finite_at_start(sums: Array) -> None:
    """Raise an `IncompatibleError` unless the loss and the gradient at the start are finite."""
    if not np.isfinite(sums).all():
        raise _invalid(
            "or its gradient is NaN or infinite at the start: choose a start where both are "
            "defined, scale the features, or look for rows that give log(0) or 0 / 0"
        )
