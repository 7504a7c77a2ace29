"""Training a recipe: its `Task`, local or existing clusters, resuming, and the Python API."""
