"""Compiled losses, and the sums of their derivatives; `_matrix.kernels` has the rules.

- `losses`: a function for each loss; its docstring says how to add one;
- `sums`: loss, gradient and Gram matrix of dense rows, or of some of their columns;
- `steps`: the steps of stochastic gradient descent.
"""
