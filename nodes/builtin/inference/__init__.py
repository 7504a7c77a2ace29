"""Prediction, text generation and evaluation metrics for trained models."""
