"""Packs tasks into opaque bytes that only the worker unpickles.

Dask unpickles a task in the worker's event loop, where our slow imports would stop the heartbeats
and race with the imports of other threads. A packed task is unpickled in the thread that runs it,
and threads take turns to import what their tasks need. Packing also lets a party's tasks be sealed.

Python locks each module separately. If two threads enter a package like scikit-learn or pandas at
different modules, each can end up waiting for the other. Python then raises `_DeadlockError`, or
hands one of them a partially initialized module.

A worker imports the module of every class in its tasks, and scikit-learn with pandas would double
its size. So queries live apart from their estimators, in modules that import neither. On workers,
use `unpickle` instead of `pickle.loads`.
"""

from __future__ import annotations

import io
import operator
import pickle
import sys
import threading
import uuid
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from itertools import accumulate
from types import FunctionType, ModuleType
from typing import Any, TypeAlias, TypeVar

import cloudpickle
from dask.core import flatten
from dask.delayed import Delayed
from dask.highlevelgraph import HighLevelGraph
from dask.optimization import cull
from dask.task_spec import GraphNode, List, Task, TaskRef
from dask.typing import Key

from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.functions import CallOnLoad

C = TypeVar("C")

_PACKAGE = __name__.partition(".")[0].encode()
# A worker imports these modules, in this order, before it runs one of our tasks. They are what its
# event loop needs for a fit, and must import neither scikit-learn, pandas nor Zarr.
FIRST_IMPORTED = (
    "dask_dml",
    "scipy.sparse",
    "dask_dml._faults.worker_plugins",
    "dask_dml._distributed.dispatcher",
)

_IMPORT_LOCK = freed_after_fork(threading.RLock())

# Arrays of at least this size are neither copied nor searched for the name of this package.
_LARGE_BUFFER_BYTES = 2**16

# How to pickle objects, by their `id`. Each object is kept too, so that its `id` stays unique.
_Reductions: TypeAlias = dict[int, tuple[object, object]]


def packed_function(function: Callable[..., Any]) -> bytes:
    """Pickle a function of this package so that unpickling it first imports `FIRST_IMPORTED`.

    The fixed import order makes it safe for several threads to unpickle at the same time.
    """
    modules = [CallOnLoad(import_module, name) for name in FIRST_IMPORTED]
    # Unpickling evaluates `[*modules, function][-1]`.
    return pickle.dumps(CallOnLoad(operator.getitem, [*modules, function], -1))


def packed_import(*modules: str) -> bytes:
    """Return a pickle whose loading imports `FIRST_IMPORTED`, and then ``modules`` in turn."""
    importer = CallOnLoad(pickle.loads, packed_function(import_in_turn))
    return pickle.dumps([CallOnLoad(operator.call, importer, module) for module in modules])


@cache  # A thread that needs nothing new must not wait for another thread's slow import.
def import_in_turn(module: str) -> None:
    """Import a module while no other task does."""
    with _IMPORT_LOCK:
        # Code outside the lock may be importing one of its packages. Asking for each in turn waits
        # for that to end, whereas Python would go on with the unfinished package.
        for name in accumulate(module.split("."), "{}.{}".format):
            import_module(name)


def _load_module(name: str) -> ModuleType:
    import_in_turn(name)
    return sys.modules[name]


class SafeImportUnpickler(pickle.Unpickler):
    """An unpickler that several threads can use at once, even if their pickles import modules."""

    def find_class(self, module: str, name: str) -> Any:
        # This is how cloudpickle restores the modules that a function of a script refers to.
        if (module, name) == ("cloudpickle.cloudpickle", "subimport"):
            return _load_module
        import_in_turn(module)
        return super().find_class(module, name)


def unpickle(pickled: bytes) -> Any:
    """Like `pickle.loads`, for a worker's threads; see `SafeImportUnpickler`."""
    return SafeImportUnpickler(io.BytesIO(pickled)).load()


class _LimitedBuffer(io.BytesIO):
    def __init__(self, max_bytes: float) -> None:
        self._max_bytes = max_bytes

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self._max_bytes:
            raise BufferError
        return super().write(data)


def pickle_within(value: object, max_bytes: float) -> bytes | None:
    """Pickle a value, or return None as soon as it proves to take more than ``max_bytes``."""
    buffer = _LimitedBuffer(max_bytes)
    try:
        cloudpickle.dump(value, buffer)
    except BufferError:
        return None
    return buffer.getvalue()


