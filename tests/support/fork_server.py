"""Importing this prepares the process from which nannies fork the tests' workers.

The tests start hundreds of workers. Whatever is done here, none of them has to do again.
"""

import gc
from importlib import import_module

from distributed.versions import get_versions

MODULES = [
    "dask_dml._distributed.executor",
    "dask_dml._faults.worker_plugins",
    "dask_dml._call.jobs.driver",
    "dask_dml._call.jobs.output",
    "dask_dml._data.parties.join",
    "dask_dml.ensemble._hist_gradient_boosting",
    "dask_dml.linear_model._least_squares",
    "dask_dml.linear_model._logistic",
    "dask_dml.preprocessing._table_vectorizer",
    "distributed.http.worker.prometheus",
    "pytest",
]

gc.disable()
for name in MODULES:
    import_module(name)
get_versions()  # Each worker reports them, and Dask caches them.
gc.freeze()  # A worker's first full collection would copy every page that it shares.
gc.enable()
