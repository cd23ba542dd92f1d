"""Finding the client that a call should use."""

from __future__ import annotations

import dask
import dask.array as da
import pytest

from dask_dml.preprocessing import StandardScaler


def test_a_missing_client_is_not_mistaken_for_an_asynchronous_one():
    # Dask leaves this setting behind if two clients are closed in the order of their creation.
    with (
        dask.config.set(scheduler="dask.distributed"),
        pytest.raises(RuntimeError, match="no Client"),
    ):
        StandardScaler().fit(da.ones((4, 2)))
