"""The audits of a fit on a cluster; see `dask_dml._engine.audit`."""
