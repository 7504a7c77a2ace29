"""Preprocessing and augmentation of features and targets."""
