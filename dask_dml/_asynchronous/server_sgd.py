"""Asynchronous stochastic gradient descent with a parameter server.

For each block of rows, a worker takes several SGD steps from the server's parameters. It then sends
the server a *report* with the block's loss and the resulting update (called "change" in the code).
The server applies the update, weighted by the block's fraction of the rows. Blocks on fast workers
report more often, so their updates are down-weighted; otherwise the model would be biased towards
their rows.

An update may be sent as a UDP datagram. The server's next reply says whether it arrived. If it was
lost, the worker adds it to the block's next update, so every update is applied exactly once.
Updates that are quantized to one byte per value work the same way: the quantization error is added
to the next update (error feedback).

The parameters of a large model are sharded into *key ranges*, which are slices of consecutive
columns. Each range has its own server. The server of the first range decides the weight of each
update, and the other servers apply their part of the update with that weight.

See Dean et al. 2012, "Large scale distributed deep networks"; Li et al. 2014 (key ranges); Ho et
al. 2013 (bounded staleness); Seide et al. 2014, "1-bit stochastic gradient descent".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._asynchronous.membership import (
    Program,
    Registration,
    Responder,
    SendMessage,
)
from dask_dml._asynchronous.parameter_server import ServerClient, ServerHost, ServerState
from dask_dml._asynchronous.progress import SweepLog
from dask_dml._asynchronous.sgd_steps import take_steps
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.sgd.local_sgd import LocalSGD
from dask_dml._engine.sgd.schedule import Part
from dask_dml._utils.typing import Array

# How often a block sends updates is estimated from about this many of its most recent ones.
_RATE_WINDOW = 8.0
# Maximum number of coefficients that one parameter server holds. That is 512 KB, enough for the
# transfer time to exceed the latency of an RPC.
_MAX_RANGE_SIZE = 65_536
# Steps are large early in the fit, so an early update that arrives late would do harm. An update is
# discarded if the global step count has grown by more than this factor since its last step.
_STALE_FACTOR = 4.0


@dataclass(frozen=True, eq=False)
class AsynchronousDescent:
    """The configuration of an asynchronous SGD fit, which every worker receives at the start."""

    descent: LocalSGD[Any]
    fractions: Array  # fraction of the rows in each block, shape (n_blocks,)
    # How many more updates a block may have sent than the slowest block; None means no limit.
    staleness: int | None = None
    has_datagrams: bool = False
    is_quantized: bool = False  # whether updates are quantized from eight bytes per value to one
    # Maximum number of coefficients on one parameter server. Larger models use several servers.
    max_range_size: int = _MAX_RANGE_SIZE

    what = "asynchronous SGD steps"

    @cached_property
    def key_ranges(self) -> list[slice]:
        """For each parameter server, the slice of coefficient columns that it holds."""
        _, n_outputs, n_columns = self.descent.query.state.shape
        width = max(self.max_range_size // n_outputs, 1)
        return [slice(first, first + width) for first in range(0, n_columns, width)]

    @cached_property
    def _parts(self) -> tuple[list[Part], list[Part]]:
        """The parts of the first epoch and of later ones. A block sends an update for each."""
        schedule = self.descent.schedule
        step = self.descent.query.stop
        return schedule.divide_epoch(0, step), schedule.divide_epoch(1, step + schedule.n_steps)

    def get_part(self, number: int) -> Part:
        """Return the rows of a block's n-th update."""
        first, later = self._parts
        if number < len(first):
            return first[number]
        n_epochs, number = divmod(number - len(first), len(later))
        return later[number]._replace(epoch=1 + n_epochs)

    def count_steps(self, number: int) -> float:
        """Return the SGD steps that go into a block's n-th update, summed over all blocks."""
        return self.descent.schedule.n_steps / self.get_part(number).stride

    def is_stale(self, report: Mapping[str, Any], clock: float) -> bool:
        """Whether a report's update is too stale to apply at the global step count `clock`."""
        return clock > _STALE_FACTOR * float(report["clock"] + self.count_steps(report["number"]))

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        first, *others = self.key_ranges
        states = [LeadingRangeState(self, first), *(KeyRangeState(self, each) for each in others)]
        hosts = [ServerHost(registration, state, n) for n, state in enumerate(states)]
        datagrams: dict[int, Message] = {}  # the latest datagram from each block

        def handle(message: Message) -> Program[Message]:
            values = message.values
            arrays = message.arrays
            if message.kind == "change":
                datagrams[values["block"]] = message
                return message
            sent = datagrams.pop(values["block"], None) if "losses" in arrays else None
            if sent is not None and sent.values["number"] == values["number"]:
                message = replace(message, arrays={**arrays, **sent.arrays})
            answer: Message = yield from hosts[values["key_range"]].handle(message)
            return answer

        return handle, self._train(registration)

    def _train(self, registration: Registration) -> Program[Message]:
        """Run SGD on this worker's blocks until the server ends the fit."""
        yield from registration.join()
        if len(self.key_ranges) > 1:
            # Wait for the other workers, or the first one to join would host all parameter servers.
            yield from registration.wait_for_peers(len(self.fractions))
        link, *others = (ServerClient(registration, n) for n in range(len(self.key_ranges)))
        # `last` maps each block to its latest update, as the pair (exact values, values as sent).
        # The two differ only if updates are quantized.
        zeros: Array = np.zeros(self.descent.query.state.shape)
        last = dict.fromkeys(registration.blocks, (zeros, zeros))
        kind = "next"
        report = dict[str, Any]()
        payload: NDArray[Any] = zeros
        scales: Array = np.ones(len(zeros))
        answer = yield from link.call("next", {}, {})
        while answer.kind != "finished":
            values = answer.values
            block = answer.values["block"]
            parts = [answer.arrays["state"]]
            for other, columns in zip(others, self.key_ranges[1:], strict=True):
                arrays = {"change": payload[:, :, columns], "scales": scales}
                reply = yield from other.call(kind, report, arrays)
                if reply.kind == "finished":
                    return reply
                parts.append(reply.arrays["state"])
            state = np.concatenate(parts, axis=2)
            if answer.kind == "complete":
                answer = yield from link.call("update", {"block": block}, {"point": state})
                continue
            part = self.get_part(values["number"])
            query = self.descent.make_query(state, values["clock"], values["eta"], part)
            sums = yield from take_steps(query, block, registration.worker)
            n_rows = max(sums.n_rows, 1)
            change, sent = last[block]
            # Error feedback: carry over whatever was lost to quantization or in transit.
            carried = change - sent if values["has_arrived"] else change
            change = carried + (sums.state / n_rows - state)
            payload, scales = (
                _quantize(change) if self.is_quantized else (change, np.ones(len(change)))
            )
            last[block] = change, payload * scales[:, None, None]
            report = {name: values[name] for name in ("block", "number", "clock", "weight")}
            arrays = {
                "losses": sums.losses / n_rows,
                "penalties": query.penalty(state[0]),
                "change": payload[:, :, self.key_ranges[0]],
                "scales": scales,
            }
            # Send the update as a UDP datagram, except in two cases where it goes in the RPC below:
            # - in the first epoch, when updates are large and harmful if delayed;
            # - after a lost datagram, because a firewall may be blocking UDP.
            if self.has_datagrams and part.epoch > 0 and values["has_arrived"]:
                server = registration.view.hosts_of(0)[0].address
                yield SendMessage(
                    server, Message("change", report, {"change": arrays.pop("change")}), 0.0
                )
            sender = {"worker": registration.worker}
            answer = yield from link.call("update", report | sender, arrays)
            if answer.kind != "finished":
                # So far, only the first server has received the update. The other servers get it
                # at the top of the loop, unless the first one discarded it as stale.
                kind = "next" if self.is_stale(report, answer.values["clock"]) else "update"
        return answer


