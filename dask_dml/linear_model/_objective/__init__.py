"""The objective of a fit: losses, penalties, and the sums that each block of rows contributes.

One evaluation goes through three steps. `Problem.request` turns a solver's point into a `Request`.
`block_statistics` answers it for each block of rows, and the answers are added. From the total,
`Problem.evaluation` computes value, gradient and Hessian of the objective.
"""