class _TaskPickler(cloudpickle.Pickler):
    """A pickler that writes an index in place of each reference to another task's result.

    The references themselves are collected in ``references``.
    """

    def __init__(self, file: io.BytesIO, reference_type: type[Any]) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL)
        self._reference_type = reference_type
        # Maps the key of each task that is referred to, to (its number, the reference).
        self.references: dict[Hashable, tuple[int, Any]] = {}

    def persistent_id(self, value: Any) -> int | None:
        """Number each reference to another task by its key; None means "pickle as usual"."""
        if not isinstance(value, self._reference_type):
            return None
        index, _ = self.references.setdefault(value.key, (len(self.references), value))
        return index


class _TaskUnpickler(SafeImportUnpickler):
    """An unpickler that replaces the indices written by `_TaskPickler` with the tasks' results."""

    def __init__(self, packed: bytes, values: Sequence[object]) -> None:
        super().__init__(io.BytesIO(packed))
        self._values = values

    def persistent_load(self, index: int) -> object:
        return self._values[index]


def call_packed(packed: bytes, values: Sequence[object]) -> Any:
    """Unpickle and call a function on a worker, given the results of the tasks it refers to."""
    function, arguments = _TaskUnpickler(packed, values).load()
    return function(*arguments)


CALL_PACKED = packed_function(call_packed)


def pack_call(
    function: Callable[..., Any],
    arguments: Sequence[object],
    reference_type: type[Any],
    caller: bytes = CALL_PACKED,
) -> tuple[Callable[..., Any], Task, bytes, list[Any]]:
    """Pack ``function(*arguments)`` into a Dask task tuple: a callable and three arguments.

    ``arguments`` may contain instances of ``reference_type`` at any depth. Each one stands for the
    result of the task that its ``key`` attribute names. These references are not pickled. They are
    listed in the last item of the tuple, so that Dask can see the task's dependencies.

    ``caller`` is the `packed_function` that makes the call on the worker, like `call_packed`.
    """
    file = io.BytesIO()
    packer = _TaskPickler(file, reference_type)
    packer.dump((function, arguments))
    references = [reference for _, reference in packer.references.values()]
    # The worker evaluates `pickle.loads(caller)(pickled_call, results_of_references)`.
    return operator.call, Task(None, pickle.loads, caller), file.getvalue(), references


def merge_layers(graphs: Iterable[Mapping[Key, Any]]) -> dict[Key, Any]:
    """Return all tasks of some graphs. A layer that they share is read only once."""
    layers: dict[int, Mapping[Key, Any]] = {}
    for graph in {id(graph): graph for graph in graphs}.values():
        parts = graph.layers.values() if isinstance(graph, HighLevelGraph) else [graph]
        layers |= {id(layer): layer for layer in parts}
    return {key: task for layer in layers.values() for key, task in layer.items()}


def as_layered(tasks: Mapping[Key, Any]) -> HighLevelGraph:
    """Wrap tasks for `Client.get`, which would hash every one of them if they came in a dict."""
    name = f"tasks-{uuid.uuid4().hex}"
    return HighLevelGraph({name: tasks}, {name: set()})


def in_one_layer(parts: Sequence[Delayed]) -> list[Delayed]:
    """Give delayed values one layer in common, since Dask looks for each key in each layer.

    This drops their annotations, and hides which tasks they share with other values.
    """
    graph = as_layered(merge_layers(part.dask for part in parts))
    (layer,) = graph.layers
    return [Delayed(part.key, graph, layer=layer) for part in parts]


def collect_tasks(collections: Sequence[Any]) -> dict[Key, Any]:
    """Return the tasks that Dask collections need. Dask would walk a shared graph for each one."""
    tasks = merge_layers(collection.__dask_graph__() for collection in collections)
    output_keys = (key for each in collections for key in flatten(each.__dask_keys__()))
    # An optimized graph omits the keys of persisted data, since the scheduler already has them.
    needed, _ = cull(tasks, [key for key in output_keys if key in tasks])
    return dict(needed)


def map_to_outputs(graph: Mapping[Key, GraphNode], outputs: Iterable[Key]) -> dict[Key, Key]:
    """Map each task of a graph that the outputs need to the first of them that does."""
    users: dict[Key, Key] = {}
    for output in outputs:
        pending = [output]
        while pending:
            key = pending.pop()
            if key in graph and key not in users:
                users[key] = output
                pending += graph[key].dependencies
    return users


