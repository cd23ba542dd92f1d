"""Keeps a party's blocks, and what is computed from them, on that party's workers."""
