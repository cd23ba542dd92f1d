"""Numba kernels for linear models, which follow the conventions of `_matrix.kernels`.

- `sums`: the loss, gradient and Gram matrix of dense data, and products with a subset of columns;
- `steps`: the inner loop of stochastic gradient descent.

The loss functions are in the `_loss` package, whose docstring explains how to add a new loss.
"""
