"""The kernels for sparse and categorical rows give the right result or an error, on any input."""

import sys
from dataclasses import replace

import numpy as np
import pytest
import scipy.sparse
from numpy.testing import assert_allclose, assert_array_equal
from support.bits import unaligned

from dask_dml._math import kernels
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.coded_rows import CodedRows
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.keyed import drop_empty_columns, merge_keys
from dask_dml._math.matrix.operations import as_csr, implicit_rows
from dask_dml.errors import DataError

NONE = np.empty(0)
DENSE = np.array([[1.0, 0.0, 2.0], [0.0, 0.0, 0.0], [3.0, 4.0, 0.0]])


def row_sums(rows, n_outputs=1):
    n_rows, n_columns = rows.shape
    scores = np.empty((n_rows, n_outputs))
    rows.put_scores(NONE, np.ones((n_columns, n_outputs)), np.zeros(n_outputs), scores)
    return scores[:, -1]


def column_sums(rows, n_outputs=1):
    n_rows, n_columns = rows.shape
    gradient = np.zeros((n_columns + 1, n_outputs))
    rows.add_gradient(NONE, np.ones((n_rows, n_outputs)), gradient)
    return gradient[:-1, -1]


def gram(rows):
    n_rows, n_columns = rows.shape
    sums = rows.start_gram()
    rows.add_gram(NONE, np.ones(n_rows), sums)
    return rows.finish_gram(sums, NONE, np.zeros(n_columns))[:-1, :-1]


def count_stored(rows):
    count = np.zeros(rows.shape[1], np.int64)
    rows.add_moments(NONE, np.zeros((4, len(count))), count)
    return count


def assert_sums_match(rows, dense):
    for n_outputs in (1, 3, 23):
        assert_allclose(row_sums(rows, n_outputs), dense.sum(axis=1))
        assert_allclose(column_sums(rows, n_outputs), dense.sum(axis=0))
    assert_allclose(gram(rows), dense.T @ dense)
    assert_array_equal(count_stored(rows), (dense != 0).sum(axis=0))


def assert_sums_are_refused(rows, message):
    for n_outputs in (1, 3):
        for compute in (row_sums, column_sums):
            with pytest.raises(ValueError, match=message):
                compute(rows, n_outputs)
    for compute in (gram, count_stored):
        with pytest.raises(ValueError, match=message):
            compute(rows)


@pytest.mark.parametrize("index_dtype", [np.int32, np.int64])
@pytest.mark.parametrize(
    ("field", "forged"),
    [
        ("indices", [0, 3, 0, 1]),
        ("indices", [0, -1, 0, 1]),
        ("indptr", [0, 2, 1, 4]),
        ("indptr", [0, 2, 2, 5]),
        ("indptr", [-1, 2, 2, 4]),
    ],
)
def test_a_malformed_csr_matrix_is_refused(field, forged, index_dtype):
    X = scipy.sparse.csr_array(DENSE)
    rows = CsrRows(X.data, X.indices.astype(index_dtype), X.indptr.astype(index_dtype), 3)
    assert_sums_are_refused(replace(rows, **{field: np.array(forged, index_dtype)}), field)


@pytest.mark.parametrize("field", ["data", "indices"])
def test_a_truncated_csr_matrix_is_refused(field):
    rows = implicit_rows(scipy.sparse.csr_array(DENSE))
    assert_sums_are_refused(replace(rows, **{field: getattr(rows, field)[:-1]}), "indptr")


@pytest.mark.parametrize("pointer", [-(10**9), 10**9])
def test_row_pointers_are_checked_before_scipy_sorts_the_rows(pointer):
    X = scipy.sparse.csr_array(DENSE)
    X.indptr[1] = pointer
    with pytest.raises(DataError, match="row pointers that decrease"):
        implicit_rows(X)


@pytest.mark.parametrize("index", [-1, 3])
def test_columns_are_not_looked_up_at_forged_indices(index):
    X = scipy.sparse.csr_array(DENSE)
    X.has_canonical_format = True
    X.indices[0] = index
    with pytest.raises(ValueError, match=f"indices holds the index {index}"):
        drop_empty_columns(X)
    with pytest.raises(ValueError, match=f"indices holds the index {index}"):
        implicit_rows(X).detect_full_columns()


@pytest.mark.parametrize("code", [-2, 2, 2**31 - 1, -(2**31)])
def test_a_code_outside_its_group_is_refused(code):
    codes = np.array([[code, 0], [1, 4]], np.int32)
    rows = CodedRows(np.ones((2, 1)), codes, sizes=(2, 5))
    assert_sums_are_refused(rows, f"codes holds the index {code}")


