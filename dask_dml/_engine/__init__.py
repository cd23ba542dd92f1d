"""Runs any kind of model: queries, solvers, the loop, and the workers that answer."""
