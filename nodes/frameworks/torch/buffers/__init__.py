"""Keeps a PyTorch model's buffers equal on workers that compute different microbatches.

- `combining` combines the changes that a step's microbatches make. Start reading there.
- `watch` notices and undoes the changes to one buffer, and has the declaration of a counter.
- `statistics` combines the running statistics of normalization layers.
"""
