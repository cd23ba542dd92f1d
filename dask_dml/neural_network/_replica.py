"""The queries of a network, each of which works on a *replica*: its own copy of the module.

Only what training changes travels in each round, as one flat vector. Everything else, such as
frozen layers, is in the `Recipe`, which the blocks get once and then keep.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any, Literal, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.query import Block, Query, StaleBlockError, Step
from dask_dml._engine.sgd.local_sgd import LocalSteps, StepSums
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._engine.sums import SumRecord, count_bytes, values_of
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.typing import Array
from dask_dml.neural_network._criterion import Criterion
from dask_dml.neural_network._network import (
    Module,
    Network,
    Tensor,
    Weights,
    copy_module,
    get_dtype,
    import_torch,
    list_embeddings,
    seeded,
    single_threaded,
)

# Adam's moments start afresh in each round, so its learning rate rises over this many steps.
_WARM_UP_STEPS = 4
_LABEL = "network"  # All queries share it, so that only the first one carries the recipe.


@dataclass(frozen=True, eq=False)
class Recipe:
    """What all rounds of a fit share."""

    network: Network
    weights: Weights  # all parameters and buffers at the start
    criterion: Criterion
    weight_decay: float
    mean_weight: float  # of the samples

    @property
    def nbytes(self) -> int:
        return count_bytes(self.weights)

    def __reduce__(self) -> tuple[Any, ...]:
        # Only the fields are pickled, without the cached template.
        return Recipe, values_of(self)

    @cached_property
    def _template(self) -> Module:
        return self.network.build(self.weights)

    def make_replica(self, vector: NDArray[Any]) -> Replica:
        """Return a new replica with the values of ``vector``.

        Replicas share their frozen parameters, unless the module cannot be copied.
        """
        frozen = [tensor for tensor in self._template.parameters() if not tensor.requires_grad]
        module = copy_module(self._template, shared=frozen)
        replica = Replica(self.network.build(self.weights) if module is None else module)
        replica.load(vector)
        return replica


class Replica:
    """A module, and the layout of its vector: the trainable parameters, and then the buffers."""

    def __init__(self, module: Module) -> None:
        self.module = module
        self.parameters = [tensor for tensor in module.parameters() if tensor.requires_grad]
        self._frozen_layers = _list_frozen_layers(module)
        frozen = {id(buffer) for layer in self._frozen_layers for buffer in layer.buffers()}
        # Buffers are kept by name, since training may replace the tensors.
        self._buffer_names = [
            name
            for name, buffer in module.named_buffers()
            if id(buffer) not in frozen and _may_change(buffer)
        ]

    def _locate(self) -> Iterator[tuple[Tensor, slice]]:
        """Yield each tensor that training changes, and its slice of the vector."""
        buffers = dict(self.module.named_buffers(remove_duplicate=False))
        start = 0
        for tensor in self.parameters + [buffers[name] for name in self._buffer_names]:
            yield tensor, slice(start, start + tensor.numel())
            start += tensor.numel()

    def locate_embeddings(self) -> list[tuple[Tensor, slice]]:
        """Return each trainable embedding table, and its place in the vector."""
        tables = {id(layer.weight) for layer in list_embeddings(self.module)}
        return [(tensor, span) for tensor, span in self._locate() if id(tensor) in tables]

    def flatten(self) -> NDArray[Any]:
        """Return the trainable parameters, and then the buffers that may change, as one vector."""
        parts = [tensor.detach().numpy().ravel() for tensor, _ in self._locate()]
        return np.concatenate(parts, dtype=get_dtype(self.module))

    def load(self, vector: NDArray[Any]) -> None:
        """Write a vector from `flatten` into the module. Integer buffers are rounded."""
        for tensor, span in self._locate():
            values = vector[span].reshape(tensor.shape)
            tensor.detach().numpy()[...] = values if tensor.is_floating_point() else np.rint(values)

    def start_training(self) -> None:
        """Turn on dropout and the updates of running means, except in frozen layers."""
        self.module.train()
        for layer in self._frozen_layers:
            layer.eval()


def _may_change(buffer: Tensor) -> bool:
    """Whether a buffer may be a running statistic or a counter, unlike a mask or an index."""
    if buffer.is_floating_point():
        return bool(buffer.isfinite().all())  # An attention mask contains -inf.
    # A counter, such as batch normalization's `num_batches_tracked`, is one int64.
    return bool(buffer.ndim == 0 and buffer.dtype == import_torch().int64)


def _list_frozen_layers(module: Module) -> list[Module]:
    """Return the layers whose parameters are all frozen.

    A layer without parameters, such as dropout, counts if it is between two of these in a
    `Sequential`.
    """
    layers = [layer for layer in module.modules() if _is_frozen(layer)]
    for sequence in module.modules():
        if not isinstance(sequence, import_torch().nn.Sequential):
            continue
        children = list(sequence)
        indices_with_parameters = [
            index for index, child in enumerate(children) if list(child.parameters())
        ]
        for before, after in pairwise(indices_with_parameters):
            if _is_frozen(children[before]) and _is_frozen(children[after]):
                layers += children[before + 1 : after]
    return layers


def _is_frozen(layer: Module) -> bool:
    are_trainable = [parameter.requires_grad for parameter in layer.parameters()]
    return bool(are_trainable) and not any(are_trainable)


class _RecipeSlot:
    """Holds a block's recipe. It arrives empty if the block moves to another worker."""

    recipe: Recipe | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _RecipeSlot, ()


