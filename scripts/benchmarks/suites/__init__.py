"""Benchmark suites (one module each) and their baselines (one module per library)."""
