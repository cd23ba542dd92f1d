"""Messages between the peers of a fit, over TCP, UDP or a message queue (NATS).

The `rendezvous` tells the peers each other's addresses. Nothing here knows of blocks or models.
"""
