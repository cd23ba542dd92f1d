"""Runs solvers on rows in memory, without an estimator or an executor."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import compute_block_summary
from dask_dml._engine.solver import _record_types
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml._utils.serialization import Encoded, decode, encode, from_bytes, to_bytes
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import Problem

SQUARES = L2Penalty(1.0)


def draw_target(rng, loss, scores):
    """Targets of a model with these scores, shape (n, K); every class has a row."""
    n = len(scores)
    n_classes = max(loss.n_outputs, 2)
    if isinstance(loss, SquaredLoss):
        return scores[:, 0] + rng.normal(size=n)
    if isinstance(loss, PoissonLoss):
        return rng.poisson(np.exp(np.clip(scores[:, 0], -3.0, 3.0))).astype(np.float64)
    target = (scores[:, :n_classes] + rng.gumbel(size=(n, n_classes))).argmax(axis=1)
    target[:n_classes] = np.arange(n_classes)
    return target


class Case:
    """A problem on rows in memory. `asked` lists the evaluations of the last `solve`."""

    def __init__(
        self, loss, X, target, weight=None, *, penalty=SQUARES, multiplier=1.0, intercept=True
    ):
        is_class = isinstance(loss, LogisticLoss | MultinomialLoss)
        kind = TargetKind.CLASSES if is_class else TargetKind.NUMBERS
        labels = target.astype(np.int64) if is_class else target
        survey = compute_block_summary(kind, ("",) * X.shape[1], 0, X, labels, weight)
        self.X = X
        self.target = target.astype(np.float64)
        self.weight = weight
        self.problem = Problem(loss, penalty, multiplier, survey, intercept)
        self.asked = []

    def goal(self, tol=1e-8, max_iter=1_000):
        return build_goal(self.problem, tol, max_iter)

    def sums(self, point, order=1, **options):
        """The evaluation at a point, of all rows unless the options say otherwise."""
        spec = EvaluationSpec(point, order, **options)
        found = block_statistics(self.problem.request(spec), self.X, self.target, self.weight)
        return self.problem.evaluation(point, found, spec.terms)

    def evaluate(self, spec):
        self.asked.append(spec)
        found = self.sums(**spec._replace(preconditioner_point=None)._asdict())
        if spec.preconditioner_point is None:
            return found
        hessian = self.sums(spec.preconditioner_point, 2).hessian
        preconditioned = np.empty_like(found.gradient)
        for own in self.blocks:
            block = hessian[np.ix_(own, own)]
            # As owners do it, so that constant and equal columns have an inverse.
            block[np.diag_indices_from(block)] += 1e-8 * np.trace(block) / len(block)
            preconditioned[own] = np.linalg.solve(block, found.gradient[own])
        theta = preconditioned.reshape(-1, self.problem.n_terms)
        return replace(found, preconditioned=self.problem.remove_shifts(theta).ravel())

    @property
    def blocks(self):
        """Coordinates of the diagonal blocks of the preconditioner: two halves."""
        return np.array_split(np.arange(self.problem.n_coordinates), 2)

    def solve(self, solver, start=None, *, is_stored=False):
        """Run a solver to its end; with `is_stored`, store and restore its state in each round."""
        self.asked = []
        state = first = solver.start(self.problem.start() if start is None else start)
        while not state.reason:
            if is_stored:
                stored = Encoded(*from_bytes(to_bytes([*encode(state)])))
                state = decode(stored, _record_types(first).__getitem__)
            state = solver.tell(state, self.evaluate(solver.ask(state)))
            assert len(self.asked) < 3_000
        return state
