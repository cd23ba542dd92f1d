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
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.sgd.local_sgd import LocalSGD
from dask_dml._engine.sgd.schedule import Part
from dask_dml._topologies.membership import (
    Program,
    Registration,
    Responder,
    SendMessage,
)
from dask_dml._topologies.parameter_server.server import ServerClient, ServerHost, ServerState
from dask_dml._topologies.sgd_steps import take_steps
from dask_dml._transport.message import Message
from dask_dml._transport.progress import SweepLog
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
        if number < len(first_epoch_parts):
            return first_epoch_parts[number]
        n_later_epochs, index = divmod(number - len(first_epoch_parts), len(later_epoch_parts))
        return later_epoch_parts[index]._replace(epoch=1 + n_later_epochs)

    def count_steps(self, number: int) -> float:
        """Return the SGD steps that go into a block's n-th update, summed over all blocks."""
        steps_per_epoch = self.descent.schedule.n_steps
        return steps_per_epoch / self.get_part(number).stride  # A part has 1 / stride of the rows.

    def is_stale(self, report: Mapping[str, Any], clock: float) -> bool:
        """Whether a report's update is too stale to apply at the global step count `clock`."""
        last_step = float(report["clock"] + self.count_steps(report["number"]))
        return clock > _STALE_FACTOR * last_step

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        return _RangeHosts(self, registration).handle, _DescendingWorker(self, registration).train()


class _RangeHosts:
    """Passes the messages that a worker receives to its host of the right key range."""

    def __init__(self, fit: AsynchronousDescent, registration: Registration) -> None:
        states: list[ServerState] = [LeadingRangeState(fit, fit.key_ranges[0])]
        states += [KeyRangeState(fit, columns) for columns in fit.key_ranges[1:]]
        self._hosts = [
            ServerHost(registration, state, key_range) for key_range, state in enumerate(states)
        ]
        self._datagrams: dict[int, Message] = {}  # the latest one from each block

    def handle(self, message: Message) -> Program[Message]:
        """Pass a message to the host of its key range, and return the reply.

        With UDP, an update comes in two parts: the change in a datagram, and then a report by TCP.
        The datagram is kept here, and merged into the report that has the same number.
        """
        values = message.values
        is_datagram = message.kind == "change"
        if is_datagram:
            self._datagrams[values["block"]] = message
            return message  # Nobody reads this reply.
        is_report = "losses" in message.arrays
        if is_report:
            datagram = self._datagrams.pop(values["block"], None)
            if datagram is not None and datagram.values["number"] == values["number"]:
                message = replace(message, arrays={**message.arrays, **datagram.arrays})
        key_range: int = values["key_range"]
        return (yield from self._hosts[key_range].handle(message))


class _BlockChange(NamedTuple):
    """A block's update. The two arrays differ only if updates are quantized."""

    exact: Array
    sent: Array


