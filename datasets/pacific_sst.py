"""Anomalies of the Pacific's surface temperature in 50 winters, on a grid with masked land.

See the data card `pacific_sst.md`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from ._source import package_folder

if TYPE_CHECKING:
    import xarray as xr

__all__ = ["load", "write"]


def load() -> xr.DataArray:
    """Read the field from the `eofs` package, or raise IngestError if that is not installed.

    Examples
    --------
    >>> from dask_dml.datasets import pacific_sst
    >>> dict(pacific_sst.load().sizes)
    {'time': 50, 'latitude': 18, 'longitude': 30}
    """
    path = package_folder("eofs") / "examples/example_data/sst_ndjfm_anom.nc"
    import xarray as xr  # It is optional, and is installed together with `eofs`.

    return xr.load_dataset(path, engine="scipy")["sst"].drop_encoding()


def write(directory: str | os.PathLike[str], overwrite: bool = False) -> Path:
    """Write the field to `sst.zarr` in ``directory``, in chunks of ten winters; return that path.

    Examples
    --------
    >>> import tempfile
    >>> from dask_dml.datasets import pacific_sst
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     pacific_sst.write(folder).name
    'sst.zarr'
    """
    store = Path(directory, "sst.zarr")
    load().chunk(time=10).to_zarr(store, mode="w" if overwrite else "w-", consolidated=False)
    return store


def __dir__() -> list[str]:
    return __all__
