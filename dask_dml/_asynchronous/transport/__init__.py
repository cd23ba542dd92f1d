"""Wires, on which the processes of a fit that train together call each other."""
