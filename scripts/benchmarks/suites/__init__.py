"""Benchmark suites: each module or package that defines ``SUITE`` is one."""
