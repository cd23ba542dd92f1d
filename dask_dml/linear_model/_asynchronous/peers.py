"""Peer-to-peer training of linear models.

Each peer has its own parameters and communicates only with its neighbors. With the default rule,
"tracking", each peer also tracks the gradient of the whole objective: it averages its estimate with
its neighbors' and adds the change in its local gradient. All peers therefore converge to the
optimum, however heterogeneous their data are. The rule "plain" lacks this correction, and stops
at some distance from the optimum.

See Nedić, Olshevsky & Shi 2017 (gradient tracking).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

import numpy as np
import scipy.linalg

from dask_dml._distributed.topologies.membership import Program, Registration, Responder
from dask_dml._distributed.topologies.peers.gossip import Exchange, Gossip, run_gossip
from dask_dml._distributed.topologies.topology import Grouping, Mixing, count_mixings, diameter
from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Peer
from dask_dml._utils.typing import Array
from dask_dml.linear_model._asynchronous.block_gradients import evaluate_block
from dask_dml.linear_model._objective.problem import Problem

# The initial step size, where 1 is a full Newton step. With larger steps, peers
# with heterogeneous data drift apart faster than averaging with neighbors brings them together.
_INITIAL_STEP_SIZE = 0.5
_BACKTRACKING_FACTOR = 4.0  # a step size that proves too large is divided by this
# At regular intervals, the peers check the largest decrease of the objective that any of them still
# predicts (see `Leader`). They reduce the step size if that value has not fallen for `_PATIENCE`
# checks, or has grown by `_DIVERGENCE_FACTOR`.
_PATIENCE = 5
_DIVERGENCE_FACTOR = 100.0
_MAX_ROUNDS = 1000  # peers stop after this many exchanges, even if they have not converged


@dataclass(frozen=True, eq=False)
class PeerFit:
    """The configuration of a peer-to-peer fit, which every worker receives; see `Trainer`."""

    problem: Problem  # its penalty must be smooth
    point: Array  # starting point, shape (d,)
    hessian: Array  # estimate of the objective's Hessian at `point`, shape (d, d)
    n_blocks: int
    # The fit stops when every peer predicts that the objective can fall by less than this.
    tol: float
    rule: str = "tracking"  # or "plain"
    mixing: Mixing = None
    groups: Grouping = None

    can_pause = False

    @property
    def what(self) -> str:
        return f"gradients of peers, rule={self.rule!r}"

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        exchange = Exchange(registration, self.point)
        return exchange.handle, self._train(exchange)

    def _train(self, exchange: Exchange) -> Program[Message]:
        """Train until the fit is over, and return its result."""
        yield from exchange.join()
        program = run_gossip(
            self._lead_or_follow,
            exchange,
            n_blocks=self.n_blocks,
            mixing=self.mixing,
            groups=self.groups,
        )
        return (yield from program)

    def _lead_or_follow(self, gossip: Gossip) -> Program[Message]:
        """Train until the membership changes or the fit ends.

        Only a leader returns. A follower evaluates its leader's points until `fetch` raises
        `GenerationEndedError`.
        """
        if gossip.is_leader:
            return (yield from Leader(self, gossip).train())
        exchange = gossip.exchange
        numbers = count()
        while True:
            exchange.point = yield from exchange.fetch("point", next(numbers), gossip.leader)
            sums = yield from self.sum_blocks(exchange.point, gossip.this_peer)
            gossip.send_to_leader(sums)

    def sum_blocks(self, point: Array, peer: Peer) -> Program[Array]:
        """Return the unpenalized gradient of a worker's blocks, with their total loss appended."""
        total = np.zeros(len(point) + 1)
        for block in sorted(peer.blocks):
            evaluation = yield from evaluate_block(
                self.problem, point, start=self.point, block=block, worker=peer.worker
            )
            total += np.append(evaluation.gradient, evaluation.value)
        return total


class _PeerIterate(NamedTuple):
    """A peer's parameters, and two evaluations of the objective there; see `Leader`."""

    point: Array
    local: Array  # the evaluation on the rows of this peer's group
    tracked: Array  # this peer's estimate of the evaluation on all rows

    @property
    def direction(self) -> Array:
        """The estimate of the preconditioned gradient on all rows."""
        return self.tracked[:-1]


