"""Columns in several parts are joined into whole rows if that costs less than leaving them."""

from types import SimpleNamespace

import dask.array as da
import pytest

from dask_dml._call.runtime.runtime import Arrange, ColumnRequest, Runtime
from dask_dml._data.blocks.block_source import dask_source
from dask_dml._distributed.locality import Fleet, arrange
from dask_dml.errors import IncompatibleError

MILLION = 1_000_000


def grid(n_rows, n_down, n_across, nbytes, is_held=True):
    """Stand in for a source whose columns are in `n_across` parts."""
    return SimpleNamespace(
        row_chunks=(n_rows // n_down,) * n_down,
        block_nbytes=(nbytes / n_down,) * n_down,
        columns=SimpleNamespace(n_parts=n_across),
        is_on_cluster=is_held,
    )


# 40 columns of a million rows, float32, in four parts that workers hold.
NARROW = grid(MILLION, 1, 4, 160e6)
# 50,000 columns of 20,000 rows, in eight parts.
WIDE = grid(20_000, 1, 8, 4e9)
# A store of 400 columns, with row chunks for all workers.
STORE = grid(MILLION, 32, 4, 1.6e9, is_held=False)
FLEET = Fleet(4, 8e9)


@pytest.mark.parametrize(
    ("source", "fleet", "needs_rows", "is_together", "why"),
    [
        (NARROW, FLEET, "", True, "114.44 MiB and 50 rounds of scores 2.24 GiB, so rows are"),
        (NARROW, Fleet(1, 8e9), "", True, "sends 0 B and 50 rounds of scores 0 B, so rows are"),
        (WIDE, FLEET, "", False, "so columns stay where they are"),
        (WIDE, FLEET, "Ridge(solver='newton')", True, "as Ridge(solver='newton') needs"),
        (grid(20_000, 1, 8, 4e9, is_held=False), Fleet(2, 2e9), "", False, "rows are too large"),
        (STORE, FLEET, "", True, "is read row by row, which moves nothing"),
        (STORE, Fleet(4, 1e9), "", True, "is read row by row"),
    ],
)
def test_columns_are_joined_if_that_is_needed_or_sends_less(
    source, fleet, needs_rows, is_together, why
):
    found = arrange(source, fleet, needs_rows)
    assert found.is_together is is_together
    assert why in found.why


def test_columns_stay_apart_for_a_method_that_works_on_them(monkeypatch):
    """The workers are not even asked for their memory."""
    monkeypatch.setattr("dask_dml._distributed.locality.describe_fleet", None)
    source = dask_source(da.zeros((100, 6), chunks=(50, 3)), da.zeros(100, chunks=50), None, None)
    arranged, why = Runtime(client="local").arrange_columns(
        source, ColumnRequest(Arrange.AS_STORED, "solver='lbfgs'")
    )
    assert arranged is source
    assert why == "a grid of 2 x 2 blocks stays as it is, which solver='lbfgs' supports"


def test_rows_too_large_for_a_worker_are_an_error_that_says_what_works():
    with pytest.raises(IncompatibleError, match=r"3.73 GiB and .* 1.86 GiB.*repartition"):
        arrange(WIDE, Fleet(2, 2e9), "Ridge(solver='newton')")


@pytest.mark.parametrize(("n_down", "is_recut"), [(1, True), (3, True), (64, False)])
def test_rows_are_rechunked_if_there_are_fewer_chunks_than_workers(n_down, is_recut):
    source = grid(MILLION, n_down, 4, 160e6)
    assert arrange(source, FLEET, "").is_recut is is_recut
