"""Asynchronous incremental quasi-Newton method, which converges to the exact optimum.

The loss of each block of rows is approximated by a quadratic model. The model is built from the
block's latest gradient, the point where that gradient was computed, and a Hessian estimate. The
next point minimizes the sum of all models plus the penalty. Whenever a worker *reports* a new
gradient for a block, that block's model changes and the minimizer moves. The optimum is a fixed
point of this process, so the result matches a synchronous fit even if some gradients were stale.
A *sweep* is a period in which every block reports at least one gradient.

See Mokhtari, Eisen & Ribeiro 2018 (IQN); Soori et al. 2020 (DAve-QN).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from zlib import crc32

import numpy as np
import scipy.linalg

from dask_dml._distributed.topologies.membership import (
    PAUSED,
    OnBlock,
    Program,
    Registration,
    Responder,
)
from dask_dml._distributed.topologies.parameter_server.server import (
    ServerClient,
    ServerHost,
    ServerState,
)
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._transport.message import Message
from dask_dml._transport.progress import SweepLog
from dask_dml._utils.typing import Array
from dask_dml.linear_model._asynchronous.block_gradients import BlockEvaluation, evaluate_block
from dask_dml.linear_model._objective.problem import Problem

# The fit stops when the predicted relative decrease of the objective falls to this fraction of
# `tol`. The margin is needed because the optimality gap is checked afterwards with an upper bound,
# which is a few times the true gap.
_TOL_FACTOR = 0.01
# Once every block has sent this many gradients, a synchronous solver takes over.
_MAX_REPORTS = 200
# A block's loss counts as diverged if it is this many times the initial objective.
_DIVERGENCE_FACTOR = 100.0
# The steps count as having overshot if the predicted decrease of the objective exceeds both:
# - `_OVERSHOOT_GROWTH` times the smallest decrease predicted so far;
# - `_OVERSHOOT_FRACTION` of the loss. This second test is needed because the prediction is only an
#   estimate, and can grow near the optimum even if all is well.
_OVERSHOOT_GROWTH = 100.0
_OVERSHOOT_FRACTION = 0.01
# The step size is multiplied by the first factor after an overshoot, and by the second otherwise.
_STEP_DECREASE = 0.25
_STEP_INCREASE = 2.0
# A BFGS update needs at least this cosine between the step and the change of the gradient.
_MIN_COSINE = 1e-12
# It also needs a change of at least this fraction of the gradient's terms. Blocks that report again
# and again while others are stalled would otherwise learn their curvature from rounding errors.
_MIN_RELATIVE_CHANGE = 1e-10
_MIN_STEP_SIZE = 1e-4  # backtracking gives up below this step size
# The inverse Hessian is recomputed after this many BFGS updates, to clear their rounding errors.
_REINVERT_EVERY = 200
_RIDGE = 1e-10  # added to the diagonal of Hessians, as a fraction of the mean diagonal entry


@dataclass(frozen=True, eq=False)
class AsynchronousFit:
    """The configuration of an asynchronous fit, which every worker receives at the start."""

    problem: Problem
    point: Array  # starting point, shape (d,)
    value: float  # objective at `point`
    gradients: Array  # gradient of each block's loss at `point`, shape (n_blocks, d)
    # Hessian of the objective at `point`, from a subsample of each block, shape (d, d).
    hessian: Array
    sample_fraction: float  # fraction of the rows that `hessian` was estimated from
    tol: float  # tolerance on the relative optimality gap
    # How many more gradients a block may have sent than the slowest block; None means no limit.
    staleness: int | None = None

    what = "asynchronous gradients of blocks"
    can_pause = True

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        host = ServerHost(registration, lambda: AsynchronousState(self))
        return host.handle, self._train(registration)

    def _train(self, registration: Registration) -> Program[Message]:
        """Report the gradients of this worker's blocks to the server until the fit ends."""
        yield from registration.join()
        server = ServerClient(registration)
        models: dict[int, BlockModel] = {}
        joined_as = registration.number
        task = yield from server.call("next", values={}, arrays={})
        while task.kind != "finished":
            # If this worker has left and rejoined the fit, it has a new registration number. Its
            # cached quadratic models are then out of date.
            if joined_as != registration.number:
                models = {}
                joined_as = registration.number

            block = task.values["block"]
            n_reports = task.values["number"]
            if block not in models or models[block].n_reports != n_reports:
                models[block] = yield from self._new_model(block)
                if n_reports > 0:
                    # Either another worker had the block before, or the server fell back to an
                    # older state. The server knows what the model has learned since the start.
                    reply = yield from server.call("describe", {"block": block}, arrays={})
                    if reply.kind != "model":  # The server has sent other instructions instead.
                        task = reply
                        continue
                    models[block].restore(reply.values["number"], **reply.arrays)
            task = yield from self._report(task, models[block], server, registration.worker)
        return task

    def _report(
        self, task: Message, model: BlockModel, server: ServerClient, worker: str
    ) -> Program[Message]:
        """Send the server the gradient that a task asks for, and return the next task."""
        point = np.array(task.arrays["point"])
        evaluation = yield from evaluate_block(
            self.problem, point, start=self.point, block=task.values["block"], worker=worker
        )
        if np.all(np.isfinite(evaluation.gradient)) and evaluation.value <= self._max_loss:
            loss = evaluation.value
            arrays = model.update(point, evaluation.gradient)
        else:  # The step has diverged, so the model stays as it is.
            loss = np.inf
            arrays = {}
        model.n_reports += 1
        report = {
            **task.values,
            "number": model.n_reports,
            "loss": loss,
            "checksum": crc32(point.data),  # lets the server check that it means the same point
        }
        return (yield from server.call("update", report, arrays))

    @property
    def _max_loss(self) -> float:
        """The loss above which a block counts as diverged."""
        # The initial objective may happen to be 0, so the total sample weight counts too.
        weight = self.problem.multiplier * self.problem.summary.weight
        return _DIVERGENCE_FACTOR * (abs(self.value) + weight)

    def _new_model(self, block: int) -> Program[BlockModel]:
        """Build the initial quadratic model of a block's loss.

        Its Hessian is estimated on the same subsample of rows as ``self.hessian``.
        """
        spec = EvaluationSpec(self.point, order=2, fraction=self.sample_fraction)
        evaluation = yield OnBlock(block, BlockEvaluation(self.problem, spec))
        n_blocks, d = self.gradients.shape
        # Each block takes an equal share of the ridge that the server adds to the total Hessian.
        hessian = evaluation.hessian + choose_ridge(self.hessian) / n_blocks * np.eye(d)
        return BlockModel(hessian, self.point, self.gradients[block])


