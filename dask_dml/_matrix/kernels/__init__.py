"""Numba kernels that compute sums over the rows of a block.

The compiled kernels give bit-for-bit identical results whatever the CPU type, the number of
threads, the installed libraries or the alignment of a block in memory. To guarantee this, every sum
has a fixed order, floating-point operations are never fused or reassociated, and exponentials and
logarithms use our own polynomial approximations. The sub-block sizes are part of the summation
order, so changing them changes the last bits of fitted models.

Products through BLAS, such as `products.add_outer_products`, are exempt from this guarantee. Their
last bits may depend on the BLAS library and the CPU type.

- `simd`: a SIMD vector type of eight float64 values;
- `elementary`: exponentials and logarithms;
- `products`: matrix products, compiled or through BLAS;
- `moments`: moments, minima and maxima of columns;
- `sparse`, `codes`: sums over CSR rows, and over rows of numeric values and category codes;
- `jit`: compilation, with a disk cache keyed by a hash of the sources.

Kernels take related values as records with named fields; see `jit.record` and `jit.record_dtype`.
A kernel reads the arrays of a record into local variables before its loops, because numba may
update a reference count on each access.

Import these modules lazily, inside functions: numba is slow to import, and only the processes that
evaluate blocks need it.
"""
