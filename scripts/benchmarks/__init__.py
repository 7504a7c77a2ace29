"""Benchmarks that compare this system with baselines on the same CPU cores.

Each suite is one module that defines its cases and our implementation; baselines have one module
per library. Each contender (our implementation or a baseline) runs in its own process with its own
environment variables, and the contenders are measured alternately, in rounds.
"""
