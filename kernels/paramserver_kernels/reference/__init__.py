"""The NumPy engine: the reference implementation that every kernel is tested against."""
