"""Drift among the rare values of a column."""

import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import dask_dml as dml


def refunds(seed):
    rng = np.random.default_rng(seed)
    return np.where(rng.random((8_000, 1)) < 0.01, rng.lognormal(3, 1, (8_000, 1)), 0.0)


def shops(seed, n_rows, n_replaced=0):
    codes = np.random.default_rng(seed).integers(800, size=n_rows)
    return pd.DataFrame({"shop": [f"new{k}" if k < n_replaced else f"old{k}" for k in codes]})


@pytest.mark.parametrize(
    "convert", [np.asarray, np.negative, lambda x: x + 0.1, np.float32, scipy.sparse.csr_array]
)
def test_a_new_unit_is_found_in_a_mostly_constant_column(convert):
    old = dml.profile(convert(refunds(0)))
    assert dml.compare(old, convert(refunds(1))).drifted("small") == []
    assert dml.compare(old, convert(100 * refunds(1))).drifted("large") == ["x0"]


@pytest.mark.parametrize("sign", [1, -1])
def test_rare_values_that_vanish_are_found_on_either_side(sign):
    old = sign * sum(refunds(seed) for seed in range(3))
    assert dml.compare(old, np.zeros_like(old)).drifted() == ["x0"]


@pytest.fixture(scope="module")
def old_shops():
    return dml.profile(shops(0, 4_000))


@pytest.mark.slow(quick_cases=2, ci_cases=6)
@pytest.mark.parametrize("n_rows", [500, 4_000])
@pytest.mark.parametrize(
    ("n_replaced", "expected"), [(0, []), (8, []), (400, ["shop"]), (800, ["shop"])]
)
def test_many_replaced_categories_are_a_drift(old_shops, n_rows, n_replaced, expected):
    assert dml.compare(old_shops, shops(1, n_rows, n_replaced)).drifted("small") == expected


def test_a_dominant_category_does_not_hide_the_others():
    old = pd.DataFrame({"reason": ["none"] * 20_000 + ["late", "broken"] * 30})
    assert dml.compare(old, old.replace({"late": "L", "broken": "B"})).drifted() == ["reason"]


def test_categories_that_were_not_counted_have_not_disappeared(monkeypatch):
    monkeypatch.setattr("dask_dml.inspection._raw_columns._MAX_CATEGORIES", 400)
    assert dml.compare(shops(0, 4_000), shops(1, 4_000)).drifted("small") == []


def test_a_counter_of_days_may_advance():
    table = pd.DataFrame({"day": pd.date_range("2020-01-01", periods=1_300), "n": range(1_300)})
    assert dml.compare(table[:1_200], table[1_200:]).drifted("small") == []


def test_random_halves_of_equally_frequent_categories_have_not_drifted():
    table = pd.DataFrame({"country": [f"c{k}" for k in range(300)] * 12})
    is_new = np.random.default_rng(0).random(len(table)) < 0.5
    assert dml.compare(table[~is_new], table[is_new]).drifted("small") == []


@pytest.mark.parametrize(("n_refunds", "expected"), [(3, []), (60, ["refund"])])
def test_rare_values_that_vanish_or_appear_are_a_drift(n_refunds, expected):
    none = pd.DataFrame({"refund": np.zeros(20_000)})
    some = pd.DataFrame({"refund": np.maximum(n_refunds - np.arange(20_000.0), 0.0)})
    assert dml.compare(some, none).drifted() == expected
    assert dml.compare(none, some).drifted() == expected


def test_new_ids_that_sometimes_repeat_are_no_drift():
    items = pd.DataFrame({"order": [f"O{int(row / 1.3)}" for row in range(8_000)]})
    assert dml.compare(items[:4_000], items[4_000:]).drifted("small") == []
