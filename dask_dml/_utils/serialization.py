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
from typing import Any, NamedTuple, NoReturn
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

_GetState = Callable[[Any], Mapping[str, object] | None]
_KeyPath = tuple[str | int, ...]  # the keys and indices that lead to a nested value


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
    value: object,
    get_state: _GetState = get_fields,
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
    encoder = _ValueEncoder(get_state, inline_below)
    data = encoder.write(value, path=())
    return Encoded(data, encoder.arrays)


class _ValueEncoder:
    """Converts values to JSON data, and collects their arrays; see `encode`."""

    def __init__(self, get_state: _GetState, inline_below: float) -> None:
        self.arrays: dict[str, NDArray[np.generic]] = {}
        self._get_state = get_state
        self._inline_below = inline_below

    def write(self, value: object, path: _KeyPath) -> object:
        """Return the JSON data for the value at ``path``."""
        if isinstance(value, np.generic) and value.dtype.name in _SCALARS:
            return {value.dtype.name: self.write(value.item(), path)}
        if isinstance(value, float) and not math.isfinite(value):
            return {"float": str(value)}
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, list):
            return [self.write(item, (*path, index)) for index, item in enumerate(value)]
        if isinstance(value, np.ndarray):
            return self._write_array(value, path)
        if isinstance(value, Mapping):
            return self._write_mapping(value, path)
        if (tagged := _tag_builtin(value)) is not None:
            tag, content = tagged
            return {tag: self.write(content, path)}
        if (state := self._get_state(value)) is not None:
            return {"object": [type(value).__name__, self._write_entries(state, path)]}
        raise TypeError(
            f"{'.'.join(map(str, path))}={value!r} cannot be stored without pickle: use numbers, "
            "strings, arrays, or containers of these"
        )

    def _write_array(self, array: NDArray[np.generic], path: _KeyPath) -> object:
        """Write a small or non-numeric array into the JSON. Put any other in `arrays`, by name.

        A numeric array that is the encoded value itself, or a direct item of it, is never inlined.
        """
        is_small_and_nested = array.size < self._inline_below and len(path) > 1
        if is_small_and_nested or array.dtype.kind not in _NUMERIC_KINDS:
            return {"inline": self.write(_flatten(array), path)}
        name = ".".join(map(str, path))
        self.arrays[name] = array
        return {"array": name}

    def _write_mapping(self, mapping: Mapping[Any, object], path: _KeyPath) -> object:
        """Write a JSON object, or pairs if a key is not text or could be mistaken for a tag."""
        has_text_keys = all(isinstance(key, str) for key in mapping)
        if has_text_keys and not _looks_tagged(mapping):
            return self._write_entries(mapping, path)
        pairs = [[key, item] for key, item in mapping.items()]
        return {"items": self.write(pairs, path)}

    def _write_entries(self, entries: Mapping[str, object], path: _KeyPath) -> dict[str, object]:
        written = {}
        for position, (key, item) in enumerate(entries.items()):
            # A path may become a file name, so an unsafe key is replaced there by its position.
            path_element = key if _SAFE_KEY.fullmatch(key) else position
            written[key] = self.write(item, (*path, path_element))
        return written


def _looks_tagged(mapping: Mapping[str, object]) -> bool:
    """Whether a dict's only key is a tag."""
    return len(mapping) == 1 and next(iter(mapping)) in _TAGS


def _allow_nothing(name: str) -> NoReturn:
    raise LookupError(f"found an object of class {name!r}, expected plain data")


def decode(encoded: Encoded, get_class: Callable[[str], Any] = _allow_nothing) -> Any:
    """Rebuild the value that was passed to `encode`.

    ``get_class(name)`` decides which classes may be created. It returns a class or factory, which
    is called with the object's fields as keyword arguments, or raises LookupError if the name is
    not allowed. Malformed data raises one of `MALFORMED_CONTENT_ERRORS`.
    """
    return _read(encoded.data, dict(encoded.arrays), get_class)


def _read(data: Any, arrays: dict[str, NDArray[Any]], get_class: Callable[[str], Any]) -> Any:
    """Decode JSON data, and remove the arrays that it refers to from ``arrays``.

    A value that JSON lacks is stored as ``{tag: content}``, such as ``{"tuple": [1, 2]}``.
    """
    if isinstance(data, list | tuple):  # Lists sent over the network arrive as tuples.
        return [_read(item, arrays, get_class) for item in data]
    if not isinstance(data, dict):
        return data
    if not _looks_tagged(data):
        return {key: _read(item, arrays, get_class) for key, item in data.items()}
    ((tag, content),) = data.items()
    if tag == "array":
        return arrays.pop(content)  # Forged data could multiply an array by naming it again.
    if tag == "object":
        name, state = content
        build = get_class(name)
        arguments = {key: _read(item, arrays, get_class) for key, item in state.items()}
        return build(**arguments)
    parts = _read(content, arrays, get_class)
    require(not isinstance(parts, np.ndarray), tag)  # `encode` never puts one under these tags.
    return _READERS[tag](parts)


def require(condition: object, name: str) -> None:
    """Raise ValueError unless a condition on the decoded value ``name`` holds."""
    if not condition:
        raise ValueError(f"{name} has impossible values")


def check_arrays(dtype: DTypeLike, shape: tuple[object, ...], **arrays: object) -> None:
    """Raise ValueError unless the decoded values, passed by name, have this dtype and shape."""
    for name, array in arrays.items():
        actual = (array.dtype, array.shape) if isinstance(array, np.ndarray) else type(array)
        if actual != (np.dtype(dtype), shape):
            raise ValueError(f"{name} is {actual}, expected {np.dtype(dtype)} of shape {shape}")


