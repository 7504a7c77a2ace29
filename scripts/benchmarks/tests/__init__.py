"""Tests of the benchmark harness; pytest collects them together with tests/."""
