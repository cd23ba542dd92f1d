"""Scalers, encoders and other preprocessing for tables and matrices of any size."""

# To add a transformer, follow the steps at the top of `_base.py`.

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
