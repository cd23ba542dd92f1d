"""Lazy rows that count how often they are read, and the files of the disk cache."""

from collections import Counter
from pathlib import Path

import dask.array as da
import numpy as np

N_CHUNKS = 4


class CountedRows:
    """A classification problem whose chunks note each read in a file, from any process."""

    def __init__(self, folder):
        rng = np.random.default_rng(0)
        X = rng.normal(size=(1_200, 6))
        y = (X[:, 0] - X[:, 1] + rng.logistic(size=len(X)) > 0).astype(int)
        log = folder / "reads"

        def noted(block, block_id=None):
            with log.open("a") as file:
                file.write(f"{block_id[0]}\n")
            return block

        n_rows = len(X) // N_CHUNKS
        self.X = da.from_array(X, chunks=(n_rows, -1)).map_blocks(noted, meta=X[:0])
        self.y = da.from_array(y, chunks=n_rows)
        self.sample = X[:50]
        self._log = log

    def take_counts(self):
        """Return how often each chunk was read since the last call, in ascending order."""
        counts = Counter(self._log.read_text().split())
        self._log.unlink()
        return sorted(counts.values())


def list_cache_files(*folders):
    return sorted(
        path for folder in folders for path in Path(folder).glob("dml-blocks-*/chunk-*-X")
    )


def damage_three(files):
    """Delete one file, truncate another, and flip a bit in a third."""
    deleted, truncated, flipped, *_ = files
    deleted.unlink()
    truncated.write_bytes(truncated.read_bytes()[:-100])
    content = bytearray(flipped.read_bytes())
    content[len(content) // 2] ^= 64
    flipped.write_bytes(content)
