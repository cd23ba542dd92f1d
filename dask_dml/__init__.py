"""Distributed machine learning on Dask: fault tolerant and deterministic."""

import sys

from dask_dml._utils.lazy_import import attach

# Every `dask` command imports this package to find `dask dml`, and must not wait for these imports.
if "dask.cli" not in sys.modules:
    import dask.array  # noqa: F401
    import distributed  # noqa: F401

__getattr__, __dir__, __all__ = attach(__name__, __file__)
