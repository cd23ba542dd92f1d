"""Many categories are sent once, and are not gone through again for each partition."""

from __future__ import annotations

import cloudpickle
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest

from dask_dml._data.encoding import category_codes
from dask_dml._data.encoding.category_codes import FrameCategories
from dask_dml.feature_extraction.text import CountVectorizer
from dask_dml.preprocessing import Categorizer, LabelEncoder

NAMES = [f"name{number:040}" for number in range(2000)]
TABLE = pd.DataFrame({"id": NAMES})
CALLS = {
    "Categorizer": lambda X: Categorizer().fit(TABLE).transform(X),
    "LabelEncoder": lambda X: LabelEncoder().fit(TABLE).transform(X),
    "CountVectorizer": lambda X: CountVectorizer(vocabulary=NAMES).transform(X),
    "trees": FrameCategories({0: NAMES}).encode,
}


@pytest.mark.parametrize("name", CALLS)
def test_only_one_task_holds_the_categories(name):
    rows = pd.DataFrame({"id": NAMES[:8]})
    lazy = CALLS[name](dd.from_pandas(rows, npartitions=4))
    graph = dict(lazy.optimize().dask if isinstance(lazy, dd.DataFrame) else lazy.dask)
    assert sum(NAMES[-1].encode() in cloudpickle.dumps(task) for task in graph.values()) == 1
    assert (lazy.compute() != CALLS[name](rows)).sum().sum() == 0


@pytest.mark.parametrize("dtype", ["str", "object", "category"])
def test_trees_recode_a_partition_like_a_few_rows_but_in_arrays(dtype, monkeypatch):
    categories = FrameCategories({0: [*NAMES, "7"]})
    rows = pd.DataFrame({"id": [NAMES[5], "007", "new", None]}, dtype=dtype)
    expected = [5, len(NAMES), np.nan, np.nan]
    np.testing.assert_array_equal(categories.encode(rows)["id"], expected)
    monkeypatch.delattr(category_codes, "read_codes")
    np.testing.assert_array_equal(categories.encode(pd.concat([rows] * 50))["id"], expected * 50)


def test_lazy_codes_of_many_categories_can_be_decoded():
    y = dd.from_pandas(TABLE["id"].astype("category"), npartitions=2)
    encoder = LabelEncoder()
    assert encoder.inverse_transform(encoder.fit_transform(y)).compute().tolist() == NAMES
