"""Fits whose workers train out of step, each on its own blocks, and exchange messages.

Their result is the first point of a few rounds in step, which certify its gap.

The workers have a parameter server (`asynchronous`), or they are peers: each has parameters of its
own and talks to its neighbours only. With the rule "tracking", which is the default, each peer also
tracks the gradient of the whole objective: it mixes its estimate with those of its neighbours, and
adds the changes of its own gradient. So all peers end at the optimum, however unlike their rows
are. The other two rules do not have this correction, and stop at some distance from the optimum.

See Nedić, Olshevsky & Shi 2017 (gradient tracking); Lian et al. 2017 (D-PSGD).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, cast

import numpy as np
import scipy.linalg

from dask_dml._asynchronous.membership import (
    Answerer,
    EpochEndedError,
    Exchange,
    Member,
    OnBlock,
    Program,
    Registration,
    Trained,
    Trainer,
)
from dask_dml._asynchronous.runner import TrainingQuery
from dask_dml._asynchronous.topology import (
    TrainingPlan,
    arrange_groups,
    count_mixings,
    diameter,
    mixing_weights,
)
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.fault_events import TOO_FAR, FaultEvent
from dask_dml._engine.loop import (
    Event,
    FitEnded,
    FitStarted,
    Listener,
    RoundEnded,
    RunSpec,
    join_results,
    pass_to_all,
)
from dask_dml._engine.query import A, Executor, Query, RoundResult
from dask_dml._engine.solver import BIASED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._asynchronous.incremental_newton import (
    AsynchronousFit,
    BlockEvaluation,
    Journal,
    choose_ridge,
    read_journal,
    write_journal,
)
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.queries import SumsOfBlocks
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.auto import choose_around_training
from dask_dml.linear_model._solvers.minimize import Outcome, minimise
from dask_dml.linear_model._solvers.newton import Newton
from dask_dml.linear_model._solvers.protocol import Goal, Minimiser
from dask_dml.linear_model._solvers.subsampled import GRAM_COST, growing_shares

# Most coefficients of a fit out of step, whose server keeps a matrix of all pairs.
_MOST_COORDINATES = 4000
# The first estimate of the Hessian takes about as long as so many passes for a gradient.
_HESSIAN_PASSES = 0.5
# Peers finish at this share of the tolerance. The rounds in step that follow bound the gap by a few
# times what is left.
_PEERS_CLOSER = 0.1
# Length of the first steps; a Newton step has length 1. With longer ones, peers with unlike rows
# move apart faster than they agree.
_STEP = {"tracking": 0.5, "d-psgd": 0.1, "plain": 0.5}
# Peers take shorter steps if the error has not fallen for so many windows, or has risen so much.
_PATIENCE = 5
_DIVERGED = 100.0
_MOST_ROUNDS = 1000  # peers finish after so many exchanges, even if they have not converged


def minimise_out_of_step(
    plan: TrainingPlan,
    problem: Problem,
    start: Array,
    executor: Executor,
    run: RunSpec,
    survey: RoundResult[Survey],
    listeners: Sequence[Listener],
    passes: float,
    kept_share: float,
) -> Outcome:
    """Have workers train on their own, and certify the result in step.

    See `minimise` for the parameters, and `choose_solver` for ``kept_share``. IncompatibleError
    says that the problem has too many coefficients, or that the journal belongs to another fit.
    """
    d = problem.n_coordinates
    if d > _MOST_COORDINATES:
        raise IncompatibleError(
            f"Runtime(topology={plan.topology!r}, consistency={plan.consistency!r}) keeps a matrix "
            f"of all pairs of coefficients, and there are {d:,}: use the default for more than "
            f"{_MOST_COORDINATES:,}"
        )
    row_chunks = executor.source.row_chunks
    journal = read_journal(plan.journal, row_chunks)
    emit = pass_to_all(listeners)
    emit(FitStarted(run, survey))
    rounds = Rounds(run, emit, passes)
    shared = executor, run, survey, (rounds.pass_on,)

    def run_in_step(solver: Minimiser[Any], first: Array) -> Outcome:
        return minimise(problem, solver, first, *shared, rounds.passes, compares_workers=True)

    before, after = choose_around_training(problem, run.tol, run.max_iter, kept_share)
    # A warm start is better than the optimum of a sample.
    if before is not None and np.array_equal(start, problem.start()):
        start = run_in_step(before, start).state.point
    trainer = _make_trainer(plan, problem, start, executor, rounds, journal)
    if trainer is not None:
        with executor.open_network(plan.transport) as network:
            result = executor.ask(TrainingQuery(trainer, network))
        trained = result.total.result
        if plan.journal is not None and journal is None:
            write_journal(plan.journal, row_chunks, trained.arrays["journal"])
        what = "gradients of blocks that did not wait for each other"
        if not plan.has_server:
            what = f"gradients of peers, rule={plan.rule!r}"
        rounds.add_sweeps(what, result, _find_long_steps(run, result))
        start = trained.arrays["point"]
    if plan.rule == "tracking":
        outcome = run_in_step(after, start)
    else:
        # The other rules stop short of the optimum. Their result stays, and only gets a gap.
        outcome = run_in_step(Newton(Goal.from_problem(problem, 0.0, 0)), start)
        reason = check_convergence(outcome.state.gap, run.tol, obstacle=BIASED)
        outcome = replace(outcome, state=replace(outcome.state, reason=reason))
    emit(FitEnded(run, outcome.state.reason, outcome.state.gap))
    return outcome


@dataclass
class Rounds:
    """Numbers the rounds of a fit with several stages, and passes them on to a listener."""

    run: RunSpec
    emit: Listener
    passes: float  # passes over the full data so far
    n_rounds: int = 0
    spent: list[RoundResult[Any]] = field(default_factory=list)  # costs that no round has yet

    def pass_on(self, event: Event) -> None:
        """Pass on a round of a stage; stages begin and end without notice."""
        if isinstance(event, RoundEnded):
            self.emit(replace(event, round=self.n_rounds))
            self.passes = event.passes
            self.n_rounds += 1

    def ask(self, executor: Executor, query: Query[A]) -> A:
        """Ask a query that prepares the next rounds."""
        result = executor.ask(query, self.n_rounds)
        self.spent.append(result)
        return result.total

    def add_sweeps(
        self, what: str, result: RoundResult[Trained], faults: Sequence[FaultEvent]
    ) -> None:
        """Report each sweep of a training; all have the same share of its time and messages."""
        trained = result.total.result
        objectives = trained.arrays["objectives"].tolist()
        whole = join_results([*self.spent, replace(result, passes=trained.values["passes"])])
        share = 1.0 / len(objectives)
        part = replace(
            whole,
            seconds=share * whole.seconds,
            busy_s={worker: share * busy_s for worker, busy_s in whole.busy_s.items()},
            nbytes=round(share * whole.nbytes),
            faults=(),
        )
        sweep = partial(RoundEnded, self.run, round=0, order=1, what=what, gap=np.nan, n_iter=0)
        for number, objective in enumerate(objectives, 1):
            if number == len(objectives):
                part = replace(part, faults=(*whole.faults, *faults))
            passes = self.passes + share * whole.passes
            self.pass_on(sweep(objective=objective, passes=passes, result=part))


def _make_trainer(
    plan: TrainingPlan,
    problem: Problem,
    point: Array,
    executor: Executor,
    rounds: Rounds,
    journal: Journal | None,
) -> Trainer | None:
    """Make the trainer of a plan, which starts at a point.

    None if the derivatives there are not finite: rounds in step find out which worker is to blame.
    """
    # The first estimate of the Hessian is from this share of the rows.
    cheap = _HESSIAN_PASSES / (GRAM_COST * problem.n_coordinates)
    share = min(max(cheap, growing_shares(problem.survey.n_rows, problem.n_terms)[0]), 1.0)
    sums = rounds.ask(executor, problem.request(Ask(point, 2, share)))
    with single_threaded_blas():
        found = problem.evaluation(point, sums)
    hessian, tol = cast("Array", found.hessian), rounds.run.tol
    if not np.isfinite(hessian).all():
        return None
    if not plan.has_server:
        hessian = hessian + choose_ridge(hessian) * np.eye(len(point))
        groups = (plan.groups or "hosts") if plan.topology == "hybrid" else None
        tol, n_blocks = _PEERS_CLOSER * tol * abs(found.value), len(executor.source.row_chunks)
        return PeerFit(problem, point, hessian, n_blocks, tol, plan.rule, plan.mixing, groups)
    separate = rounds.ask(executor, SumsOfBlocks(problem.request(Ask(point, 1))))
    losses = [problem.losses(block) for block in separate.blocks]
    value = sum(loss.value for loss in losses) + 0.5 * float(problem.convexity @ point**2)
    gradients = np.stack([loss.gradient for loss in losses])
    if not np.isfinite(gradients).all():
        return None
    return AsynchronousFit(
        problem, point, value, gradients, hessian, share, tol, plan.staleness, journal
    )


def _find_long_steps(run: RunSpec, result: RoundResult[Trained]) -> list[FaultEvent]:
    """Make an event if steps went too far on the way."""
    trained = result.total.result
    n_back, n_sweeps = trained.values["n_back"], len(trained.arrays["objectives"])
    if not n_back:
        return []
    evidence = f"the objective rose in {n_back} of {n_sweeps} sweeps over the data"
    action = "went back to the point before, and took shorter steps"
    # Such a sweep is lost, and the next one looks at the old point again.
    cost_s = min(2.0 * n_back / n_sweeps, 1.0) * result.seconds
    return [FaultEvent(time.time(), TOO_FAR, "", evidence, action, cost_s, run=run.run_id)]


@dataclass(frozen=True, eq=False)
class PeerFit:
    """All that the members of a fit among peers know from the start; see `Trainer`."""

    problem: Problem  # with a smooth penalty
    point: Array  # Where the fit starts. Shape (d,).
    hessian: Array  # An estimate of the objective's Hessian there. Shape (d, d).
    n_blocks: int
    tol: float  # the fit ends when each peer expects to lower the objective by less than this
    rule: str = "tracking"  # one of "tracking", "d-psgd", "plain"
    mixing: str | Array | None = None  # Result of `check_mixing`. Shape (N, N).
    # Addresses of the workers in each group. The members of a group are in step, and their leader
    # is a peer. None is a group for each member; "hosts" is one for each host.
    groups: str | Sequence[Sequence[str]] | None = None

    def programs(self, registration: Registration) -> tuple[Answerer, Program[Message]]:
        exchange = Exchange(registration, self.point)
        return exchange.handle, self._train(registration, exchange)

    def _train(self, registration: Registration, exchange: Exchange) -> Program[Message]:
        """Train until the fit is over, and return its result."""
        yield from exchange.join()
        while True:
            yield from registration.wait_for_members(self.n_blocks)
            if registration.result is not None:
                return registration.result
            with suppress(EpochEndedError):
                yield from self._train_for_an_epoch(registration, exchange)

    def _train_for_an_epoch(self, registration: Registration, exchange: Exchange) -> Program[None]:
        """Train until the members change or the fit is over; both raise `EpochEndedError`."""
        members = exchange.begin_epoch()
        own = next(member for member in members if member.number == registration.number)
        groups = arrange_groups(members, self.groups)
        # If a member was lost, there may be more groups or fewer, which use the default.
        is_first = all(member.number < len(members) for member in members)
        if isinstance(self.mixing, np.ndarray) and is_first and len(self.mixing) != len(groups):
            raise IncompatibleError(
                f"Runtime(mixing=...) has shape {self.mixing.shape}, but {len(groups)} peers train "
                "together: give a weight for each pair of them. Workers without blocks are no "
                f"peers, and X has {self.n_blocks} blocks"
            )
        rank = next(rank for rank, group in enumerate(groups) if own in group)
        leader = groups[rank][0]
        if leader == own:
            result = yield from Leader(self, exchange, groups, rank).train()
            yield from registration.finish(result)
            return
        for number in count():
            exchange.point = yield from exchange.fetch("point", number, leader)
            exchange.publish("sums", number, (yield from self.sum_blocks(exchange.point, own)))

    def sum_blocks(self, point: Array, member: Member) -> Program[Array]:
        """Add up the gradients of a member's blocks without the penalty, and the losses."""
        total = np.zeros(len(point) + 1)
        for block in sorted(member.blocks):
            found = yield OnBlock(block, BlockEvaluation(self.problem, Ask(point, 1)))
            total += np.append(found.gradient, found.value)
        return total