@dataclass(frozen=True)
class AddRecipeSlot(Step):
    """Gives each block a place to keep the recipe."""

    name = "recipe"
    reads = frozenset[str]()
    is_stateful = True

    def __call__(self, block: Block) -> _RecipeSlot:
        return _RecipeSlot()


def _recall_recipe(block: Block, sent: Recipe | None) -> Recipe:
    """Return the recipe for the network, which a block keeps so that it is sent only once.

    ``sent`` is the query's recipe, if it has one. If the block has none either, `StaleBlockError`
    asks for the query again, with its recipe.
    """
    slot: _RecipeSlot = block.kept[AddRecipeSlot.name]
    if slot.recipe is None:
        if sent is None:
            raise StaleBlockError
        slot.recipe = sent
    return slot.recipe


@dataclass(frozen=True, kw_only=True, eq=False)
class TrainReplica(LocalSteps):
    """Trains a replica with AdamW. `state` is its vector, with the shape (1, 1, d).

    A block's result is its change of the vector. This is followed by a 1 for each row of an
    embedding that the block has used, and a 0 for each of the others.
    """

    recipe: Recipe | None  # None in the `delta`
    embeddings: tuple[tuple[slice, int], ...]  # each table's place in the vector, and its rows
    # The learning rate falls linearly from `eta` to zero between these steps.
    decay: tuple[float, float] | None

    what = "local steps"
    order = 1
    label = _LABEL
    is_bulky = True
    is_aggregate = True

    @property
    def delta(self) -> Self:
        return replace(self, recipe=None)

    def __call__(self, block: Block) -> StepSums:
        """Train on a block; return the change and the mean loss, weighted by the block's size.

        The change of the parameters is followed by a mask of the embedding rows that the block has
        used, so that `average` can average each row over only the blocks that used it.
        """
        recipe = _recall_recipe(block, self.recipe)
        n_block_rows = len(block.y)
        rows = self.schedule.select_rows(block.number, n_block_rows, self.part)
        initial_vector = self.state[0, 0]
        if len(rows) < 2:  # Batch normalization fails on a single row.
            size = len(initial_vector) + sum(n_ids for _, n_ids in self.embeddings)
            return StepSums(n_block_rows, np.zeros(size, initial_vector.dtype), np.zeros(1))
        replica = recipe.make_replica(initial_vector)
        max_batches = len(rows) // 2  # so that each has at least two rows
        n_batches = min(math.ceil(len(rows) / self.schedule.batch_size), max_batches)
        batches = np.array_split(rows, n_batches)
        with single_threaded() as torch, torch.enable_grad():
            optimizer = torch.optim.AdamW(
                replica.parameters, weight_decay=recipe.weight_decay, fused=True
            )
            total_loss = self._take_steps(recipe, replica, optimizer, block=block, batches=batches)
        with np.errstate(all="ignore"):  # The solver reports a replica that has diverged.
            change, used_id_masks = _measure_change(replica, initial_vector, optimizer)
            result = n_block_rows * np.concatenate([change, *used_id_masks], dtype=change.dtype)
        return StepSums(n_block_rows, result, np.array([n_block_rows * total_loss / len(rows)]))

    def _take_steps(
        self,
        recipe: Recipe,
        replica: Replica,
        optimizer: Any,
        block: Block,
        batches: Sequence[NDArray[np.int64]],
    ) -> float:
        """Train on each batch, and return the total loss on the way."""
        torch = import_torch()
        block_weight = aligned_weight(block.sample_weight)
        rates = self._compute_rates(len(batches), len(block.y))
        rng = np.random.default_rng([self.schedule.seed, *self.part, block.number])
        seeds = rng.integers(2**62, size=len(batches)).tolist()
        total_loss = 0.0
        replica.start_training()
        for rows, rate, seed in zip(batches, rates.tolist(), seeds, strict=True):
            targets = recipe.criterion.encode(block.y[rows])
            batch_weight = None if block_weight is None else block_weight[rows] / recipe.mean_weight
            with seeded(torch, seed):
                outputs = recipe.network.call(replica.module, block.X[rows])
                loss = recipe.criterion.sum_losses(outputs, targets, batch_weight)
            optimizer.zero_grad()
            (loss / len(rows)).backward()
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
            total_loss += loss.item()
        return total_loss

    def _compute_rates(self, n_steps: int, n_rows: int) -> Array:
        """Return each step's learning rate in a block of ``n_rows``, with warm-up and decay."""
        # Averaging removes noise as a larger batch would, so Adam's square-root scaling applies.
        n_replicas = len(self.schedule.groups[self.part.group])
        peak = self.eta * math.sqrt(n_replicas)
        peak *= self.schedule.compute_rate_factor(n_rows, self.part)
        warm_up_factors = np.minimum(np.arange(1, n_steps + 1) / _WARM_UP_STEPS, 1.0)
        rates = peak * warm_up_factors
        if self.decay is None:
            return rates
        steps = np.linspace(self.start, self.stop, n_steps, endpoint=False)
        # The rate falls linearly to zero between the two step numbers in `decay`.
        return np.asarray(rates * np.interp(steps, self.decay, (1.0, 0.0)))

    def average(self, sums: StepSums) -> Array:
        """Return the parameters plus the blocks' average change, weighted by their sizes.

        An id's embedding is averaged over only the blocks that used the id. In ``sums.state``, the
        summed changes are followed by each id's *usage*: the total size of those blocks.
        """
        vector_size = self.state.size
        change = sums.state[:vector_size] / sums.n_rows
        remaining_usage = sums.state[vector_size:]
        for span, n_ids in self.embeddings:
            usage, remaining_usage = np.split(remaining_usage, [n_ids])
            table_change = sums.state[span].reshape(n_ids, -1)
            change[span] = (table_change / np.maximum(usage, 1)[:, None]).ravel()
        return np.asarray(self.state + change)


