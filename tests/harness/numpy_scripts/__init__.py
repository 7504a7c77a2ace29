"""Training scripts for `paramserver run` that need only NumPy."""
