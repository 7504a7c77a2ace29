"""The suites that time kernels on a device, and their baselines in NumPy, PyTorch and JAX."""
