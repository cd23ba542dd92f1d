"""A worker's side of asynchronous SGD with a parameter server; see `ranges` for the server's.

For each task, a worker *pulls* the parameters that a block needs, takes SGD steps, and *pushes* the
change. The leading range gets its part first, in a *report* with the block's loss. If it accepts
that, it issues the ticket with which the other ranges get theirs.

The error of a quantized change is added to the block's next one; see Seide et al. 2014, "1-bit
stochastic gradient descent".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.topologies.membership import (
    OnBlock,
    Program,
    Registration,
    Responder,
    SendMessage,
    Until,
)
from dask_dml._distributed.topologies.parameter_server.changes import (
    MAX_UDP_VALUES,
    Change,
    DatagramInbox,
    join_datagrams,
    quantize,
    split_into_datagrams,
)
from dask_dml._distributed.topologies.parameter_server.ranges import ServerLayout, Ticket
from dask_dml._distributed.topologies.parameter_server.server import ServerClient, ServerHost
from dask_dml._distributed.topologies.sgd_steps import check_steps
from dask_dml._engine.sgd.local_sgd import BlockUpdate
from dask_dml._math.matrix.keyed import pack_keys
from dask_dml._transport.message import Message
from dask_dml._utils.typing import Array

_SAVING_POLL_S = 0.01  # for each peer, as they all poll
# If all datagrams of this many updates in a row are lost, that is no chance.
_BLOCKED_UPDATES = 6


@dataclass(frozen=True, eq=False)
class AsynchronousDescent:
    """The configuration of an asynchronous SGD fit, which every worker receives at the start."""

    layout: ServerLayout
    has_datagrams: bool = False
    is_quantized: bool = False  # whether updates are quantized from eight bytes per value to one

    what = "asynchronous SGD steps"
    can_pause = True

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        hosts = _RangeHosts(self.layout, registration)
        return hosts.handle, _DescendingWorker(self, registration).train()


class _RangeHosts:
    """Passes the messages that a worker receives to its host of the right key range."""

    def __init__(self, layout: ServerLayout, registration: Registration) -> None:
        self._hosts = [
            ServerHost(registration, partial(layout.make_state, key_range), key_range)
            for key_range in range(layout.n_ranges)
        ]
        self._inboxes = [DatagramInbox() for _ in self._hosts]

    def handle(self, message: Message) -> Program[Message]:
        key_range: int = message.values["key_range"]
        if message.kind == "change":
            self._inboxes[key_range].add(message)
            return Message("kept")  # Nobody reads the reply to a datagram.
        if "datagrams" in message.values:
            message = self._inboxes[key_range].complete(message)
            if message.kind == "missing":
                return message
        return (yield from self._hosts[key_range].handle(message))


class _DescendingWorker:
    """One worker's training loop."""

    def __init__(self, fit: AsynchronousDescent, registration: Registration) -> None:
        self._fit = fit
        self._layout = fit.layout
        self._registration = registration
        self._servers = [ServerClient(registration, index) for index in range(fit.layout.n_ranges)]
        self._pulls: dict[int, list[Change]] = {}  # see `_list_pulls`
        self._quantization_errors: dict[int, Array] = {}  # by block
        self._n_updates = 0
        self._n_lost_in_a_row = [0] * len(self._servers)
        self._udp_problem = ""

    def train(self) -> Program[Message]:
        """Run SGD on this worker's blocks until the server ends the fit."""
        registration = self._registration
        yield from registration.join()
        task: Message | None = None
        while registration.result is None:
            if self._layout.needs_all_peers:
                yield from registration.wait_for_peers(n_blocks=len(self._layout.fractions))
            if task is not None and task.kind == "steps":
                task = yield from self._train_block(task)
                continue
            if task is not None and task.kind == "complete":
                yield from self._complete(task)
            task = yield from self._servers[0].call("next", values={}, arrays={})
        return registration.result

    def _complete(self, task: Message) -> Program[None]:
        """End the fit if all ranges have saved their final state, and otherwise ask them to."""
        registration = self._registration
        for server in self._servers[1:]:
            yield from server.call("push", task.values, arrays={})
        yield from registration.renew()
        is_saved = registration.saved_number == Ticket(*task.values["ticket"]).sequence
        if is_saved and registration.view.era == task.values["era"]:
            yield from registration.finish(Message("finished"))
        else:
            yield Until(lambda: False, _SAVING_POLL_S * len(registration.view.peers))
            yield from registration.renew()  # If the fit has ended, its hosts are gone.

    def _train_block(self, task: Message) -> Program[Message | None]:
        """Do a task. Return the server's last reply, which may be the next task."""
        values = task.values
        block = values["block"]
        pulls = yield from self._list_pulls(block)
        pulled = [task.arrays["state"]] if task.arrays else []
        for index in range(len(pulled), len(self._servers)):
            reply = yield from self._servers[index].call("pull", {}, pulls[index])
            if reply.kind == "finished":
                return None
            pulled.append(reply.arrays["state"])

        part = self._layout.get_part(values["number"])
        parameters = np.concatenate(pulled, axis=2)
        query = self._layout.descent.make_query(parameters, values["clock"], values["eta"], part)
        update = yield OnBlock(block, partial(query.compute_update, weight=values["weight"]))
        check_steps(query, [update.change, update.losses], block, self._registration.worker)
        cuts = np.cumsum([part.shape[2] for part in pulled[:-1]], dtype=int)
        payload, scales = self._compress(block, update.change)
        changes = [
            {**keys, **scales, "change": part}
            for keys, part in zip(pulls, np.split(payload, cuts, axis=2), strict=True)
        ]
        return (yield from self._push(values, update, changes))

    def _list_pulls(self, block: int) -> Program[list[Change]]:
        """Return the arrays that name a block's keys in each range. A dense block needs none."""
        query = self._layout.descent.query
        if not query.is_sparse:
            return [{} for _ in self._servers]
        if block not in self._pulls:
            keys = yield OnBlock(block, query.list_keys)
            edges = self._layout.edges
            parts = np.split(keys, np.searchsorted(keys, edges[1:-1]))
            self._pulls[block] = [
                {"keys": pack_keys(part - first)}
                for part, first in zip(parts, edges[:-1], strict=True)
            ]
        return self._pulls[block]

    def _compress(self, block: int, change: Array) -> tuple[NDArray[Any], Change]:
        """Return the values to send, and their scales if they are quantized."""
        if not self._fit.is_quantized:
            return change, {}
        exact = change + self._quantization_errors.get(block, 0.0)
        payload, scales = quantize(exact)
        self._quantization_errors[block] = exact - payload * scales
        return payload, {"scales": scales}

    def _push(
        self, task: Mapping[str, Any], update: BlockUpdate, changes: Sequence[Change]
    ) -> Program[Message]:
        """Send each range its change, and return the leading range's reply."""
        registration = self._registration
        send = self._send_by_tcp
        if self._fit.has_datagrams and update.change.size <= MAX_UDP_VALUES:
            send = self._send_by_udp
        elif self._fit.has_datagrams:
            self._udp_problem = (
                f"an update has {update.change.size:,} values, and at most {MAX_UDP_VALUES:,} go "
                "in datagrams"
            )
        self._n_updates += 1
        header = {**task, "update": (registration.number, self._n_updates)}
        report = Message(
            # With a single range, the reply may as well wait for the next task.
            kind="push" if len(self._servers) > 1 else "update",
            values=header | {"worker": registration.worker, "udp_problem": self._udp_problem},
            arrays={"losses": update.losses, "penalties": update.penalties, **changes[0]},
        )
        reply = yield from send(0, report)
        if reply.kind == "accepted":
            for index in range(1, len(self._servers)):
                yield from send(index, Message("push", {**header, **reply.values}, changes[index]))
        return reply

    def _send_by_tcp(self, index: int, message: Message) -> Program[Message]:
        return self._servers[index].call(message.kind, message.values, message.arrays)

    def _send_by_udp(self, index: int, message: Message) -> Program[Message]:
        """Send a message's change in datagrams, and then the rest with those that were lost."""
        first, stop = self._layout.edges[index : index + 2]
        pieces = split_into_datagrams(message.arrays, width=stop - first)
        for primary in self._registration.view.hosts_of(index)[:1]:
            for number, piece in enumerate(pieces):
                values = {"key_range": index, "update": message.values["update"], "index": number}
                yield SendMessage(primary.address, Message("change", values, piece), timeout_s=0.0)

        rest = {name: message.arrays[name] for name in message.arrays.keys() - {"keys", "change"}}
        lost: list[int] = []
        while True:
            arrived = [number for number in range(len(pieces)) if number not in lost]
            resent = join_datagrams([pieces[number] for number in lost])
            commit = Message(message.kind, {**message.values, "datagrams": arrived}, rest | resent)
            reply = yield from self._send_by_tcp(index, commit)
            if reply.kind != "missing":
                break
            lost += reply.values["datagrams"]
        self._n_lost_in_a_row[index] = 0 if arrived else self._n_lost_in_a_row[index] + 1
        if self._n_lost_in_a_row[index] >= _BLOCKED_UPDATES:
            self._udp_problem = (
                f"the datagrams of {self._registration.worker} do not arrive, perhaps because of "
                "a firewall"
            )
        return reply
