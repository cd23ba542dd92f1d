"""Arrow's strings as plain buffers, and the kernels that factorize and select them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._utils.arrays import shrink

if TYPE_CHECKING:
    import pyarrow as pa


class StringBuffers(NamedTuple):
    """The UTF-8 bytes of n strings, and the n + 1 offsets at which they start and end."""

    data: NDArray[np.uint8]
    offsets: NDArray[np.int64]

    @classmethod
    def allocate(cls, n_strings: int, n_bytes: int) -> Self:
        """Return room for a kernel's result."""
        return cls(np.empty(n_bytes, np.uint8), np.empty(n_strings + 1, np.int64))

    def to_arrow(self, n_strings: int) -> pa.LargeStringArray:
        """Return the strings that a kernel has written, and free the unused room."""
        import pyarrow as pa

        offsets = shrink(self.offsets, n_strings + 1)
        data = shrink(self.data, offsets[-1])
        return pa.LargeStringArray.from_buffers(
            n_strings, pa.py_buffer(offsets), pa.py_buffer(data)
        )


def as_large_strings(text: pa.Array | pa.ChunkedArray) -> pa.LargeStringArray:
    """Return strings in one piece, with offsets of 64 bits."""
    import pyarrow as pa

    if text.type != pa.large_string():
        text = text.cast(pa.large_string())
    if isinstance(text, pa.ChunkedArray):
        return text.chunk(0) if text.num_chunks == 1 else text.combine_chunks()
    return text


def get_buffers(names: pa.LargeStringArray) -> StringBuffers:
    """Return the buffers of an Arrow array, which may be a slice of a larger one."""
    if not len(names):
        return StringBuffers(np.empty(0, np.uint8), np.zeros(1, np.int64))
    _, offset_buffer, data_buffer = names.buffers()
    offsets = np.frombuffer(offset_buffer, np.int64, len(names) + 1, 8 * names.offset)
    data = np.frombuffer(data_buffer or b"", np.uint8)[offsets[0] : offsets[-1]]
    return StringBuffers(data, offsets - offsets[0] if offsets[0] else offsets)


def encode_text(text: pa.Array | pa.ChunkedArray) -> tuple[NDArray[np.int32], pa.LargeStringArray]:
    """Return each string's index among the distinct strings (-1 if null), and those strings."""
    text = as_large_strings(text)
    return encode_buffers(get_buffers(text), mark_nulls(text))


def mark_nulls(text: pa.Array) -> NDArray[np.bool_]:
    """Return which strings are null, or an empty array if none is."""
    return np.asarray(text.is_null()) if text.null_count else np.empty(0, np.bool_)


def encode_buffers(
    buffers: StringBuffers, is_null: NDArray[np.bool_]
) -> tuple[NDArray[np.int32], pa.LargeStringArray]:
    """Like `encode_text`, given the results of `get_buffers` and `mark_nulls`."""
    codes = np.empty(len(buffers.offsets) - 1, np.int32)
    room = StringBuffers.allocate(len(codes), len(buffers.data))
    return codes, room.to_arrow(kernels.factorize_texts(buffers, is_null, codes, room))


def take_texts(names: pa.LargeStringArray, indices: NDArray[np.intp]) -> pa.LargeStringArray:
    """Select among strings without nulls, several times as fast as Arrow's ``take``."""
    buffers = get_buffers(names)
    taken = StringBuffers.allocate(len(indices), kernels.measure_texts(buffers, indices))
    kernels.take_texts(buffers, indices, taken)
    return taken.to_arrow(len(indices))
