"""Scalers, encoders and other preprocessing for tables and matrices of any size."""

from dask_dml._utils.lazy_import import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
