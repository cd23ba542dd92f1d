"""Chooses and runs the optimizers of `_solvers`, and adds those that only linear models need.

`docs/background/solvers.md` derives their steps and their bounds on the optimality gap.
"""
