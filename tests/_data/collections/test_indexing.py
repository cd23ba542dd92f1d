"""Finding selected rows in blocks, and cutting them into chunks."""

from __future__ import annotations

from itertools import pairwise

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.collections.indexing import (
    choose_row_chunks,
    locate_rows,
    take,
)
from dask_dml.linear_model import LogisticRegression


@given(
    st.lists(st.integers(1, 9), min_size=1, max_size=8),
    st.integers(1, 12),
    st.data(),
)
def test_chunks_hold_all_selected_rows_and_have_about_the_usual_size(chunks, usual, data):
    n_rows = sum(chunks)
    matched = data.draw(st.lists(st.integers(0, n_rows - 1), min_size=1, unique=True).map(sorted))
    joined = choose_row_chunks(np.array(matched), chunks, usual)
    assert sum(joined) == len(matched)
    assert 1 <= min(joined) <= max(joined) <= 1.5 * usual
    # Neighbors would have been put together if they were small enough.
    assert all(a + b > usual for a, b in pairwise(joined))


def test_chunks_follow_the_borders_of_blocks():
    assert choose_row_chunks(np.arange(250), [100, 100, 50], 100) == (100, 100, 50)
    assert choose_row_chunks(np.arange(250), [100, 100, 50], 60) == (50, 50, 50, 50, 50)
    assert choose_row_chunks(np.arange(250), [100, 100, 50], 90) == (100, 100, 50)


@given(st.lists(st.integers(1, 7), min_size=1, max_size=6), st.data())
def test_rows_are_found_in_blocks(chunks, data):
    values = np.arange(sum(chunks)) * 10
    rows = np.array(data.draw(st.lists(st.integers(0, len(values) - 1), min_size=1)))
    blocks = np.split(values, np.cumsum(chunks)[:-1])
    numbers, parts, order = locate_rows(rows, chunks)
    assert numbers == sorted(set(numbers))
    found = np.concatenate([blocks[b][part] for b, part in zip(numbers, parts, strict=True)])
    if order is not None:
        found = found[order]
    np.testing.assert_array_equal(found, values[rows])
    kept = [order, *parts]
    assert {part.dtype for part in kept if isinstance(part, np.ndarray)} <= {np.dtype(np.int32)}


def test_rows_from_other_partitions_keep_their_objects():
    numbers = dd.from_pandas(pd.Series(range(6)), npartitions=2).astype(object)
    assert take(numbers, [5, 0]).compute().tolist() == [5, 0]


def test_negative_positions_count_from_the_end():
    numbers = dd.from_pandas(pd.Series(range(6)), npartitions=2)
    assert take(numbers, [0, -1]).compute().tolist() == [0, 5]
    assert take(numbers, [-1]).compute().tolist() == [5]
    with pytest.raises(IndexError, match="between -6 and 5"):
        take(numbers, [-7])


def test_dask_frames_get_no_new_methods():
    LogisticRegression().fit([[0.0], [1.0]], [0, 1])
    assert not hasattr(dd.DataFrame, "take")
    assert not hasattr(dd.Series, "iloc")
