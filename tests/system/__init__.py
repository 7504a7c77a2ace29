"""Tests of whole processes, clusters and the browser; run them with ``scripts/test --system``."""
