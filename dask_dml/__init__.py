"""Distributed machine learning on Dask: fault tolerant and deterministic."""

import sys

from dask_dml._utils.lazy_import import attach_stub

# Dask's command-line tool imports this package on every run, to register `dask dml`. In that case
# we skip these slow imports, so that unrelated `dask` commands start quickly.
if "dask.cli" not in sys.modules:
    import dask.array  # noqa: F401
    import distributed  # noqa: F401

    from dask_dml._utils.compat import dask_forks  # noqa: F401

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
