"""Keras models and their reference outputs, for the tests of `paramserver import`."""
