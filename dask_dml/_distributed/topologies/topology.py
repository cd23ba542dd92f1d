"""The topology and consistency model of a fit, as configured through `Runtime`.

In peer-to-peer training, N peers average their values using a mixing matrix w of shape (N, N): in
each round, peer i takes the mean of its neighbors' values, weighted by ``w[i]``. In the hybrid
topology, only the leader of each synchronous group takes part in this averaging.

References
----------
Xiao & Boyd 2004; Ying et al. 2021 (exponential graphs).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
from scipy.sparse import csgraph

from dask_dml._transport.rendezvous import Peer
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import group_by, join_reprs
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError, PerformanceWarning

# The weights with which N peers average: "metropolis", an (N, N) matrix, or None for the default.
Mixing: TypeAlias = str | Array | None
# The worker addresses in each group; "hosts" for a group per host; None for a group per worker.
Grouping: TypeAlias = str | Sequence[Sequence[str]] | None

_ALL_TRANSPORTS = ("tcp", "udp", "mq")
# The supported combinations, as {topology: {consistency model: transports}}.
_ALLOWED: dict[str, dict[str, tuple[str, ...]]] = {
    "master-worker": {"sync": ("tcp",), "bounded": _ALL_TRANSPORTS, "async": _ALL_TRANSPORTS},
    "peer-to-peer": {"sync": ("tcp", "mq")},
    "hybrid": {"sync": ("tcp", "mq")},
}


@dataclass(frozen=True, kw_only=True)
class TrainingPlan:
    """How workers communicate during training. See `Runtime` for the attributes."""

    topology: str = "master-worker"
    consistency: str = "sync"
    transport: str = "tcp"
    staleness: int | None = None
    rule: str = "tracking"
    mixing: Any = None
    groups: Sequence[Sequence[str]] | None = None
    compression: str | None = None

    def __post_init__(self) -> None:
        _check_option("topology", self.topology, _ALLOWED)
        # The topology limits the consistencies, and each of those limits the transports.
        consistencies = _ALLOWED[self.topology]
        context = f"topology={self.topology!r}"
        _check_option("consistency", self.consistency, consistencies, context)
        context += f" and consistency={self.consistency!r}"
        _check_option("transport", self.transport, consistencies[self.consistency], context)
        self._check_staleness()
        _check_option("rule", self.rule, ("tracking", "plain"))
        _check_option("compression", self.compression, (None, "int8"))
        self._refuse_ignored_options(context)
        object.__setattr__(self, "mixing", check_mixing(self.mixing, self.rule))

    def _check_staleness(self) -> None:
        staleness = self.staleness
        is_bounded = self.consistency == "bounded"
        has_staleness = staleness is not None
        if is_bounded != has_staleness:
            raise IncompatibleError(
                f"Runtime(consistency={self.consistency!r}, staleness={staleness!r}): staleness is "
                "a number of steps for consistency='bounded', and None for others"
            )
        if staleness is not None and not (isinstance(staleness, int) and staleness >= 1):
            raise ValueError(f"Runtime(staleness=...) must be an integer >= 1, got {staleness!r}")

    def _refuse_ignored_options(self, context: str) -> None:
        """Refuse options without effect. ``context`` names the topology and the consistency."""

        def no_effect(argument: str, needs: str) -> IncompatibleError:
            return IncompatibleError(
                f"Runtime({argument}=...) has no effect with {context}: remove it, or use {needs}"
            )

        if self.rule != "tracking" and not self.has_peers:
            raise no_effect("rule", needs="topology='peer-to-peer' or 'hybrid'")
        if self.mixing is not None and not self.has_peers:
            raise no_effect("mixing", needs="topology='peer-to-peer' or 'hybrid'")
        if self.groups is not None and self.topology != "hybrid":
            raise no_effect("groups", needs="topology='hybrid'")
        if self.compression is not None and not self.has_server:
            raise no_effect("compression", needs="consistency='bounded' or 'async'")

    @property
    def name(self) -> str:
        """A short description of these settings, for use in error and log messages."""
        return f"{self.consistency} {self.topology}" if self.has_server else self.topology

    @property
    def has_server(self) -> bool:
        """Whether a parameter server updates the parameters."""
        return self.topology == "master-worker" and not self.is_synchronous

    @property
    def has_peers(self) -> bool:
        """Whether each worker has parameters of its own, so that the fit has no single state."""
        return self.topology != "master-worker"

    @property
    def grouping(self) -> Grouping:
        """How workers form the groups that act as peers; see `arrange_groups`."""
        if self.topology != "hybrid":
            return None
        return self.groups or "hosts"

    def check_sgd(self, estimator: str, has_checkpoint: bool) -> None:
        """Raise an `IncompatibleError` unless SGD can follow this plan."""
        if self.rule != "tracking":
            option = f"use rule={self.rule!r}"
        elif has_checkpoint and self.has_peers:
            option = f"write a checkpoint in a {self.name} fit"
        else:
            return
        raise IncompatibleError(f"{estimator} cannot {option} with SGD: remove that option")

    @property
    def is_synchronous(self) -> bool:
        """Whether a driver runs the rounds, and waits for all workers in each.

        Peers wait only for their neighbors, so this is False for them even with "sync".
        """
        return self.topology == "master-worker" and self.consistency == "sync"


def _check_option(
    name: str, value: object, allowed: Collection[str | None], context: str = ""
) -> None:
    """Check that ``value`` is allowed. ``context`` names the options that limit the choice."""
    if isinstance(value, str | None) and value in allowed:
        return
    choices = join_reprs(allowed)
    where = f" with {context}" if context else ""
    raise IncompatibleError(f"Runtime({name}={value!r}) does not exist{where}: use {choices}")


# -- peers --------------------------------------------------------------------------------------

# The contraction factor is the fraction of the difference between peers' values that remains after
# one round of averaging. Above this value we warn, since peers need hundreds of rounds to agree.
_SLOW_CONTRACTION = 0.9
# Tolerance on row sums, column sums and the contraction factor, to allow for float32 rounding.
_TOLERANCE = 1e-6
# Number of Sinkhorn iterations, which normalize rows and columns in turn so that both sum to 1.
_SINKHORN_ITERATIONS = 50
# Gradient tracking requires that averaging leaves at most this fraction of the difference between
# the peers' values at each step.
_REQUIRED_CONTRACTION = 0.55


def check_mixing(mixing: object, rule: str) -> Mixing:
    """Validate the `mixing` argument of `Runtime` and return it, converting a matrix to float64.

    Issues a `PerformanceWarning` if the peers would need very many rounds to reach consensus.
    """
    if mixing is None or (isinstance(mixing, str) and mixing == "metropolis"):
        return mixing
    name = "Runtime(mixing=...)"
    weights = _as_weight_matrix(mixing, name)
    _check_sums(weights, rule, name)
    # The matrix is renormalized, since small errors in its sums would accumulate over the rounds.
    for _ in range(_SINKHORN_ITERATIONS):
        weights /= weights.sum(axis=1, keepdims=True)
        if rule != "plain":
            weights /= weights.sum(axis=0)
    remaining = contraction(weights)  # the fraction of the peers' disagreement left after a round
    if remaining > 1.0 - _TOLERANCE:
        raise ValueError(
            f"{name} never lets all peers agree: connect each peer with every other, directly or "
            "through others, and give each a weight on itself, w[i, i] > 0"
        )
    if remaining > _SLOW_CONTRACTION:
        remaining_by_default = contraction(mixing_weights(None, len(weights)))
        warn_at_call_site(
            f"{name} mixes slowly: a round leaves {remaining:.1%} of the differences between "
            f"peers, and {remaining_by_default:.1%} with mixing=None. Connect more peers, or use "
            "the default",
            PerformanceWarning,
        )
    return weights


def _as_weight_matrix(mixing: object, name: str) -> Array:
    """Return a float64 copy of a matrix, which must be square and non-negative."""
    try:
        weights = np.array(mixing, np.float64)
    except (TypeError, ValueError):
        raise ValueError(
            f"{name} must be None, 'metropolis' or a matrix of numbers, got {mixing!r}"
        ) from None
    if weights.ndim != 2 or len(weights) != weights.shape[1] or not len(weights):
        raise ValueError(f"{name} must have shape (N, N) for N peers, got {weights.shape}")
    is_valid = weights >= 0.0  # False for NaN too
    if not np.all(is_valid):
        i, j = np.argwhere(~is_valid)[0]
        raise ValueError(f"{name} must have no weight below 0, got w[{i}, {j}] = {weights[i, j]}")
    return weights


def _check_sums(weights: Array, rule: str, name: str) -> None:
    """Check that the rows of a mixing matrix sum to 1, and its columns if the rule needs that."""
    sums_by_axis = {"row": weights.sum(axis=1)}
    # Columns must sum to 1 to preserve the mean over all peers. The "plain" rule does not preserve
    # that mean anyway.
    if rule != "plain":
        sums_by_axis["column"] = weights.sum(axis=0)
    for axis_name, sums in sums_by_axis.items():
        worst = int(abs(sums - 1.0).argmax())
        is_close_to_one = abs(sums[worst] - 1.0) <= _TOLERANCE
        if not is_close_to_one:
            raise ValueError(
                f"{name} must have {axis_name}s that sum to 1 for rule={rule!r}, but {axis_name} "
                f"{worst} sums to {sums[worst]:.6g}"
            )


def contraction(weights: Array) -> float:
    """Return the fraction of the peers' disagreement that remains after one round of averaging.

    This is the second largest absolute eigenvalue of the mixing matrix ``weights``.
    """
    # Subtracting 1 / N turns the largest eigenvalue, which is 1, into 0.
    return float(abs(np.linalg.eigvals(weights - 1.0 / len(weights))).max())


def mixing_weights(mixing: Mixing, n_peers: int) -> Array:
    """Return the mixing matrix for ``n_peers`` peers, of shape (N, N).

    The default is an exponential graph, which links each peer to those at distance 1, 2, 4, 8, ...
    on a ring. "metropolis" links only adjacent peers, with Metropolis-Hastings weights; it sends
    the fewest messages per round but needs more rounds. A user-supplied matrix whose size does not
    match ``n_peers`` is replaced by the default.
    """
    if isinstance(mixing, np.ndarray) and len(mixing) == n_peers:
        return mixing
    ranks = np.arange(n_peers)
    clockwise_distance = np.subtract.outer(ranks, ranks) % n_peers
    distance = np.minimum(clockwise_distance, n_peers - clockwise_distance)
    if isinstance(mixing, str):  # "metropolis"
        is_linked = distance <= 1
    else:
        # This holds for powers of two, and for zero, which is the peer itself.
        is_linked = (distance & (distance - 1)) == 0
    # Every peer has the same number of neighbors, so the Metropolis-Hastings weights are uniform.
    weights: Array = is_linked / is_linked.sum(axis=1, keepdims=True)
    return weights


def diameter(weights: Array) -> int:
    """Return how many rounds (at least 1) a value needs to reach all peers: the graph diameter."""
    n_hops = csgraph.shortest_path(weights > 0.0, directed=False, unweighted=True)
    return max(int(n_hops.max()), 1)


def list_neighbors(weights: Array, rank: int) -> list[int]:
    """Return the peers that peer ``rank`` exchanges messages with, including itself.

    Messages go in both directions, even if only one of two peers gives the other a nonzero weight.
    """
    linked: list[int] = np.flatnonzero((weights[rank] > 0.0) | (weights[:, rank] > 0.0)).tolist()
    return linked


def count_mixings(weights: Array, remaining: float = _REQUIRED_CONTRACTION) -> int:
    """Return how many averaging rounds cut the peers' disagreement to the fraction `remaining`."""
    remaining_per_round = contraction(weights)
    if remaining_per_round <= remaining:
        return 1
    return math.ceil(math.log(remaining) / math.log(remaining_per_round))


