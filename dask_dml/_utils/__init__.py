"""Small helpers that any module may import."""
