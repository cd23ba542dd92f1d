"""Numba kernels for linear models, which follow the conventions of `_numerics.matrix.kernels`.

`steps` is the inner loop of stochastic gradient descent. The loss, gradient and Gram matrix are
summed by `_solvers.linear_sums.kernels`.

The loss functions are in the `_numerics.loss` package, whose docstring explains how to add a new
loss.
"""
