"""scikit-learn's metrics, for both lazy and in-memory targets and predictions.

Lazy inputs are computed together and reduced on the workers. Each metric is exact over all samples,
not an approximation. With ``compute=False``, the result is lazy too. `evaluate` computes all the
common metrics of a model in one pass, and `pairwise` provides distances and kernels.
"""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
