"""The fitted form of each pipeline step, one family per module."""
