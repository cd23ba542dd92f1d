"""Reads files into DataFrames, and writes files, DataFrames and arrays to datasets."""
