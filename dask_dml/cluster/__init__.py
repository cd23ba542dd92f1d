"""Clustering: the estimator is in `k_means`, the algorithm in `seeding`, `solving`, `kernel`."""

from typing import TYPE_CHECKING

from dask_dml.late import late_names

if TYPE_CHECKING:
    from dask_dml.cluster.k_means import KMeans

__all__ = ["KMeans"]

__getattr__ = late_names(__name__, {"k_means": "KMeans"})
