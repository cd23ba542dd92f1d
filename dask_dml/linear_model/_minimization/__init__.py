"""Chooses and runs the optimizers of `_engine.solvers`, and adds some for linear models alone.

`docs/background/solvers.md` derives their bounds on the optimality gap.
"""
