"""Advice at both sides of every threshold, and none for a good dataset."""

from __future__ import annotations

import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml import write_dataset
from dask_dml._data.collections.chunking import BlockGrid, choose_grid
from dask_dml._data.collections.compute import (
    THIS_PROCESS,
    Worker,
    current_workers,
    is_cluster,
)
from dask_dml._data.collections.overview import Overview, advise, balanced_loads, block_sizes
from dask_dml._utils.worker_memory import MemoryBudget

MB = 10**6
GB = 10**9
HERE = [Worker(THIS_PROCESS, 2, MemoryBudget(16 * GB))]


def nbytes(grid: BlockGrid, itemsize: int = 8) -> list[int]:
    return [n * grid.n_columns * itemsize for n in grid.row_chunks]


def fleet(n: int, n_threads: int = 1, memory_bytes: int = 4 * GB) -> list[Worker]:
    return [Worker(f"tcp://10.0.0.{i}", n_threads, MemoryBudget(memory_bytes)) for i in range(n)]


def advice(grid, layout="horizontal", workers=HERE, itemsize=8) -> list[str]:
    return advise(grid, layout, nbytes(grid, itemsize), workers)


@given(
    n=st.integers(100_000, 10**7),
    p=st.integers(1, 500).map(lambda k: 4 * k),
    layout=st.sampled_from(["horizontal", "hybrid"]),
    workers=st.sampled_from([HERE, fleet(2), fleet(4, 2, 16 * GB)]),
)
def test_chosen_grids_of_large_data_are_good(n, p, layout, workers):
    grid = choose_grid(n, p, 8, layout, 16 * GB)
    assert advice(grid, layout, workers) == []


def rows(*chunks: int) -> BlockGrid:
    return BlockGrid(chunks, (10,))


FOUR_THREADS = [Worker(THIS_PROCESS, 4, MemoryBudget(16 * GB))]
# Cases at both sides of each threshold: grid, workers, and the advice or nothing.
CASES = [
    (rows(*[1_000] * 64), HERE, ""),
    (rows(*[1_000] * 65), HERE, r"65 blocks of 78.12 kiB on average.* chunks=\(65000, 10\)"),
    (rows(*[50_000] * 80), HERE, ""),
    (rows(*[49_999] * 80), HERE, "80 blocks of 3.81 MiB on average"),
    # Six blocks of 40 MB on each thread take half of 480 MB.
    (rows(*[500_000] * 16), fleet(2, 1, 480 * MB), ""),
    (rows(*[500_000] * 16), fleet(2, 2, 960 * MB), ""),
    (
        rows(*[500_000] * 16),
        fleet(2, 1, 480 * MB - 12),
        "38.15 MiB are too large .* 457.76 MiB per thread",
    ),
    (
        rows(*[500_000] * 16),
        fleet(2, 2, 960 * MB - 24),
        "too large for workers .* chunks=",
    ),
    # Three blocks on two workers are 2 to 1, 1.33 of the mean. Five are 1.2, which is not above it.
    (rows(*[100_000] * 3), fleet(2), "cannot be distributed evenly among 2 workers"),
    (rows(*[100_000] * 4), fleet(2), ""),
    (rows(*[100_000] * 5), fleet(2), ""),
    (rows(*[150_000] * 4), FOUR_THREADS, ""),
    (rows(*[150_000] * 3), FOUR_THREADS, r"3 blocks for 4 threads.* chunks=\(112500, 10\)"),
    (rows(400_000), FOUR_THREADS, "1 block for 4 threads"),
    (rows(399_999), FOUR_THREADS, ""),
    # Sixteen threads have 64 MB, in twelve blocks.
    (BlockGrid.regular(800_000, 10, 66_667, 10), fleet(4, 4), "12 blocks for 16 threads"),
    (BlockGrid.regular(799_999, 10, 66_667, 10), fleet(4, 4), ""),
]


