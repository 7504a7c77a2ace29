"""OpenCL compute kernels for neural networks, each with a NumPy reference implementation."""
