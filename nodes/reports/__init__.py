"""Model evaluation, and the rendering of metrics and results for terminals and notebooks."""
