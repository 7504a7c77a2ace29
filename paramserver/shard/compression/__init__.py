"""Lossy encodings of gradients and weight differences, for slow networks."""
