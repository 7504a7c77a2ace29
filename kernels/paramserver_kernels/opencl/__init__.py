"""The engine that computes in OpenCL kernels."""
