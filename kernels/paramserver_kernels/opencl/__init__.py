"""The OpenCL implementation of `Engine`."""
