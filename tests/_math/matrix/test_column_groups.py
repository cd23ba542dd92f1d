"""One-hot groups are detected and merged alike in category codes and in CSR matrices."""

import numpy as np
import pytest
import scipy.sparse

from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.column_groups import (
    compute_predecessors,
    label_groups,
    merge_columns,
)

RNG = np.random.default_rng(0)
SIZES = (4, 1, 3)
CODED = CategoricalBlock(
    RNG.normal(size=(200, 2)), RNG.integers(-1, SIZES, (200, 3), np.int32), SIZES
)
formats = pytest.mark.parametrize("X", [CODED, CODED.to_csr()], ids=["codes", "csr"])


@formats
def test_each_feature_is_one_group_despite_missing_values(X):
    assert label_groups(compute_predecessors(X)).tolist() == [0, 1, 2, 2, 2, 2, 3, 4, 4, 4]


@pytest.mark.parametrize("n_rows", [0, 1, 4])
def test_columns_of_different_rows_have_no_predecessor(n_rows):
    X = scipy.sparse.csr_array(np.diag([0.0, 1.0, 1.0, 0.0])[:n_rows])
    assert compute_predecessors(X).tolist() == [-1] * 4


@formats
def test_merged_columns_are_sums_of_the_original_ones(X):
    destinations = np.array([-1, 0, 1, 2, 1, 1, -1, 3, -1, 4])
    expected = X.toarray() @ (destinations[:, None] == np.arange(5))
    np.testing.assert_array_equal(merge_columns(X, destinations).toarray(), expected)
