"""Reads CSV and Parquet files as DataFrames, and ingests them into datasets."""