def pack_graph(collections: Sequence[Any]) -> dict[Key, Any]:
    """Return one graph for Dask collections, whose tasks import this package in a safe order.

    Every task that refers to this package is pickled into bytes, which only the worker unpickles.
    The keys do not change.
    """
    return pack_tasks(collect_tasks(collections))


def pack_tasks(tasks: Mapping[Key, Any]) -> dict[Key, Any]:
    """Like `pack_graph`, for the tasks themselves."""
    reductions: _Reductions = {}
    return {key: _pack_task(key, task, reductions) for key, task in tasks.items()}


def count_packed_bytes(tasks: Mapping[Key, Any]) -> int:
    """Return the size of this package's tasks in a packed graph. The user's data is not packed."""
    arguments = (each for task in tasks.values() if type(task) is Task for each in task.args)
    return sum(len(argument) for argument in arguments if type(argument) is bytes)


def packed_tasks(collections: Sequence[C]) -> list[C]:
    """Return equivalent collections; see `pack_graph`. Dask walks that graph for each of them."""
    lazy: Sequence[Any] = collections
    packed = pack_graph(lazy)
    rebuilt = []
    for collection in lazy:
        rebuild, arguments = collection.__dask_postpersist__()
        rebuilt.append(rebuild(packed, *arguments))
    return rebuilt


@dataclass(frozen=True)
class _Dependency:
    """A reference to another task's result, which `pack_call` leaves out of the pickle.

    `TaskRef` cannot serve here, because the task being pickled contains `TaskRef` objects itself.
    """

    key: Key


class _NodePickler(cloudpickle.Pickler):
    """Pickles one node of a graph, reusing the ``reductions`` of what all its nodes repeat.

    The classes and the empty ``meta`` frames in a task take far longer to pickle than the rest.
    """

    def __init__(self, file: io.BytesIO, reductions: _Reductions) -> None:
        self.large_buffers: list[pickle.PickleBuffer] = []
        super().__init__(file, buffer_callback=partial(_is_in_band, self.large_buffers))
        self._reductions = reductions

    def reducer_override(self, value: Any) -> Any:
        if (known := self._reductions.get(id(value))) is not None:
            return known[1]
        reduction = super().reducer_override(value)
        is_imported = isinstance(value, type | FunctionType) and reduction is NotImplemented
        is_pandas = type(value).__module__.startswith("pandas")  # Importing it would be slow.
        is_meta = is_pandas and hasattr(type(value), "iloc") and len(value) == 0
        if is_meta:
            # The class comes first, so that pandas is imported in turn. Using `unpickle` instead
            # would make every task with a frame mention this package.
            meta = CallOnLoad(pickle.loads, cloudpickle.dumps(value))
            reduction = operator.getitem, ((type(value), meta), -1)
        if is_imported or is_meta:
            self._reductions[id(value)] = value, reduction
        return reduction


def _is_in_band(large_buffers: list[pickle.PickleBuffer], buffer: pickle.PickleBuffer) -> bool:
    is_small = memoryview(buffer).nbytes < _LARGE_BUFFER_BYTES
    if not is_small:
        large_buffers.append(buffer)
    return is_small


def _pack_task(key: Hashable, task: object, reductions: _Reductions) -> object:
    """Pack a task if its pickle mentions this package."""
    if type(task) is not Task:
        return task
    file = io.BytesIO()
    pickler = _NodePickler(file, reductions)
    pickler.dump(task)
    pickled = file.getvalue()
    if _PACKAGE not in pickled:
        return task
    return pack_node(task, key, renamed={}, pickled=b"" if pickler.large_buffers else pickled)


def pack_node(
    node: GraphNode,
    key: Hashable,
    renamed: Mapping[Key, Key],
    caller: bytes = CALL_PACKED,
    pickled: bytes = b"",
) -> Task:
    """Pickle a node of a task graph into a new task ``key``, which only a worker unpickles.

    ``renamed`` holds the new keys of those dependencies whose keys change too. ``caller`` is the
    pickled function that unpacks and runs the node. ``pickled`` is the node, if at hand.
    """
    # A node is a function of one dict, which has the results of its dependencies by their old keys.
    inputs = {old_key: _Dependency(renamed.get(old_key, old_key)) for old_key in node.dependencies}
    # `pack_call` would look for references in each of the node's objects, which is slow.
    function: Any = CallOnLoad(unpickle, pickled or cloudpickle.dumps(node))
    call, load_caller, packed, dependencies = pack_call(function, [inputs], _Dependency, caller)
    references = [TaskRef(dependency.key) for dependency in dependencies]
    return Task(key, call, load_caller, packed, List(*references))