class _DescendingWorker:
    """One worker's training loop, which takes its tasks from the server of the first key range."""

    def __init__(self, fit: AsynchronousDescent, registration: Registration) -> None:
        self._fit = fit
        self._registration = registration
        self._leading_server, *self._other_servers = [
            ServerClient(registration, key_range) for key_range in range(len(fit.key_ranges))
        ]
        zeros: Array = np.zeros(fit.descent.query.state.shape)
        self._last_changes = dict.fromkeys(registration.blocks, _BlockChange(zeros, zeros))

        # These describe the latest update, as it is sent. The leading server gets it at once, and
        # the others with the next request for their parameters.
        self._report: dict[str, object] = {}
        self._payload: Array | NDArray[np.int8] = zeros
        self._scales: Array = np.ones(len(zeros))
        self._is_update_accepted = False

    def train(self) -> Program[Message]:
        """Run SGD on this worker's blocks until the server ends the fit."""
        yield from self._registration.join()
        if self._other_servers:
            # Wait for the other workers, or the first one to join would host all parameter servers.
            yield from self._registration.wait_for_peers(n_blocks=len(self._fit.fractions))
        task = yield from self._leading_server.call("next", values={}, arrays={})
        while task.kind != "finished":
            task = yield from self._perform(task)
        return task

    def _perform(self, task: Message) -> Program[Message]:
        """Gather the parameters and do a task. Return the next task, or the result of the fit."""
        slices = [task.arrays["state"]]
        # The request for the other slices also delivers our previous update. Their servers apply it
        # ("update") only if the leading server has, and otherwise ignore it ("next").
        kind = "update" if self._is_update_accepted else "next"
        for server, columns in zip(self._other_servers, self._fit.key_ranges[1:], strict=True):
            reply = yield from server.call(kind, self._report, self._slice_update(columns))
            if reply.kind == "finished":
                return reply
            slices.append(reply.arrays["state"])
        parameters = np.concatenate(slices, axis=2)

        if task.kind == "complete":  # Training is over, and the server needs the whole result.
            values = {"block": task.values["block"]}
            return (yield from self._leading_server.call("update", values, {"point": parameters}))
        return (yield from self._train_block(task.values, parameters))

    def _train_block(self, task: Mapping[str, Any], parameters: Array) -> Program[Message]:
        """Run SGD on the task's block, report to the leading server, and return its reply."""
        worker = self._registration.worker
        part = self._fit.get_part(task["number"])
        query = self._fit.descent.make_query(parameters, task["clock"], task["eta"], part)
        sums = yield from take_steps(query, task["block"], worker)
        n_rows = max(sums.n_rows, 1)  # The fields of `sums` are multiplied by the number of rows.

        self._prepare_update(task, change=sums.state / n_rows - parameters)
        arrays = {
            "losses": sums.losses / n_rows,
            "penalties": query.penalty(parameters[0]),  # The other entries are optimizer state.
            **self._slice_update(self._fit.key_ranges[0]),
        }
        if self._should_use_datagram(part.epoch, has_previous_arrived=task["has_arrived"]):
            primary = self._registration.view.hosts_of(key_range=0)[0]
            change = arrays.pop("change")  # The report below then goes without it.
            datagram = Message("change", self._report, {"change": change})
            yield SendMessage(primary.address, datagram, timeout_s=0.0)

        values = self._report | {"worker": worker}
        reply = yield from self._leading_server.call("update", values, arrays)
        if reply.kind != "finished":
            # The reply does not say whether the update was applied, so we repeat the server's test.
            self._is_update_accepted = not self._fit.is_stale(self._report, reply.values["clock"])
        return reply

    def _should_use_datagram(self, epoch: int, has_previous_arrived: bool) -> bool:
        """Whether to send an update by UDP, apart from its report."""
        if epoch == 0:  # Early updates are large, and harmful if delayed.
            return False
        if not has_previous_arrived:  # A firewall may be blocking UDP.
            return False
        return self._fit.has_datagrams

    def _prepare_update(self, task: Mapping[str, Any], change: Array) -> None:
        """Store the next update: ``change``, plus what the server missed of the previous one."""
        block = task["block"]
        previous = self._last_changes[block]
        # Error feedback: carry over whatever was lost to quantization or in transit.
        carried = previous.exact - previous.sent if task["has_arrived"] else previous.exact
        exact = carried + change
        if self._fit.is_quantized:
            self._payload, self._scales = _quantize(exact)
        else:
            self._payload = exact  # `_scales` stays 1.
        sent = self._payload * self._scales[:, None, None]
        self._last_changes[block] = _BlockChange(exact, sent)
        self._report = {name: task[name] for name in ("block", "number", "clock", "weight")}

    def _slice_update(self, columns: slice) -> dict[str, NDArray[np.generic]]:
        """Return the arrays of the latest update for the server of one key range."""
        return {"change": self._payload[:, :, columns], "scales": self._scales}


def _quantize(change: Array) -> tuple[NDArray[np.int8], Array]:
    """Quantize an update to int8; return the integers and one scale for each ``change[i]``."""
    scales = np.abs(change).max(axis=(1, 2)) / np.iinfo(np.int8).max
    divisors = np.where(scales > 0.0, scales, 1.0)[:, None, None]
    return np.rint(change / divisors).astype(np.int8), scales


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
        """Apply a block's update. Return False if it, or a later one, was already applied."""
        block = message.values["block"]
        number = message.values["number"]
        if number < self._n_reports[block]:
            return False
        self._n_reports[block] = number + 1
        self._add_change(message)
        return True

    def _add_change(self, message: Message) -> None:
        scales = message.values["weight"] * message.arrays["scales"]
        self.state = self.state + message.arrays["change"] * scales[:, None, None]

    def _next_task(self, peer: int) -> Message:
        """Reply with this range's parameters. Only the leading server gives out tasks."""
        return Message("parameters", arrays={"state": self.state})


