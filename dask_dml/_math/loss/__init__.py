"""Loss functions, shared by linear models and trees.

To add a loss:

1. In `losses.py`, subclass `Loss` as a frozen dataclass whose fields are the loss's parameters.
   Implement `evaluate` with NumPy, as `PinballLoss` does, and override the attributes and methods
   whose defaults do not apply, such as `link` and `best_constant`.
2. To offer it in gradient boosting, add its name to `RegressionLossName` and
   `make_regression_loss`, in the same file. A linear estimator passes the loss to `Problem` in its
   `_formulate` method. Solvers and trees need no change, because they only use the `Loss` API.
3. Optionally, replace `evaluate` by a compiled function, which is faster and rounds identically on
   every CPU. Write it in `_math/kernels/loss/losses.cpp`, and register it in `compiled.py`.

The SGD estimators do not use these classes. Their losses are evaluated one sample at a time, inside
the loop in `_math/kernels/linear/steps.cpp`.
"""
