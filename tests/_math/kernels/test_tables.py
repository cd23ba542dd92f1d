"""The kernels that summarize tables give the right result or an error, on any input."""

import re
from collections import Counter
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest
import scipy.sparse
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from numpy.testing import assert_allclose, assert_array_equal
from support.bits import unaligned

from dask_dml._data.encoding.category_counts import CategoryCounts, CountArrays
from dask_dml._data.encoding.target_sums import N_GROUPS, Lines, TargetSums
from dask_dml._data.values.category_keys import hash_names
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.parse_text import may_parse
from dask_dml._data.values.texts import StringBuffers, encode_text, get_buffers, take_texts
from dask_dml._math import kernels
from dask_dml._math.matrix.statistics import value_statistics

ANY_BYTES = st.binary(max_size=20) | st.sampled_from([b"", b"\0", b"abcdefgh", b"abcdefgh\0"])


def as_text(values, kind=None):
    """Return strings that need not be valid UTF-8."""
    return pa.array(values, pa.binary()).view(pa.string()).cast(kind or pa.large_string())


def as_bytes(text):
    return text.view(pa.large_binary()).to_pylist()


@given(st.lists(ANY_BYTES | st.none()), st.integers(0, 9), st.integers(0, 30))
def test_sliced_and_chunked_strings_are_factorized_in_order(values, n_skipped, cut):
    text = as_text(values, pa.string())[n_skipped:]
    codes, names = encode_text(pa.chunked_array([text[:cut], text[cut:]]))
    values = values[n_skipped:]
    expected = [value for value in dict.fromkeys(values) if value is not None]
    assert as_bytes(names) == expected
    assert [None if code < 0 else expected[code] for code in codes] == values


def test_many_strings_keep_their_codes_while_the_table_grows():
    numbers = np.random.default_rng(0).integers(30_000, size=100_000)
    text = pa.array([f"{number:x}" * (1 + number % 5) for number in numbers], pa.large_string())
    codes, names = encode_text(text)
    assert names.equals(text.unique())
    assert take_texts(names, codes.astype(np.int64)).equals(text)


def test_no_chunks_and_only_nulls_have_no_names():
    for text in [pa.chunked_array([], pa.string()), pa.nulls(3, pa.large_string())]:
        codes, names = encode_text(text)
        assert (codes.tolist(), len(names)) == ([-1] * len(text), 0)


@given(st.lists(st.binary(max_size=70) | st.text("de1 .Ms", max_size=45).map(str.encode)))
def test_a_string_may_parse_whatever_its_neighbors_are(values):
    alone = [may_parse(as_text([value]))[0] for value in values]
    assert may_parse(as_text(values)).tolist() == alone


@given(st.lists(ANY_BYTES | st.text("019.,-$", max_size=14).map(str.encode)), st.integers(0, 3))
def test_patterns_keep_all_but_digits_and_long_strings(values, n_skipped):
    def find_pattern(value):
        leading = re.match(rb"\D{0,5}0(?=[\d.,])", value)
        kept = leading[0] if leading else b""
        return "…".encode() if len(value) > 12 else kept + re.sub(rb"\d", b"9", value[len(kept) :])

    buffers = get_buffers(as_text(values)[n_skipped:])
    values = values[n_skipped:]
    room = StringBuffers.allocate(len(values), len(buffers.data))
    kernels.write_patterns(buffers, 12, room)
    patterns = [bytes(room.data[start:stop]) for start, stop in pairwise(room.offsets)]
    assert patterns == list(map(find_pattern, values))


NUMBERS = st.floats(-1e6, 1e6) | st.sampled_from([np.nan, np.inf, -np.inf])


@given(arrays(float, st.integers(0, 40), elements=NUMBERS))
def test_statistics_skip_what_is_not_finite(values):
    found = value_statistics(unaligned(values))
    finite = values[np.isfinite(values)]
    assert (found.missing, found.infinite) == (np.isnan(values).sum(), np.isinf(values).sum())
    assert (found.minimum, found.maximum) == (
        finite.min(initial=np.inf),
        finite.max(initial=-np.inf),
    )
    if len(finite):
        assert_allclose([found.mean, found.variance], [finite.mean(), finite.var()], atol=1e-9)


def test_unaligned_offsets_give_the_same_keys():
    buffers = get_buffers(as_text([b"a", b"", b"longer than a word"]))
    keys = np.empty((2, 3), np.uint64)
    kernels.hash_texts(buffers, keys[0])
    kernels.hash_texts(buffers._replace(offsets=unaligned(buffers.offsets)), keys[1])
    assert_array_equal(*keys)


@pytest.mark.parametrize("offsets", [[0, 2, 1], [-1, 1, 2], [0, 1, 4]])
def test_forged_offsets_are_refused(offsets):
    forged = StringBuffers(np.zeros(3, np.uint8), np.array(offsets))
    room = StringBuffers.allocate(2, 3)
    with pytest.raises(ValueError, match="offsets"):
        kernels.hash_texts(forged, np.empty(2, np.uint64))
    with pytest.raises(ValueError, match="offsets"):
        kernels.factorize_texts(forged, np.empty(0, bool), np.empty(2, np.int32), room)
    with pytest.raises(ValueError, match="offsets"):
        kernels.take_texts(forged, np.arange(2), room)
    with pytest.raises(ValueError, match="offsets"):
        kernels.write_patterns(forged, 40, room)


