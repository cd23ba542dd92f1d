"""Encoding of table columns of any type as numeric features and category codes.

`summarize` computes statistics of a table, `select_encoder` uses them to choose an encoder for each
column, and `encoders` transforms the values.
"""
