"""Plans of windows: they cover the array, fit in memory and read few chunks twice."""

from __future__ import annotations

import math

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.collections.chunking import chunk_region
from dask_dml._data.zarr.rechunk import chunks_overlapping, overlap, plan_windows

SIDES = st.tuples(st.integers(1, 30), st.integers(1, 20))


def count_reads(windows, chunks) -> int:
    return sum(len(chunks_overlapping(chunks, window)) for window in windows)


@given(SIDES, SIDES, SIDES, st.integers(1, 5_000))
def test_windows_of_whole_chunks_cover_the_array_and_fit(shape, source, target, window_bytes):
    target = tuple(map(min, target, shape))
    covered = np.zeros(shape, int)
    for window in plan_windows(shape, source, target, 8, window_bytes):
        covered[tuple(slice(*bounds) for bounds in window)] += 1
        sides = [stop - start for start, stop in window]
        assert all(start % size == 0 for (start, _), size in zip(window, target, strict=True))
        assert math.prod(sides) * 8 <= window_bytes or len(chunks_overlapping(target, window)) == 1
    assert (covered == 1).all()


@given(SIDES, SIDES, SIDES)
def test_overlaps_put_an_array_together(shape, chunks, other):
    X = np.arange(math.prod(shape)).reshape(shape)
    for window in plan_windows(shape, chunks, tuple(map(min, other, shape)), 8, 500):
        values = np.full([stop - start for start, stop in window], -1)
        for index in chunks_overlapping(chunks, window):
            region = chunk_region(shape, chunks, index)
            chunk = X[tuple(slice(*bounds) for bounds in region)]
            values[overlap(window, region)] = chunk[overlap(region, window)]
        np.testing.assert_array_equal(values, X[tuple(slice(*bounds) for bounds in window)])


def test_with_enough_memory_each_chunk_is_read_once():
    """200 MB in 8 blocks: each window has half the rows and all columns."""
    shape = (500_000, 100)
    rows = (62_500, 100)
    columns = (250_000, 25)
    windows = plan_windows(shape, rows, columns, 4, 100_000_000)
    assert (len(windows), count_reads(windows, rows)) == (2, 8)
    back = plan_windows(shape, columns, rows, 4, 100_000_000)
    assert (len(back), count_reads(back, columns)) == (2, 8)


def test_with_little_memory_chunks_are_read_again():
    windows = plan_windows((500_000, 100), (62_500, 100), (250_000, 25), 4, 50_000_000)
    assert (len(windows), count_reads(windows, (62_500, 100))) == (4, 16)


def test_the_same_chunks_are_copied_one_by_one():
    assert len(plan_windows((1_000, 40), (100, 10), (100, 10), 4, 10**9)) == 40