def check_n_peers(mixing: Mixing, peers: Sequence[Peer], n_groups: int, n_blocks: int) -> None:
    """Raise an `IncompatibleError` unless a mixing matrix has one row for each group of workers.

    A mismatch is an error only with the original workers. If losing a worker changes the number of
    groups, the default weights are used instead.
    """
    # Peers are numbered as they join, so a replacement has a number beyond their count.
    are_original = all(peer.number < len(peers) for peer in peers)
    if isinstance(mixing, np.ndarray) and are_original and len(mixing) != n_groups:
        raise IncompatibleError(
            f"Runtime(mixing=...) has shape {mixing.shape}, but {n_groups} peers train together: "
            "give a weight for each pair of them. Workers without blocks are not peers, and X has "
            f"{n_blocks} blocks"
        )


def check_groups(groups: Sequence[Sequence[str]], workers: Sequence[str]) -> None:
    """Validate the `groups` argument of `Runtime` against the addresses of all workers."""
    listed = [worker for group in groups for worker in group]
    for worker in listed:
        if worker not in workers:
            problem = "does not exist"
        elif listed.count(worker) > 1:
            problem = f"is in {listed.count(worker)}"
        else:
            continue
        raise ValueError(
            f"Runtime(groups=...) must have workers in one group each, but {worker!r} "
            f"{problem}; the workers are {', '.join(workers) or 'threads of this process'}"
        )


def arrange_groups(peers: Sequence[Peer], groups: Grouping) -> list[list[Peer]]:
    """Split peers into the groups of the hybrid topology; the first peer of a group is its leader.

    ``groups`` lists the worker addresses in each group. None puts each peer in its own group, and
    "hosts" makes one group per host. Workers missing from the lists, for example because they
    started later, are also grouped by host.

    Peers are sorted by their lowest block number, so replacing a peer does not change the order.
    """
    ordered = sorted(peers, key=lambda peer: min(peer.blocks))
    arranged = group_by(ordered, lambda peer: _group_key(peer, groups))
    return list(arranged.values())


def _group_key(peer: Peer, groups: Grouping) -> int | str:
    """Return what identifies a peer's group: its own number, an index in ``groups``, or a host."""
    if groups is None:
        return peer.number
    if not isinstance(groups, str):
        for index, workers in enumerate(groups):
            if peer.worker in workers:
                return index
    return peer.machine
