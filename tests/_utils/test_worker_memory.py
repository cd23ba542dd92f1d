"""The memory budget follows Dask's thresholds, and what enclosing calls have reserved."""

import math

import dask
import dask.array as da
import pytest

from dask_dml._faults.scope import get_memory_budgets
from dask_dml._utils.worker_memory import DEFAULT_THRESHOLDS, MemoryBudget
from dask_dml.model_selection._cache import cache_data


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


def test_the_data_of_a_search_is_reserved_while_it_is_cached():
    def list_rooms():
        budgets = get_memory_budgets({"small": 10_000, "unlimited": 0})
        return [budget.resident_bytes for budget in budgets.values()]

    with cache_data(da.arange(200.0).reshape(100, 2)):
        assert list_rooms() == [5_000 - 1_600 / 2, math.inf]
    assert list_rooms() == [5_000, math.inf]
