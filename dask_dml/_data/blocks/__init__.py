"""The blocks of a fit: their source, their disk cache, their shuffles and their parties."""
