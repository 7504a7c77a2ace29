"""Benchmark harness: starts the contenders, times them, and prints the results."""
