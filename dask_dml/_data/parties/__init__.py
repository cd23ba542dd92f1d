"""Federated data, whose columns or rows belong to several parties."""