def _tag_builtin(value: object) -> tuple[str, object] | None:
    """Convert a Python or NumPy value that has no JSON equivalent, such as a tuple or a dtype.

    Returns the name of its type and its content in simpler types, or None if it is not supported.
    """
    if type(value) is tuple:
        return "tuple", list(value)
    if isinstance(value, set | frozenset):
        tag = "set" if isinstance(value, set) else "frozenset"
        return tag, sorted(value, key=repr)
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


def _flatten(array: NDArray[np.generic]) -> list[object]:
    """Return the arguments from which `build_array` rebuilds an array."""
    is_time = array.dtype.kind in "mM"
    values = array.astype(np.int64) if is_time else array
    dtype = "T" if array.dtype.kind == "T" else array.dtype.str  # "T" is text of variable width
    return [dtype, list(array.shape), values.ravel().tolist()]


def check_shape(shape: Sequence[int]) -> None:
    """Raise ValueError for the shape of an empty array with vastly many rows, like (10**12, 0).

    Such an array takes no space in a forged file, but turning it into lists would fill the memory.
    """
    is_empty = not all(shape)
    if is_empty:
        lengths_before_zero = takewhile(bool, shape)
        require(math.prod(lengths_before_zero) <= _MAX_EMPTY_ROWS, "shape")


def build_array(dtype: DTypeLike, shape: Sequence[int], values: list[Any]) -> NDArray[Any]:
    """Build an array from a flat list, without letting a forged dtype exhaust the memory.

    Fixed-width text that would be nearly all padding becomes an array of objects.
    """
    dtype = np.dtype(dtype)
    require(dtype.kind != "V" and isinstance(values, list), "an array")
    check_shape(shape)
    if dtype.kind in "SU":
        require(all(isinstance(value, str | bytes) for value in values), "an array of text")
        if _is_mostly_padding(dtype, values):
            dtype = np.dtype(object)
    # `np.array` would merge the elements of an object array if they are arrays of equal length.
    flat = np.fromiter(values, object) if dtype.kind == "O" else np.array(values, dtype)
    return flat.reshape(shape)


def _is_mostly_padding(dtype: np.dtype[np.generic], texts: Sequence[str | bytes]) -> bool:
    """Whether a fixed-width dtype is far wider than the texts are on average."""
    lengths = [len(text) for text in texts]
    character_bytes = 4 if dtype.kind == "U" else 1
    width = dtype.itemsize // character_bytes
    if width == 0:  # NumPy then takes the width of the longest text.
        width = max(lengths, default=0)
    padded_size = width * len(texts)
    unpadded_size = len(texts) + sum(lengths)  # Even an empty text counts as one character.
    return padded_size > _MAX_TEXT_PADDING * unpadded_size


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


def to_bytes(value: object) -> bytes:
    """Encode a value as bytes. It must not contain dataclasses, named tuples or other objects."""
    data, arrays = encode(value, get_state=lambda _: None)
    # The header is JSON text because MessagePack has no integers beyond 64 bits.
    return b"".join(pack(json.dumps(data), arrays))


def from_bytes(content: bytes) -> Any:
    """Rebuild the value that was passed to `to_bytes`."""
    text, arrays = unpack(content)
    return decode(Encoded(json.loads(text), arrays))


def pack(header: object, arrays: Mapping[str, NDArray[Any]]) -> list[Any]:
    """Return a list of buffers that hold a MessagePack header followed by the numeric arrays.

    Contiguous arrays are not copied.
    """
    specs = {}
    array_buffers = []
    for name, array in arrays.items():
        specs[name] = array.shape, array.dtype.str
        array_buffers += [
            np.ascontiguousarray(array).reshape(-1).view(np.uint8),
            _padding(array.nbytes),
        ]
    metadata: bytes = msgpack.packb((header, specs))
    return [
        LENGTH.pack(len(metadata)),
        metadata,
        _padding(LENGTH.size + len(metadata)),
        *array_buffers,
    ]


def unpack(frame: bytes | bytearray | memoryview) -> tuple[Any, dict[str, NDArray[Any]]]:
    """Return the header and the arrays in ``frame``, which holds the joined output of `pack`.

    The arrays are views into ``frame`` if it is writable, and copies otherwise.
    """
    metadata_bytes = int.from_bytes(frame[: LENGTH.size], "little")
    metadata_end = LENGTH.size + metadata_bytes
    metadata = memoryview(frame)[LENGTH.size : metadata_end]
    header, specs = msgpack.unpackb(metadata, use_list=False, strict_map_key=False)

    arrays = {}
    offset = metadata_end
    for name, (shape, code) in specs.items():
        dtype = np.dtype(code)
        # An object array would interpret the received bytes as raw pointers, which is unsafe.
        if dtype.kind not in _NUMERIC_KINDS:
            raise ValueError(f"array {name!r} has {dtype}, expected numbers")
        offset += len(_padding(offset))
        array: NDArray[Any] = np.ndarray(shape, dtype, buffer=frame, offset=offset)
        offset += array.nbytes
        arrays[name] = array if array.flags.writeable else array.copy()
    return header, arrays


def _padding(n_bytes: int) -> bytes:
    """Return the padding needed after ``n_bytes`` bytes to align the next array."""
    return bytes(-n_bytes % _ALIGNED_BYTES)
