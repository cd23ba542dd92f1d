"""Processes that train together without rounds, by a parameter server or among peers."""