class LeadingRangeState(KeyRangeState):
    """State of the first parameter server, which also weights updates and decides when to stop."""

    def __init__(self, fit: AsynchronousDescent, columns: slice) -> None:
        super().__init__(fit, columns, fit.staleness)
        n_blocks = len(fit.fractions)
        n_outputs = self.state.shape[1]
        self._fit = fit
        self._clock = fit.descent.query.stop  # the global step count
        self._epoch_end = self._clock + fit.descent.schedule.n_steps
        self._progress = replace(fit.descent.progress)
        # Exponentially decayed count of the updates from each block, which measures its speed.
        self._rates = np.full(n_blocks, _RATE_WINDOW)
        self._losses = np.zeros((n_blocks, n_outputs))
        # Each output's penalty, evaluated at the parameters that the latest update started from.
        self._penalties = np.zeros(n_outputs)
        self._has_arrived = np.ones(n_blocks, bool)  # whether each block's last update arrived
        # Per worker, `_n_changes` counts all updates, and `_n_late` those discarded as stale.
        self._n_changes: dict[str, int] = {}
        self._n_late: dict[str, int] = {}

    def log_sweeps(self, log: SweepLog) -> None:
        """Log the completed epochs, unless training is over: the result then carries them."""
        if not self._progress.reason:
            objectives = self._progress.objectives
            log.update(objectives, passes=len(objectives))

    def _parts(self) -> tuple[object, ...]:
        return self, self._progress

    def _take_report(self, message: Message) -> bool:
        """Process a worker's report on a block. Return False if it is out of sequence.

        A report whose parameters were too old is counted and gives True, but is not applied.
        """
        if self._progress.reason:
            # Training is over. Only the assembled parameters are missing; see `_next_task`.
            has_result = "point" in message.arrays
            if has_result:
                self._finish(message.arrays["point"])
            return has_result

        values = message.values
        block = values["block"]
        if values.get("number") != self._n_reports[block]:
            return False
        worker = values["worker"]
        self._n_changes[worker] = self._n_changes.get(worker, 0) + 1
        if self._fit.is_stale(values, self._clock):
            self._n_late[worker] = self._n_late.get(worker, 0) + 1
            self._has_arrived[block] = True  # Otherwise the worker would send it again.
            return True

        self._apply_report(block, message)
        has_loss_of_every_block = self._n_reports.all()
        if self._clock >= self._epoch_end and has_loss_of_every_block:
            self._end_epoch()
        return True

    def _apply_report(self, block: int, message: Message) -> None:
        """Record a block's speed and loss, add its update, and advance the step count."""
        values = message.values
        arrays = message.arrays
        self._n_reports[block] += 1
        # `_rates` counts each block's recent reports, by letting older ones fade.
        decay = 1.0 - 1.0 / (_RATE_WINDOW * len(self._rates))
        self._rates *= decay
        self._rates[block] += 1.0
        self._losses[block] = arrays["losses"]
        self._penalties = arrays["penalties"]
        self._has_arrived[block] = "change" in arrays  # Its datagram may have been lost.
        if self._has_arrived[block]:
            self._add_change(message)
        self._clock += values["weight"] * self._fit.count_steps(values["number"])

    def _end_epoch(self) -> None:
        """Record the epoch's loss, and finish the fit if there is a reason to stop.

        With several servers, a worker must first assemble the parameters; `_next_task` asks it to.
        """
        descent = self._fit.descent
        self._epoch_end = self._clock + descent.schedule.n_steps
        mean_losses = self._fit.fractions @ self._losses
        self._progress.end_epoch(mean_losses, self._penalties, descent.query.has_validation)
        has_all_parameters = len(self._fit.key_ranges) == 1
        if self._progress.reason and has_all_parameters:
            self._finish(self.state)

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

    def _next_task(self, peer: int) -> Message:
        block = self._choose_block(peer)
        if self._progress.reason:
            # Training is over, but this server holds only some of the parameters. Ask the worker to
            # fetch the rest from the other servers and assemble the result.
            values = {"block": block, "clock": self._clock}
            return Message("complete", values, {"state": self.state})
        # Blocks that send updates less often get a larger weight. The weight is capped at 1, so
        # that the update of a very slow block is never amplified.
        weight = min(self._fit.fractions[block] * self._rates.mean() / self._rates[block], 1.0)
        values = {
            "block": block,
            "number": int(self._n_reports[block]),
            "clock": self._clock,
            "eta": self._progress.eta,
            "weight": float(weight),  # weight with which the update will be applied
            "has_arrived": bool(self._has_arrived[block]),  # acknowledges the block's last update
        }
        return Message("steps", values, {"state": self.state})
