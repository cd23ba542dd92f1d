"""Sums over rows for any model whose raw predictions are ``X @ theta.T``.

Linear models need the loss, its gradient and its Gram matrix. PCA gets its scatter matrix and its
projections from the same sums, with the squared loss.

- `request`: the query;
- `block_sums`, `column_blocks`: its evaluation on whole rows, and on rows split by columns;
- `dense_sums`: the calls of the kernels for dense data;
- `output_pairs`: the layout of the Gram matrix of several outputs;
- `summary`: a first pass that also draws a subsample or computes second moments.
"""
