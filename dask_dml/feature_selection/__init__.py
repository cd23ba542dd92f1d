"""Feature selection by variance, by univariate tests and by the importances of a model."""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
