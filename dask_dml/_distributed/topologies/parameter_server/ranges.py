"""The server's side of asynchronous SGD: ranges of keys, to which it adds the workers' changes.

The first range is the *leading* one. It gives out the tasks, weights and numbers the updates, and
decides when to stop. Blocks on fast workers report more often, so their updates are down-weighted;
otherwise the model would be biased towards their rows. The other ranges apply the updates in the
same order, so their states after an epoch's last update form a consistent snapshot.

See Dean et al. 2012, "Large scale distributed deep networks"; Li et al. 2014 (key ranges); Ho et
al. 2013 (bounded staleness).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.topologies.membership import PAUSED
from dask_dml._distributed.topologies.parameter_server.changes import apply_change
from dask_dml._distributed.topologies.parameter_server.server import (
    RangeState,
    ServerState,
    SnapshotMark,
    pack_message,
)
from dask_dml._engine.sgd.local_sgd import LocalSGD
from dask_dml._engine.sgd.schedule import Part
from dask_dml._math.matrix.keyed import unpack_keys
from dask_dml._transport.message import Message, decode_message
from dask_dml._transport.progress import SweepLog
from dask_dml._utils.batches import even_edges
from dask_dml._utils.typing import Array

# How often a block sends updates is estimated from about this many of its most recent ones.
_RATE_WINDOW = 8.0
# A model up to this size keeps a single range, which need not wait for its replica. Only then
# does a slow worker hold nobody up.
_SMALL_MODEL = 65_536
_VALUES_PER_REQUEST = 1_024  # Handling this many values costs about as much as one more request.
# Steps are large early in the fit, so an early update that arrives late would do harm. An update is
# discarded if the global step count has grown by more than this factor since its last step.
_STALE_FACTOR = 4.0


def count_ranges(n_values: int, n_features: int, n_workers: int) -> int:
    """Balance each host's load against the requests of an update, which visits all ranges."""
    if max(n_values, n_features) <= _SMALL_MODEL:
        return 1
    return min(math.ceil(math.sqrt(n_values / _VALUES_PER_REQUEST)), n_workers)


@dataclass(frozen=True, eq=False)
class ServerLayout:
    """What all processes know of the server. It includes no parameters."""

    descent: LocalSGD[Any]  # Its query's `state` has no columns.
    n_keys: int
    n_ranges: int
    # How many more updates a block may have sent than the slowest block; None means no limit.
    staleness: int | None = None

    @classmethod
    def of(cls, descent: LocalSGD[Any], n_ranges: int, staleness: int | None) -> ServerLayout:
        """Describe a server for the state of ``descent``."""
        state = descent.query.state
        n_keys = state.shape[2]
        query = replace(descent.query, state=state[:, :, :0].copy())
        return cls(replace(descent, query=query), n_keys, min(n_ranges, n_keys), staleness)

    @cached_property
    def edges(self) -> list[int]:
        """The first key of each range, followed by the number of keys."""
        return even_edges(self.n_keys, self.n_ranges)

    @cached_property
    def fractions(self) -> Array:
        """The fraction of the rows in each block."""
        schedule = self.descent.schedule
        return np.array(schedule.row_chunks, np.float64) / float(schedule.n_rows)

    @property
    def needs_all_peers(self) -> bool:
        """Whether training must wait while a block has no peer.

        Otherwise the first peer would host all ranges, and the keys of the other blocks would miss
        their epochs.
        """
        return self.n_ranges > 1 or self.descent.query.is_sparse

    def make_state(self, key_range: int) -> LeadingRange | KeyRange:
        """Return the state of a range whose parameters are 0."""
        return LeadingRange(self) if key_range == 0 else KeyRange(self, key_range)

    def split(self, parameters: Array) -> dict[str, NDArray[np.uint8]]:
        """Return the pieces of a snapshot with these parameters, from which training can start."""
        pieces = {}
        for key_range, (first, stop) in enumerate(pairwise(self.edges)):
            state = self.make_state(key_range)
            state.parameters[...] = parameters[:, :, first:stop]
            pieces[str(key_range)] = pack_message(state.save())
        return pieces

    def assemble(self, pieces: Mapping[str, NDArray[np.uint8]]) -> tuple[Array, LeadingRange]:
        """Return all parameters of a snapshot, and the range that knows how far training was."""
        leading = LeadingRange(self)
        states = [leading, *map(self.make_state, range(1, self.n_ranges))]
        for key_range, state in enumerate(states):
            state.load(decode_message(pieces[str(key_range)].data))
        return np.concatenate([state.parameters for state in states], axis=2), leading

    @cached_property
    def _parts(self) -> tuple[list[Part], list[Part]]:
        """How the first epoch is divided, and how later ones are. Each part gives one update."""
        schedule = self.descent.schedule
        steps_so_far = self.descent.query.stop
        first_epoch_parts = schedule.divide_epoch(0, steps_so_far)
        later_epoch_parts = schedule.divide_epoch(1, steps_so_far + schedule.n_steps)
        return first_epoch_parts, later_epoch_parts

    def get_part(self, number: int) -> Part:
        """Return the part of an epoch that a block trains on for its update ``number``.

        Updates are numbered from 0 across all epochs. The epochs after the first are divided alike.
        """
        first_epoch_parts, later_epoch_parts = self._parts
        first_epoch = len(self.descent.progress.objectives)  # above 0 if the fit has resumed
        if number < len(first_epoch_parts):
            return first_epoch_parts[number]._replace(epoch=first_epoch)
        n_later_epochs, index = divmod(number - len(first_epoch_parts), len(later_epoch_parts))
        return later_epoch_parts[index]._replace(epoch=first_epoch + 1 + n_later_epochs)

    def count_steps(self, number: int) -> float:
        """Return the SGD steps that go into a block's n-th update, summed over all blocks."""
        steps_per_epoch = self.descent.schedule.n_steps
        return steps_per_epoch / self.get_part(number).stride  # A part has 1 / stride of the rows.

    def is_stale(self, report: Mapping[str, Any], clock: float) -> bool:
        """Whether a report's update is too stale to apply at the global step count `clock`."""
        last_step = float(report["clock"] + self.count_steps(report["number"]))
        return clock > _STALE_FACTOR * last_step