def test_codes_must_match_the_numbers_and_the_groups():
    codes = np.zeros((2, 2), np.int32)
    with pytest.raises(ValueError, match="numbers has the shape"):
        row_sums(CodedRows(np.ones((1, 1)), codes, sizes=(2, 5)))
    with pytest.raises(ValueError, match="edges has the shape"):
        row_sums(CodedRows(np.ones((2, 1)), codes, sizes=(2,)))


def test_a_table_that_is_too_short_is_refused():
    rows = CodedRows(np.ones((2, 1)), np.zeros((2, 2), np.int32), sizes=(2, 5))
    for length in (0, len(rows.start_gram()) - 1):
        with pytest.raises(ValueError, match="must fit in the table"):
            rows.add_gram(NONE, np.ones(2), np.zeros(length))


@pytest.mark.parametrize("n_rows", [0, 3])
@pytest.mark.parametrize("prepare", [unaligned, lambda values: np.repeat(values, 2)[::2]])
def test_csr_arrays_may_be_empty_unaligned_or_strided(n_rows, prepare):
    X = scipy.sparse.csr_array(DENSE[:n_rows])
    X.data, X.indices, X.indptr = map(prepare, (X.data, X.indices, X.indptr))
    assert_sums_match(implicit_rows(X), DENSE[:n_rows])
    columns, narrow = drop_empty_columns(X)
    assert_array_equal(narrow.toarray(), DENSE[:n_rows, columns])


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    ("n_rows", "n_numbers", "sizes"), [(0, 2, (3,)), (5, 0, (0, 3)), (5, 8, ()), (70, 11, (2, 4))]
)
def test_coded_rows_may_be_empty_or_unaligned(n_rows, n_numbers, sizes, dtype):
    rng = np.random.default_rng(0)
    numbers = rng.uniform(1, 2, (n_rows, n_numbers)).astype(dtype)
    codes = rng.integers(-1, np.array(sizes, int), (n_rows, len(sizes)), np.int32)
    block = CategoricalBlock(unaligned(numbers), unaligned(codes), sizes)
    assert_sums_match(implicit_rows(block), block.toarray().astype(np.float64))


@pytest.mark.skipif(sys.platform != "linux", reason="needs files with holes")
def test_rows_may_lie_beyond_the_range_of_int32(tmp_path):
    start = 2**31 + 5
    X = scipy.sparse.csr_array(DENSE)
    data = np.memmap(tmp_path / "data", np.float32, "w+", shape=start + X.nnz)
    indices = np.memmap(tmp_path / "indices", np.int64, "w+", shape=start + X.nnz)
    for path in tmp_path.iterdir():
        path.unlink()
    data[start:] = X.data
    indices[start:] = X.indices
    assert_sums_match(CsrRows(data, indices, X.indptr.astype(np.int64) + start, 3), DENSE)


def test_keys_of_any_size_are_merged():
    left = np.array([-(2**63), 5])
    right = np.array([5, 2**63 - 1])
    assert_array_equal(merge_keys(left, right)[0], np.union1d(left, right))
    assert_array_equal(merge_keys(left[:0], right)[0], right)


def test_statistics_must_match_their_positions():
    values = np.ones(1)
    with pytest.raises(ValueError, match="mean has the shape"):
        kernels.add_statistics(np.arange(2), *[values] * 4, 1.0, 1.0, True, np.zeros((4, 2)))


@pytest.mark.parametrize("dtype", [bool, np.int64, np.float32])
@pytest.mark.parametrize("n_columns", [9, 400, 2**31 + 1])
def test_rows_of_any_length_are_sorted_and_their_duplicates_summed(n_columns, dtype):
    random = np.random.default_rng(0)
    indptr = np.cumsum([0, 3, 0, 8, 41, 256, 257, 1])
    indices = random.integers(n_columns, size=indptr[-1])
    data = random.integers(1, 9, size=indptr[-1]).astype(dtype)
    given = scipy.sparse.csr_matrix((data, indices.copy(), indptr), (7, n_columns))
    rows = as_csr(given)
    assert_array_equal(given.indices, indices)
    expected = scipy.sparse.csr_array((data.astype(rows.dtype), indices, indptr), given.shape)
    expected.sum_duplicates()
    for name in ("data", "indices", "indptr"):
        assert_array_equal(getattr(rows, name), getattr(expected, name))


@pytest.mark.parametrize("n_columns", [0, 3, 8, 21])
def test_standardized_squares_are_summed_for_each_class(n_columns):
    random = np.random.default_rng(0)
    X = random.random((5, n_columns), np.float32)
    means, precisions = random.random((2, 3, n_columns))
    sums = np.empty((5, 3))
    kernels.sum_standardized_squares(unaligned(X), means, precisions, sums)
    assert_allclose(sums, np.sum((X[:, None] - means) ** 2 * precisions, axis=2))
    with pytest.raises(ValueError, match="means"):
        kernels.sum_standardized_squares(X, means[:2], precisions, sums)
