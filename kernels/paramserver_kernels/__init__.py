"""Numerics on OpenCL devices, each operation with a numpy reference beside it."""
