"""Tasks on a party's data, whose results Dask cannot copy to another party.

A worker restriction says where a task runs, but not where its result may go: Dask copies results to
any worker when it retires one, replicates or rebalances. Rows are therefore held as `Sealed`
values. A task on a party's data is packed with one of two callers, which both grant access to the
party's store and unseal the task's arguments:

- `CALL_AND_SEAL`, for rows on their way to a `HeldChunk`, which protects them in the same way;
- `CALL_AND_REVEAL`, for what has to travel: sums, scores, residuals and predictions.
"""

from __future__ import annotations

import threading
import uuid
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import dask
from dask.delayed import Delayed
from dask.sizeof import sizeof
from dask.task_spec import DataNode, GraphNode, List, Task, TaskRef
from dask.typing import Key
from distributed import get_worker

from dask_dml._data.blocks.block_source import merge_graphs
from dask_dml._data.blocks.parties.access import granting_access
from dask_dml._data.memory.buffer_manager import get_buffer_manager
from dask_dml._utils.compat.distributed import convert_legacy_graph
from dask_dml._utils.packing import call_packed, map_to_outputs, pack_node, packed_function

_NOT_LOADED = object()


class Sealed:
    """A value that is pickled as its *recipe*, the task graph that computes it from the store.

    A copy holds no rows, whether it is on another worker or spilled to disk. It follows the recipe
    when it is first opened, which succeeds only on the party's own workers.
    """

    def __init__(
        self, recipe: Mapping[str, Task], key: str, nbytes: int, value: object = _NOT_LOADED
    ) -> None:
        self.recipe = recipe
        self.key = key
        self._nbytes = nbytes
        self._value = value
        self._loading = threading.Lock()

    def open(self) -> object:
        """Return the value. The caller needs access to the party's data."""
        with get_buffer_manager().gate.holding(self._loading):
            if self._value is _NOT_LOADED:
                self._value = dask.get(self.recipe, self.key, callbacks=())
        return self._value

    def __reduce__(self) -> tuple[type[Sealed], tuple[Mapping[str, Task], str, int]]:
        return Sealed, (self.recipe, self.key, self._nbytes)

    def __sizeof__(self) -> int:
        # A copy reports the full size too, since Dask does not measure it again once it is opened.
        return self._nbytes


def unseal(value: object) -> Any:
    """Return the content of a `Sealed` value, and any other value as it is."""
    return value.open() if isinstance(value, Sealed) else value


def _call_and_reveal(packed: bytes, values: Sequence[object]) -> object:
    """Make a packed call with access to the party's data, and leave its result unsealed."""
    with granting_access(get_worker()):
        return call_packed(packed, [unseal(value) for value in values])


def _call_and_seal(packed: bytes, values: Sequence[object]) -> Sealed:
    """Make a packed call, and seal its result with a recipe that includes those of its inputs."""
    recipe: dict[str, Task] = {}
    inputs: list[TaskRef | DataNode] = []
    for value in values:
        if isinstance(value, Sealed):
            recipe |= value.recipe
            inputs.append(TaskRef(value.key))
        else:
            inputs.append(DataNode(None, value))
    key = uuid.uuid4().hex
    recipe[key] = Task(key, call_packed, packed, List(*inputs))
    result = _call_and_reveal(packed, values)  # The recipe is run only by a pickled copy.
    return Sealed(recipe, key, sizeof(result), result)


CALL_AND_REVEAL = packed_function(_call_and_reveal)
CALL_AND_SEAL = packed_function(_call_and_seal)


class PartyGraph:
    """The task graph of some chunks of federated data, from which each party gets its own tasks."""

    def __init__(self, chunks: Iterable[Delayed]) -> None:
        # The conversion leaves out what is already on the cluster.
        self._nodes: dict[Key, GraphNode] = convert_legacy_graph(merge_graphs([tuple(chunks)]))

    def list_needed(self, keys: Iterable[Key]) -> list[Key]:
        """Return the keys of all tasks that have to run in order to compute ``keys``."""
        return list(map_to_outputs(self._nodes, keys))

    def seal(self, renamed: Mapping[Key, Key], revealed: Collection[Key] = ()) -> dict[Key, Task]:
        """Return the tasks that ``renamed`` lists, with all results sealed except ``revealed``.

        ``renamed`` maps old keys to new ones, and ``revealed`` holds old keys. Without new keys,
        Dask would hand the results to anyone who computes the chunks.
        """
        return {
            new_key: pack_node(
                self._nodes[key],
                new_key,
                renamed,
                caller=CALL_AND_REVEAL if key in revealed else CALL_AND_SEAL,
            )
            for key, new_key in renamed.items()
        }
