"""Values survive the codec exactly, and encoded data cannot create what its reader forbids."""

from __future__ import annotations

import gc
import json
import pickle
import weakref
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest

from dask_dml._utils.serialization import (
    Encoded,
    decode,
    encode,
    from_bytes,
    pack,
    to_bytes,
    unpack,
)


@dataclass(frozen=True)
class Box:
    content: Any


class Span(NamedTuple):
    start: int
    stop: int


VALUES = [
    [None, True, 2**100, -0.0, 5e-324, 0.1 + 0.2, -np.inf, np.nan, "météo", b"\x00\xff"],
    [np.float32(0.1), np.float64(np.inf), np.uint64(2**64 - 1), np.bool_(True)],
    [(1, [2]), {3}, frozenset("a"), slice(1, None, 2), np.dtype("f4"), np.float32],
    [{1: "a", (2, 3): None}, {"float": "inf"}, {"array": "a"}, {"object": ["Box", {}]}, {}],
    [np.arange(6, dtype=np.int8).reshape(2, 3), np.array(0.1), np.empty((0, 2)), np.ones(1, "f4")],
    [np.array(["a", "bé"]), np.array([b"a"]), np.array(["2024-12-31", "NaT"], "M8[s]")],
    [np.array(["a", None, 1.5], object), np.fromiter([np.zeros(2), np.ones(2)], object)],
]


def assert_identical(actual, expected):
    """Compare types and bits. Fast pickles have no memo, so object identity does not matter."""

    class Sink(list):
        write = list.append

    dumps = Sink(), Sink()
    for sink, value in zip(dumps, (actual, expected), strict=True):
        pickler = pickle.Pickler(sink, 4)
        pickler.fast = True
        pickler.dump(value)
    assert dumps[0] == dumps[1], f"{actual!r} is not {expected!r}"


@pytest.mark.parametrize("inline_below", [0, 100])
@pytest.mark.parametrize("value", VALUES)
def test_values_keep_their_types_and_exact_values_in_strict_json(value, inline_below):
    value = Box([value, Span(0, 1)])
    data, arrays = encode(value, inline_below=inline_below)
    assert not (inline_below and arrays)
    stored = Encoded(json.loads(json.dumps(data, allow_nan=False)), arrays)
    assert_identical(decode(stored, {"Box": Box, "Span": Span}.__getitem__), value)


@pytest.mark.parametrize("value", VALUES)
def test_values_keep_their_types_and_exact_values_as_bytes(value):
    assert_identical(from_bytes(to_bytes(value)), value)


def test_keys_cannot_give_arrays_unsafe_or_equal_names():
    keys = ["a", "A", "../a", "1", "zarr.json"]
    encoded = encode({"by_column": {key: np.array([i]) for i, key in enumerate(keys)}})
    assert [*encoded.arrays] == [f"by_column.{name}" for name in ("a", 1, 2, 3, 4)]


def test_only_allowed_classes_are_created():
    with pytest.raises(LookupError, match="Box"):
        decode(encode([Box(1)]))
    with pytest.raises(LookupError, match="Span"):
        decode(encode(Box(Span(0, 1))), {"Box": Box}.__getitem__)


def test_a_value_that_needs_pickle_is_refused_by_its_path():
    with pytest.raises(TypeError, match=r"content\.hook=<built-in function len> cannot be stored"):
        encode(Box({"hook": len}))


def test_packed_bytes_are_never_read_as_pointers():
    frame = b"".join(pack(None, {"a": np.ones(1, "<i8")})).replace(b"<i8", b"|O8")
    with pytest.raises(ValueError, match="expected numbers"):
        unpack(frame)


def test_a_round_trip_leaves_no_array_for_the_garbage_collector():
    array = np.zeros(3)
    reference = weakref.ref(array)
    gc.disable()
    try:
        decode(encode({"coef": array}))
        del array
        assert reference() is None
    finally:
        gc.enable()