def _measure_change(
    replica: Replica, initial_vector: NDArray[Any], optimizer: Any
) -> tuple[NDArray[Any], list[NDArray[np.bool_]]]:
    """Return the change of a replica's vector, and a mask of the used rows of each embedding."""
    change = replica.flatten() - initial_vector
    used_id_masks = []
    for table, span in replica.locate_embeddings():
        is_used = _mark_used_rows(optimizer, table)
        table_change = change[span].reshape(len(table), -1)  # a view
        table_change[~is_used] = 0.0  # Only weight decay has moved these rows.
        used_id_masks.append(is_used)
    return change, used_id_masks


def _mark_used_rows(optimizer: Any, table: Tensor) -> NDArray[np.bool_]:
    """Return a mask of the rows of an embedding table that have had a nonzero gradient."""
    squares = optimizer.state[table].get("exp_avg_sq")  # Adam's memory of the gradients
    return np.zeros(len(table), bool) if squares is None else squares.numpy().any(axis=1)


@dataclass(frozen=True)
class WeightedLoss(SumRecord):
    """The weighted sum of the losses of some rows, and their total weight."""

    loss: float
    weight: float

    @property
    def mean(self) -> float:
        """The mean loss, or NaN if the rows have no weight."""
        return self.loss / self.weight if self.weight else math.nan


@dataclass(frozen=True, eq=False)
class MeasureLoss(Query[WeightedLoss]):
    """Computes the loss of the module in evaluation mode."""

    recipe: Recipe | None  # None in the `delta`
    vector: NDArray[Any]
    schedule: BlockSchedule
    rows: Literal["training", "validation"]

    label = _LABEL
    is_aggregate = True
    # With one shard for each thread, a worker gets the recipe no more often than it must.
    is_bulky = True

    @property
    def what(self) -> str:
        return f"{self.rows} loss"

    @property
    def share(self) -> float:
        fraction = self.schedule.validation_fraction
        return fraction if self.rows == "validation" else 1.0 - fraction

    @property
    def delta(self) -> Self:
        return replace(self, recipe=None)

    def __call__(self, block: Block) -> WeightedLoss:
        recipe = _recall_recipe(block, self.recipe)
        indices = np.arange(len(block.y))
        if self.schedule.validation_fraction:
            is_held_out = self.schedule.mark_validation_rows(len(indices))
            indices = indices[is_held_out] if self.rows == "validation" else indices[~is_held_out]
        module = recipe.make_replica(self.vector).module
        block_weight = aligned_weight(block.sample_weight)
        total_loss = 0.0
        with single_threaded() as torch, torch.no_grad():
            # Larger batches than in training might not fit in memory.
            n_batch_rows = 4 * self.schedule.batch_size
            for batch in iter_batches(indices, n_batch_rows):
                targets = recipe.criterion.encode(block.y[batch])
                batch_weight = None if block_weight is None else block_weight[batch]
                with seeded(torch, self.schedule.seed):
                    outputs = recipe.network.call(module, block.X[batch])
                    total_loss += recipe.criterion.sum_losses(outputs, targets, batch_weight).item()
        total_weight = len(indices) if block_weight is None else block_weight[indices].sum()
        return WeightedLoss(total_loss, float(total_weight))
