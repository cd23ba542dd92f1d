"""Local SGD, as the linear models, `Minimizer` and the neural networks all use it.

- `local_sgd` has the loop, and the base class of a model's steps;
- `schedule` says which rows each block visits in a round, and how far it may move;
- `block_differences` tells whether blocks that could not be shuffled are alike;
- `shortfall` measures whether a fit has got close to the optimum.
"""
