"""Tests that run whole clusters in the deterministic simulator, `tests.harness.simulation`."""
