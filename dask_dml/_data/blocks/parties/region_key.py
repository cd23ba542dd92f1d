"""Keeps scores and residuals within their region, although Dask may copy results to any worker.

They travel masked with a key that only the tasks of the region's parties carry. Like the other
safeguards of ``owners=``, this is against accidents: the scheduler sees all tasks.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

_SECRET_BYTES = 16


class Masked(NamedTuple):
    """An array whose bytes were combined with a random stream."""

    values: NDArray[Any]
    nonce: bytes


@dataclass(frozen=True, repr=False)
class RegionKey:
    """Masks arrays. If there is no other region, it has no secret and leaves them as they are."""

    secret: bytes = b""

    def mask(self, values: NDArray[Any] | None) -> Any:
        """Return what may be the result of a task."""
        if values is None or not self.secret:
            return values
        nonce = secrets.token_bytes(_SECRET_BYTES)
        return Masked(self._flip(values, nonce), nonce)

    def unmask(self, result: Any) -> Any:
        """Undo `mask`."""
        return self._flip(*result) if isinstance(result, Masked) else result

    def _flip(self, values: NDArray[Any], nonce: bytes) -> NDArray[Any]:
        stream = hashlib.shake_128(self.secret + nonce).digest(values.nbytes)
        flipped = np.frombuffer(values.tobytes(), np.uint8) ^ np.frombuffer(stream, np.uint8)
        return flipped.view(values.dtype).reshape(values.shape)


def draw_region_keys(target_parties: Sequence[str]) -> list[RegionKey]:
    """Return a key for each block of rows, given the party that holds its target."""
    regions = set(target_parties)
    n_bytes = _SECRET_BYTES if len(regions) > 1 else 0
    keys = {region: RegionKey(secrets.token_bytes(n_bytes)) for region in regions}
    return [keys[party] for party in target_parties]
