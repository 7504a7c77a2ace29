"""Hyperparameter search: many runs of one recipe, ranked on validation data."""
