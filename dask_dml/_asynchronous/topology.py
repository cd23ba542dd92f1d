"""How the workers of a fit train together, as arguments of `Runtime` say.

Peers mix their values with a matrix of weights w, shape (N, N): in each round, peer i takes the
mean of its neighbours' values with the weights ``w[i]``. A peer is a member, or the leader of a
group of members that are in step.

References
----------
Xiao & Boyd 2004; Ying et al. 2021 (exponential graphs).
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from os import PathLike
from typing import Any

import numpy as np
from scipy.sparse import csgraph

from dask_dml._asynchronous.membership import Member
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError

_ALL_WIRES = ("tcp", "udp", "mq")
# Consistencies and wires of each topology.
_ALLOWED = {
    "master-worker": {"sync": ("tcp",), "bounded": _ALL_WIRES, "async": _ALL_WIRES},
    "peer-to-peer": {"sync": ("tcp", "mq")},
    "hybrid": {"sync": ("tcp", "mq")},
}


@dataclass(frozen=True, kw_only=True)
class TrainingPlan:
    """How workers train together; see `Runtime` for the attributes."""

    topology: str = "master-worker"
    consistency: str = "sync"
    transport: str = "tcp"
    staleness: int | None = None
    rule: str = "tracking"
    mixing: Any = None
    groups: Sequence[Sequence[str]] | None = None
    compression: str | None = None
    aggregation: str = "sum"
    journal: str | PathLike[str] | None = None

    def __post_init__(self) -> None:
        consistencies = _choose("topology", self.topology, _ALLOWED)
        name = f"topology={self.topology!r}"
        wires = _choose("consistency", self.consistency, consistencies, name)
        name += f" and consistency={self.consistency!r}"
        _choose("transport", self.transport, wires, name)
        staleness, is_bounded = self.staleness, self.consistency == "bounded"
        if is_bounded != (staleness is not None):
            raise IncompatibleError(
                f"Runtime(consistency={self.consistency!r}, staleness={staleness!r}): staleness is "
                "a number of steps for consistency='bounded', and None for others"
            )
        if staleness is not None and not (isinstance(staleness, int) and staleness >= 1):
            raise ValueError(f"Runtime(staleness=...) must be an integer >= 1, got {staleness!r}")
        _choose("rule", self.rule, ("tracking", "d-psgd", "plain"))
        _choose("compression", self.compression, (None, "int8"))
        _choose("aggregation", self.aggregation, ("sum", "trimmed-mean"))
        has_peers = self.topology != "master-worker"
        with_server = "consistency='bounded' or 'async'"
        for argument, is_given, has_effect, where in (
            ("rule", self.rule != "tracking", has_peers, "topology='peer-to-peer' or 'hybrid'"),
            ("mixing", self.mixing is not None, has_peers, "topology='peer-to-peer' or 'hybrid'"),
            ("groups", self.groups is not None, self.topology == "hybrid", "topology='hybrid'"),
            ("compression", self.compression is not None, self.has_server, with_server),
            ("journal", self.journal is not None, self.has_server, with_server),
        ):
            if is_given and not has_effect:
                raise IncompatibleError(
                    f"Runtime({argument}=...) has no effect with {name}: leave it out, or use "
                    f"{where}"
                )
        object.__setattr__(self, "mixing", check_mixing(self.mixing, self.rule))
        if self.is_trimmed and not self.is_in_step:
            raise IncompatibleError(
                f"Runtime(aggregation='trimmed-mean') compares gradients at one point, and {name} "
                "has several: leave out one of them"
            )

    @property
    def name(self) -> str:
        """The plan in words."""
        if self.is_trimmed:
            return self.aggregation
        return f"{self.consistency} {self.topology}" if self.has_server else self.topology

    @property
    def has_server(self) -> bool:
        """Whether a parameter server updates the parameters."""
        return self.topology == "master-worker" and not self.is_in_step

    @property
    def is_trimmed(self) -> bool:
        """Whether trimmed means over blocks replace sums."""
        return self.aggregation == "trimmed-mean"

    @property
    def is_default(self) -> bool:
        """Whether gradients are added, with all workers in step."""
        return self.is_in_step and not self.is_trimmed

    @property
    def is_in_step(self) -> bool:
        """Whether all workers finish each round before the next."""
        return self.topology == "master-worker" and self.consistency == "sync"


def _choose(name: str, value: str | None, allowed: Any, given: str = "") -> Any:
    """Return the entry of an allowed value."""
    if not isinstance(value, str | None) or value not in allowed:
        known = ", ".join(map(repr, allowed))
        where = f" with {given}" if given else ""
        raise IncompatibleError(f"Runtime({name}={value!r}) does not exist{where}: use {known}")
    return allowed[value] if isinstance(allowed, dict) else value


# -- peers --------------------------------------------------------------------------------------

# Peers whose differences shrink by less than a tenth in a round need hundreds of rounds.
_SLOW = 0.9
# Rounding errors that sums of weights, and the contraction, may have in single precision.
_TOLERANCE = 1e-6
# Times that rows and columns are divided by their sums, which brings both nearer to 1.
_SWEEPS = 50
# Gradient tracking needs differences to shrink by this factor from one step to the next.
_ENOUGH = 0.55


def check_mixing(mixing: Any, rule: str) -> str | Array | None:
    """Check the argument `mixing` of `Runtime`, and return it with a matrix as float64.

    UserWarning says that peers would need very many rounds to agree.
    """
    if mixing is None or (isinstance(mixing, str) and mixing == "metropolis"):
        return mixing
    name = "Runtime(mixing=...)"
    try:
        weights = np.array(mixing, np.float64)
    except (TypeError, ValueError):
        raise ValueError(
            f"{name} must be None, 'metropolis' or a matrix of numbers, got {mixing!r}"
        ) from None
    if weights.ndim != 2 or len(weights) != weights.shape[1] or not len(weights):
        raise ValueError(f"{name} must have shape (N, N) for N peers, got {weights.shape}")
    if not np.all(weights >= 0.0):
        i, j = np.argwhere(~(weights >= 0.0))[0]
        raise ValueError(f"{name} must have no weight below 0, got w[{i}, {j}] = {weights[i, j]}")
    # Sums of 1 in the columns keep the mean over all peers, which "plain" does not do anyway.
    for axis, line in ((1, "row"), (0, "column"))[: 1 if rule == "plain" else 2]:
        sums = weights.sum(axis=axis)
        worst = int(abs(sums - 1.0).argmax())
        if not abs(sums[worst] - 1.0) <= _TOLERANCE:
            raise ValueError(
                f"{name} must have {line}s that sum to 1 for rule={rule!r}, but {line} {worst} "
                f"sums to {sums[worst]:.6g}"
            )
    # The errors of these sums would add up over the rounds.
    for _ in range(_SWEEPS):
        weights /= weights.sum(axis=1, keepdims=True)
        if rule != "plain":
            weights /= weights.sum(axis=0)
    left = contraction(weights)
    if left > 1.0 - _TOLERANCE:
        raise ValueError(
            f"{name} never lets all peers agree: connect each peer with every other, directly or "
            "by way of others, and give each a weight on itself, w[i, i] > 0"
        )
    if left > _SLOW:
        default = contraction(mixing_weights(None, len(weights)))
        warnings.warn(
            f"{name} mixes slowly: a round leaves {left:.1%} of the differences between peers, and "
            f"{default:.1%} with mixing=None. Connect more peers, or use the default",
            stacklevel=6,  # the caller of Runtime
        )
    return weights


def contraction(weights: Array) -> float:
    """Return the second largest absolute eigenvalue, by which a round shrinks differences."""
    return float(abs(np.linalg.eigvals(weights - 1.0 / len(weights))).max())


def mixing_weights(mixing: str | Array | None, n_peers: int) -> Array:
    """Return the weights for a number of peers, shape (N, N).

    By default, the neighbours of a peer are those at distance 1, 2, 4, 8, ... in a circle of all.
    With "metropolis", they are those at distance 1: a ring with Metropolis-Hastings weights, which
    has the fewest messages in a round and needs more rounds. A matrix for another number of peers
    is replaced by the default.
    """
    if isinstance(mixing, np.ndarray) and len(mixing) == n_peers:
        return mixing
    distance = np.subtract.outer(np.arange(n_peers), np.arange(n_peers)) % n_peers
    distance = np.minimum(distance, n_peers - distance)
    # A power of two shares no bit with the number before it; 0 is the peer itself.
    is_linked = distance <= 1 if isinstance(mixing, str) else distance & (distance - 1) == 0
    # All peers have equally many neighbours, so the Metropolis-Hastings weights are equal too.
    weights: Array = is_linked / is_linked.sum(axis=1, keepdims=True)
    return weights


def diameter(weights: Array) -> int:
    """Return how many rounds news need from any peer to all others; at least 1."""
    links = csgraph.shortest_path(weights > 0.0, directed=False, unweighted=True)
    return max(int(links.max()), 1)


def count_mixings(weights: Array) -> int:
    """Return how often peers mix between two steps, so that differences shrink enough."""
    left = contraction(weights)
    return 1 if left <= _ENOUGH else math.ceil(math.log(_ENOUGH) / math.log(left))


def check_groups(groups: Sequence[Sequence[str]], workers: Sequence[str]) -> None:
    """Check the argument `groups` of `Runtime`, given the addresses of all workers."""
    listed = [worker for group in groups for worker in group]
    for worker in listed:
        if worker not in workers or listed.count(worker) > 1:
            found = f"is in {listed.count(worker)}" if worker in workers else "does not exist"
            raise ValueError(
                f"Runtime(groups=...) must have workers in one group each, but {worker!r} {found}; "
                f"the workers are {', '.join(workers) or 'threads of this process'}"
            )


def arrange_groups(
    members: Sequence[Member], groups: str | Sequence[Sequence[str]] | None
) -> list[list[Member]]:
    """Return the members of each group, its leader first; see `PeerFit` for `groups`.

    The order is that of the members' blocks, so it does not change when a member is replaced.
    Workers may be in no list, for example if they started later. Those on one host are a group.
    """
    arranged: dict[object, list[Member]] = {}
    for member in sorted(members, key=lambda member: min(member.blocks)):
        group: object = member.number
        if groups is not None:
            lists = () if isinstance(groups, str) else groups
            host = member.worker.rpartition(":")[0]
            group = next((i for i, workers in enumerate(lists) if member.worker in workers), host)
        arranged.setdefault(group, []).append(member)
    return list(arranged.values())
