"""The directory that the workers of built-in models get in their PYTHONPATH."""
