"""Local SGD with outer momentum, for neural networks.

In each round, a few blocks each train a *replica* of the module on their own rows. The mean of
their updates is the gradient of an outer step with Nesterov momentum. Blocks keep nothing between
rounds, so a lost worker costs one round at most.

See Stich 2019, "Local SGD converges fast and communicates little"; Douillard et al. 2023, "DiLoCo".
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.query import Block, Query, SumRecord
from dask_dml._engine.solver import ALL_ROUNDS, Solver, State
from dask_dml.errors import FitError
from dask_dml.neural_network._network import Network, Weights, get_weights

_ROUNDS_PER_EPOCH = 4  # There are more if there are many blocks, and fewer if the blocks are small.
_OUTER_MOMENTUM, _FADING_ROUNDS = 0.7, 4
# Adam's moments start afresh in each round, so its learning rate rises over this many steps.
_WARM_UP_STEPS = 4


@dataclass(frozen=True, eq=False)
class Recipe:
    """The settings that all rounds of a fit share."""

    network: Network
    classes: NDArray[Any] | None  # None for regression
    batch_size: int
    learning_rate: float
    weight_decay: float
    seed: int


@dataclass(frozen=True)
class Updates(SumRecord):
    """The replicas' changes of the weights, each multiplied by its number of rows."""

    n_rows: int
    changes: Weights
    loss: float
    weight: float


