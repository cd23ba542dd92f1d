"""The disk cache, for the blocks of a fit that do not fit in memory."""