class Leader:
    """A peer in one epoch: the leader of a group, which has one member unless a fit is hybrid.

    Rounds are counted in *windows*, in each of which news reaches all peers. Peers pass on the
    largest error that one of them had when the window began. So all know the same number when it
    ends, and decide the same: to finish, to go on, or to go back and take shorter steps.

    An *evaluation* is a gradient, multiplied by the inverse of the estimated Hessian, and the value
    of the objective.
    """

    def __init__(
        self, fit: PeerFit, exchange: Exchange, groups: Sequence[Sequence[Member]], rank: int
    ) -> None:
        self._fit = fit
        self._exchange = exchange
        self._own, *self._followers = groups[rank]
        self._n_groups = len(groups)
        weights = mixing_weights(fit.mixing, len(groups))
        # Messages go both ways also where only one of two peers uses them.
        linked = np.flatnonzero((weights[rank] > 0.0) | (weights[:, rank] > 0.0))
        self._neighbours = [groups[other][0] for other in linked.tolist()]
        self._weights = weights[rank, linked]
        self._n_mixings = count_mixings(weights) if fit.rule == "tracking" else 1
        self._window = -(-diameter(weights) // self._n_mixings)
        self._factor = scipy.linalg.cho_factor(fit.hessian)
        self._error = np.inf  # the largest that has reached this peer
        self._n_rounds = 0
        self._n_evaluations = 0

    def train(self) -> Program[Message]:
        """Take steps until all peers have converged, and return the result."""
        step, n_back = _STEP[self._fit.rule], 0
        while (point := (yield from self._descend(step / 4.0**n_back))) is None:
            n_back += 1
        objectives = self._exchange.objectives
        values = {"n_rounds": self._n_rounds, "n_back": n_back, "passes": len(objectives)}
        return Message("finished", values, {"point": point, "objectives": np.array(objectives)})

    def _descend(self, step: float) -> Program[Array | None]:
        """Take steps of a certain length; return None if it is too long."""
        least, n_worse = np.inf, 0
        point, own, tracked = yield from self._start()
        error = self._expected_decrease(tracked[:-1])
        if not np.isfinite(error):
            return point  # no steps lead on from here, and rounds in step will say what is wrong
        while n_worse < _PATIENCE and not self._error > _DIVERGED * least:
            first, self._error = point, error
            for _ in range(self._window):
                last = point
                point, own, tracked = yield from self._advance(point, own, tracked, step)
            error = self._expected_decrease((point - last) / step)
            if self._error <= self._fit.tol or self._n_rounds >= _MOST_ROUNDS:
                return (yield from self._agree(point))
            n_worse += 1
            if self._error < least:
                least, n_worse, self._exchange.point = self._error, 0, first
        return None

    def _expected_decrease(self, direction: Array) -> float:
        """Return by how much a Newton step should lower the objective."""
        return 0.5 * float(direction @ self._fit.hessian @ direction)

    def _start(self) -> Program[tuple[Array, Array, Array]]:
        """Return the first point, the evaluation of the own rows, and an estimate for all rows."""
        point = self._exchange.point = yield from self._agree(self._exchange.point)
        own = yield from self._evaluate(point)
        # The gradient of a peer's own rows may lead far away.
        tracked = yield from self._agree(own)
        self._exchange.objectives.append(tracked[-1])
        return point, own, tracked

    def _agree(self, array: Array) -> Program[Array]:
        """Return nearly the mean over all peers."""
        for _ in range(self._window):
            array = yield from self._mix(array)
        return array

    def _advance(
        self, point: Array, own: Array, tracked: Array, step: float
    ) -> Program[tuple[Array, Array, Array]]:
        """Take a step; see `_start` for the arrays."""
        if self._fit.rule == "plain":
            mean = yield from self._mix_evaluations(point)
            return point - step * mean[:-1], own, mean
        sent = np.concatenate([point - step * tracked[:-1], tracked])
        point, tracked = np.split((yield from self._mix(sent)), [len(point)])
        new = yield from self._evaluate(point)
        tracked = tracked + new - own
        if self._fit.rule == "d-psgd":
            tracked[:-1] = new[:-1]
        self._exchange.objectives.append(tracked[-1])
        return point, new, tracked

    def _mix_evaluations(self, point: Array) -> Program[Array]:
        """Have all neighbours evaluate their rows at this peer's point, and return the mean."""
        points, number = (yield from self._swap(point)), self._n_rounds
        for neighbour, theirs in zip(self._neighbours, points, strict=True):
            evaluation = yield from self._evaluate(theirs)
            self._exchange.publish(f"evaluation for {neighbour.number}", number, evaluation)
        mean = np.zeros(len(point) + 1)
        for neighbour, weight in zip(self._neighbours, self._weights, strict=True):
            kind = f"evaluation for {self._own.number}"
            mean += weight * (yield from self._exchange.fetch(kind, number, neighbour))
        self._exchange.objectives += len(points) * [mean[-1]]
        return mean

    def _mix(self, array: Array) -> Program[Array]:
        """Return the mean of the neighbours' arrays, after as many rounds as the graph needs."""
        for _ in range(self._n_mixings):
            array = self._weights @ (yield from self._swap(array))
        return array

    def _swap(self, array: Array) -> Program[Array]:
        """Give an array to all neighbours, and return theirs, one a row."""
        self._n_rounds += 1
        self._exchange.publish("round", self._n_rounds, np.append(array, self._error))
        swapped = np.empty((len(self._neighbours), len(array) + 1))
        for row, neighbour in zip(swapped, self._neighbours, strict=True):
            row[:] = yield from self._exchange.fetch("round", self._n_rounds, neighbour)
        self._error = float(swapped[:, -1].max())
        return swapped[:, :-1]

    def _evaluate(self, point: Array) -> Program[Array]:
        """Evaluate the objective as if the rows of all groups were those of this one.

        The mean over all groups is the objective.
        """
        number = self._n_evaluations
        self._n_evaluations += 1
        self._exchange.publish("point", number, point)
        total = yield from self._fit.sum_blocks(point, self._own)
        for member in self._followers:
            total += yield from self._exchange.fetch("sums", number, member)
        convexity = self._fit.problem.convexity
        gradient = self._n_groups * total[:-1] + convexity * point
        value = self._n_groups * total[-1] + 0.5 * float(convexity @ point**2)
        return np.append(scipy.linalg.cho_solve(self._factor, gradient, check_finite=False), value)
