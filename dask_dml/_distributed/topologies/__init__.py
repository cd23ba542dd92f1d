"""Training in which workers coordinate themselves, through a `parameter_server` or as `peers`.

The modules here are what both have in common. Synchronous rounds are in `_distributed`.
"""
