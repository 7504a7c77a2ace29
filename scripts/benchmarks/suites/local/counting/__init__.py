"""A directory for PYTHONPATH, which makes a process count its Python calls."""
