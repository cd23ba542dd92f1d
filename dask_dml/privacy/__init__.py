"""Differentially private linear models, which may be published. This module is experimental.

To review the guarantee, read these in order:

1. `_files`, `_schema`, `_table` and `PrivateFeatures.standardize` encode each person's rows by
   themselves.
2. `_queries` bounds what one person adds to a sum.
3. `_gate` and `_noise` add noise to each sum, and `_ledger` enforces the budget.
4. `PrivateModel.fit` gives the solver nothing but the gate.

`_solver` and the rest of `_features` only post-process noisy sums.

The ledger is kept out of checkpoints, since restoring one would erase later spending.
"""

from dask_dml._utils.lazy_import import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
