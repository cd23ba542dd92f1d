"""The way in for data in any container, and the way out for results."""
