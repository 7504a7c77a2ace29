"""The layer types: their shapes, weights, and forward and backward passes."""
