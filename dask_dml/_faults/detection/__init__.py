"""Decides which workers have failed or soon will, from heartbeats, probes and predictions."""