@pytest.mark.parametrize(("grid", "workers", "said"), CASES)
def test_advice_begins_at_its_threshold(grid, workers, said):
    found = advice(grid, workers=workers)
    assert len(found) == bool(said)
    assert not found or re.search(said, found[0])


@pytest.mark.parametrize(("largest", "is_uneven"), [(1_500, False), (1_501, True)])
@pytest.mark.parametrize("side", ["rows", "columns"])
def test_unequal_row_or_column_chunks_get_advice(largest, is_uneven, side):
    """Beside three of 1,166 and two thirds, 1,500 are 1.2 times the mean."""
    chunks = tuple(2 * n for n in (largest, 1_167, 1_167, 1_166))
    grid = BlockGrid(chunks, (4,)) if side == "rows" else BlockGrid((4,), chunks)
    found = advice(grid, "hybrid")
    assert len(found) == is_uneven
    assert not found or f"the largest of the {side} of blocks has 1.20 times" in found[0]


def test_uneven_bytes_of_sparse_rows():
    grid = BlockGrid((100, 100, 100), (5,))
    (found,) = advise(grid, "horizontal", [10, 10, 30], HERE)
    assert found.startswith("the largest of the rows of blocks has 1.80 times the mean")
    assert found.endswith("repartition with chunks that divide the rows evenly")


@pytest.mark.parametrize(
    ("layout", "n", "p", "said"),
    [
        ("horizontal", 1_000, 2_000, ""),
        ("horizontal", 1_000, 2_001, "layout='vertical' distributes the columns"),
        ("horizontal", 3_001, 3_001, ""),
        ("horizontal", 3_000, 3_001, "layout='vertical' distributes the columns"),
        ("vertical", 20_000, 2_000, "layout='horizontal' is faster"),
        ("vertical", 20_010, 2_001, ""),
        ("vertical", 19_999, 2_000, ""),
    ],
)
def test_wide_and_narrow_data(layout, n, p, said):
    columns = p if layout == "horizontal" else -(-p // 3)
    found = advice(BlockGrid.regular(n, p, n, columns), layout, itemsize=1)
    assert len(found) == bool(said)
    assert not found or said in found[0]


@given(st.lists(st.integers(1, 100), min_size=1, max_size=30), st.integers(1, 8))
def test_worker_loads_add_up_and_are_within_a_block_of_each_other(sizes, n_workers):
    found = balanced_loads(sizes, n_workers)
    assert len(found) == n_workers
    assert sum(found) == sum(sizes)
    assert max(found) - min(found) <= max(sizes)


def test_sizes_of_blocks():
    grid = BlockGrid((2, 1), (3, 1))
    assert block_sizes(grid.column_chunks, [80, 40]) == [60, 20, 30, 10]


def test_the_overview_reports_sizes_in_bytes(tmp_path):
    dataset = write_dataset(tmp_path / "a.zarr", np.eye(40), np.arange(40), "hybrid", (30, 15))
    found = dataset.overview()
    assert (found.n_blocks, found.block_bytes, found.total_bytes) == (6, 30 * 15 * 8, 40 * 40 * 8)
    assert found.worker_bytes == (12_800, 12_800)
    assert "in this process" in found.lines()["bytes a worker"]


def test_the_overview_reports_bytes_per_worker():
    grid = BlockGrid((10, 10, 10), (1,))
    found = Overview.of_blocks(grid, "horizontal", nbytes(grid), fleet(2))
    assert (found.workers, found.worker_bytes) == (2, (80, 160))
    assert found.lines()["bytes a worker"] == "80 B to 160 B on each of 2 workers"


def test_current_workers_describes_the_cluster(client):
    found = current_workers()
    assert is_cluster(found)
    assert [worker.n_threads for worker in found] == [1, 1]
    assert all(worker.memory.limit_bytes > MB for worker in found)


def test_this_process_computes_where_there_is_no_client():
    (found,) = current_workers()
    assert found.name == THIS_PROCESS
    assert not is_cluster([found])
    assert found.memory.limit_bytes > MB
