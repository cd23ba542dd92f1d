"""Counts and lookups of distinct values are exact, and cost in proportion to their input."""

from __future__ import annotations

import numpy as np
import pytest
from dask.sizeof import sizeof

from dask_dml._data.values import distinct_values
from dask_dml._data.values.distinct_values import CodeLookup, PartialCounts, pack_values


def count_once(values):
    return PartialCounts.of(pack_values(values), np.ones(len(values), int))


def test_small_additions_do_not_copy_a_large_sum_each_time(monkeypatch):
    merged = []
    group = distinct_values._group

    def record(parts):
        merged.extend(map(len, parts))
        return group(parts)

    monkeypatch.setattr(distinct_values, "_group", record)
    monkeypatch.setattr(distinct_values, "_COMPARED_VALUES", 70)
    terms = [f"{number:04}" for number in range(1000)]
    total = count_once(terms)
    for _ in range(300):
        total += count_once(terms[:10])
        assert sum(len(part.values) for part in total.parts) <= 2 * len(terms)
    assert sum(merged) <= 2 * 300 * 10
    assert total.finish().counts.tolist() == [[301] * 10 + [1] * 990]


@pytest.mark.parametrize("kind", [str, str.encode])
def test_dask_knows_the_size_of_counts(kind):
    total = count_once([kind(f"{number:0500}") for number in range(1000)])
    for _ in range(30):
        total += count_once([kind("small")])
    assert 500_000 < sizeof(total) < 600_000


def test_values_with_the_same_hash_keep_their_own_codes(monkeypatch):
    monkeypatch.setattr(distinct_values, "hash_names", lambda text: np.zeros(len(text), np.uint64))
    lookup = CodeLookup.from_mapping({"tea": 2, "cake": 0, "": 1})
    assert lookup.get_codes(pack_values(["cake", "new", "", "tea"])).tolist() == [0, -1, 1, 2]