def _quantize(change: Array) -> tuple[NDArray[np.int8], Array]:
    """Quantize an update to int8; return the integers and one scale for each ``change[i]``."""
    scales = np.abs(change).max(axis=(1, 2)) / np.iinfo(np.int8).max
    sizes = np.where(scales > 0.0, scales, 1.0)[:, None, None]
    return np.rint(change / sizes).astype(np.int8), scales


class KeyRangeState(ServerState):
    """State of one parameter server: a slice of the coefficients, to which it adds updates."""

    def __init__(
        self, fit: AsynchronousDescent, columns: slice, staleness: int | None = None
    ) -> None:
        super().__init__(len(fit.fractions), staleness)
        self.state = fit.descent.query.state[:, :, columns]

    def log_sweeps(self, log: SweepLog) -> None:
        """Do nothing, since only the first server knows the objective."""

    def _take_report(self, message: Message) -> bool:
        block = message.values["block"]
        number = message.values["number"]
        if number < self._numbers[block]:
            return False
        self._numbers[block] = number + 1
        self._add_change(message)
        return True

    def _add_change(self, message: Message) -> None:
        scales = message.values["weight"] * message.arrays["scales"]
        self.state = self.state + message.arrays["change"] * scales[:, None, None]

    def _next_task(self, member: int) -> Message:
        return Message("parameters", {}, {"state": self.state})


