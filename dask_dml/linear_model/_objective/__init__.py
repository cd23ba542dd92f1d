"""The objective function of a linear model, and the sums that each block contributes to it.

An evaluation has three steps. First, `Problem.request` turns the solver's point into a `Request`.
Then `block_statistics` evaluates the request on each block of rows, and the results are summed.
Finally, `Problem.evaluation` computes the objective's value, gradient and Hessian from the total.
"""
