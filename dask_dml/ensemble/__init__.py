"""Histogram-based gradient boosting and random forests."""

from dask_dml._utils.lazy_import import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
