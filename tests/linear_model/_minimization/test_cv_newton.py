"""All penalties and folds of a cross-validation are solved at once, each to its own optimum."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest
from support.solving import Case

from dask_dml._engine.data_summary import EncodedBlock, EncodeTarget, FoldAssignment
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._engine.sums import add_results
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, SquaredLoss
from dask_dml.linear_model._minimization.builders import build_proximal_newton
from dask_dml.linear_model._minimization.cv_newton import JointNewton
from dask_dml.linear_model._objective.folds import FoldEncoder, FoldRequest, NegativeLogLoss
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty, L2Penalty

P = 3
N_FOLDS = 3
SQUARES = (L2Penalty(1.0),)
LOSSES = {"logistic": LogisticLoss(), "multinomial": MultinomialLoss(3), "squared": SquaredLoss()}


class Folds:
    """Rows in three folds, and a member for each penalty and fold."""

    def __init__(self, name, multipliers, penalties=SQUARES, *, n=300, spread=1.0):
        rng = np.random.default_rng(7)
        self.X = rng.normal(size=(n, P)) + 0.5
        scores = spread * self.X @ rng.normal(size=(P, 3)) + rng.gumbel(size=(n, 3))
        self.loss = LOSSES[name]
        n_classes = max(self.loss.n_outputs, 2)
        is_squared = name == "squared"
        self.y = scores[:, 0] if is_squared else scores[:, :n_classes].argmax(axis=1)
        self.folds = np.arange(n) % N_FOLDS
        self.problems = [
            Case(self.loss, self.X, self.y, penalty=penalty, multiplier=factor).problem
            for factor in multipliers
            for penalty in penalties
        ]
        self.requests = []

    def solve(self, tol):
        """Solve the members that are scored, and return the solver and the state of all."""
        first = self.problems[0]
        encoder = FoldEncoder(EncodeTarget(), [self.folds])
        theta = first.request(EvaluationSpec(first.start(), 1)).theta
        joint = JointNewton(
            self.problems, N_FOLDS, encoder, theta, NegativeLogLoss(), tol, max_iter=100
        )
        state = joint.start()
        half = len(self.X) // 2
        while isinstance(request := joint.ask(state), FoldRequest):
            self.requests.append(request.requests)
            blocks = (
                request.evaluate(
                    EncodedBlock(self.X[s], self.y[s], None, FoldAssignment(self.folds[s], None))
                )
                for s in (slice(half), slice(half, None))
            )
            state = joint.tell(state, request, reduce(add_results, blocks))
            assert len(self.requests) < 80
        assert not state.joint.get_unsolved_mask(tol)[joint.scored].any()
        return joint, state.joint

    def true_gap(self, state, number):
        """The relative gap of a member, by a solver for its problem alone."""
        penalty, held_out = divmod(number, N_FOLDS + 1)
        problem = self.problems[penalty]
        training = self.folds != held_out  # the last member of a penalty holds out none
        case = Case(self.loss, self.X[training], self.y[training])
        case.problem = problem
        solver = Newton(case.goal(1e-14, 100))
        if problem.penalty.absolute:
            solver = build_proximal_newton(problem, 1e-14, 100)
        value = case.sums((state.trial[number] * problem.scale).ravel()).value
        return (value - case.sums(case.solve(solver).point).value) / value


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("tol", [1e-4, 1e-10])
@pytest.mark.parametrize(
    "penalties",
    [SQUARES, [L2Penalty(1.0), ElasticNetPenalty(0.5, 0.5), ElasticNetPenalty(0.0, 1.0)]],
    ids=["squares", "absolute"],
)
def test_every_model_is_within_its_gap(name, tol, penalties):
    folds = Folds(name, [1e-3, 0.1, 10.0], penalties)
    joint, state = folds.solve(tol)
    solved = np.flatnonzero(~state.get_unsolved_mask(tol))
    assert set(solved) >= set(joint.scored.ravel())
    for number in solved:
        assert folds.true_gap(state, number) <= max(state.gap[number], 1e-13)
        problem = folds.problems[number // (N_FOLDS + 1)]
        if problem.penalty.strength == 0.0 and problem.multiplier < 0.01:
            assert not state.trial[number][:, :-1].any()


def test_a_quadratic_takes_one_evaluation_point_for_all_models():
    folds = Folds("squared", np.logspace(-3, 3, 20))
    folds.solve(1e-10)
    assert [len(asked) for asked in folds.requests] == [1]


def test_models_share_evaluation_points():
    folds = Folds("logistic", np.logspace(1, 3, 20))
    folds.solve(1e-4)
    # There are 80 members, and each would take four or five points by itself.
    assert sum(map(len, folds.requests)) <= 80


def test_steps_that_overshoot_are_shortened():
    Folds("logistic", [1e6], spread=40.0).solve(1e-10)


def test_with_many_rows_the_hessian_of_a_subsample_is_enough():
    folds = Folds("logistic", [1e-3, 1.0], n=40_000)
    joint, state = folds.solve(1e-7)
    assert 0.0 < min(asked.gram_fraction for (asked, *_) in folds.requests) < 0.5
    for number in (joint.models[0, 1], joint.models[1, 0], joint.models[1, 2]):
        # An estimate, which is close and no bound.
        assert folds.true_gap(state, number) <= 1.1 * state.gap[number]
        assert state.gap[number] <= 1e-7
