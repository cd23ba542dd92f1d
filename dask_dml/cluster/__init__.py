"""Clustering: `k_means` has the estimator, and `seeding`, `solving` and `kernel` its method."""

from typing import TYPE_CHECKING

from dask_dml.late import late_names

if TYPE_CHECKING:
    from dask_dml.cluster.k_means import KMeans

__all__ = ["KMeans"]

__getattr__ = late_names(__name__, {"k_means": "KMeans"})
