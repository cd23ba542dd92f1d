"""Joins the stores of several parties into one dataset, by rows or by columns."""
