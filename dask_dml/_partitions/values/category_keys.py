"""64-bit hashes of category names, called *keys*, by which categories are merged and looked up.

pyarrow has no kernel that returns hashes, and its lookups build their hash table anew in each call.
A sorted array of keys needs no such table, and has the same size however long the names are. Two of
a million names share a key with a probability of 3e-8. Saved models contain keys, so the hash
function must never change.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.splitmix import ALL_BITS, GOLDEN_RATIO, scramble

if TYPE_CHECKING:
    import pyarrow as pa

Keys: TypeAlias = NDArray[np.uint64]

ABSENT = -1
_WORD_BYTES = 8
_BYTE_MASKS = np.array([2 ** (8 * n) - 1 for n in range(_WORD_BYTES + 1)], np.uint64)
# Text is hashed in pieces of about this size, so that the temporary arrays stay in the CPU cache.
_PIECE_BYTES = 2**16


class StringBuffers(NamedTuple):
    """The UTF-8 bytes of n strings, and the n + 1 offsets at which they start and end."""

    data: NDArray[np.uint8]
    offsets: NDArray[np.int64]


def hash_name(name: str) -> int:
    """Return the key of one name: a sum over its words of 8 bytes, each salted by its position.

    Positions count from the end of the name. An empty name has one word, which is 0.
    """
    data = name.encode(errors="replace")
    key = 0
    for start in range(0, max(len(data), 1), _WORD_BYTES):
        word = int.from_bytes(data[start : start + _WORD_BYTES], "little")
        n_bytes_left = len(data) - start
        salt = ((n_bytes_left + 1) * GOLDEN_RATIO) & ALL_BITS
        key += scramble(word ^ salt)
    return key & ALL_BITS


def hash_names(names: pa.LargeStringArray) -> Keys:
    """Return the `hash_name` of each name."""
    data, offsets = get_buffers(names)
    keys = np.empty(len(names), np.uint64)
    for start, stop in cut_by_bytes(offsets, _PIECE_BYTES):
        piece = data[offsets[start] : offsets[stop]]
        keys[start:stop] = _hash_piece(piece, offsets[start : stop + 1] - offsets[start])
    return keys


def cut_by_bytes(offsets: NDArray[np.int64], size_bytes: int) -> list[tuple[int, int]]:
    """Return the start and stop of consecutive runs of strings, each of about this size."""
    cuts = np.searchsorted(offsets, np.arange(size_bytes, offsets[-1], size_bytes))
    return list(pairwise(sorted({0, *cuts.tolist(), len(offsets) - 1})))


def _hash_piece(data: NDArray[np.uint8], offsets: NDArray[np.int64]) -> Keys:
    """Return the `hash_name` of several names, by hashing all their 8-byte words at once.

    Name i has the bytes ``data[offsets[i]:offsets[i + 1]]``.
    """
    padded = np.concatenate([data, np.zeros(_WORD_BYTES, np.uint8)])
    # An overlapping view, whose entry i is the word that starts at byte i.
    word_at_byte: Keys = np.ndarray(len(data) + 1, "<u8", padded, strides=(1,))
    # Each name's length in words is rounded up. Even an empty name has one word.
    n_words = np.maximum((np.diff(offsets) + _WORD_BYTES - 1) // _WORD_BYTES, 1)
    first_words = np.cumsum(n_words) - n_words

    # From here on, the arrays have an entry for each word.
    shifts = np.repeat(offsets[:-1] - _WORD_BYTES * first_words, n_words)
    starts = shifts + _WORD_BYTES * np.arange(len(shifts))
    n_bytes_left = np.repeat(offsets[1:], n_words) - starts
    # A name's last word may reach into the next name. The mask clears those bytes.
    words = word_at_byte[starts] & _BYTE_MASKS.take(n_bytes_left, mode="clip")
    salts = (n_bytes_left + 1).view(np.uint64) * GOLDEN_RATIO
    return np.add.reduceat(scramble(words ^ salts), first_words)


def get_buffers(names: pa.LargeStringArray) -> StringBuffers:
    """Return the buffers of an Arrow array, which may be a slice of a larger one."""
    if not len(names):
        return StringBuffers(np.empty(0, np.uint8), np.zeros(1, np.int64))
    _, offset_buffer, data_buffer = names.buffers()
    offsets = np.frombuffer(offset_buffer, np.int64)[names.offset : names.offset + len(names) + 1]
    data = np.frombuffer(data_buffer or b"", np.uint8)
    return StringBuffers(data[offsets[0] : offsets[-1]], offsets - offsets[0])


def locate_keys(sorted_keys: NDArray[Any], keys: NDArray[Any]) -> NDArray[np.intp]:
    """Return the index of each key in ``sorted_keys``, or `ABSENT`."""
    if not len(sorted_keys):
        return np.full(len(keys), ABSENT)
    positions = sorted_keys.searchsorted(keys)
    return np.where(sorted_keys.take(positions, mode="clip") == keys, positions, ABSENT)
