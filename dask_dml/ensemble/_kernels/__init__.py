"""Compiled loops over binned rows; `_matrix.kernels` has the rules of compiled functions.

Bins are bytes (n, w). The first ``n_narrow`` columns of a table take one each. The others have more
than 256 bins and take two, the low one first.
"""
