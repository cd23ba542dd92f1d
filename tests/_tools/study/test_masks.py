"""Shares add up to the exact sum, and say nothing by themselves."""

import math
import secrets
from itertools import combinations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._tools.study.masks import MAX_FLOAT, ShareFormat
from dask_dml.errors import DataError

FLOATS = st.floats(2.0**-70, MAX_FLOAT, exclude_max=True)
INTEGERS = st.integers(-(2**61), 2**61)


def make_shares(answers):
    seeds = {pair: secrets.token_bytes(32) for pair in combinations(range(len(answers)), 2)}
    return [
        ShareFormat(arrays).mask(
            arrays,
            added=[seed for (first, _), seed in seeds.items() if first == party],
            subtracted=[seed for (_, second), seed in seeds.items() if second == party],
        )
        for party, arrays in enumerate(answers)
    ]


@given(st.lists(st.tuples(FLOATS, FLOATS, INTEGERS), min_size=2, max_size=4))
def test_sums_are_exact_at_any_scale(values):
    answers = [[np.array([up, -down]), np.array(whole)] for up, down, whole in values]
    floats, integer = ShareFormat(answers[0]).add(make_shares(answers))
    ups, downs, wholes = zip(*values, strict=True)
    assert floats.tolist() == [math.fsum(ups), -math.fsum(downs)]
    assert integer == sum(wholes)


@pytest.mark.parametrize("value", [np.nan, np.inf, -1e200])
def test_a_value_out_of_range_is_not_masked(value):
    with pytest.raises(DataError, match="NaN, infinite or above"):
        make_shares([[np.array([1.0, value])]] * 3)


@pytest.mark.parametrize("values", [np.array([2**62, 0]), np.array([0, -100], np.int8)])
def test_integers_that_overflow_give_no_sum(values):
    assert ShareFormat([values]).add(make_shares([[values]] * 3)) is None


def test_shares_with_other_masks_give_no_sum():
    answers = [[np.ones(3)]] * 3
    mixed = [*make_shares(answers)[:2], make_shares(answers)[2]]
    assert ShareFormat(answers[0]).add(mixed) is None
