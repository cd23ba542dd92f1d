"""Dask knows the size of the results that are summed on workers."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from dask.sizeof import sizeof

from dask_dml._engine.query import ShardResult
from dask_dml._math.matrix.statistics import column_statistics
from dask_dml.inspection._evaluation_pass import GroupSums, _RankedRows
from dask_dml.recommendation._interactions import Schema

TABLE = pd.DataFrame({"user": [f"{number:0100}" for number in range(1000)], "item": 1})
RESULTS = {
    "ids": lambda: Schema("user", "item", value=None, is_implicit=True)._check(TABLE),
    "groups": lambda: GroupSums(TABLE),
    "sample": lambda: _RankedRows(
        np.zeros(1000), TABLE, np.zeros(1000), like=None, n_drawn_from=1000, max_rows=1000
    ),
    "round": lambda: ShardResult([((0, 0), np.zeros(15_000))], busy_s=0.0, worker=""),
    "statistics": lambda: column_statistics(np.zeros((2, 3000))),
}


@pytest.mark.parametrize("name", RESULTS)
def test_the_size_of_a_result_includes_its_arrays(name):
    assert 100_000 < sizeof(RESULTS[name]()) < 300_000
