"""Pickles a call for a driver on a worker, and the call's result for the client.

Plain pickling would not do, for three reasons:

- Futures must be bound to the client of the process that receives them.
- Callbacks stay in the client. The driver gets a stand-in for each, which forwards the events.
- The result may refer to the call's input, which the client already has and should not download.

A result therefore has two parts. Any client can read the first, which is usually a fitted model.
The second holds lazy values that are derived from the input, and only the caller can read it.
These include lazy fitted attributes such as `labels_`, which pickling an estimator drops.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import cloudpickle
import dask.array as da
import numpy as np
from dask.base import is_dask_collection
from dask.typing import Key
from distributed import Client, Future, futures_of

from dask_dml._data.dask_arrays import LazyRows
from dask_dml._data.dask_frames import EncodedRows, is_dask_frame
from dask_dml._data.parties.access import Locked, access_error
from dask_dml._engine.job_context import ignore_event
from dask_dml._engine.records import RecordStore
from dask_dml._utils.serialization import from_bytes, to_bytes

RANDOM_STATE_KEY = "random-state"
# The attributes in which this package keeps what it knows about a dask frame.
_FRAME_NOTES = ("_lengths", "_transformed")


class PickledCall(NamedTuple):
    """A pickled call, and what it refers to."""

    content: bytes
    keys: list[Key]  # the keys of the futures in the call
    callbacks: list[Any]  # the callbacks of all estimators in the call
    checkpoints: list[Any]  # the `checkpoint` parameters of those estimators
    runtimes: list[Any]  # and their `runtime` parameters
    generators: list[np.random.RandomState]  # the random number generators in the call
    inputs: list[Any]  # the objects that the second part of a result may refer to


class _Pickler(cloudpickle.Pickler):
    """Writes futures as keys, and keeps the attributes that Dask's own pickling would drop."""

    def __init__(self) -> None:
        self.file = io.BytesIO()
        super().__init__(self.file, protocol=pickle.HIGHEST_PROTOCOL)
        self.keys: dict[Key, None] = {}
        # The persistent ID to write in place of an object, by the object's `id`.
        self.references: dict[int, tuple[str, Any]] = {}
        self.estimators: list[Any] = []

    def persistent_id(self, value: Any) -> tuple[str, Any] | None:
        if isinstance(value, Future):
            self.keys[value.key] = None
            return "future", value.key
        return self.references.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        if _is_estimator(value):
            self.estimators.append(value)
        if isinstance(value, EncodedRows) and value.is_rebuildable:
            # The task graph is left out, because it may hold all partitions of an in-memory frame.
            return _reduce(EncodedRows.of_frame, (value.encoding,), dict(vars(value)))
        if isinstance(value, LazyRows):
            parts = type(value), value.dask, value.name, value.chunks, value._meta
            return _reduce(_rebuild_array, parts, dict(vars(value)))
        if is_dask_frame(value):
            notes = {name: vars(value)[name] for name in _FRAME_NOTES if name in vars(value)}
            rebuild, arguments = value.__reduce__()
            return _reduce(rebuild, arguments, notes)
        return super().reducer_override(value)


def _is_estimator(value: Any) -> bool:
    return hasattr(type(value), "get_params") and not isinstance(value, type)


def _reduce(rebuild: Any, arguments: Any, attributes: dict[str, Any]) -> tuple[Any, ...]:
    """Tell pickle to call ``rebuild(*arguments)``, and then `_restore` the attributes."""
    return rebuild, arguments, attributes, None, None, _restore


def _rebuild_array(kind: type[da.Array], graph: Any, name: str, chunks: Any, meta: Any) -> da.Array:
    return kind(graph, name, chunks, meta=meta)


def _restore(collection: Any, attributes: dict[str, Any]) -> None:
    """Set the attributes that rebuilding a dask collection has not already set."""
    for name, value in attributes.items():
        vars(collection).setdefault(name, value)


class _CallPickler(_Pickler):
    """Also collects the callbacks, checkpoints, runtimes and random number generators."""

    def __init__(self) -> None:
        super().__init__()
        self.callbacks: list[Any] = []
        self.checkpoints: list[Any] = []
        self.runtimes: list[Any] = []
        self.generators: list[np.random.RandomState] = []

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, Locked):  # The driver's worker may belong to any party.
            raise access_error(value.party)
        if isinstance(value, np.random.RandomState):
            self.generators.append(value)
        elif _is_estimator(value):
            parameters = vars(value)
            callbacks = parameters.get("callbacks") if "runtime" in parameters else None
            for callback in callbacks if isinstance(callbacks, list | tuple) else ():
                if callable(callback) and id(callback) not in self.references:
                    self.references[id(callback)] = "callback", len(self.callbacks)
                    self.callbacks.append(callback)
            for name, seen in (("checkpoint", self.checkpoints), ("runtime", self.runtimes)):
                if parameters.get(name) is not None:
                    seen.append(parameters[name])
        return super().reducer_override(value)


