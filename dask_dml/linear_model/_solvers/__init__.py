"""Optimization methods for linear models; `protocol` defines their ask/tell interface.

`docs/solvers.md` derives their steps and their bounds on the optimality gap.
"""
