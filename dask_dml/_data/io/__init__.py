"""Rows of any container and files, as arrays, frames and datasets."""
