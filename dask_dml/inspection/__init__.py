"""Data profiles, drift detection, explanations of predictions, and model reports."""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
