"""Stochastic gradient descent in which no block waits for another.

Each block takes a number of steps from the parameters that a server sends, and reports how far it
has moved them. The server adds this change, times the block's share of the rows. Blocks of fast
workers report more often, so their changes count less, or the result would suit their rows better.

A change may travel in a datagram. With the next parameters the server tells the block whether it
has arrived. If not, the block adds the change to its next one, so each change counts once. Numbers
that are rounded to one byte are treated alike: what was rounded away is added to the next change
(error feedback).

Many parameters are split into key ranges, which have hosts of their own. The server has the first
range, and decides how much each change counts. The others only add changes, in the same way.

See Dean et al. 2012, "Large scale distributed deep networks"; Li et al. 2014 (key ranges); Ho et
al. 2013 (bounded staleness); Seide et al. 2014, "1-bit stochastic gradient descent".
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._asynchronous.membership import (
    Answerer,
    Call,
    OnBlock,
    Program,
    Registration,
    Trained,
)
from dask_dml._asynchronous.parameter_server import ServerHost, ServerLink, ServerState
from dask_dml._asynchronous.runner import TrainingQuery
from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.fault_events import TOO_LATE, FaultEvent
from dask_dml._engine.loop import FitEnded, FitStarted, Listener, RunSpec, pass_to_all
from dask_dml._engine.query import Executor, RoundResult
from dask_dml._utils.typing import Array
from dask_dml.linear_model._asynchronous.peers import Rounds
from dask_dml.linear_model._objective.local_steps import StepRequest
from dask_dml.linear_model._solvers.executor_wrappers import NotFiniteError
from dask_dml.linear_model._solvers.local_sgd import OVERFLOW, DescentProgress, LocalDescent

# Numbers in a datagram, which may have 1,400 bytes. Longer changes go with the report.
_DATAGRAM = 128
_MEMORY = 8.0  # reports of each block that count for its present frequency
# Most coefficients of a key range. These are 512 KB, which take longer to send than a call takes.
_RANGE = 65_536
# Steps are larger at the start, so changes that come late would do harm. One is refused if the
# number of steps has grown by this factor since it was made.
_OLD = 4.0


@dataclass(frozen=True, eq=False)
class AsynchronousDescent:
    """All that the members of a descent know from the start."""

    descent: LocalDescent
    shares: Array  # Share of the rows in each block. Shape (n_blocks,).
    # Reports that a block may be ahead of the slowest block. None is no limit.
    staleness: int | None = None
    has_datagrams: bool = False
    is_rounded: bool = False  # whether numbers of a change take one byte instead of eight
    most_in_range: int = _RANGE  # most coefficients of a key range

    @cached_property
    def key_ranges(self) -> list[slice]:
        """Columns of the parameters in each key range."""
        _, n_outputs, n_columns = self.descent.request.state.shape
        width = max(self.most_in_range // n_outputs, 1)
        return [slice(first, first + width) for first in range(0, n_columns, width)]

    @cached_property
    def _schedules(self) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Rows of each report in the first epoch, and in later ones."""
        descent, clock = self.descent, self.descent.request.stop
        return descent.divide_epoch(clock), descent.divide_epoch(clock + descent.n_steps)

    def rows_of_report(self, number: int) -> tuple[int, int, int]:
        """Return the epoch of a block's report, and the first row and stride of its steps."""
        first, later = self._schedules
        if number < len(first):
            return 0, *first[number]
        epoch, number = divmod(number - len(first), len(later))
        return 1 + epoch, *later[number]

    def count_steps(self, number: int) -> float:
        """Return how many steps all blocks take for a report of this number."""
        return self.descent.n_steps / self.rows_of_report(number)[2]

    def is_old(self, report: Mapping[str, Any], clock: float) -> bool:
        """Whether a change comes too late to be added at a number of steps."""
        return clock > _OLD * float(report["clock"] + self.count_steps(report["number"]))

    def programs(self, registration: Registration) -> tuple[Answerer, Program[Message]]:
        first, *others = self.key_ranges
        states = [DescentState(self, first), *(KeyRangeState(self, each) for each in others)]
        hosts = [ServerHost(registration, state, n) for n, state in enumerate(states)]
        datagrams: dict[int, Message] = {}  # the last of each block

        def handle(message: Message) -> Program[Message]:
            values, arrays = message.values, message.arrays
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
        """Take steps on the member's blocks until the descent is over."""
        yield from registration.join()
        if len(self.key_ranges) > 1:
            # Otherwise the first member would host all key ranges.
            yield from registration.wait_for_members(len(self.shares))
        link, *others = (ServerLink(registration, n) for n in range(len(self.key_ranges)))
        # The last change of each block, and the numbers that were sent for it.
        nothing: Array = np.zeros(self.descent.request.state.shape)
        last = dict.fromkeys(registration.blocks, (nothing, nothing))
        kind, report = "next", dict[str, Any]()
        numbers: NDArray[Any] = nothing
        scales: Array = np.ones(len(nothing))
        answer = yield from link.call("next", {}, {})
        while answer.kind != "finished":
            values, block = answer.values, answer.values["block"]
            parts = [answer.arrays["state"]]
            for other, columns in zip(others, self.key_ranges[1:], strict=True):
                arrays = {"change": numbers[:, :, columns], "scales": scales}
                found = yield from other.call(kind, report, arrays)
                if found.kind == "finished":
                    return found
                parts.append(found.arrays["state"])
            state = np.concatenate(parts, axis=2)
            if answer.kind == "complete":
                answer = yield from link.call("update", {"block": block}, {"point": state})
                continue
            rows = self.rows_of_report(values["number"])
            request = self.descent.request_part(state, values["clock"], values["eta"], *rows)
            sums = yield OnBlock(block, request)
            n_rows = max(sums.n_rows, 1)
            change, sent = last[block]
            # Parts that were rounded away or have not arrived are sent now.
            lost = change - sent if values["has_arrived"] else change
            change = lost + (sums.state / n_rows - state)
            numbers, scales = _round(change) if self.is_rounded else (change, np.ones(len(change)))
            last[block] = change, numbers * scales[:, None, None]
            report = {name: values[name] for name in ("block", "number", "clock", "weight")}
            arrays = {
                "losses": sums.losses / n_rows,
                "penalties": request.rule.penalty(state[0]),
                "change": numbers[:, :, self.key_ranges[0]],
                "scales": scales,
            }
            # The first changes are large, and would do harm if they came late. If the last change
            # has not arrived, a firewall may drop datagrams: this one goes with the report.
            if self.has_datagrams and request.epoch > 0 and values["has_arrived"]:
                server = registration.view.hosts_of(0)[0].address
                yield Call(server, Message("change", report, {"change": arrays.pop("change")}), 0.0)
            sender = {"worker": registration.worker}
            answer = yield from link.call("update", report | sender, arrays)
            if answer.kind != "finished":
                # The other key ranges get the change with the next steps, unless it came too late.
                kind = "next" if self.is_old(report, answer.values["clock"]) else "update"
        return answer


