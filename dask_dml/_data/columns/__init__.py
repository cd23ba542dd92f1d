"""Columns of any type, as the numbers and codes that models take.

`summaries` has what is learnt of a table, `choice` the decisions, and `encoders` what is applied.
"""
