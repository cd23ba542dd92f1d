"""Decentralized local SGD, in which peers average their parameters with their neighbors.

In each round, every peer takes SGD steps on its own blocks. The peers then approximate the mean of
their results by gossip. No process sees the updates of more than its neighbors. The first peer
that meets the stopping criterion ends the fit with its own parameters.

See Koloskova et al. 2020, "A unified theory of decentralized SGD with changing topology and local
updates".
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from itertools import count
from typing import Any

import numpy as np

from dask_dml._distributed.topologies.membership import OnBlock, Program, Registration, Responder
from dask_dml._distributed.topologies.peers.gossip import Exchange, Gossip, run_gossip
from dask_dml._distributed.topologies.sgd_steps import check_steps
from dask_dml._distributed.topologies.topology import Grouping, Mixing, count_mixings
from dask_dml._engine.sgd.local_sgd import DescentState, LocalSGD, LocalSteps, StepSums
from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Peer
from dask_dml._utils.serialization import Encoded, encode, from_bytes, to_bytes
from dask_dml._utils.typing import Array

# After a round, peers average until this fraction of the differences between them remains.
_DISAGREEMENT = 0.01


@dataclass(frozen=True, eq=False)
class PeerDescent:
    """Configures SGD among peers; see `Trainer`, `mixing_weights` and `arrange_groups`."""

    descent: LocalSGD[Any]
    mixing: Mixing = None
    groups: Grouping = None

    what = "SGD steps of peers"
    can_pause = False

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        peer = _DescendingPeer(self, registration)
        return peer.exchange.handle, peer.train()


class _DescendingPeer:
    """One worker's training loop. In the hybrid topology, only the leader of a group gossips."""

    def __init__(self, fit: PeerDescent, registration: Registration) -> None:
        # The exchange's `point` is unused, since `_descend` passes on the whole state.
        self.exchange = Exchange(registration, point=np.empty(0))
        self._fit = fit
        self._descent = fit.descent
        self._state = fit.descent.start()

    def train(self) -> Program[Message]:
        """Train until the fit is over, and start again whenever a worker joins or leaves."""
        yield from self.exchange.registration.join()
        program = run_gossip(
            self._descend,
            self.exchange,
            n_blocks=len(self._descent.schedule.row_chunks),
            mixing=self._fit.mixing,
            groups=self._fit.groups,
        )
        return (yield from program)

    def _descend(self, gossip: Gossip) -> Program[Message]:
        """Train for one generation of the membership, and return the result if the fit ends."""
        exchange = self.exchange
        n_mixings = count_mixings(gossip.matrix, _DISAGREEMENT)
        # Peers may be in different rounds, or new. All continue from the one that joined first.
        exchange.publish("state", 0, _pack(self._state))
        packed = yield from exchange.fetch("state", 0, gossip.oldest)
        self._state = self._unpack(packed)

        for round_number in count():
            if self._state.reason:
                break
            gossip.log_sweeps(self._state.progress.objectives)
            query = self._descent.ask(self._state)
            sums = yield from self._sum_blocks(query, gossip.this_peer)
            mean = yield from self._average(gossip, sums, round_number, n_mixings)
            self._advance(query, mean)
        state = self._state
        values = {"passes": float(state.n_iter), "clock": state.step, "reason": state.reason}
        arrays = {"point": state.parameters, "objectives": state.progress.objectives}
        return Message("finished", values, arrays)

    def _average(
        self, gossip: Gossip, sums: Array, round_number: int, n_mixings: int
    ) -> Program[Array]:
        """Return the mean of the groups' sums, which each leader computes for its followers."""
        if not gossip.is_leader:
            gossip.send_to_leader(sums)
            return (yield from self.exchange.fetch("mean", round_number, gossip.leader))
        group_sums = yield from gossip.sum_group(sums)
        mean = yield from gossip.mix(group_sums, n_mixings)
        self.exchange.publish("mean", round_number, mean)
        return mean

    def _sum_blocks(self, query: LocalSteps, peer: Peer) -> Program[Array]:
        """Run SGD on this peer's blocks, and return the fields of their `StepSums` as a vector."""
        total: StepSums | None = None
        for block in sorted(peer.blocks):
            sums = yield OnBlock(block, query)
            check_steps(query, sums, block, peer.worker)
            total = sums if total is None else total + sums
        assert total is not None
        mean_state = query.average(total) if total.n_rows else query.state
        return np.concatenate([[total.n_rows], total.losses, total.n_rows * mean_state.ravel()])

    def _advance(self, query: LocalSteps, peer_mean: Array) -> None:
        """Update the state, given the mean over all peers of the vectors from `_sum_blocks`."""
        # The vector is [n_rows, *losses, *parameters], with the last two weighted by `n_rows`. All
        # were averaged alike, so dividing by `n_rows` gives means over all rows.
        n_rows = peer_mean[0]
        per_row = peer_mean[1:] / n_rows
        n_losses = len(self._state.losses)
        losses = per_row[:n_losses]
        parameters = per_row[n_losses:].reshape(self._state.parameters.shape)
        row_mean = StepSums(n_rows=1, state=parameters, losses=losses)
        self._state = self._descent.advance(self._state, query, row_mean)

    def _unpack(self, packed: Array) -> DescentState:
        data, arrays = from_bytes(packed.tobytes())
        return self._descent.restore(Encoded(json.loads(data), arrays))


def _pack(state: DescentState) -> Any:
    """Serialize a state as an array of bytes, since peers can exchange only arrays."""
    data, arrays = encode(state)
    return np.frombuffer(to_bytes([json.dumps(data), arrays]), np.uint8)
