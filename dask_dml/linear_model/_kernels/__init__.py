"""Numba kernels for linear models, which follow the conventions of `_matrix.kernels`.

- `sums`: loss, gradient and Gram matrix of dense rows, or of a block of their columns;
- `steps`: the inner loop of stochastic gradient descent.

The losses are in `_loss`, whose docstring explains how to add one.
"""
