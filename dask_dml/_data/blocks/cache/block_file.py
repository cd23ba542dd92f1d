"""The file format of a cached chunk: a JSON header and raw arrays, each followed by its CRC-32C.

Arrays keep their dtype and their memory order, on which the last digits of a sum can depend. Files
are read instead of memory-mapped, because truncating a mapped file would kill the process.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Sequence
from io import BufferedIOBase
from pathlib import Path
from typing import Any, NamedTuple

import google_crc32c
import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._math.matrix.categorical import CategoricalBlock, CodedMatrix, codes_of
from dask_dml._math.matrix.operations import ColumnBlocks, is_csr
from dask_dml._utils.serialization import LENGTH, Encoded, decode, encode

_CHECKSUM = struct.Struct("<I")
# Arrays are read in pieces that are still in the CPU cache when their checksum is computed.
_PIECE_BYTES = 2**19
# The kinds of dtype whose arrays contain no pointers.
_PLAIN_KINDS = "biufcmMSU"
_CSR_TYPES = {"csr_array": scipy.sparse.csr_array, "csr_matrix": scipy.sparse.csr_matrix}


class DamagedFileError(OSError):
    """A cache file is truncated, or does not match its checksums."""


class PackedChunk(NamedTuple):
    """The content of a file."""

    header: bytes
    arrays: list[NDArray[Any]]

    @property
    def nbytes(self) -> int:
        """The size of the file."""
        sizes = [len(self.header), *(array.nbytes for array in self.arrays)]
        return LENGTH.size + sum(sizes) + _CHECKSUM.size * len(sizes)

    def write(self, file: BufferedIOBase, name: str) -> None:
        """Write the content, which is valid only in a file called ``name``.

        The checksums are cumulative and start from the name, so a renamed file fails them.
        """
        file.write(LENGTH.pack(len(self.header)))
        checksum = google_crc32c.value(name.encode())
        for array in (np.frombuffer(self.header, np.uint8), *self.arrays):
            content = _as_bytes(np.ascontiguousarray(array))
            checksum = google_crc32c.extend(checksum, content)
            file.write(content.data)
            file.write(_CHECKSUM.pack(checksum))


def pack_chunk(values: Sequence[object]) -> PackedChunk:
    """Prepare the values of a chunk, such as (X, y), for writing.

    Raises TypeError if a value could only be stored with pickle.
    """
    arrays: list[NDArray[Any]] = []  # `_describe` appends the arrays that it finds.
    header = json.dumps([_describe(value, arrays) for value in values])
    return PackedChunk(header.encode(), arrays)


def _describe(value: Any, arrays: list[NDArray[Any]]) -> list[object]:
    """Describe a value so that `_BlockFileReader` can rebuild it, and collect its arrays."""

    def describe_all(*parts: object) -> list[object]:
        return [_describe(part, arrays) for part in parts]

    if value is None:
        return ["none"]
    if isinstance(value, ColumnBlocks):
        return ["columns", describe_all(*value.blocks)]
    if isinstance(value, CategoricalBlock):
        sizes = [int(size) for size in value.sizes]
        return ["categorical", *describe_all(value.numbers, value.codes), sizes]
    if (block := codes_of(value)) is not None:
        return ["coded", _describe(block, arrays)]
    if is_csr(value):
        kind = "csr_array" if isinstance(value, scipy.sparse.csr_array) else "csr_matrix"
        parts = describe_all(value.data, value.indices, value.indptr)
        return ["csr", kind, [int(size) for size in value.shape], parts]
    if hasattr(value, "iloc") and type(value).__module__.startswith("pandas"):
        frame = value.to_frame() if value.ndim == 1 else value
        names = [value.name] if value.ndim == 1 else value.columns.tolist()
        labels = _as_json([names, list(value.index.names), value.attrs])
        levels = map(value.index.get_level_values, range(value.index.nlevels))
        columns = [*levels, *(column for _, column in frame.items())]
        return ["frame", value.ndim, labels, [_describe_column(each, arrays) for each in columns]]
    if type(value) not in (np.ndarray, np.memmap):
        raise TypeError(f"a block of type {type(value).__name__} cannot be stored without pickle")
    if value.dtype.kind not in _PLAIN_KINDS:
        labels, codes = _factorize(value)
        return ["labels", _as_json(labels), _describe(codes, arrays)]
    is_column_major = value.ndim > 1 and abs(value.strides[0]) < abs(value.strides[-1])
    if is_column_major:
        return ["transposed", _describe(value.T, arrays)]
    arrays.append(value)
    return ["array", value.shape, value.dtype.str]


def _as_json(value: object) -> object:
    return encode(value, get_state=lambda _: None, inline_below=math.inf).data


def _describe_column(column: Any, arrays: list[NDArray[Any]]) -> list[object]:
    """Describe a Series or Index. Types that NumPy lacks, such as text, are stored as Arrow IPC."""
    if isinstance(column.dtype, np.dtype):
        return _describe(column.to_numpy(), arrays)
    if column.dtype == "category":  # Arrow would not keep the type of the categories.
        values = column.array
        categories = _describe_column(values.categories, arrays)
        return ["category", categories, _describe(values.codes, arrays), values.ordered]
    # Imported lazily, since most workers cache only arrays.
    import pyarrow as pa

    try:
        table = column.to_frame(name="values")
        content = pa.ipc.serialize_pandas(table, nthreads=1, preserve_index=False)
        restored = _read_arrow(content)
    except (pa.ArrowException, NotImplementedError) as error:
        raise TypeError(f"Arrow cannot store column {column.name!r} ({error})") from error
    if restored.dtype != column.dtype:
        raise TypeError(f"Arrow would change the type {column.dtype} of column {column.name!r}")
    return ["arrow", _describe(np.frombuffer(content, np.uint8), arrays)]


def _read_arrow(content: object) -> Any:
    import pyarrow as pa

    return pa.ipc.deserialize_pandas(pa.py_buffer(content), use_threads=False)["values"].array


def _build_frame(ndim: int, labels: object, columns: list[Any]) -> object:
    """Build a DataFrame or Series, whose index levels are the first of ``columns``."""
    import pandas as pd

    names, index_names, attributes = decode(Encoded(labels, {}))
    # With explicit types, pandas does not turn objects into text.
    frame = pd.concat([pd.Series(each, dtype=each.dtype) for each in columns], axis=1)
    frame = frame.set_index(list(range(len(index_names)))).rename_axis(index=index_names)
    frame.columns = pd.Index(names)
    frame.attrs = attributes
    return frame.iloc[:, 0].rename(names[0]) if ndim == 1 else frame


def _factorize(values: NDArray[Any]) -> tuple[NDArray[Any], NDArray[np.int32]]:
    """Return the distinct labels and their codes. Unlike pandas, this tells 1 from True and 1.0."""
    code_of: dict[tuple[type, object], int] = {}
    codes = [code_of.setdefault((type(label), label), len(code_of)) for label in values.flat]
    labels = np.fromiter((label for _, label in code_of), object).astype(values.dtype)
    return labels, np.array(codes, np.int32).reshape(values.shape)


def read_block_file(path: Path) -> list[Any]:
    """Return the values in a file. Raises OSError if it is missing or damaged."""
    with path.open("rb") as file:
        header_bytes = int.from_bytes(file.read(LENGTH.size), "little")
        if header_bytes > path.stat().st_size:
            raise DamagedFileError(f"{path} is shorter than its header")
        reader = _BlockFileReader(file, path)
        header = reader.read_array((header_bytes,), "u1").tobytes()
        return list(map(reader.rebuild, json.loads(header)))


class _BlockFileReader:
    """Reads the arrays of a file in order, and verifies each before it is used."""

    def __init__(self, file: BufferedIOBase, path: Path) -> None:
        self._file = file
        self._path = path
        self._checksum = google_crc32c.value(path.name.encode())

    def read_array(self, shape: tuple[int, ...], dtype: str) -> NDArray[Any]:
        """Read the next array, and compare the running checksum with the one stored after it."""
        array = np.empty(shape, dtype)
        content = _as_bytes(array)
        for start in range(0, len(content), _PIECE_BYTES):
            piece = content[start : start + _PIECE_BYTES]
            self._file.readinto(piece.data)
            self._checksum = google_crc32c.extend(self._checksum, piece)
        if self._file.read(_CHECKSUM.size) != _CHECKSUM.pack(self._checksum):
            raise DamagedFileError(f"{self._path} does not match its checksum")
        return array

    def rebuild(self, description: list[Any]) -> Any:
        """Rebuild a value from its description, reading its arrays from the file as they come."""
        match description:
            case ["none"]:
                return None
            case ["array", shape, dtype]:
                return self.read_array(tuple(shape), dtype)
            case ["transposed", array]:
                return self.rebuild(array).T
            case ["labels", labels, codes]:
                return decode(Encoded(labels, {}))[self.rebuild(codes)]
            case ["category", categories, codes, is_ordered]:
                import pandas as pd

                names = self.rebuild(categories)
                index = pd.Index(names, dtype=names.dtype)
                return pd.Categorical.from_codes(self.rebuild(codes), index, is_ordered)
            case ["arrow", content]:
                return _read_arrow(self.rebuild(content))
            case ["frame", ndim, labels, columns]:
                return _build_frame(ndim, labels, list(map(self.rebuild, columns)))
            case ["columns", blocks]:
                return ColumnBlocks(tuple(map(self.rebuild, blocks)))
            case ["categorical", numbers, codes, sizes]:
                return CategoricalBlock(self.rebuild(numbers), self.rebuild(codes), tuple(sizes))
            case ["coded", block]:
                return CodedMatrix(self.rebuild(block))
            case ["csr", kind, shape, parts]:
                # SciPy's constructor could copy the arrays or change the dtype of the indices.
                matrix = _CSR_TYPES[kind](tuple(shape))
                matrix.data, matrix.indices, matrix.indptr = map(self.rebuild, parts)
                return matrix
        raise DamagedFileError(f"{self._path} has an unknown kind of value: {description}")


def _as_bytes(array: NDArray[Any]) -> NDArray[np.uint8]:
    return array.reshape(-1).view(np.uint8)
