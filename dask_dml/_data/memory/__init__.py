"""Keeps a process within its memory, by evicting data and by holding back tasks."""
