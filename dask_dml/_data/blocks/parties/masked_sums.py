"""Adds up what parties have computed from their columns, without showing it to other regions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from itertools import product
from typing import Any

import dask.array as da
import numpy as np
from dask.base import tokenize
from dask.task_spec import Task, TaskRef
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.region_key import RegionKey, draw_region_keys
from dask_dml._data.blocks.parties.results import PartyArray, Placement
from dask_dml._data.collections.dask_arrays import array_of_tasks
from dask_dml._utils.typing import Array


def add_at_parties(
    contributions: Sequence[da.Array],
    holders: Sequence[Sequence[str]],
    finish: Callable[[Array], NDArray[Any]],
    placement: Placement,
    like: da.Array,
) -> PartyArray:
    """Compute ``finish(sum(contributions))``, which is ``like`` that array, at ``placement``.

    The party ``holders[i][j]`` computes row chunk i of contribution j.
    """
    keys = draw_region_keys(placement.chunk_parties)
    pinned = [
        placement.reader.pin(
            _map_with_keys(RegionKey.mask, keys, [contribution], like=contribution),
            [region[j] for region in holders],
        )
        for j, contribution in enumerate(contributions)
    ]
    # One task unmasks and adds, since the recipe of a sealed step would carry the key.
    return placement.pin(_map_with_keys(partial(_add_masked, finish), keys, pinned, like=like))


def _add_masked(
    finish: Callable[[Array], NDArray[Any]], key: RegionKey, *contributions: object
) -> NDArray[Any]:
    with np.errstate(over="ignore"):  # `finish` reports any overflow.
        return finish(reduce(np.add, map(key.unmask, contributions)))


def _map_with_keys(
    function: Callable[..., object],
    keys: Sequence[RegionKey],
    arrays: Sequence[da.Array],
    like: da.Array,
) -> da.Array:
    """Call ``function(key, *chunks)`` for each row chunk, in a task that has no other key."""
    name = f"in-region-{tokenize(function, keys, [array.name for array in arrays])}"
    tasks: dict[Any, Task] = {
        output: Task(output, partial(function, keys[i]), *(TaskRef((a.name, i, 0)) for a in arrays))
        for i, output in enumerate(product([name], *map(range, like.numblocks)))
    }
    return array_of_tasks(name, tasks, arrays, like.chunks, meta=like._meta)
