"""Matching rows by id, compared with merges of pandas."""

from __future__ import annotations

import hashlib

import numpy as np
import pandas as pd
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from dask_dml._data.parties.join import align, keyed_hashes
from dask_dml.errors import DataError

INTEGERS = st.integers(-20, 20) | st.integers(-(2**63), 2**63 - 1)
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=3)


@st.composite
def owners(draw, values, dtype):
    """Two to four owners, each with some of the same ids in an order of its own."""
    pool = draw(st.lists(values, min_size=1, max_size=30, unique=True))
    some = st.lists(st.sampled_from(pool), min_size=1, unique=True)
    lists = draw(st.lists(some, min_size=2, max_size=4))
    return {f"owner {i}": np.array(ids, dtype=dtype) for i, ids in enumerate(lists)}


def check_against_merge(ids, compared=None):
    """The positions that pandas finds by merging, in the order of the first owner's rows."""
    merged = None
    for name, values in ids.items():
        frame = pd.DataFrame({"id": values.astype(object), name: np.arange(len(values))})
        merged = frame if merged is None else merged.merge(frame, on="id", how="inner")
    assume(len(merged))
    rows = align(ids if compared is None else compared, "owner 0")
    assert list(rows) == list(ids)
    merged = merged.sort_values("owner 0")
    for name, at in rows.items():
        assert at.dtype == np.int64
        np.testing.assert_array_equal(at, merged[name])


@pytest.mark.slow
@given(owners(INTEGERS, np.int64))
def test_integers_are_matched_as_by_merge(ids):
    check_against_merge(ids)


@pytest.mark.slow
@given(owners(TEXT, object))
def test_text_is_matched_as_by_merge(ids):
    check_against_merge(ids)


@pytest.mark.slow
@given(owners(INTEGERS, np.int64), st.binary(min_size=1, max_size=64))
def test_hashes_match_the_same_rows(ids, key):
    check_against_merge(ids, {name: keyed_hashes(values, key) for name, values in ids.items()})


@given(owners(TEXT, object), st.data())
def test_rows_have_the_order_of_the_chosen_party(ids, data):
    first = data.draw(st.sampled_from(list(ids)))
    common = set.intersection(*(set(values) for values in ids.values()))
    assume(common)
    rows = align(ids, first)
    assert np.all(np.diff(rows[first]) > 0)
    for name, at in rows.items():
        np.testing.assert_array_equal(ids[name][at], ids[first][rows[first]])
    assert set(ids[first][rows[first]]) == common


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (np.array([3, 1, 2], np.int8), np.array([2, 3], np.uint32)),
        (np.array([3, -1, 2], np.int64), np.array([2, 3], np.uint64)),
        (np.array([2**63 + 1, 3, 2], np.uint64), np.array([2, 3], np.int64)),
        (np.array(["c", "a", "b"]), np.array(["b", "c"], object)),
    ],
    ids=["small", "signed", "unsigned", "text"],
)
def test_ids_of_different_integer_or_string_types_match(one, other):
    rows = align({"bank": one, "shop": other}, "bank")
    np.testing.assert_array_equal(one[rows["bank"]].astype(str), other[rows["shop"]].astype(str))
    assert len(rows["bank"]) == 2


def test_large_integers_are_compared_exactly():
    ids = {"bank": np.array([2**60 + 1], np.int64), "shop": np.array([2**60, 2**60 + 1], np.uint64)}
    assert align(ids, "bank")["shop"].tolist() == [1]


# -- hashes ----------------------------------------------------------------------------------------


def test_hashes_are_blake2b_of_the_text_with_the_key():
    hashes = keyed_hashes(np.array(["a", "é"], object), b"secret")
    assert hashes.dtype == np.dtype("S16")
    expected = hashlib.blake2b("é".encode(), key=b"secret", digest_size=16).digest()
    assert hashes[1] == expected.rstrip(b"\0")


def test_another_key_matches_nothing():
    ids = np.arange(9)
    with pytest.raises(DataError, match="no id is common to all parties"):
        align({"bank": keyed_hashes(ids, b"a"), "shop": keyed_hashes(ids, b"b")}, "bank")