class Leader:
    """The training loop of one peer. It runs until a worker joins or leaves, or the fit ends.

    Each peer leads a group of workers. A group has a single worker, except in the "hybrid"
    topology.

    A peer's *error* is its estimate of how much further the objective can fall. Rounds are grouped
    into *windows*, each long enough for information to reach every peer. During a window, peers
    propagate the largest error that any of them had when the window began. They all end up with the
    same maximum, and so make the same decision: to stop, to continue, or to backtrack with a
    smaller step size.

    An *evaluation* is the vector that `_evaluate` returns: the gradient multiplied by the inverse
    of the estimated Hessian, with the value of the objective appended.
    """

    def __init__(self, fit: PeerFit, gossip: Gossip) -> None:
        self._fit = fit
        self._gossip = gossip
        self._exchange = gossip.exchange
        self._n_groups = len(gossip.matrix)
        self._n_mixings = count_mixings(gossip.matrix) if fit.rule == "tracking" else 1
        # After this many steps, news from any peer has reached all the others.
        self._window = math.ceil(diameter(gossip.matrix) / self._n_mixings)
        self._cholesky = scipy.linalg.cho_factor(fit.hessian)
        # The largest estimate, among those this peer has heard, of how far the objective can fall.
        self._max_error = np.inf
        self._n_evaluations = 0

    def train(self) -> Program[Message]:
        """Take steps until all peers have converged, and return the result."""
        n_backtracks = 0
        while True:
            step_size = _INITIAL_STEP_SIZE / _BACKTRACKING_FACTOR**n_backtracks
            point = yield from self._descend(step_size)
            if point is not None:
                break
            n_backtracks += 1  # The steps were too large.
        objectives = self._exchange.objectives
        values = {
            "n_rounds": self._gossip.n_swaps,
            "n_back": n_backtracks,
            "passes": len(objectives),
        }
        return Message("finished", values, {"point": point, "objectives": np.array(objectives)})

    def _descend(self, step_size: float) -> Program[Array | None]:
        """Iterate with a fixed step size. Return the last point, or None if steps are too large.

        A peer's error is how much further it expects the objective to fall. After each window of
        steps, all peers know the largest error from its beginning, and so decide alike.
        """
        advance = self._take_plain_step if self._fit.rule == "plain" else self._take_tracking_step
        iterate = yield from self._start()
        own_error = self._expected_decrease(iterate.direction)
        if not np.isfinite(own_error):
            # No step can help, so let the synchronous solver that runs next diagnose the problem.
            return iterate.point

        least_error = np.inf
        n_worse = 0
        while n_worse < _PATIENCE:
            point_before_window = iterate.point
            self._max_error = own_error  # Exchanges raise it to the maximum over all peers.
            for _ in range(self._window):
                previous_point = iterate.point
                iterate = yield from advance(iterate, step_size)
            last_direction = (iterate.point - previous_point) / step_size
            own_error = self._expected_decrease(last_direction)

            if self._max_error <= self._fit.tol or self._gossip.n_swaps >= _MAX_ROUNDS:
                return (yield from self._consensus(iterate.point))
            if self._max_error > _DIVERGENCE_FACTOR * least_error:
                return None
            if self._max_error < least_error:
                least_error = self._max_error
                n_worse = 0
                self._exchange.point = point_before_window  # the best point to start again from
            else:
                n_worse += 1
        return None

    def _expected_decrease(self, direction: Array) -> float:
        """Return the predicted decrease of the objective for a Newton step along `direction`."""
        return 0.5 * float(direction @ self._fit.hessian @ direction)

    def _start(self) -> Program[_PeerIterate]:
        """Agree on a starting point with the other peers, and evaluate the objective there."""
        point = yield from self._consensus(self._exchange.point)
        self._exchange.point = point
        local = yield from self._evaluate(point)
        # Initialize `tracked` with the mean over all peers, because this peer's own gradient may be
        # far from the global one.
        tracked = yield from self._consensus(local)
        objective = tracked[-1]
        self._exchange.objectives.append(objective)
        return _PeerIterate(point, local, tracked)

    def _consensus(self, array: Array) -> Program[Array]:
        """Approximate an array's mean over all peers by repeatedly averaging with neighbors."""
        for _ in range(self._window):
            array = yield from self._mix(array)
        return array

    def _take_tracking_step(self, iterate: _PeerIterate, step_size: float) -> Program[_PeerIterate]:
        """Step, average with the neighbors, and add the local change to the tracked evaluation."""
        moved = iterate.point - step_size * iterate.direction
        # Both vectors travel in one message.
        mixed = yield from self._mix(np.concatenate([moved, iterate.tracked]))
        point, tracked = np.split(mixed, [len(moved)])
        local = yield from self._evaluate(point)
        tracked = tracked + local - iterate.local
        objective = tracked[-1]
        self._exchange.objectives.append(objective)
        return _PeerIterate(point, local, tracked)

    def _take_plain_step(self, iterate: _PeerIterate, step_size: float) -> Program[_PeerIterate]:
        """Step along the mean of the gradients that the neighbors have at this peer's point."""
        mean = yield from self._mix_evaluations(iterate.point)
        direction = mean[:-1]  # The last entry is the objective.
        return iterate._replace(point=iterate.point - step_size * direction, tracked=mean)

    def _mix_evaluations(self, point: Array) -> Program[Array]:
        """Have each neighbor run `_evaluate` at this peer's point; return the weighted mean.

        That is a preconditioned gradient with the objective appended. A peer counts as one of its
        own neighbors.
        """
        neighbor_points = yield from self._exchange_arrays(point)
        swap_number = self._gossip.n_swaps
        # Evaluate the neighbors' points for them, and then collect what they did for this peer.
        for neighbor, neighbor_point in zip(self._gossip.neighbors, neighbor_points, strict=True):
            evaluation = yield from self._evaluate(neighbor_point)
            self._exchange.publish(f"evaluation for {neighbor.number}", swap_number, evaluation)
        mean = np.zeros(len(point) + 1)
        for neighbor, weight in zip(self._gossip.neighbors, self._gossip.weights, strict=True):
            kind = f"evaluation for {self._gossip.this_peer.number}"
            mean += weight * (yield from self._exchange.fetch(kind, swap_number, neighbor))
        # Each neighbor's point has cost a pass over the data, and each pass has an objective.
        self._exchange.objectives.extend([mean[-1]] * len(neighbor_points))
        return mean

    def _mix(self, array: Array) -> Program[Array]:
        """Take the weighted mean of an array and the neighbors' arrays, `_n_mixings` times."""
        for _ in range(self._n_mixings):
            array = self._gossip.weights @ (yield from self._exchange_arrays(array))
        return array

    def _exchange_arrays(self, array: Array) -> Program[Array]:
        """Send an array to the neighbors, and return theirs and this peer's own as rows.

        `_max_error` travels along as an extra entry, and is raised to the largest one received.
        """
        swapped = yield from self._gossip.swap(np.append(array, self._max_error))
        self._max_error = float(swapped[:, -1].max())
        return swapped[:, :-1]

    def _evaluate(self, point: Array) -> Program[Array]:
        """Return the preconditioned gradient on this group's rows, with the objective appended.

        The loss is multiplied by the number of groups. Averaging the results of all groups
        therefore gives the values for the full data.
        """
        self._gossip.log_sweeps(self._exchange.objectives)
        number = self._n_evaluations
        self._n_evaluations += 1
        # The group's other workers fetch this point, and send back the sums of their blocks.
        self._exchange.publish("point", number, point)
        own_sums = yield from self._fit.sum_blocks(point, self._gossip.this_peer)
        group_sums = yield from self._gossip.sum_group(own_sums)
        loss_gradient = self._n_groups * group_sums[:-1]
        loss = self._n_groups * group_sums[-1]

        convexity = self._fit.problem.convexity  # the L2 penalty's curvature
        gradient = loss_gradient + convexity * point
        objective = loss + 0.5 * float(convexity @ point**2)
        direction = scipy.linalg.cho_solve(self._cholesky, gradient, check_finite=False)
        return np.append(direction, objective)
