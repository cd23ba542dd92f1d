"""Numba kernels for binned data. They follow the conventions of `_numerics.matrix.kernels`.

Dense binned data is a uint8 array of shape (n, width), where ``width`` is the number of bytes per
sample. The first ``n_narrow`` features are *narrow* and take one byte each. The remaining features
are *wide*: they have more than 256 bins and take two bytes each, in little-endian order.

Sparse binned data is a CSR array of uint8, and has only narrow features. It stores each bin XOR the
feature's *zero bin*, the bin of the value 0, so that zeros of the input take no space.

These idioms recur, because the inner loops must be fast:

- A *bitset* is an array of 64-bit words. Its bit b is bit ``b & 63`` of word ``b >> 6``.
- Indices are cast to uint64, which spares numba's check for negative indices. Constants must then
  be unsigned too, such as ``_ONE``, since mixing signed and unsigned integers changes the type.
- A *branch-free* loop always writes to the end of a list, and adds a Boolean to the list's length.
  The CPU would often mispredict a branch that depends on the data.
"""
