"""scikit-learn's metrics, for both lazy and in-memory targets and predictions.

Lazy inputs are computed together and reduced on the workers. Each metric is exact over all samples,
not an approximation. With ``compute=False``, the result is lazy too. `evaluate` computes all the
common metrics of a model in one pass, and `pairwise` provides distances and kernels.
"""

from typing import Any

from dask_dml._utils.lazy_import import attach_stub

_load, __dir__, __all__ = attach_stub(__name__, __file__)


def __getattr__(name: str) -> Any:
    """Return a name that the stub lists, or else the function for an entry of the table."""
    if name not in __all__ and not name.startswith("_"):
        from dask_dml.metrics._scorer import make_function
        from dask_dml.metrics._table import METRICS

        if name in METRICS:
            return make_function(name)
    return _load(name)
