"""Serialization of nested values, dataclasses and named tuples as JSON plus named arrays.

Saved models, checkpoints and the parameter server's snapshots all use this format. Decoded values
have their original types and are bit-for-bit identical, except that a NaN written in the JSON loses
its sign and payload bits, and see `build_array` for text. Nothing is pickled, and decoding never
imports code: `decode` only creates instances of the classes that its caller allows.

None, booleans, finite numbers, strings, lists and dicts with string keys are written as they are.
Any other value becomes a JSON object with a single key, its *tag*, such as ``{"float": "inf"}``,
``{"tuple": [1, 2]}``, ``{"array": "coef"}`` or ``{"object": ["Interval", {"start": ...}]}``.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from datetime import date
from itertools import takewhile
from typing import Any, NamedTuple
from uuid import UUID

import msgpack
import numpy as np
from numpy.typing import DTypeLike, NDArray

LENGTH = struct.Struct("<Q")  # binary format of the prefix that gives a length in bytes
_ALIGNED_BYTES = 16  # `pack` starts each array at a byte offset that is a multiple of this.
_NUMERIC_KINDS = "biufc"
# An array is named after the dict keys that lead to it, and that name may be used as a file name.
# If a key does not match this pattern, the name uses the key's position in the dict instead.
_SAFE_KEY = re.compile(r"[a-z_][a-z0-9_]{0,39}")
# An array of text may be this many characters wide, plus this many times its mean length.
_MAX_TEXT_PADDING = 32
_MAX_EMPTY_ROWS = 1_000_000
_SCALARS = {np.dtype(code).name: np.dtype(code).type for code in "?bhiqBHIQefd"}


class Encoded(NamedTuple):
    """A value as JSON data, and the arrays that the data refers to by name."""

    data: Any
    arrays: Mapping[str, NDArray[Any]]

    def split_record(self) -> dict[str, Encoded]:
        """Split an encoded dataclass or named tuple into fields that can be decoded separately."""
        _, state = self.data["object"]
        return {name: Encoded(data, self.arrays) for name, data in state.items()}


def get_fields(value: Any) -> dict[str, Any] | None:
    """Return the constructor arguments of a dataclass or named tuple, or None for other values."""
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value) if field.init}
    return value._asdict() if isinstance(value, tuple) and hasattr(value, "_asdict") else None


def encode(
    value: Any,
    get_state: Callable[[Any], Mapping[str, Any] | None] = get_fields,
    inline_below: float = 0,
) -> Encoded:
    """Encode a value as JSON data plus a dict of its numeric arrays.

    Each array is named after its location within ``value``, such as "trees.values".

    ``get_state(obj)`` returns the keyword arguments from which `decode` can rebuild ``obj``. If it
    returns None, the object cannot be stored and a TypeError is raised.

    An array with fewer than ``inline_below`` elements is written in the JSON itself, unless it is
    ``value`` or a direct item of ``value``.

    Examples
    --------
    >>> encoded = encode({"coef": np.zeros(2), "bounds": (0, np.inf)})
    >>> encoded.data
    {'coef': {'array': 'coef'}, 'bounds': {'tuple': [0, {'float': 'inf'}]}}
    >>> decode(encoded)
    {'coef': array([0., 0.]), 'bounds': (0, inf)}
    """
    arrays: dict[str, NDArray[Any]] = {}

    def write(value: Any, path: tuple[Any, ...]) -> Any:
        if isinstance(value, np.generic) and value.dtype.name in _SCALARS:
            return {value.dtype.name: write(value.item(), path)}
        if isinstance(value, float) and not math.isfinite(value):
            return {"float": str(value)}
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, list):
            return [write(item, (*path, i)) for i, item in enumerate(value)]
        if isinstance(value, np.ndarray):
            is_small = len(path) > 1 and value.size < inline_below
            if is_small or value.dtype.kind not in _NUMERIC_KINDS:
                return {"inline": write(_flatten(value), path)}
            name = ".".join(map(str, path))
            arrays[name] = value
            return {"array": name}
        if isinstance(value, Mapping):
            is_ambiguous = len(value) == 1 and next(iter(value)) in _TAGS
            if is_ambiguous or not all(isinstance(key, str) for key in value):
                return {"items": write([[*item] for item in value.items()], path)}
            return write_entries(value, path)
        if (tagged := _tag_builtin(value)) is not None:
            return {tagged[0]: write(tagged[1], path)}
        if (state := get_state(value)) is not None:
            return {"object": [type(value).__name__, write_entries(state, path)]}
        raise TypeError(
            f"{'.'.join(map(str, path))}={value!r} cannot be stored without pickle: use numbers, "
            "strings, arrays, or containers of these"
        )

    def write_entries(entries: Mapping[str, Any], path: tuple[Any, ...]) -> dict[str, Any]:
        return {
            key: write(item, (*path, key if _SAFE_KEY.fullmatch(key) else i))
            for i, (key, item) in enumerate(entries.items())
        }

    encoded = Encoded(write(value, ()), dict(arrays))
    arrays.clear()  # `write` refers to itself, and would keep them until the collector runs.
    return encoded


def _allow_nothing(name: str) -> Any:
    raise LookupError(f"found an object of class {name!r}, expected plain data")


def decode(encoded: Encoded, get_class: Callable[[str], Any] = _allow_nothing) -> Any:
    """Rebuild the value that was passed to `encode`.

    ``get_class(name)`` decides which classes may be created. It returns a class or factory, which
    is called with the object's fields as keyword arguments, or raises LookupError if the name is
    not allowed. Malformed data raises one of `MALFORMED_CONTENT_ERRORS`.
    """
    return _read(encoded.data, dict(encoded.arrays), get_class)


def _read(data: Any, arrays: dict[str, NDArray[Any]], get_class: Callable[[str], Any]) -> Any:
    if isinstance(data, list | tuple):  # Lists sent over the network arrive as tuples.
        return [_read(item, arrays, get_class) for item in data]
    if not isinstance(data, dict):
        return data
    if len(data) != 1 or next(iter(data)) not in _TAGS:
        return {key: _read(item, arrays, get_class) for key, item in data.items()}
    ((tag, content),) = data.items()
    if tag == "array":
        return arrays.pop(content)  # Forged data could multiply an array by naming it again.
    if tag == "object":
        name, state = content
        return get_class(name)(
            **{key: _read(item, arrays, get_class) for key, item in state.items()}
        )
    parts = _read(content, arrays, get_class)
    require(not isinstance(parts, np.ndarray), tag)
    return _READERS[tag](parts)


def require(condition: object, name: str) -> None:
    """Raise ValueError unless a condition on the decoded value ``name`` holds."""
    if not condition:
        raise ValueError(f"{name} has impossible values")


def check_arrays(dtype: Any, shape: tuple[Any, ...], **arrays: Any) -> None:
    """Raise ValueError unless the decoded values, passed by name, have this dtype and shape."""
    for name, array in arrays.items():
        found = (array.dtype, array.shape) if isinstance(array, np.ndarray) else type(array)
        if found != (np.dtype(dtype), shape):
            raise ValueError(f"{name} is {found}, expected {np.dtype(dtype)} of shape {shape}")


def _tag_builtin(value: Any) -> tuple[str, Any] | None:
    """Convert a Python or NumPy value that has no JSON equivalent, such as a tuple or a dtype.

    Returns the name of its type and its content in simpler types, or None if it is not supported.
    """
    if type(value) is tuple:
        return "tuple", [*value]
    if isinstance(value, set | frozenset):
        return "set" if isinstance(value, set) else "frozenset", sorted(value, key=repr)
    if isinstance(value, slice):
        return "slice", [value.start, value.stop, value.step]
    if isinstance(value, complex):
        return "complex", [float(value.real), float(value.imag)]
    if isinstance(value, bytes):
        return "bytes", value.hex()
    # These tags are qualified, since "date" and "uuid" are likely to be keys of a dict of columns.
    if type(value) is date:
        return "datetime.date", value.isoformat()
    if isinstance(value, UUID):
        return "uuid.UUID", str(value)
    if isinstance(value, np.dtype):
        return "dtype", value.str
    if isinstance(value, type) and issubclass(value, np.generic):
        return "type", np.dtype(value).str
    return None


def _flatten(array: NDArray[Any]) -> list[Any]:
    kind = array.dtype.kind
    values = array.astype(np.int64) if kind in "mM" else array
    return ["T" if kind == "T" else array.dtype.str, [*array.shape], values.ravel().tolist()]


def check_shape(shape: Sequence[int]) -> None:
    """Raise ValueError for a vast number of empty rows, which are free to store but not to list."""
    require(all(shape) or math.prod(takewhile(bool, shape)) <= _MAX_EMPTY_ROWS, "shape")


def build_array(dtype: DTypeLike, shape: Sequence[int], values: list[Any]) -> NDArray[Any]:
    """Build an array from a flat list, within memory in proportion to it, whatever the dtype.

    Fixed-width text that would be nearly all padding becomes an array of objects.
    """
    dtype = np.dtype(dtype)
    require(dtype.kind != "V" and isinstance(values, list), "an array")
    check_shape(shape)
    if dtype.kind in "SU":
        require(all(isinstance(value, str | bytes) for value in values), "an array of text")
        lengths = [len(value) for value in values]
        declared_width = dtype.itemsize // 4 if dtype.kind == "U" else dtype.itemsize
        width = declared_width or max(lengths, default=0)
        if width * len(values) > _MAX_TEXT_PADDING * (len(values) + sum(lengths)):
            dtype = np.dtype(object)
    # `np.array` would merge the elements of an object array if they are arrays of equal length.
    flat = np.fromiter(values, object) if dtype.kind == "O" else np.array(values, dtype)
    return flat.reshape(shape)


_READERS: dict[str, Callable[[Any], Any]] = {
    **_SCALARS,
    "bytes": bytes.fromhex,
    "complex": lambda parts: complex(*parts),
    "datetime.date": date.fromisoformat,
    "dtype": np.dtype,
    "float": float,
    "frozenset": frozenset,
    "inline": lambda parts: build_array(*parts),
    "items": dict,
    "set": set,
    "slice": lambda parts: slice(*parts),
    "tuple": tuple,
    "type": lambda code: np.dtype(code).type,
    "uuid.UUID": lambda text: UUID(str(text)),
}
_TAGS = {*_READERS, "array", "object"}


# -- bytes --------------------------------------------------------------------------------------


def to_bytes(value: Any) -> bytes:
    """Encode a value as bytes. It must not contain dataclasses, named tuples or other objects."""
    data, arrays = encode(value, lambda _: None)
    # The header is JSON text because MessagePack has no integers beyond 64 bits.
    return b"".join(pack(json.dumps(data), arrays))


def from_bytes(content: bytes) -> Any:
    """Rebuild the value that was passed to `to_bytes`."""
    text, arrays = unpack(content)
    return decode(Encoded(json.loads(text), arrays))


def pack(header: Any, arrays: Mapping[str, NDArray[Any]]) -> list[Any]:
    """Return a list of buffers that hold a MessagePack header followed by the numeric arrays.

    Contiguous arrays are not copied.
    """
    specs = {}
    pieces = []
    for name, array in arrays.items():
        specs[name] = array.shape, array.dtype.str
        pieces += [np.ascontiguousarray(array).reshape(-1).view(np.uint8), _padding(array.nbytes)]
    head: bytes = msgpack.packb((header, specs))
    return [LENGTH.pack(len(head)), head, _padding(LENGTH.size + len(head)), *pieces]


def unpack(frame: bytes | bytearray | memoryview) -> tuple[Any, dict[str, NDArray[Any]]]:
    """Return the header and the arrays in ``frame``, which holds the joined output of `pack`.

    The arrays are views into ``frame`` if it is writable, and copies otherwise.
    """
    end = LENGTH.size + int.from_bytes(frame[: LENGTH.size], "little")
    head = memoryview(frame)[LENGTH.size : end]
    header, specs = msgpack.unpackb(head, use_list=False, strict_map_key=False)
    arrays = {}
    for name, (shape, code) in specs.items():
        # An object array would interpret the received bytes as raw pointers, which is unsafe.
        if (dtype := np.dtype(code)).kind not in _NUMERIC_KINDS:
            raise ValueError(f"array {name!r} has {dtype}, expected numbers")
        end += len(_padding(end))
        array: NDArray[Any] = np.ndarray(shape, dtype, frame, end)
        end += array.nbytes
        arrays[name] = array if array.flags.writeable else array.copy()
    return header, arrays


def _padding(n_bytes: int) -> bytes:
    """Return the padding needed after ``n_bytes`` bytes to align the next array."""
    return bytes(-n_bytes % _ALIGNED_BYTES)
