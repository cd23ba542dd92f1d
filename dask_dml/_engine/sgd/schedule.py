"""Which blocks train in each round of local SGD, on which rows, and how far they may move."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

_FIRST_STEPS = 16.0  # SGD steps that each block takes before the parameters are first averaged
# The fraction of the total weight that the smallest blocks may lose; see `max_full_rows`.
_MAX_LOST_WEIGHT = 0.01


class Part(NamedTuple):
    """The rows ``first::stride`` of some blocks, which one round of an epoch trains on."""

    epoch: int = 0
    first: int = 0
    stride: int = 1
    group: int = 0  # see `BlockSchedule.groups`


@dataclass(frozen=True)
class BlockSchedule:
    """Divides each epoch into rounds, after each of which the blocks' parameters are averaged."""

    row_chunks: tuple[int, ...]
    batch_size: int
    seed: int
    visits_randomly: bool = True  # if False, a block visits its rows in their order
    max_local_steps: float = math.inf  # the most steps that a block takes in a round
    max_replicas: float = math.inf  # the most blocks that train in a round
    validation_fraction: float = 0.0  # the fraction of each block's rows that take no steps
    are_blocks_alike: bool = True
    # With fewer steps in a round, a block would spend most of its time on exchanging parameters.
    min_local_steps: float = 0.0
    min_part_rows: int = 1  # If a part has fewer rows of a block, this many are drawn instead.
    starts_with_short_parts: bool = True  # see `divide_epoch`

    @property
    def n_rows(self) -> int:
        """The number of rows in all blocks."""
        return sum(self.row_chunks)

    @property
    def n_steps(self) -> int:
        """The number of steps in an epoch, summed over all blocks."""
        n_held_out = math.ceil(self.validation_fraction * self.n_rows)
        return math.ceil((self.n_rows - n_held_out) / self.batch_size)

    @cached_property
    def groups(self) -> list[tuple[int, ...]]:
        """The groups of blocks that take turns. A group's blocks lie far apart, on all workers."""
        blocks = np.flatnonzero(self.row_chunks).tolist()
        n_groups = max(math.ceil(len(blocks) / self.max_replicas), 1)
        return [tuple(blocks[first::n_groups]) for first in range(n_groups)]

    def divide_epoch(self, epoch: int, step: float) -> list[Part]:
        """Return the rounds of an epoch, whose first step has the index ``step``.

        Early steps are large, so the blocks' parameters drift apart quickly. The first parts are
        therefore short. Each has about as many steps as all earlier ones together, up to
        `max_local_steps` for each block.

        A part with ``first`` and ``stride`` visits the rows ``first::stride`` of a group's blocks.
        """
        n_blocks = sum(map(len, self.groups))
        if n_blocks == 1:
            return [Part(epoch)]
        steps_per_block = self.n_steps / n_blocks
        min_steps = self.min_local_steps if self.starts_with_short_parts else steps_per_block
        slices = self._list_slices(steps_per_block, max(step / n_blocks, min_steps))
        group_order = (
            np.random.default_rng([self.seed, epoch]).permutation(len(self.groups)).tolist()
        )
        return [
            Part(epoch, first, stride, group) for first, stride in slices for group in group_order
        ]

    def _list_slices(self, steps_per_block: float, n_steps_before: float) -> list[tuple[int, int]]:
        """Return a pair (first, stride) for each of a block's rounds in an epoch."""
        slices = []
        for first, stride in _list_doubling_slices(steps_per_block, n_steps_before):
            # A slice with too many steps for one round is cut into interleaved pieces.
            n_pieces = max(math.ceil(steps_per_block / stride / self.max_local_steps), 1)
            # The rows may be sorted, so the pieces are visited in a fixed random order.
            pieces = np.random.default_rng(n_pieces).permutation(n_pieces).tolist()
            slices += [(first + piece * stride, n_pieces * stride) for piece in pieces]
        return slices

    def get_share(self, part: Part) -> float:
        """Return the fraction of all rows that are in a part."""
        return self._group_rows[part.group] / self.n_rows / part.stride

    def select_rows(self, block: int, n_rows: int, part: Part) -> NDArray[np.int64]:
        """Return the training rows of a block in a part, in the order in which to visit them."""
        rows = np.arange(part.first, n_rows, part.stride, dtype=np.int64)
        if self.validation_fraction:
            rows = rows[~self.mark_validation_rows(n_rows)[rows]]
        rng = np.random.default_rng([self.seed, part.epoch, part.first, block])
        if 0 < len(rows) < self.min_part_rows:
            training_rows = np.flatnonzero(~self.mark_validation_rows(n_rows))
            return rng.choice(
                training_rows, min(self.min_part_rows, len(training_rows)), replace=False
            )
        return rng.permutation(rows) if self.visits_randomly else rows

    def mark_validation_rows(self, n_rows: int) -> NDArray[np.bool_]:
        """Return whether each row of a block is in the validation set."""
        draws = np.random.default_rng(self.seed).permutation(n_rows)
        return np.asarray(draws < self.validation_fraction * n_rows)

    def compute_rate_factor(self, n_rows: int, part: Part) -> float:
        """Return the factor for the learning rate of a block of ``n_rows`` rows.

        Blocks are averaged by size, so one that also moved further would have a weight that grows
        with the square of its size, and SGD would converge to the wrong optimum (Wang et al. 2020,
        "Tackling the objective inconsistency problem"). Large blocks therefore take shorter steps.
        So does a group with fewer rows than the others, since it has a whole round to itself.
        """
        rows_per_step = part.stride * self.batch_size
        n_steps = max(math.ceil(n_rows / rows_per_step), 1)
        max_steps_at_full_rate = math.ceil(self.max_full_rows / rows_per_step)
        block_factor = min(max_steps_at_full_rate / n_steps, 1.0)
        return block_factor * self._group_rows[part.group] / max(self._group_rows)

    @cached_property
    def _group_rows(self) -> list[int]:
        return [sum(self.row_chunks[block] for block in group) for group in self.groups]

    @cached_property
    def max_full_rows(self) -> float:
        """The length of the largest block that takes steps at the full learning rate.

        Longer blocks are slowed down to move as far as one of this length. Shorter ones move less,
        and so lose some of their weight in the average. We accept a total loss of
        `_MAX_LOST_WEIGHT`, so that a few tiny blocks do not slow down the rest.
        """
        sizes = np.sort(self.row_chunks)
        fractions = sizes / sizes.sum()
        # With the limit L, a shorter block gives up the weight ``fraction * (1 - size / L)``. For
        # every k, the k smallest blocks may together give up at most `_MAX_LOST_WEIGHT`. Solved for
        # L, that is ``L <= weighted_sizes[k] / excess[k]`` wherever the excess is positive.
        excess = fractions.cumsum() - _MAX_LOST_WEIGHT
        weighted_sizes = (fractions * sizes).cumsum()
        is_binding = excess > 0.0
        return float((weighted_sizes[is_binding] / excess[is_binding]).min())


def _list_doubling_slices(n_steps: float, n_steps_before: float) -> list[tuple[int, int]]:
    """Return pairs (first, stride) that cover all rows, as in 0::4, 2::4 and 1::2.

    All rows together take ``n_steps`` steps. The first slice takes at most ``n_steps_before`` or
    `_FIRST_STEPS`, whichever is more, and each later one as many as all before it.
    """
    max_first_steps = max(n_steps_before, _FIRST_STEPS)
    n_halvings = max(math.ceil(math.log2(n_steps / max_first_steps)), 0)
    stride = 2**n_halvings
    slices = [(0, stride)]
    while stride > 1:  # Each slice has the rows halfway between those of all earlier slices.
        slices.append((stride // 2, stride))
        stride //= 2
    return slices
