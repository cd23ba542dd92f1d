"""What we rely on in pandas, although it does not promise it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd


def test_threads_can_share_an_index_that_has_not_built_its_hash_table():
    """Tasks look up ids in a shared index. In pandas 3.0.0, they missed some without an error."""
    ids = 3 * np.arange(200_000)
    with ThreadPoolExecutor(4) as pool:
        for _ in range(10):
            for positions in pool.map(pd.Index(ids).get_indexer, [ids[-100:]] * 4):
                np.testing.assert_array_equal(positions, ids[-100:] // 3)
