"""Decentralised local SGD, in which peers average their parameters with their neighbours.

In each round, every peer takes SGD steps on its own blocks. The peers then approximate the mean of
their results by gossip. No process sees the updates of more than its neighbours. The first peer
that meets the stopping criterion ends the fit with its own parameters.

See Koloskova et al. 2020, "A unified theory of decentralized SGD with changing topology and local
updates".
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

import numpy as np

from dask_dml._asynchronous.gossip import Exchange, GenerationEndedError
from dask_dml._asynchronous.membership import (
    OnBlock,
    Peer,
    Program,
    Registration,
    Responder,
)
from dask_dml._asynchronous.topology import (
    arrange_groups,
    check_n_peers,
    count_mixings,
    list_neighbours,
    mixing_weights,
)
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.local_sgd import DescentState, LocalDescent, StepSums
from dask_dml._utils.serialization import Encoded, encode, from_bytes, to_bytes
from dask_dml._utils.typing import Array

# After a round, peers average until this fraction of the differences between them remains.
_DISAGREEMENT = 0.01


@dataclass(frozen=True, eq=False)
class PeerDescent:
    """Configures SGD among peers; see `Trainer`, `mixing_weights` and `arrange_groups`."""

    descent: LocalDescent[Any]
    mixing: str | Array | None = None
    groups: str | Sequence[Sequence[str]] | None = None

    what = "SGD steps of peers"

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        peer = _DescendingPeer(self, registration)
        return peer.exchange.handle, peer.train()


class _DescendingPeer:
    """One worker's training loop. In the hybrid topology, only the leader of a group gossips."""

    def __init__(self, fit: PeerDescent, registration: Registration) -> None:
        self.exchange = Exchange(registration, np.empty(0))
        self._fit, self._descent, self._registration = fit, fit.descent, registration
        self._state = fit.descent.start()

    def train(self) -> Program[Message]:
        """Train until the fit is over, and start again whenever a worker joins or leaves."""
        registration = self._registration
        yield from registration.join()
        while True:
            yield from registration.wait_for_peers(self._descent.n_blocks)
            if registration.result is not None:
                return registration.result
            with suppress(GenerationEndedError):
                yield from self._train_with(self.exchange.begin_generation())

    def _train_with(self, members: Sequence[Peer]) -> Program[None]:
        own = next(member for member in members if member.number == self._registration.number)
        groups = arrange_groups(members, self._fit.groups)
        check_n_peers(self._fit.mixing, members, len(groups), self._descent.n_blocks)
        rank = next(rank for rank, group in enumerate(groups) if own in group)
        weights = mixing_weights(self._fit.mixing, len(groups))
        linked = list_neighbours(weights, rank)
        neighbours, (leader, *followers) = [groups[other][0] for other in linked], groups[rank]
        n_mixings, exchange = count_mixings(weights, _DISAGREEMENT), self.exchange
        # Peers may be in different rounds, or new. All continue from the one that joined first.
        exchange.publish("state", 0, _pack(self._state))
        self._state = self._unpack((yield from exchange.fetch("state", 0, members[0])))
        for number in count():
            if self._state.reason:
                break
            if own == members[0]:
                objectives = self._state.progress.objectives
                self._registration.sweep_log.update(objectives, passes=len(objectives))
            query = self._descent.ask(self._state)
            sums = yield from self._sum_blocks(query, own)
            if own != leader:
                exchange.publish("sums", number, sums)
                sums = yield from exchange.fetch("mean", number, leader)
            else:
                for follower in followers:
                    sums = sums + (yield from exchange.fetch("sums", number, follower))
                for step in range(number * n_mixings, (number + 1) * n_mixings):
                    sums = weights[rank, linked] @ (yield from self._swap(sums, step, neighbours))
                exchange.publish("mean", number, sums)
            self._tell(query, sums)
        state = self._state
        values = {"passes": float(state.n_iter), "clock": state.clock, "reason": state.reason}
        arrays = {"point": state.tables, "objectives": state.progress.objectives}
        yield from self._registration.finish(Message("finished", values, arrays))

    def _sum_blocks(self, query: Any, own: Peer) -> Program[Array]:
        """Run SGD on this peer's blocks, and return the fields of their `StepSums` as a vector."""
        total: Any = 0.0
        for block in sorted(own.blocks):
            sums = yield OnBlock(block, query)
            total = total + np.concatenate([[sums.n_rows], sums.losses, sums.state.ravel()])
        return np.asarray(total)

    def _swap(self, sums: Array, step: int, neighbours: Sequence[Peer]) -> Program[Array]:
        """Send a vector to the neighbours, and return theirs as the rows of a matrix."""
        self.exchange.publish("gossip", step, sums)
        swapped = np.empty((len(neighbours), len(sums)))
        for row, neighbour in zip(swapped, neighbours, strict=True):
            row[:] = yield from self.exchange.fetch("gossip", step, neighbour)
        return swapped

    def _tell(self, query: Any, sums: Array) -> None:
        # The numbers of rows were averaged too, so the ratios are means over the rows.
        losses, tables = np.split(sums[1:] / sums[0], [len(self._state.losses)])
        mean = StepSums(1, tables.reshape(self._state.tables.shape), losses)
        self._state = self._descent.advance(self._state, query, mean)

    def _unpack(self, packed: Any) -> DescentState:
        data, arrays = from_bytes(packed.tobytes())
        return self._descent.restore(Encoded(json.loads(data), arrays))


def _pack(state: DescentState) -> Any:
    data, arrays = encode(state)
    return np.frombuffer(to_bytes([json.dumps(data), arrays]), np.uint8)
