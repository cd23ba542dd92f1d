"""Compiled sums over the rows of a block.

Every sum has a fixed order, nothing is contracted or reassociated, and exponentials and logarithms
are polynomials of our own. So the bits do not depend on the type of the CPU, on threads, on
libraries or on a block's place in memory. The sizes of sub-blocks are part of that order: with
other sizes, fits have other bits.

- `lanes`: eight numbers as one value, for vector instructions;
- `products`: matrix products, also by BLAS;
- `columns`: moments and bounds of columns;
- `sparse`, `codes`: sums of sparse rows, and of rows of numbers and category codes.

Import these modules late, inside functions: numba takes long to load, and only processes that
evaluate blocks need it. `compiling` keeps compiled functions on disk, by a digest of their sources.
"""
