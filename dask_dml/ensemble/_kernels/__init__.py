"""Numba kernels for binned data. They follow the conventions described in `_matrix.kernels`.

Dense binned data is a uint8 array of shape (n, width), where ``width`` is the number of bytes per
sample. The first ``n_narrow`` features are *narrow* and take one byte each. The remaining features
are *wide*: they have more than 256 bins and take two bytes each, in little-endian order.

Sparse binned data is a CSR array of uint8, and has only narrow features. It stores each bin XOR the
feature's *zero bin*, the bin of the value 0, so that zeros of the input take no space.
"""
