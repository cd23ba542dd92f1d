"""A table with numbers, text and missing values, and dask frames that count their readings."""

from __future__ import annotations

from uuid import uuid4

import dask.dataframe as dd
import numpy as np
import pandas as pd

N_ROWS = 3000


def make_visits(n=N_ROWS, seed=0):
    """Visits to a shop. Columns with few and many numbers, text, and missing values of both."""
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "amount": rng.lognormal(3.0, 1.0, n),
            "weight": np.where(rng.random(n) < 0.1, np.nan, rng.normal(1000.0, 1.0, n)),
            "items": rng.integers(0, 5, n),
            "shop": rng.integers(0, 400, n),
            "country": rng.choice(["NL", "DE", None], n),
        }
    )


def count_reads(frame, n_partitions=4):
    """The frame as a dask frame, and a list to which each reading adds its partition's number."""
    reads = []
    edges = np.linspace(0, len(frame), n_partitions + 1).astype(int)

    def read(number):
        reads.append(number)
        return frame.iloc[edges[number] : edges[number + 1]]

    # Dask takes frames of equal names for one, whose earlier list would grow.
    label = f"read-{uuid4().hex}"
    return dd.from_map(read, range(n_partitions), meta=frame.iloc[:0], label=label), reads


def assert_same_fit(found, expected):
    """Check that both estimators have the same fitted attributes, to rounding."""
    names = [name for name in vars(expected) if name.endswith("_") and not name.startswith("_")]
    for name in names:
        mine = getattr(found, name)
        theirs = getattr(expected, name)
        if isinstance(theirs, list):
            for a, b in zip(mine, theirs, strict=True):
                assert a.dtype == b.dtype
                pd.testing.assert_index_equal(
                    pd.Index(a), pd.Index(b), check_exact=False, rtol=1e-9
                )
        elif hasattr(theirs, "fit"):
            assert_same_fit(mine, theirs)
        elif np.asarray(theirs).dtype.kind in "OU":
            np.testing.assert_array_equal(mine, theirs, err_msg=name)
        else:
            np.testing.assert_allclose(mine, theirs, rtol=1e-9, atol=1e-12, err_msg=name)
