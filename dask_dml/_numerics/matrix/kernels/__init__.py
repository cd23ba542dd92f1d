"""Numba kernels that compute sums over the rows of a block.

The compiled kernels give bit-for-bit identical results whatever the CPU type, the number of
threads, the installed libraries or the alignment of a block in memory. To guarantee this, every sum
has a fixed order, floating-point operations are never fused or reassociated, and exponentials and
logarithms use our own polynomial approximations. Rows are summed in batches, so changing a batch
size changes the order of summation, and with it the last bits of fitted models.

Products through BLAS, such as `products.add_outer_products`, are exempt from this guarantee. Their
last bits may depend on the BLAS library and the CPU type.

- `simd`: a SIMD vector type of eight float64 values;
- `elementary`: exponentials and logarithms;
- `products`: matrix products, compiled or through BLAS;
- `moments`: moments, minima and maxima of columns;
- `arrays`: allocation and views inside kernels;
- `jit`, `disk_cache`: compilation, and the cache of its results.

A user on a new machine waits for every kernel of a fit, so kernels must compile quickly. They use
`arrays` in place of NumPy's functions, and loops in place of array expressions. A single ``a[:] =
b`` of two arrays costs three seconds, since numba compiles the formatting of its error message.
A test such as ``argument is not None`` may look redundant, but keeps code out of a variant that
cannot need it; see `jit.lazy_jit_variants`. Closures and comprehensions are not available.

Related arguments are passed to kernels as named tuples or structured arrays; see `jit.record` and
`jit.record_dtype`. A kernel assigns the arrays of a named tuple to local variables before its
loops, because numba may update a reference count each time a field is accessed.

Import these modules lazily, inside functions: numba is slow to import, and only the processes that
evaluate blocks need it. Two threads may do so at once, so each module must import `numba` itself
before any of its submodules; the other order can deadlock, which makes the import fail.
"""
