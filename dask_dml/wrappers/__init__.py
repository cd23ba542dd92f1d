"""Meta-estimators that let any scikit-learn estimator work on blocks of rows, or on cubes."""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
