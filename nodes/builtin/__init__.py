"""The built-in models, whose workers compute in OpenCL kernels."""