def _round(change: Array) -> tuple[NDArray[np.int8], Array]:
    """Round to whole numbers of one byte; return them and the size of 1 in each table."""
    scales = np.abs(change).max(axis=(1, 2)) / np.iinfo(np.int8).max
    sizes = np.where(scales > 0.0, scales, 1.0)[:, None, None]
    return np.rint(change / sizes).astype(np.int8), scales


class KeyRangeState(ServerState):
    """Parameters of a key range, to which members add the changes of their blocks."""

    def __init__(
        self, fit: AsynchronousDescent, columns: slice, staleness: int | None = None
    ) -> None:
        super().__init__(len(fit.shares), staleness)
        self.state = fit.descent.request.state[:, :, columns]

    def _take_report(self, message: Message) -> bool:
        block, number = message.values["block"], message.values["number"]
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


class DescentState(KeyRangeState):
    """State of the first key range, which decides how much changes count, and when to stop."""

    def __init__(self, fit: AsynchronousDescent, columns: slice) -> None:
        super().__init__(fit, columns, fit.staleness)
        n_blocks, n_outputs = len(fit.shares), self.state.shape[1]
        self._fit = fit
        self._clock = fit.descent.request.stop
        self._epoch_end = self._clock + fit.descent.n_steps
        self._progress = replace(fit.descent.progress)
        # Reports of each block, of which older ones count less.
        self._recent = np.full(n_blocks, _MEMORY)
        self._losses = np.zeros((n_blocks, n_outputs))
        self._penalties = np.zeros(n_outputs)  # at the start of the last report's steps
        self._has_arrived = np.ones(n_blocks, bool)  # whether each block's last change has
        # Changes of each worker, and how many of them came too late.
        self._n_changes: dict[str, int] = {}
        self._n_late: dict[str, int] = {}

    def _parts(self) -> tuple[object, ...]:
        return self, self._progress

    def _take_report(self, message: Message) -> bool:
        values, arrays = message.values, message.arrays
        block, fit = values["block"], self._fit
        if self._progress.reason:
            if "point" in arrays:
                self._finish(arrays["point"])
            return "point" in arrays
        if values.get("number") != self._numbers[block]:
            return False
        worker = values["worker"]
        self._n_changes[worker] = self._n_changes.get(worker, 0) + 1
        if fit.is_old(values, self._clock):
            self._n_late[worker] = self._n_late.get(worker, 0) + 1
            self._has_arrived[block] = True
            return True
        self._numbers[block] += 1
        self._recent *= 1.0 - 1.0 / (_MEMORY * len(self._recent))
        self._recent[block] += 1.0
        self._losses[block] = arrays["losses"]
        self._penalties = arrays["penalties"]
        self._has_arrived[block] = "change" in arrays
        if "change" in arrays:
            self._add_change(message)
        self._clock += values["weight"] * fit.count_steps(values["number"])
        if self._clock >= self._epoch_end and self._numbers.all():
            self._epoch_end = self._clock + fit.descent.n_steps
            has_held_out = fit.descent.request.held_out_share > 0.0
            self._progress.end_epoch(fit.shares @ self._losses, self._penalties, has_held_out)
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
            # The member has to add the other key ranges.
            values = {"block": block, "clock": self._clock}
            return Message("complete", values, {"state": self.state})
        # Changes of a very slow block count once, and not for all the time that it took.
        weight = min(self._fit.shares[block] * self._recent.mean() / self._recent[block], 1.0)
        values = {
            "block": block,
            "number": int(self._numbers[block]),
            "clock": self._clock,
            "eta": self._progress.eta,
            "weight": float(weight),  # by which the change will count
            "has_arrived": bool(self._has_arrived[block]),  # the block's last change
        }
        return Message("steps", values, {"state": self.state})