class Ticket(NamedTuple):
    """The place of an accepted update among all. In a message it becomes a plain tuple."""

    sequence: int  # from 1
    ended_epoch: int  # the epoch that ends with it, from 1; or 0


class KeyRange(RangeState):
    """The parameters of consecutive keys.

    A push without a change only asks for the last snapshot, in case a piece has gone missing.
    """

    may_outrun_replica = False

    def __init__(self, layout: ServerLayout, index: int) -> None:
        first, stop = layout.edges[index : index + 2]
        self.parameters = np.zeros((*layout.descent.query.state.shape[:2], stop - first))
        self._n_ranges = layout.n_ranges
        self._sequence = 0
        self._ended_epoch = 0
        self._block_sequences = np.zeros(len(layout.fractions), int)  # of their last updates

    @property
    def ticket(self) -> Ticket:
        """That of the latest update."""
        return Ticket(self._sequence, self._ended_epoch)

    def is_in_turn(self, message: Message) -> bool:
        if message.kind != "push":
            return True
        sequence = Ticket(*message.values["ticket"]).sequence
        return self._sequence >= (sequence - 1 if message.arrays else sequence)

    def update(self, message: Message) -> bool:
        return self.apply(Ticket(*message.values["ticket"]), message)

    def apply(self, ticket: Ticket, message: Message) -> bool:
        """Add a change, or return False if it has been added before."""
        if message.arrays:
            block = message.values["block"]
            if ticket.sequence <= self._block_sequences[block]:
                return False
            self._block_sequences[block] = ticket.sequence
            apply_change(self.parameters, message.arrays)
        self._sequence, self._ended_epoch = max(ticket, self.ticket)
        return True

    def answer(self, message: Message) -> Message:
        if message.kind == "push":
            return Message("applied")
        if "keys" not in message.arrays:
            return Message("parameters", arrays={"state": self.parameters.copy()})
        keys = unpack_keys(message.arrays["keys"])
        return Message("parameters", arrays={"state": self.parameters.take(keys, axis=2)})

    def get_snapshot_mark(self) -> SnapshotMark | None:
        if not self._ended_epoch:
            return None
        label = f"its snapshot after epoch {self._ended_epoch}"
        return SnapshotMark(self._sequence, self._n_ranges, label)


