import numpy as np
import xarray as xr

from dask_dml._utils.compat.xarray import is_unread


def test_in_memory_is_false_until_an_array_is_loaded():
    class OnDisk(xr.backends.BackendArray):
        shape = (2,)
        dtype = np.dtype(float)

        def __getitem__(self, key):
            return np.zeros(2)

    array = xr.DataArray(xr.Variable("x", xr.core.indexing.LazilyIndexedArray(OnDisk())))
    assert is_unread(array)
    assert not is_unread(array.load())
