"""Minimisation methods that ask for evaluations of the objective; see `protocol`.

`docs/solvers.md` derives their steps and bounds.
"""