class LeadingRangeState(KeyRangeState):
    """State of the first parameter server, which also weights updates and decides when to stop."""

    def __init__(self, fit: AsynchronousDescent, columns: slice) -> None:
        super().__init__(fit, columns, fit.staleness)
        n_blocks = len(fit.fractions)
        n_outputs = self.state.shape[1]
        self._fit = fit
        self._clock = fit.descent.query.stop
        self._epoch_end = self._clock + fit.descent.schedule.n_steps
        self._progress = replace(fit.descent.progress)
        # Exponentially decayed count of the updates from each block, which measures its speed.
        self._recent = np.full(n_blocks, _RATE_WINDOW)
        self._losses = np.zeros((n_blocks, n_outputs))
        # Each output's penalty, evaluated at the parameters that the latest update started from.
        self._penalties = np.zeros(n_outputs)
        self._has_arrived = np.ones(n_blocks, bool)  # whether each block's last update arrived
        # Per worker, `_n_changes` counts all updates, and `_n_late` those discarded as stale.
        self._n_changes: dict[str, int] = {}
        self._n_late: dict[str, int] = {}

    def log_sweeps(self, log: SweepLog) -> None:
        if not self._progress.reason:
            objectives = self._progress.objectives
            log.update(objectives, passes=len(objectives))

    def _parts(self) -> tuple[object, ...]:
        return self, self._progress

    def _take_report(self, message: Message) -> bool:
        values = message.values
        arrays = message.arrays
        block = values["block"]
        fit = self._fit
        if self._progress.reason:
            if "point" in arrays:
                self._finish(arrays["point"])
            return "point" in arrays
        if values.get("number") != self._numbers[block]:
            return False
        worker = values["worker"]
        self._n_changes[worker] = self._n_changes.get(worker, 0) + 1
        if fit.is_stale(values, self._clock):
            self._n_late[worker] = self._n_late.get(worker, 0) + 1
            self._has_arrived[block] = True
            return True
        self._numbers[block] += 1
        self._recent *= 1.0 - 1.0 / (_RATE_WINDOW * len(self._recent))
        self._recent[block] += 1.0
        self._losses[block] = arrays["losses"]
        self._penalties = arrays["penalties"]
        self._has_arrived[block] = "change" in arrays
        if "change" in arrays:
            self._add_change(message)
        self._clock += values["weight"] * fit.count_steps(values["number"])
        if self._clock >= self._epoch_end and self._numbers.all():
            self._epoch_end = self._clock + fit.descent.schedule.n_steps
            has_validation = fit.descent.query.has_validation
            self._progress.end_epoch(fit.fractions @ self._losses, self._penalties, has_validation)
            if self._progress.reason and len(fit.key_ranges) == 1:
                self._finish(self.state)
        return True

    def _finish(self, point: Array) -> None:
        objectives = self._progress.objectives
        values = {
            "passes": float(len(objectives)),
            "clock": self._clock,
            "reason": self._progress.reason,
            "n_changes": self._n_changes,
            "n_late": self._n_late,
        }
        self.result = Message("finished", values, {"point": point, "objectives": objectives})

    def _next_task(self, member: int) -> Message:
        block, _ = self._choose(member)
        if self._progress.reason:
            # Training is over, but this server holds only some of the parameters. Ask the worker to
            # fetch the rest from the other servers and assemble the result.
            values = {"block": block, "clock": self._clock}
            return Message("complete", values, {"state": self.state})
        # Blocks that send updates less often get a larger weight. The weight is capped at 1, so
        # that the update of a very slow block is never amplified.
        weight = min(self._fit.fractions[block] * self._recent.mean() / self._recent[block], 1.0)
        values = {
            "block": block,
            "number": int(self._numbers[block]),
            "clock": self._clock,
            "eta": self._progress.eta,
            "weight": float(weight),  # weight with which the update will be applied
            "has_arrived": bool(self._has_arrived[block]),  # acknowledges the block's last update
        }
        return Message("steps", values, {"state": self.state})
