"""Communication in peer-to-peer training, where each peer averages arrays with its neighbors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import numpy as np

from dask_dml._distributed.topologies.membership import HOLD_S, Program, Registration, Until
from dask_dml._distributed.topologies.topology import (
    Grouping,
    Mixing,
    arrange_groups,
    check_n_peers,
    list_neighbors,
    mixing_weights,
)
from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Peer
from dask_dml._utils.typing import Array

# Number of unanswered requests after which a peer is reported as unresponsive. One is not enough,
# since a single message may be lost.
_TRIES = 2


class GenerationEndedError(Exception):
    """Raised while waiting for a peer, if the set of peers has changed or the fit has finished."""


class Exchange:
    """One peer's endpoint for exchanging arrays in peer-to-peer training.

    - ``point``, shape (d,): the parameters from which this peer resumes after the set of peers has
      changed. Peers that join later also start from these parameters.
    - ``objectives``: the objective after each pass over the data, as far as this peer knows it.
    """

    def __init__(self, registration: Registration, point: Array) -> None:
        self.point = point
        self.objectives: list[float] = []
        self.registration = registration
        # This lags behind the registration's generation until the training loop starts again.
        self._training_generation = -1
        # The arrays that other peers may fetch, by generation, kind and sequence number.
        self._published: dict[tuple[int, str, int], Message] = {}

    def handle(self, message: Message) -> Program[Message]:
        """Handle another peer's request for the current parameters or for a published array.

        If the array does not appear soon, the reply is "wait" (ask again), or "moved" if the
        membership has changed since the sender's generation.
        """
        request = message.values
        sender_generation: int = request["generation"]
        is_sender_ahead = sender_generation > self.registration.view.generation
        if is_sender_ahead:
            yield from self.registration.renew()
        if message.kind == "describe":
            return Message("array", arrays={"array": self.point})
        key = sender_generation, request["kind"], request["number"]

        def has_training_moved_on() -> bool:
            return sender_generation < self._training_generation

        yield Until(lambda: key in self._published or has_training_moved_on(), HOLD_S)
        if key in self._published:
            return self._published[key]
        is_sender_outdated = sender_generation < self.registration.view.generation
        return Message("moved" if is_sender_outdated else "wait")

    def join(self) -> Program[None]:
        """Join the group, starting from a peer's current parameters."""
        registration = self.registration
        yield from registration.join()
        for peer in registration.view.peers:
            if peer.number != registration.number:
                message = Message("describe", {"generation": registration.view.generation})
                reply = yield from registration.call(peer, message, HOLD_S)
                if reply is not None:
                    self.point = reply.arrays["array"].copy()
                    return

    def begin_generation(self) -> tuple[Peer, ...]:
        """Switch to the latest list of active peers and return it; discard published arrays."""
        self._training_generation = self.registration.view.generation
        self._published.clear()
        return self.registration.view.peers

    def publish(self, kind: str, number: int, array: Array) -> None:
        """Make an array available to other peers. Only the last two of each kind are retained."""
        generation = self._training_generation
        self._published[generation, kind, number] = Message("array", arrays={"array": array})
        self._published.pop((generation, kind, number - 2), None)

    def fetch(self, kind: str, number: int, peer: Peer) -> Program[Array]:
        """Wait until a peer has published an array, and return it.

        Raises `GenerationEndedError` if the membership changes or the fit ends first.
        """
        registration = self.registration
        if peer.number == registration.number:
            return self._published[self._training_generation, kind, number].arrays["array"]
        message = Message(
            "fetch", {"generation": self._training_generation, "kind": kind, "number": number}
        )
        reply: Message | None = None
        while reply is None or reply.kind == "wait":
            have_peers_changed = registration.view.generation != self._training_generation
            if have_peers_changed or registration.result is not None:
                raise GenerationEndedError
            # This gives None if the peer is silent or has moved on, and then refreshes the view.
            reply = yield from registration.call(peer, message, HOLD_S, _TRIES)
        return reply.arrays["array"]


class Gossip:
    """One peer's group and neighbors during one generation of the membership.

    A group has a single worker, except in the hybrid topology. Only its leader has neighbors, and
    the other members are its followers. All methods that wait may raise `GenerationEndedError`.
    """

    def __init__(
        self, exchange: Exchange, groups: Sequence[Sequence[Peer]], mixing: Mixing
    ) -> None:
        # The rank of a peer is the index of its group, and so its row in the mixing matrix.
        ranks = {peer: rank for rank, group in enumerate(groups) for peer in group}
        leaders = [group[0] for group in groups]
        self.exchange = exchange
        self.this_peer = next(peer for peer in ranks if peer.number == exchange.registration.number)
        self.oldest = min(ranks, key=lambda peer: peer.number)  # the peer that joined first

        rank = ranks[self.this_peer]
        self.leader, *self._followers = groups[rank]
        self.is_leader = self.this_peer == self.leader

        self.matrix = mixing_weights(mixing, len(groups))
        neighbor_ranks = list_neighbors(self.matrix, rank)
        # This group's own leader counts as a neighbor too.
        self.neighbors = [leaders[other] for other in neighbor_ranks]
        self.weights = self.matrix[rank, neighbor_ranks]  # one for each neighbor

        self.n_swaps = 0
        self._n_sums = 0
        self._is_reporter = self.this_peer.number == min(leader.number for leader in leaders)

    def send_to_leader(self, array: Array) -> None:
        """As a follower, contribute an array to the leader's next `sum_group`."""
        self.exchange.publish("sums", self._n_sums, array)
        self._n_sums += 1

    def sum_group(self, array: Array) -> Program[Array]:
        """As the leader, return the sum of an array and those that the followers send."""
        for follower in self._followers:
            array = array + (yield from self.exchange.fetch("sums", self._n_sums, follower))
        self._n_sums += 1
        return array

    def swap(self, array: Array) -> Program[Array]:
        """Send a vector to the neighbors. Return theirs as matrix rows, with this peer's own."""
        self.n_swaps += 1
        self.exchange.publish("swap", self.n_swaps, array)
        swapped = np.empty((len(self.neighbors), len(array)))
        for row, neighbor in zip(swapped, self.neighbors, strict=True):
            row[:] = yield from self.exchange.fetch("swap", self.n_swaps, neighbor)
        return swapped

    def mix(self, array: Array, n_times: int) -> Program[Array]:
        """Replace a vector by the weighted mean of the neighbors' vectors, ``n_times`` times."""
        for _ in range(n_times):
            array = self.weights @ (yield from self.swap(array))
        return array

    def log_sweeps(self, objectives: Sequence[float] | Array) -> None:
        """Report the objective of each pass so far. The oldest leader speaks for all peers."""
        if self._is_reporter:
            self.exchange.registration.sweep_log.update(objectives, passes=len(objectives))


def run_gossip(
    train: Callable[[Gossip], Program[Message]],
    exchange: Exchange,
    *,
    n_blocks: int,
    mixing: Mixing,
    groups: Grouping,
) -> Program[Message]:
    """Run ``train`` on a peer that has joined, and start it again whenever the membership changes.

    The first peer on which ``train`` returns ends the fit, and all peers return its result.
    """
    registration = exchange.registration
    while True:
        yield from registration.wait_for_peers(n_blocks)
        if registration.result is not None:
            return registration.result
        peers = exchange.begin_generation()
        arranged = arrange_groups(peers, groups)
        check_n_peers(mixing, peers, len(arranged), n_blocks)
        with suppress(GenerationEndedError):
            result = yield from train(Gossip(exchange, arranged, mixing))
            yield from registration.finish(result)
