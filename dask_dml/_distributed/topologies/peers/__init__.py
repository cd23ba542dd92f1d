"""Peer-to-peer training, in which workers average their parameters with their neighbors."""
