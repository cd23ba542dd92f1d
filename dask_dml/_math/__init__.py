"""Arithmetic on one block, which knows nothing of clusters: losses, matrices and C++ kernels."""