@dataclass(frozen=True, eq=False)
class TrainReplicas(Query[Updates]):
    """Trains a replica on each of the ``blocks``, using one of ``n_parts`` parts of its rows."""

    recipe: Recipe
    weights: Weights
    blocks: tuple[int, ...]
    epoch: int
    part: int
    n_parts: int
    progress: tuple[float, float]  # the fractions of the fit that are done before and after this
    fraction: float  # of all rows
    mean_block_rows: float  # the mean size of ``blocks``

    what, order, is_bulky, is_aggregate = "local steps", 1, True, True

    @property
    def share(self) -> float:
        return self.fraction

    def needed_blocks(self) -> tuple[int, ...]:
        return self.blocks

    def __call__(self, block: Block) -> Updates:
        recipe, n_rows = self.recipe, len(block.y)
        rng = np.random.default_rng([recipe.seed, self.epoch, block.number])
        rows = rng.permutation(n_rows)[self.part :: self.n_parts]
        if len(rows) < 2:  # Batch normalisation fails on a single row.
            return Updates(0, {}, 0.0, 0.0)
        visited, rate_factor = self._balance(rows, n_rows)
        batches = np.array_split(
            visited, min(math.ceil(len(visited) / recipe.batch_size), len(visited) // 2)
        )
        progress = np.linspace(*self.progress, len(batches), endpoint=False)
        warm_up = np.minimum(np.arange(1, len(batches) + 1) / _WARM_UP_STEPS, 1.0)
        # Averaging removes noise as a larger batch would, so Adam's square-root scaling applies.
        peak = rate_factor * recipe.learning_rate * math.sqrt(len(self.blocks))
        rates = peak * warm_up * (1.0 + np.cos(np.pi * progress)) / 2.0
        seeds = rng.integers(2**62, size=(self.n_parts, len(batches)))[self.part]
        if recipe.classes is None:
            y = np.asarray(block.y, np.float64)
        else:
            y = np.searchsorted(recipe.classes, block.y).astype(np.int64)
        weight = np.ones(n_rows) if block.sample_weight is None else block.sample_weight
        module = recipe.network.build(self.weights)
        steps = [*zip(batches, rates.tolist(), seeds.tolist(), strict=True)]
        loss = recipe.network.train(module, (block.X, y, weight), steps, recipe.weight_decay)
        with np.errstate(all="ignore"):  # `tell` reports a replica that has diverged
            changes = {
                name: len(rows) * _subtract(after, self.weights[name])
                for name, after in get_weights(module).items()
                if after.dtype.kind == "f"
            }
        # Repeated rows must not count for more in the reported loss.
        mean_visits = len(visited) / len(rows)
        return Updates(
            len(rows), changes, loss / mean_visits, float(weight[visited].sum()) / mean_visits
        )

    def _balance(self, rows: NDArray[Any], block_rows: int) -> tuple[NDArray[Any], float]:
        """Return the rows to visit and a factor for the learning rate, so all replicas move as far.

        Replicas are averaged by size, so one that also took more steps would have too much weight.
        A small block therefore repeats its rows, and a large one takes shorter steps.
        """
        n_wanted = round(len(rows) * self.mean_block_rows / block_rows)
        own_steps, wanted_steps = (
            max(math.ceil(n / self.recipe.batch_size), 1) for n in (len(rows), n_wanted)
        )
        if wanted_steps > own_steps:
            return np.resize(rows, n_wanted), 1.0
        return rows, wanted_steps / own_steps


def _subtract(after: NDArray[Any], before: NDArray[Any]) -> NDArray[Any]:
    # A constant buffer, such as an attention mask, may be infinite.
    return np.where(after == before, 0.0, after - before)


@dataclass(frozen=True, kw_only=True)
class NetworkState(State):
    """State of `LocalSGD`. Its ``n_iter`` counts the completed epochs."""

    weights: Weights
    # Only trainable parameters have a velocity. Buffers, such as running means, are just averaged.
    velocity: Weights
    n_rounds: int = 0


@dataclass(frozen=True, eq=False)
class LocalSGD(Solver[NetworkState]):
    """Trains a module for a fixed number of epochs; the learning rate falls along a cosine."""

    recipe: Recipe
    module: Any
    summary: DataSummary
    epochs: int
    max_replicas: int

    uses_blas = False

    @cached_property
    def _schedule(self) -> tuple[list[tuple[int, ...]], int]:
        """The groups of blocks that train together, and the number of parts of each block's rows.

        An epoch has a round for each group and part. The blocks of a group lie far apart, so that
        they are on different workers, and are diverse even if the data is sorted.
        """
        blocks = np.flatnonzero(self.summary.row_chunks).tolist()
        n_groups = math.ceil(len(blocks) / self.max_replicas)
        if _ROUNDS_PER_EPOCH / 2 < n_groups < _ROUNDS_PER_EPOCH:  # too many to halve the blocks
            n_groups = min(_ROUNDS_PER_EPOCH, len(blocks))
        # Averaging is of no use with a single block, or after very few steps.
        n_steps = max(self.summary.row_chunks) // self.recipe.batch_size if len(blocks) > 1 else 0
        n_parts = max(min(_ROUNDS_PER_EPOCH // n_groups, n_steps // _WARM_UP_STEPS**2), 1)
        return [tuple(blocks[first::n_groups]) for first in range(n_groups)], n_parts

    @property
    def _rounds_per_epoch(self) -> int:
        groups, n_parts = self._schedule
        return len(groups) * n_parts

    def start(self) -> NetworkState:
        weights, named = (
            get_weights(self.module),
            self.module.named_parameters(remove_duplicate=False),
        )
        velocity = {
            name: np.zeros_like(weights[name]) for name, each in named if each.requires_grad
        }
        return NetworkState(weights=weights, velocity=velocity)

    def ask(self, state: NetworkState) -> TrainReplicas:
        (groups, n_parts), n_rounds = self._schedule, self.epochs * self._rounds_per_epoch
        epoch, position = divmod(state.n_rounds, self._rounds_per_epoch)
        part, turn = divmod(position, len(groups))
        blocks = groups[
            np.random.default_rng([self.recipe.seed, epoch]).permutation(len(groups))[turn]
        ]
        n_rows = sum(self.summary.row_chunks[b] for b in blocks)
        fraction, mean_rows = n_rows / (n_parts * self.summary.n_rows), n_rows / len(blocks)
        progress = state.n_rounds / n_rounds, (state.n_rounds + 1) / n_rounds
        return TrainReplicas(
            self.recipe, state.weights, blocks, epoch, part, n_parts, progress, fraction, mean_rows
        )

    def tell(self, state: NetworkState, query: Any, answer: Updates) -> NetworkState:
        if not (
            math.isfinite(answer.loss)
            and all(np.isfinite(c).all() for c in answer.changes.values())
        ):
            raise FitError(
                f"the network's loss or weights became NaN or infinite in epoch {query.epoch}: "
                "lower learning_rate, or scale X and y"
            )
        weights, velocity = dict(state.weights), dict(state.velocity)
        n_iter = (state.n_rounds + 1) // self._rounds_per_epoch
        # Momentum makes up for the steps that replicas take side by side instead of in turn. It
        # overshoots, and only later rounds can correct that, so it fades out in the last ones.
        n_left = self.epochs * self._rounds_per_epoch - state.n_rounds - 1
        momentum = _OUTER_MOMENTUM * min(n_left / _FADING_ROUNDS, 1.0) * (len(query.blocks) > 1)
        for name, total in answer.changes.items():
            change = total / answer.n_rows
            if name in velocity:
                velocity[name] = momentum * velocity[name] + change
                change = change + momentum * velocity[name]
            weights[name] = np.asarray(weights[name] + change)
        return replace(
            state,
            weights=weights,
            velocity=velocity,
            n_rounds=state.n_rounds + 1,
            n_iter=n_iter,
            value=answer.loss / answer.weight if answer.weight else state.value,
            reason=ALL_ROUNDS if n_iter == self.epochs else "",
        )