def test_strings_that_are_not_there_or_have_no_room_are_refused():
    text = as_text([b"abc"])
    with pytest.raises(ValueError, match="indices"):
        take_texts(text, np.array([1]))
    with pytest.raises(ValueError, match="no room"):
        kernels.take_texts(get_buffers(text), np.array([0]), StringBuffers.allocate(1, 2))


def make_sums(seed, dtype):
    random = np.random.default_rng(seed)
    return (random.integers(9, size=(40, 7)) * (random.random((40, 7)) < 0.3)).astype(dtype)


@pytest.mark.parametrize("dtype", [np.uint32, np.float64])
def test_sparse_rows_are_pooled_like_dense_ones(dtype):
    sums = make_sums(0, dtype)
    destinations = np.random.default_rng(2).integers(5, size=40, dtype=np.int32)
    columns = Lines.of(scipy.sparse.csc_array(sums))
    room = Lines.allocate(len(columns.data), 6, dtype)
    kernels.pool_sets(columns, destinations, room)
    pooled = room.to_matrix(6, 7)
    assert_array_equal(pooled.toarray(), np.eye(6)[destinations].T @ sums)
    assert pooled.has_canonical_format


def test_forged_sums_are_refused():
    lines = Lines.of(scipy.sparse.csr_array(np.ones((2, 2))))
    forged = lines._replace(indptr=np.array([0, 9, 4], np.int32))
    with pytest.raises(ValueError, match="destinations"):
        kernels.pool_sets(lines, np.array([0, 2], np.int32), Lines.allocate(4, 2, float))
    with pytest.raises(ValueError, match="indptr"):
        kernels.pool_sets(forged, np.zeros(2, np.int32), Lines.allocate(4, 2, float))
    moments = np.empty((3, 1, 2))
    with pytest.raises(ValueError, match="indices"):
        kernels.compute_set_moments(lines, np.ones((1, 3)), np.zeros(1, int), 0.0, moments)
    with pytest.raises(ValueError, match="folds"):
        kernels.compute_set_moments(lines, np.ones((2, 3)), np.arange(2), 0.0, moments)


def count(rows, weight=None):
    """Count pairs of a name and a label, which is also the group."""
    labels = np.array([label for _, label in rows], int)
    target = TargetSums.of_rows(labels, labels, 100, weight and np.full(len(rows), weight))
    column = FactorizedColumn(*encode_text(as_text([name for name, _ in rows])))
    return CategoryCounts.of_rows(column, target)


def list_sums(counts):
    """Return the nonzero sums by name and label."""
    names = [*as_bytes(counts.names), "uncounted", None]
    cells = counts.target.matrix.todok().items()
    return {(names[i], column % N_GROUPS): value for (i, column), value in cells}


ROWS = st.lists(st.tuples(ANY_BYTES | st.none(), st.integers(0, 3)), max_size=40)


@given(ROWS, ROWS, st.sampled_from([None, 1.0]), st.integers(1, 9))
def test_categories_are_counted_merged_and_evicted_as_by_a_counter(first, second, weight, n_kept):
    total = count(first) + count(second, weight)
    by_name = Counter(name for name, _ in first + second if name is not None)
    assert dict(zip(as_bytes(total.names), total.counts, strict=True)) == by_name
    assert_array_equal(total.keys, np.sort(hash_names(total.names)))
    assert list_sums(total) == Counter(first + second)

    kept = total.keep_frequent(n_kept)
    assert sorted(kept.counts) == sorted(by_name.values())[-n_kept:]
    assert kept.n_counted + kept.n_uncounted == by_name.total()
    names = {*as_bytes(kept.names), None}
    rows = [(name if name in names else "uncounted", label) for name, label in first + second]
    assert list_sums(kept) == Counter(rows)


@pytest.mark.parametrize("n_bits", [12, 64])
def test_keys_are_sorted_even_if_their_leading_bits_are_equal(n_bits):
    keys = np.random.default_rng(0).integers(2**n_bits, size=5000, dtype=np.uint64)
    column = CountArrays(keys, get_buffers(as_text([b""] * 5000)), np.arange(5000), None)
    room = CountArrays.allocate(column)
    kernels.sort_categories(column, np.empty(0, np.int32), room)
    assert_array_equal(room.keys, np.sort(keys))
    assert_array_equal(keys[room.counts], room.keys)


def test_forged_counts_are_refused():
    counts = count([(b"a", 0), (b"b", 1)])
    sums = Lines.of(counts.target.matrix)
    arrays = CountArrays(counts.keys, get_buffers(counts.names), counts.counts, sums)
    overlapping = arrays._replace(sums=sums._replace(indptr=np.array([0, 2, 0, 2, 2], np.int32)))
    room = CountArrays.allocate(arrays)
    with pytest.raises(ValueError, match="indptr"):
        kernels.merge_categories(arrays, overlapping, CountArrays.allocate(arrays, arrays))
    with pytest.raises(ValueError, match="room"):
        kernels.merge_categories(arrays, arrays, room)
    with pytest.raises(ValueError, match="indptr"):
        kernels.keep_categories(overlapping, np.ones(2, bool), 20, room)
    with pytest.raises(ValueError, match="indices"):
        kernels.keep_categories(arrays, np.zeros(2, bool), 1, room)
    with pytest.raises(ValueError, match="codes"):
        kernels.sort_categories(arrays, np.full(20, 2, np.int32), room)
    with pytest.raises(ValueError, match="codes"):
        kernels.count_rows(np.array([-2], np.int32), np.zeros(2, int))
    with pytest.raises(ValueError, match="codes"):
        kernels.add_to_hashes(np.array([1], np.int32), counts.keys, np.zeros(1, np.uint64))
