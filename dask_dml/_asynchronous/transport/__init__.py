"""Transports (TCP, UDP and NATS) over which the peers of a fit exchange messages."""