class AsynchronousState(ServerState):
    """State of the parameter server in an asynchronous fit."""

    def __init__(self, fit: AsynchronousFit) -> None:
        n_blocks, d = fit.gradients.shape
        super().__init__(n_blocks, fit.staleness)
        self._fit = fit
        hessian = fit.hessian + choose_ridge(fit.hessian) * np.eye(d)
        self._model = ObjectiveModel(
            hessian, penalty_gradient=fit.problem.convexity * fit.point, linear=-fit.gradients
        )
        # The version number of the current point, which is the number of gradients applied so far.
        self._version = 0
        # The most recent points, newest last. Each gradient received produces a new point. Older
        # points are kept while workers may still be computing gradients at them.
        self._points = (fit.point + self._model.minimum())[np.newaxis]
        # For each block, the total number of gradients received when its own latest one arrived.
        self._arrival_versions = np.zeros(n_blocks, int)

        # Per block: the latest loss and gradient, and the point where that gradient was computed.
        self._losses = np.zeros(n_blocks)
        self._gradients = fit.gradients.copy()
        self._gradient_points = np.tile(fit.point, (n_blocks, 1))
        # The two vectors of each BFGS update, shape (n_blocks, n_reports, 2, d).
        self._corrections = np.empty((n_blocks, 0, 2, d))

        self._start = fit.point  # where steps are taken from, and backtracking returns to
        # How many gradients each block had sent when the current sweep began.
        self._n_reports_before_sweep = self._n_reports.copy()
        self._step_size = 1.0  # step size, where 1 is a full Newton step
        # The smallest decrease of the objective predicted at the end of any sweep over the blocks.
        # It is reset after backtracking.
        self._least_decrease = self._expected_decrease(self._points[-1])
        # Whether the fit is backtracking. If so, all blocks must be evaluated at `_start` again.
        self._is_backtracking = False
        self._n_back = 0  # number of times that the fit has backtracked
        self._has_converged = False
        # The objective after each sweep over the blocks. It is approximate, because the blocks'
        # losses were evaluated at different points.
        self._objectives = np.empty(0)

    def log_sweeps(self, log: SweepLog) -> None:
        if self.result is None:
            log.update(self._objectives, passes=self._version / len(self._n_reports))

    def _parts(self) -> tuple[object, ...]:
        return self, self._model

    def _take_report(self, message: Message) -> bool:
        """Apply a report if it is its block's next, and was computed at one of the kept points."""
        values = message.values
        age = self._version - values["version"]  # of the report's point; 0 is the newest
        is_next = values["number"] == self._n_reports[values["block"]] + 1
        if not (is_next and 0 <= age < len(self._points)):
            return False
        if values["checksum"] != crc32(self._points[-1 - age].data):
            # The gradient was computed at a different point that had the same version number. That
            # happens when the server has moved to a new host and lost its most recent points.
            return False
        self._apply(message)
        return True

    def _apply(self, message: Message) -> None:
        """Update a block's quadratic model from a report, and move to the next point."""
        values = message.values
        arrays = message.arrays
        block = values["block"]
        age = self._version - values["version"]  # of the report's point; 0 is the newest
        self._losses[block] = values["loss"]
        has_diverged = "linear" not in arrays  # Such a report has no arrays.
        if not has_diverged:
            self._model.add(block, arrays)
            self._gradients[block] = arrays["gradient"]
            self._gradient_points[block] = self._points[-1 - age]
        self._record_correction(block, arrays)
        self._n_reports[block] += 1
        self._version += 1
        self._arrival_versions[block] = self._version

        n_earlier_sweeps = len(self._objectives)
        point = self._next_point()
        # A block's next gradient is computed at a point no older than its last report.
        oldest_version_in_use = int(self._arrival_versions.min())
        n_needed = self._version + 1 - oldest_version_in_use
        self._points = np.vstack([self._points, point])[-n_needed:]
        has_good_sweep_ended = len(self._objectives) > n_earlier_sweeps and self._step_size == 1.0
        if self._is_over():
            self._finish(point, reason="")
        elif has_good_sweep_ended and values.get("should_pause"):
            self._finish(self._start, PAUSED)  # The next point may yet overshoot.

    def _finish(self, point: Array, reason: str) -> None:
        passes = self._version / len(self._n_reports)
        self.result = Message(
            "finished",
            {"passes": passes, "n_back": self._n_back, "reason": reason},
            {"point": point, "objectives": self._objectives},
        )

    def _record_correction(self, block: int, arrays: Mapping[str, Array]) -> None:
        """Keep a report's BFGS update, or zeros, for a worker that may take over the block."""
        index = self._n_reports[block]
        if index == self._corrections.shape[1]:
            one_more_report = ((0, 0), (0, 1), (0, 0), (0, 0))
            self._corrections = np.pad(self._corrections, one_more_report)
        if "added" in arrays:
            self._corrections[block, index] = arrays["added"], arrays["removed"]

    def _next_point(self) -> Array:
        """Choose the point at which the next gradient is to be computed.

        If every block has now sent a new gradient, first adapt the step size and test convergence.
        """
        minimizer = self._fit.point + self._model.minimum()
        if np.all(self._n_reports > self._n_reports_before_sweep):
            self._end_sweep(minimizer)
        if self._is_backtracking:
            return self._start
        if self._step_size < 1.0:
            return self._start + self._step_size * (minimizer - self._start)
        return minimizer

    def _end_sweep(self, minimizer: Array) -> None:
        """Record the sweep's objective, adapt the step size, and check for convergence.

        If the quadratic model suddenly predicts a much larger decrease, the steps have overshot.
        Then, or if a block's loss has diverged, the next sweep evaluates all blocks at `_start`,
        the last good point, again. This is called backtracking.
        """
        decrease = self._expected_decrease(minimizer)
        loss = float(self._losses.sum())
        penalty = 0.5 * float(self._fit.problem.convexity @ self._start**2)
        self._objectives = np.append(self._objectives, loss + penalty)
        self._n_reports_before_sweep = self._n_reports.copy()

        was_backtracking = self._is_backtracking
        max_plausible_decrease = max(
            _OVERSHOOT_GROWTH * self._least_decrease, _OVERSHOOT_FRACTION * abs(loss)
        )
        has_overshot = decrease > max_plausible_decrease and not was_backtracking
        self._is_backtracking = not np.isfinite(loss) or has_overshot
        if self._is_backtracking:
            self._backtrack()
            return

        # Predict the next sweep's decrease by assuming the same rate of convergence as in this one.
        next_decrease = decrease
        if decrease < self._least_decrease:
            next_decrease = decrease**2 / self._least_decrease
        self._has_converged = next_decrease <= _TOL_FACTOR * self._fit.tol * abs(loss)

        if was_backtracking:  # This sweep only evaluated `_start` again.
            self._least_decrease = decrease
        else:
            self._least_decrease = min(decrease, self._least_decrease)
            self._start = self._points[-1]
            self._step_size = min(_STEP_INCREASE * self._step_size, 1.0)

    def _backtrack(self) -> None:
        self._n_back += 1
        self._step_size *= _STEP_DECREASE
        if self._step_size < _MIN_STEP_SIZE:
            # Backtracking does not help. Give up, and let synchronous rounds from the starting
            # point diagnose the problem.
            self._start = self._fit.point
            self._has_converged = True

    def _expected_decrease(self, minimizer: Array) -> float:
        """Return the decrease that the quadratic model predicts from `_start` to `minimizer`."""
        step = minimizer - self._start
        return 0.5 * float(step @ self._model.hessian @ step)

    def _is_over(self) -> bool:
        """Whether the fit has converged, or every block has sent `_MAX_REPORTS` gradients."""
        return self._has_converged or int(self._n_reports.min()) >= _MAX_REPORTS

    def _next_task(self, peer: int) -> Message:
        block = self._choose_block(peer)
        values = {"block": block, "number": int(self._n_reports[block]), "version": self._version}
        return Message("evaluate", values, {"point": self._points[-1]})

    def answer(self, message: Message) -> Message:
        if message.kind != "describe":
            return super().answer(message)
        # The sender is taking over the block from another worker, and needs the block's quadratic
        # model.
        block = message.values["block"]
        number = int(self._n_reports[block])
        arrays = {
            "point": self._gradient_points[block],
            "gradient": self._gradients[block],
            "corrections": self._corrections[block, :number],
        }
        return Message("model", {"number": number}, arrays)


