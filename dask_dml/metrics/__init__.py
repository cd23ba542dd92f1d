"""scikit-learn's metrics for targets and predictions of any kind.

Lazy values are computed together, and the metrics are those of all rows, not approximations. With
``compute=False`` they are lazy. `evaluate` computes all usual metrics of a model in one pass, and
`pairwise` has distances and kernels.
"""

from dask_dml._utils.lazy_import import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
