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

from dask_dml._data.blocks.parties.access import packing_for_any_worker
from dask_dml._data.collections.dask_arrays import LazyRows, has_origin
from dask_dml._data.collections.dask_frames import EncodedRows, is_dask_frame
from dask_dml._engine.checkpoint import RecordStore
from dask_dml._engine.job_context import ignore_event
from dask_dml._engine.loop import Callback
from dask_dml._utils.objects import is_estimator
from dask_dml._utils.packing import SafeImportUnpickler
from dask_dml._utils.serialization import from_bytes, to_bytes

RANDOM_STATE_KEY = "random-state"


class PickledCall(NamedTuple):
    """A pickled call, and what it refers to."""

    content: bytes
    keys: list[Key]  # the keys of the futures in the call
    callbacks: list[Callback]  # the callbacks of all estimators in the call
    checkpoints: list[object]  # the `checkpoint` parameters of those estimators
    runtimes: list[object]  # and their `runtime` parameters
    generators: list[np.random.RandomState]  # the random number generators in the call
    inputs: list[object]  # the objects that the second part of a result may refer to


class _RuntimeReference(NamedTuple):
    """Stands for a runtime in a result. The caller gets its own back, and other clients a copy."""

    position: int  # in `PickledCall.runtimes`
    pickled: bytes


class _Pickler(cloudpickle.Pickler):
    """Writes futures as keys, and keeps the attributes that Dask's own pickling would drop."""

    def __init__(self) -> None:
        self.file = io.BytesIO()
        super().__init__(self.file, protocol=pickle.HIGHEST_PROTOCOL)
        self.keys: dict[Key, None] = {}  # an ordered set
        # The persistent ID to write in place of an object, by the object's `id`.
        self.references: dict[int, tuple[str, object]] = {}
        self.estimators: list[object] = []

    def persistent_id(self, value: object) -> tuple[str, object] | None:
        """Return the reference to pickle in place of ``value``, or None to pickle it as usual."""
        if isinstance(value, Future):
            self.keys[value.key] = None  # The dict serves as an ordered set.
            return "future", value.key
        return self.references.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        """Note the estimators, and pickle Dask collections with this package's attributes."""
        if is_estimator(value):
            self.estimators.append(value)
        if isinstance(value, EncodedRows) and value.is_rebuildable:
            # The task graph is left out, because it may hold all partitions of an in-memory frame.
            return _reduce(EncodedRows.of_frame, (value.encoding,), dict(vars(value)))
        if isinstance(value, LazyRows) or has_origin(value):
            parts = type(value), value.dask, value.name, value.chunks, value._meta
            return _reduce(_rebuild_array, parts, dict(vars(value)))
        return super().reducer_override(value)


def _reduce(
    rebuild: Callable[..., object], arguments: tuple[object, ...], attributes: dict[str, object]
) -> tuple[object, ...]:
    """Tell pickle to call ``rebuild(*arguments)``, and then `_restore` the attributes."""
    list_items = None
    dict_items = None
    return rebuild, arguments, attributes, list_items, dict_items, _restore


def _rebuild_array(kind: type[da.Array], graph: Any, name: str, chunks: Any, meta: Any) -> da.Array:
    return kind(graph, name, chunks, meta=meta)


def _restore(collection: object, attributes: dict[str, object]) -> None:
    """Set the attributes that rebuilding a dask collection has not already set."""
    for name, value in attributes.items():
        vars(collection).setdefault(name, value)


class _CallPickler(_Pickler):
    """Also collects the callbacks, checkpoints, runtimes and random number generators."""

    def __init__(self) -> None:
        super().__init__()
        self.callbacks: list[Callback] = []
        self.checkpoints: list[object] = []
        self.runtimes: list[object] = []
        self.generators: list[np.random.RandomState] = []

    def reducer_override(self, value: Any) -> Any:
        """Pickle as usual, but note generators and estimators."""
        if isinstance(value, np.random.RandomState):
            self.generators.append(value)
        elif is_estimator(value):
            self._collect_parameters(vars(value))
        return super().reducer_override(value)

    def _collect_parameters(self, parameters: dict[str, object]) -> None:
        """Note an estimator's checkpoint and runtime, and have its callbacks pickled as indices."""
        callbacks = parameters.get("callbacks")
        # The callbacks of other libraries' estimators, which have no runtime, travel with the call.
        if "runtime" in parameters and isinstance(callbacks, list | tuple):
            for callback in callbacks:
                if callable(callback) and id(callback) not in self.references:
                    self.references[id(callback)] = "callback", len(self.callbacks)
                    self.callbacks.append(callback)
        if parameters.get("checkpoint") is not None:
            self.checkpoints.append(parameters["checkpoint"])
        if parameters.get("runtime") is not None:
            self.runtimes.append(parameters["runtime"])


class _Unpickler(SafeImportUnpickler):
    """Restores the objects that `_Pickler` has replaced by references, which are (kind, name).

    A future is bound to ``client``. Any other object is the result of ``resolvers[kind](name)``.
    """

    def __init__(
        self, content: bytes, client: Client, **resolvers: Callable[[Any], object]
    ) -> None:
        super().__init__(io.BytesIO(content))
        self.keys: list[Key] = []
        self._client = client
        self._resolvers = resolvers

    def persistent_load(self, reference: tuple[str, Any]) -> object:
        kind, name = reference
        if kind != "future":
            return self._resolvers[kind](name)
        self.keys.append(name)
        return Future(name, self._client)