class _Unpickler(pickle.Unpickler):
    """Resolves each kind of persistent ID with the function of that name."""

    def __init__(self, content: bytes, client: Client, **resolvers: Callable[[Any], Any]) -> None:
        super().__init__(io.BytesIO(content))
        self.keys: list[Key] = []
        self._client = client
        self._resolvers = resolvers

    def persistent_load(self, reference: tuple[str, Any]) -> Any:
        kind, name = reference
        if kind != "future":
            return self._resolvers[kind](name)
        self.keys.append(name)
        return Future(name, self._client)


def pickle_call(call: Callable[[], Any], arguments: Sequence[Any]) -> PickledCall:
    """Pickle a call in the client. ``arguments`` are the values in it that may hold data."""
    pickler = _CallPickler()
    inputs = [part for argument in arguments for part in _list_parts(argument)]
    pickler.dump((call, inputs))
    # These are known only after the first dump. Pickle's memo preserves their identity.
    pickler.dump((pickler.runtimes, pickler.generators, _global_generator().get_state()))
    generators = [_global_generator(), *pickler.generators]
    seen = pickler.callbacks, pickler.checkpoints, pickler.runtimes, generators
    return PickledCall(pickler.file.getvalue(), [*pickler.keys], *seen, inputs)


def _global_generator() -> np.random.RandomState:
    """Return the generator that `numpy.random.seed` sets, and scikit-learn uses by default."""
    return np.random.mtrand._rand


def _list_parts(argument: Any) -> list[Any]:
    """Return the objects through which a lazy result could refer to an argument's data."""
    if isinstance(argument, EncodedRows) and argument.is_rebuildable:
        return _list_parts(argument.encoding.frame)
    if is_dask_frame(argument):
        return [*argument.expr.walk()]
    return [*argument.dask.layers.values()] if isinstance(argument, da.Array) else []


class ReceivedCall:
    """A call as the driver sees it. ``make_callback`` returns the stand-in for a callback's index.

    ``keys`` lists the keys of the futures in the call.
    """

    def __init__(self, content: bytes, client: Client, make_callback: Callable[[int], Any]) -> None:
        self._callbacks: dict[int, Any] = {}
        unpickler = _Unpickler(
            content,
            client,
            callback=lambda index: self._callbacks.setdefault(index, make_callback(index)),
        )
        self.call, self._inputs = unpickler.load()
        self._runtimes, self._generators, self._global_state = unpickler.load()
        self.keys = unpickler.keys
        self.result = CallResult()

    def keep_random_state(self, records: RecordStore) -> None:
        """Use the global random state of the job's first submission, so as to continue its fit."""
        if (record := records.get(RANDOM_STATE_KEY)) is None:
            records.put(RANDOM_STATE_KEY, to_bytes(self._global_state))
        else:
            self._global_state = from_bytes(record)

    def run(self) -> None:
        """Make the call with the client's global random state, and set ``result``."""
        generator = _global_generator()
        before = generator.get_state()
        generator.set_state(self._global_state)
        shared, private = self.call()
        states = [each.get_state() for each in (generator, *self._generators)]
        # A call that was stopped does not get here: the generator may serve the next job by now.
        generator.set_state(before)
        self.result = CallResult(shared, private, states)

    def pickle_result(self) -> bytes:
        """Pickle ``result`` for `unpickle_result`."""
        shared, private, states = self.result
        pickler = _Pickler()
        for index, callback in self._callbacks.items():
            pickler.references[id(callback)] = "callback", index
        for index, runtime in enumerate(self._runtimes):
            pickler.references[id(runtime)] = "runtime", (index, pickle.dumps(runtime))
        pickler.dump(shared)
        for index, part in enumerate(self._inputs):
            pickler.references[id(part)] = "input", index
        lazy = [
            (estimator, name, value)
            for estimator in pickler.estimators
            for name, value in getattr(estimator, "__dict__", {}).items()
            if name.endswith("_") and is_dask_collection(value)
            # Data that only the driver has persisted, as a search does, ends with the job.
            if {future.key for future in futures_of(value)} <= {*self.keys}
        ]
        pickler.dump((private, states, lazy))
        return pickler.file.getvalue()


class CallResult(NamedTuple):
    """The two parts of a result, and the states in which the call has left its generators."""

    shared: Any = None
    private: Any = None
    random_states: Sequence[Any] = ()


def unpickle_result(content: bytes, client: Client, call: PickledCall | None) -> CallResult:
    """Return the result of a job. Without the ``call``, only its first part can be read."""
    if call is None:
        unpickler = _Unpickler(
            content,
            client,
            callback=lambda _: ignore_event,
            runtime=lambda reference: pickle.loads(reference[1]),  # noqa: S301 - from our driver
        )
        return CallResult(unpickler.load())
    unpickler = _Unpickler(
        content,
        client,
        callback=call.callbacks.__getitem__,
        runtime=lambda reference: call.runtimes[reference[0]],
        input=call.inputs.__getitem__,
    )
    shared = unpickler.load()
    private, states, lazy = unpickler.load()
    for estimator, name, value in lazy:
        vars(estimator)[name] = value
    return CallResult(shared, private, states)
