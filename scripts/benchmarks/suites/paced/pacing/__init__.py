"""The directory that the workers of paced hosts get in their PYTHONPATH."""