def pickle_call(call: Callable[[], object], arguments: Sequence[object]) -> PickledCall:
    """Pickle a call in the client. ``arguments`` are the values in it that may hold data."""
    pickler = _CallPickler()
    inputs = [part for argument in arguments for part in _list_parts(argument)]
    with packing_for_any_worker():  # The driver's worker may belong to any party.
        pickler.dump((call, inputs))
    # The first dump has collected the call's runtimes and generators. The same pickler dumps them
    # again, so the driver gets the very objects that are inside its copy of the call.
    pickler.dump((pickler.runtimes, pickler.generators, _global_generator().get_state()))
    return PickledCall(
        content=pickler.file.getvalue(),
        keys=list(pickler.keys),
        callbacks=pickler.callbacks,
        checkpoints=pickler.checkpoints,
        runtimes=pickler.runtimes,
        generators=[_global_generator(), *pickler.generators],
        inputs=inputs,
    )


def _global_generator() -> np.random.RandomState:
    """Return the generator that `numpy.random.seed` sets, and scikit-learn uses by default."""
    # Imported here because the commands that list jobs must start without scikit-learn.
    from sklearn.utils import check_random_state

    generator: np.random.RandomState = check_random_state(None)
    return generator


def _list_parts(argument: Any) -> list[object]:
    """Return the expressions or graph layers of a Dask collection, and [] for anything else.

    A lazy result, such as `labels_`, is built on these objects. It is sent back with references to
    them, so that the input's data does not travel again.
    """
    if isinstance(argument, EncodedRows) and argument.is_rebuildable:
        return _list_parts(argument.encoding.frame)
    if is_dask_frame(argument):
        return list(argument.expr.walk())
    if isinstance(argument, da.Array):
        return list(argument.dask.layers.values())
    return []


class ReceivedCall:
    """A call as the driver sees it. ``make_callback`` returns the stand-in for a callback's index.

    ``keys`` lists the keys of the futures in the call.
    """

    def __init__(
        self, content: bytes, client: Client, make_callback: Callable[[int], Callback]
    ) -> None:
        self._callbacks: dict[int, Callback] = {}
        unpickler = _Unpickler(
            content,
            client,
            callback=lambda index: self._callbacks.setdefault(index, make_callback(index)),
        )
        # `pickle_call` has written two pickles in a row.
        self.call, self._inputs = unpickler.load()
        self._runtimes, self._generators, self._client_random_state = unpickler.load()
        self.keys = unpickler.keys
        self.result = CallResult()

    def keep_random_state(self, records: RecordStore) -> None:
        """Record the client's global random state, or adopt that of an earlier submission.

        A job that is submitted again must draw the same numbers in order to resume its fit.
        """
        if (record := records.get(RANDOM_STATE_KEY)) is None:
            records.put(RANDOM_STATE_KEY, to_bytes(self._client_random_state))
        else:
            self._client_random_state = from_bytes(record)

    def run(self) -> None:
        """Make the call with the client's global random state, and set ``result``."""
        global_generator = _global_generator()
        worker_state = global_generator.get_state()
        global_generator.set_state(self._client_random_state)
        shared, private = self.call()
        final_states = [
            generator.get_state() for generator in (global_generator, *self._generators)
        ]
        # This is not in a `finally`: when a stopped call ends, the next job may use the generator.
        global_generator.set_state(worker_state)
        self.result = CallResult(shared, private, final_states)

    def pickle_result(self) -> bytes:
        """Pickle ``result`` in two parts: one for any client, and one only for the caller."""
        shared, private, random_states = self.result
        pickler = _Pickler()
        for index, callback in self._callbacks.items():
            pickler.references[id(callback)] = "callback", index
        for index, runtime in enumerate(self._runtimes):
            pickler.references[id(runtime)] = (
                "runtime",
                _RuntimeReference(index, pickle.dumps(runtime)),
            )
        pickler.dump(shared)

        # Only the second part may refer to the input, which no other client has.
        for index, input_object in enumerate(self._inputs):
            pickler.references[id(input_object)] = "input", index
        shared_estimators = pickler.estimators  # The first dump has collected them.
        pickler.dump((private, random_states, self._list_lazy_attributes(shared_estimators)))
        return pickler.file.getvalue()

    def _list_lazy_attributes(
        self, estimators: Sequence[object]
    ) -> list[tuple[object, str, object]]:
        """Return (estimator, name, value) for each lazy fitted attribute that outlives the job."""
        input_keys = set(self.keys)
        attributes = []
        for estimator in estimators:
            for name, value in getattr(estimator, "__dict__", {}).items():
                is_lazy = name.endswith("_") and is_dask_collection(value)
                # Data that only the driver has persisted, as a search does, ends with the job.
                if is_lazy and all(future.key in input_keys for future in futures_of(value)):
                    attributes.append((estimator, name, value))
        return attributes


class CallResult(NamedTuple):
    """The two parts of a result, and the states in which the call has left its generators."""

    shared: object = None
    private: object = None
    random_states: Sequence[Any] = ()


def unpickle_result(content: bytes, client: Client, call: PickledCall | None) -> CallResult:
    """Return the result of a job. A client without the ``call`` gets only the shared part.

    The pickle has references in place of callbacks, runtimes and inputs. The keyword arguments of
    `_Unpickler` say how to resolve each kind.
    """
    if call is None:
        unpickler = _Unpickler(
            content,
            client,
            callback=lambda _: ignore_event,
            runtime=lambda reference: pickle.loads(reference.pickled),  # noqa: S301 - from our driver
        )
        return CallResult(unpickler.load())
    unpickler = _Unpickler(
        content,
        client,
        callback=call.callbacks.__getitem__,
        runtime=lambda reference: call.runtimes[reference.position],
        input=call.inputs.__getitem__,
    )
    # `pickle_result` has written two pickles in a row.
    shared = unpickler.load()
    private, random_states, lazy_attributes = unpickler.load()
    for estimator, name, value in lazy_attributes:
        vars(estimator)[name] = value
    return CallResult(shared, private, random_states)
