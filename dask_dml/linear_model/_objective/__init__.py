"""The objective function of a linear model, and the sums that each block contributes to it.

Evaluating the objective takes three steps:

1. `Problem.request` turns the solver's current parameters into a `Request`.
2. `block_statistics` evaluates the request on each block of rows, and the results are summed.
3. `Problem.evaluation` computes the objective's value, gradient and Hessian from the total.
"""
