"""Fits whose members train together, on simulated processes that are killed and stopped."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

import numpy as np

from dask_dml._distributed.topologies.membership import Registration, Trainer
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.newton import Newton
from dask_dml._math.loss.losses import Loss
from dask_dml._transport.message import Message
from support.queries import encoded_block
from support.simulation.programs import SimulatedNetwork, SimulatedProcess
from support.solving import Case, draw_target


class SortedRows:
    """Rows sorted by their target, so that the blocks are unlike. `near` is near the optimum."""

    def __init__(self, loss: Loss, n_blocks: int, n_rows: int = 1_200) -> None:
        rng = np.random.default_rng(5)
        X = rng.normal(size=(n_rows, 5)) * [1.0, 5.0, 0.2, 1.0, 1.0]
        y = draw_target(rng, loss, X @ rng.normal(size=(5, 3)) / 5)
        order = np.argsort(y, kind="stable")
        self.case = Case(loss, X[order], y[order])
        self.optimum = self.case.solve(Newton(self.case.goal(1e-14))).point
        self.least = self.case.sums(self.optimum).value
        self.near = self.optimum + 0.1 * rng.normal(size=len(self.optimum))
        parts = zip(*(np.split(each, n_blocks) for each in (X[order], y[order])), strict=True)
        self.blocks = {
            number: encoded_block(rows, target.astype(float))
            for number, (rows, target) in enumerate(parts)
        }

    def gap(self, result: Message) -> float:
        """Return the relative gap of a fit's result."""
        return float(self.case.sums(result.arrays["point"]).value / self.least - 1.0)


class SimulatedTraining:
    """Members of a fit, each a process with some blocks.

    Parameters
    ----------
    trainer : Trainer
    blocks : mapping of int to EncodedBlock
    assigned : sequence of sequence of int
        Blocks of each member at the start.
    block_s : float or sequence of float
        Seconds that each member takes for a block.
    network
        Options of `SimulatedNetwork`.
    """

    def __init__(
        self,
        trainer: Trainer,
        blocks: Mapping[int, Block],
        assigned: Sequence[Sequence[int]],
        block_s: float | Sequence[float] = 0.02,
        **network: float,
    ) -> None:
        self.network = SimulatedNetwork(**network)
        self.results: dict[str, Message] = {}
        self._trainer = trainer
        self._blocks = blocks
        self._n_started = 0
        self._n_left = 0
        for number, own in enumerate(assigned):
            self.start(own, block_s if isinstance(block_s, float) else block_s[number])

    def start(self, blocks: Sequence[int], block_s: float, host: str = "host") -> None:
        """Start a member."""
        address = f"{host}:{self._n_started}"
        self._n_started += 1
        self._n_left += 1
        held = {block: self._blocks[block] for block in blocks}
        process = SimulatedProcess(self.network, address, held, block_s)
        handle, program = self._trainer.programs(Registration(address, address, tuple(blocks)))
        process.handler = handle
        process.call(lambda: process.run(program, lambda result: self._end(address, result)))

    def _end(self, address: str, result: Message) -> None:
        self.results[address] = result
        self._n_left -= 1
        del self.network.processes[address]
        self.network.closed.add(address)

    def replace(self, address: str) -> None:
        """Kill a member; unless it has a duplicate, Dask runs it again elsewhere a little later."""
        if (process := self.network.processes.get(address)) is None:
            return
        self.network.kill(address)

        def start_again() -> None:
            self._n_left -= 1
            if not self._count(process.blocks):
                self.start(tuple(process.blocks), process.block_s)

        self.network.clock.after(0.3, start_again)

    def duplicate(self, address: str) -> None:
        """Start a second member with the blocks of one that seems to be dead."""
        process = self.network.processes.get(address)
        if process is not None and self._count(process.blocks) == 1:
            self.start(tuple(process.blocks), process.block_s)

    def _count(self, blocks: Mapping[int, Block]) -> int:
        """Count the members that were given these blocks."""
        return sum(each.blocks.keys() == blocks.keys() for each in self.network.processes.values())

    def strike(self, seed: int, n_strikes: int, within_s: float) -> None:
        """Kill or stop random members at random times."""
        drawn = random.Random(seed)

        def hit() -> None:
            if not self.network.processes:
                return
            address = drawn.choice(sorted(self.network.processes))
            if drawn.random() < 0.5:
                self.replace(address)
            else:
                self.network.processes[address].stop(drawn.uniform(0.1, 5.0))
                self.network.clock.after(0.5, self.duplicate, address)

        for _ in range(n_strikes):
            self.network.clock.after(drawn.uniform(0.0, within_s), hit)

    def play(self, until_s: float = 1000.0) -> Message:
        """Run until all members have ended, and return the result."""
        self.network.clock.play(until_s, lambda: self._n_left == 0)
        assert self._n_left == 0, "the fit hangs"
        return next(iter(self.results.values()))