def descend_by_server(
    plan: TrainingPlan,
    descent: LocalDescent,
    executor: Executor,
    run: RunSpec,
    survey: RoundResult[Survey],
    listeners: Sequence[Listener],
) -> tuple[StepRequest, DescentProgress]:
    """Have the members of a fit descend without waiting, from where a descent in step would begin.

    Returns the last state, as `LocalDescent.finish` does, and the progress.
    """
    emit, progress = pass_to_all(listeners), replace(descent.progress)
    emit(FitStarted(run, survey))
    executor.derive(descent.encoder)
    fit = AsynchronousDescent(
        descent,
        np.array(executor.source.row_chunks) / run.n_rows,
        plan.staleness,
        plan.transport == "udp" and descent.request.state.size <= _DATAGRAM,
        plan.compression == "int8",
    )
    with executor.open_network(plan.transport) as network:
        result = executor.ask(TrainingQuery(fit, network))
    trained = result.total.result
    progress.objectives, progress.reason = trained.arrays["objectives"], trained.values["reason"]
    if progress.reason == OVERFLOW:
        raise NotFiniteError(progress.overflow)
    late = _find_late_changes(run, result)
    Rounds(run, emit, passes=1.0).add_sweeps("steps without waiting", result, late)
    emit(FitEnded(run, progress.reason, np.nan))
    state, clock = trained.arrays["point"].copy(), trained.values["clock"]
    return replace(descent.request, state=state, stop=clock), progress


def _find_late_changes(run: RunSpec, result: RoundResult[Trained]) -> list[FaultEvent]:
    """Make an event for each worker that had changes left out."""
    values = result.total.result.values
    events = []
    for worker, n_late in values["n_late"].items():
        n_changes = values["n_changes"][worker]
        evidence = f"{n_late} of its {n_changes} changes came after the others had gone far ahead"
        cost_s = result.seconds * n_late / n_changes
        events.append(
            FaultEvent(time.time(), TOO_LATE, worker, evidence, "left out", cost_s, run=run.run_id)
        )
    return events
