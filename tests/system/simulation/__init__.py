"""Simulated clusters in particular situations. The core protocol is in ``tests/simulation``."""