# -- quadratic models -----------------------------------------------------------------------------


def choose_ridge(hessian: Array) -> float:
    """Return a small value to add to a Hessian's diagonal, in case features are duplicated."""
    return _RIDGE * float(np.trace(hessian)) / len(hessian)


class BlockModel:
    """Quadratic model of one block's loss, kept by the worker that holds the block.

    ``hessian`` is an estimate at the starting point of the fit, and is updated in place.
    """

    def __init__(self, hessian: Array, start: Array, gradient: Array) -> None:
        self.n_reports = 0  # number of gradients that this block has sent to the server
        self._hessian = hessian
        self._start = start
        self._point = start
        self._gradient = gradient

    def restore(self, n_reports: int, point: Array, gradient: Array, corrections: Array) -> None:
        """Rebuild this model from the server's records, such as after its worker was lost."""
        self.n_reports = n_reports
        self._point = point
        self._gradient = gradient
        for added, removed in corrections:
            self._correct(added, removed)

    def update(self, point: Array, gradient: Array) -> dict[str, Array]:
        """Update the model with the gradient at a new point; return the arrays for the server.

        The BFGS update adds the outer product of "added" to the Hessian, and subtracts that of
        "removed". At an offset x from the start, the gradient is ``hessian @ x - linear``.
        """
        arrays = {"gradient": gradient}
        step = point - self._point
        gradient_change = gradient - self._gradient
        expected_change = self._hessian @ step
        curvature = float(step @ gradient_change)
        expected_curvature = float(step @ expected_change)
        norms = float(np.linalg.norm(step) * np.linalg.norm(gradient_change))
        # Skip the BFGS update if the step has zero length or the loss has no curvature along it.
        has_curvature = curvature > _MIN_COSINE * norms and expected_curvature > 0.0
        size_of_terms = np.linalg.norm(gradient) + np.linalg.norm(self._hessian @ point)
        is_above_noise = np.linalg.norm(gradient_change) > _MIN_RELATIVE_CHANGE * size_of_terms
        if has_curvature and is_above_noise:
            arrays["added"] = gradient_change / curvature**0.5
            arrays["removed"] = expected_change / expected_curvature**0.5
            self._correct(arrays["added"], arrays["removed"])
        self._point = point
        self._gradient = gradient
        return arrays | {"linear": self._hessian @ (point - self._start) - gradient}

    def _correct(self, added: Array, removed: Array) -> None:
        self._hessian += np.outer(added, added) - np.outer(removed, removed)


