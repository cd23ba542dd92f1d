"""The kernels that summarize tables give the right result or an error, on any input."""

import re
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

from dask_dml import _kernels
from dask_dml._numerics.matrix.statistics import value_statistics
from dask_dml._partitions.values.parse_text import may_parse
from dask_dml._partitions.values.texts import StringBuffers, encode_text, get_buffers, take_texts
from dask_dml._tables.encoding.target_sums import Lines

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
    _kernels.write_patterns(buffers, 12, room)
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
    _kernels.hash_texts(buffers, keys[0])
    _kernels.hash_texts(buffers._replace(offsets=unaligned(buffers.offsets)), keys[1])
    assert_array_equal(*keys)


@pytest.mark.parametrize("offsets", [[0, 2, 1], [-1, 1, 2], [0, 1, 4]])
def test_forged_offsets_are_refused(offsets):
    forged = StringBuffers(np.zeros(3, np.uint8), np.array(offsets))
    room = StringBuffers.allocate(2, 3)
    with pytest.raises(ValueError, match="offsets"):
        _kernels.hash_texts(forged, np.empty(2, np.uint64))
    with pytest.raises(ValueError, match="offsets"):
        _kernels.factorize_texts(forged, np.empty(0, bool), np.empty(2, np.int32), room)
    with pytest.raises(ValueError, match="offsets"):
        _kernels.take_texts(forged, np.arange(2), room)
    with pytest.raises(ValueError, match="offsets"):
        _kernels.write_patterns(forged, 40, room)


def test_strings_that_are_not_there_or_have_no_room_are_refused():
    text = as_text([b"abc"])
    with pytest.raises(ValueError, match="indices"):
        take_texts(text, np.array([1]))
    with pytest.raises(ValueError, match="no room"):
        _kernels.take_texts(get_buffers(text), np.array([0]), StringBuffers.allocate(1, 2))


def make_sums(seed, dtype):
    random = np.random.default_rng(seed)
    return (random.integers(9, size=(40, 7)) * (random.random((40, 7)) < 0.3)).astype(dtype)


@pytest.mark.parametrize("dtype", [np.uint32, np.float64])
def test_sparse_rows_are_pooled_and_added_like_dense_ones(dtype):
    first, second = make_sums(0, dtype), make_sums(1, dtype)
    destinations = np.random.default_rng(2).integers(5, size=40, dtype=np.int32)
    columns = Lines.of(scipy.sparse.csc_array(first))
    pooled = Lines.allocate(len(columns.data), 6, dtype)
    _kernels.pool_rows(columns, destinations, pooled)
    assert_array_equal(pooled.to_matrix(7).toarray(), np.eye(6)[destinations].T @ first)
    assert pooled.to_matrix(7).has_canonical_format

    left, right = (Lines.of(scipy.sparse.csr_array(each)) for each in (first, second))
    total = Lines.allocate(len(left.data) + len(right.data), 40, dtype)
    _kernels.add_rows(left, right, total)
    assert_array_equal(total.to_matrix(7).toarray(), first + second)
    assert total.to_matrix(7).has_canonical_format


def test_forged_sums_are_refused():
    lines = Lines.of(scipy.sparse.csr_array(np.ones((2, 2))))
    forged = lines._replace(indptr=np.array([0, 9, 4], np.int32))
    with pytest.raises(ValueError, match="destinations"):
        _kernels.pool_rows(lines, np.array([0, 2], np.int32), Lines.allocate(4, 2, float))
    with pytest.raises(ValueError, match="indptr"):
        _kernels.pool_rows(forged, np.zeros(2, np.int32), Lines.allocate(4, 2, float))
    with pytest.raises(ValueError, match="indptr"):
        _kernels.add_rows(lines, forged, Lines.allocate(8, 2, float))
