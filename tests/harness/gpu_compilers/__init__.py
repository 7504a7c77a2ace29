"""Compiles the GPU kernels offline with three vendors' compilers, for `scripts/gpu-kernels` and CI.

`programs` collects the sources, and `compilers` compiles them and applies the limits.
"""
