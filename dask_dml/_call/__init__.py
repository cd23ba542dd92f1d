"""What surrounds one public call: its runtime, its supervision, its job and its progress."""