class ObjectiveModel:
    """Sum of the penalty and the quadratic models of all blocks, kept by the server.

    The model's variable x is the offset from the starting point of the fit. Each block applies a
    rank-two BFGS update to its own Hessian, and sends the two update vectors with its gradient. The
    server applies the same update to the total Hessian, so no matrix is ever sent.

    - ``hessian``, shape (d, d): sum of the Hessians; updated in place.
    - ``penalty_gradient``, shape (d,): gradient of the penalty at the starting point.
    - ``linear``, shape (n_blocks, d): linear terms of the blocks' models, defined so that a model's
      gradient is ``hessian @ x - linear``.
    """

    def __init__(self, hessian: Array, penalty_gradient: Array, linear: Array) -> None:
        self.hessian = hessian
        self.linear = linear
        self._penalty = penalty_gradient
        self._total_linear = np.empty(0)
        self._inverse = np.empty(0)
        self._n_corrections = 0
        self._invert()  # This fills in `_total_linear` and `_inverse`.

    def add(self, block: int, arrays: Mapping[str, Array]) -> None:
        """Replace a block's quadratic model, given the arrays from `BlockModel.update`."""
        self._total_linear = self._total_linear + (arrays["linear"] - self.linear[block])
        self.linear[block] = arrays["linear"]
        if "added" in arrays:  # The block has made a BFGS update.
            self._correct(arrays["added"], sign=1.0)
            self._correct(arrays["removed"], sign=-1.0)
            self._n_corrections += 1
        if self._n_corrections == _REINVERT_EVERY:
            self._invert()

    def _correct(self, vector: Array, sign: float) -> None:
        """Add ``sign * vector vector^T`` to the Hessian; update the inverse by Sherman-Morrison."""
        self.hessian += sign * np.outer(vector, vector)
        solved = self._inverse @ vector
        self._inverse -= np.outer(solved, solved) * (sign / (1.0 + sign * float(vector @ solved)))

    def _invert(self) -> None:
        """Recompute the inverse Hessian and the total linear term, to clear rounding errors."""
        factor = scipy.linalg.cho_factor(self.hessian, lower=True)
        identity = np.eye(len(self.hessian))
        # The backup server receives its copy of this matrix in C order. Use C order here too, so
        # that matrix products round identically on both servers.
        self._inverse = np.ascontiguousarray(scipy.linalg.cho_solve(factor, identity))
        self._total_linear = self.linear.sum(axis=0) - self._penalty
        self._n_corrections = 0

    def minimum(self) -> Array:
        """Return the minimizer of the model, as an offset from the starting point of the fit."""
        offset = self._inverse @ self._total_linear
        # One step of iterative refinement compensates for rounding errors in the updated inverse.
        return np.asarray(offset + self._inverse @ (self._total_linear - self.hessian @ offset))
