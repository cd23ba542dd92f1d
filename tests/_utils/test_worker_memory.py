"""The memory budget follows Dask's thresholds."""

import dask
import pytest

from dask_dml._utils.worker_memory import DEFAULT_THRESHOLDS, MemoryBudget


def test_the_default_thresholds_are_those_of_dask():
    defaults = dask.config.merge(*dask.config.defaults)["distributed"]["worker"]["memory"]
    assert DEFAULT_THRESHOLDS.items() <= defaults.items()


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [("target", 0.3, 250), ("pause", 0.3, 250), ("target", False, 500), ("target", 0.9, 500)],
)
def test_data_stays_below_the_lowest_threshold(name, value, expected):
    with dask.config.set({f"distributed.worker.memory.{name}": value}):
        assert MemoryBudget(1_000).resident_bytes == expected