class LeadingRange(ServerState):
    """The first range, which also weights updates and decides when to stop."""

    def __init__(self, layout: ServerLayout) -> None:
        n_blocks = len(layout.fractions)
        super().__init__(n_blocks, layout.staleness)
        descent = layout.descent
        self._layout = layout
        self._keys = KeyRange(layout, 0)
        self.may_outrun_replica = layout.n_ranges == 1 and self.parameters.size <= _SMALL_MODEL
        self.clock: float = descent.query.stop  # the global step count
        self.progress = replace(descent.progress)
        self._epoch_end = self.clock + descent.schedule.n_steps
        # Exponentially decayed count of the updates from each block, which measures its speed.
        self._rates = np.full(n_blocks, _RATE_WINDOW)
        self._losses = np.zeros((n_blocks, self.parameters.shape[1]))
        self._penalties = np.zeros_like(self._losses)
        # For each block's last accepted report: who sent it as which of its own, and its ticket.
        self._accepted = np.full((n_blocks, 2), -1)
        self._tickets = np.zeros((n_blocks, 2), int)
        # Per worker, `n_changes` counts all updates, and `n_late` those discarded as stale.
        self.n_changes: dict[str, int] = {}
        self.n_late: dict[str, int] = {}
        self.udp_problem = ""  # why a worker has had to use TCP instead

    @property
    def parameters(self) -> Array:
        """Those of this range."""
        return self._keys.parameters

    def log_sweeps(self, log: SweepLog) -> None:
        """Log the completed epochs, unless training is over: the result then carries them."""
        if not self.progress.reason:
            objectives = self.progress.objectives
            log.update(objectives, passes=len(objectives))

    def get_snapshot_mark(self) -> SnapshotMark | None:
        return self._keys.get_snapshot_mark()

    def is_ready(self, peer: int) -> bool:
        if self.progress.reason:
            return True
        # The last peer to join would otherwise train alone until the others notice that it has.
        is_early = self._layout.needs_all_peers and peer in self._holders and self._lacks_peers
        return not is_early and super().is_ready(peer)

    def answer(self, message: Message) -> Message:
        if message.kind == "pull":
            return self._keys.answer(message)
        if message.kind != "push":
            return super().answer(message)
        block = message.values["block"]
        if not np.array_equal(self._accepted[block], message.values["update"]):
            return Message("discarded")
        return Message("accepted", {"ticket": self._tickets[block].tolist()})

    def _parts(self) -> tuple[object, ...]:
        return self, self.progress, self._keys

    def _take_report(self, message: Message) -> bool:
        """Process a worker's report on a block. Return False if it is out of sequence.

        A report whose parameters were too old is counted and gives True, but is not applied.
        """
        values = message.values
        block = values["block"]
        if self.progress.reason or values["number"] != self._n_reports[block]:
            return False
        worker = values["worker"]
        self.udp_problem = values["udp_problem"] or self.udp_problem
        self.n_changes[worker] = self.n_changes.get(worker, 0) + 1
        if self._layout.is_stale(values, self.clock):
            self.n_late[worker] = self.n_late.get(worker, 0) + 1
            return True

        self._record_report(block, message)
        has_loss_of_every_block = self._n_reports.all()
        ends_epoch = self.clock >= self._epoch_end and has_loss_of_every_block
        if ends_epoch:
            self._end_epoch()
            if values.get("should_pause") and not self.progress.reason:
                self.progress.reason = PAUSED
        ended_epoch = len(self.progress.objectives) if ends_epoch else 0
        ticket = Ticket(self._keys.ticket.sequence + 1, ended_epoch)
        self._accepted[block] = values["update"]
        self._tickets[block] = ticket
        return self._keys.apply(ticket, message)

    def _record_report(self, block: int, message: Message) -> None:
        """Record a block's speed and loss, and advance the step count."""
        values = message.values
        self._n_reports[block] += 1
        # `_rates` counts each block's recent reports, by letting older ones fade.
        decay = 1.0 - 1.0 / (_RATE_WINDOW * len(self._rates))
        self._rates *= decay
        self._rates[block] += 1.0
        self._losses[block] = message.arrays["losses"]
        self._penalties[block] = message.arrays["penalties"]
        self.clock += values["weight"] * self._layout.count_steps(values["number"])

    def _end_epoch(self) -> None:
        descent = self._layout.descent
        fractions = self._layout.fractions
        self._epoch_end = self.clock + descent.schedule.n_steps
        self.progress.end_epoch(
            fractions @ self._losses, fractions @ self._penalties, descent.query.has_validation
        )

    def _next_task(self, peer: int) -> Message:
        if self.progress.reason:
            return Message("complete", {"ticket": self._keys.ticket})
        block = self._choose_block(peer)
        # Blocks that send updates less often get a larger weight. The weight is capped at 1, so
        # that the update of a very slow block is never amplified.
        weight = min(self._layout.fractions[block] * self._rates.mean() / self._rates[block], 1.0)
        values = {
            "block": block,
            "number": int(self._n_reports[block]),
            "clock": self.clock,
            "eta": self.progress.eta,
            "weight": float(weight),  # weight with which the update will be applied
        }
        # A dense block needs all keys, so this saves it a request.
        is_sparse = self._layout.descent.query.is_sparse
        return Message("steps", values, {} if is_sparse else {"state": self.parameters.copy()})
