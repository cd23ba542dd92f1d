"""Asynchronous training of linear models, with a parameter server or among peers."""
