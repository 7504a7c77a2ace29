"""The NumPy engine, which is the reference that every kernel is tested against.

It also runs models on hosts without OpenCL. The references of the smaller operations are not here, but
next to their functions in `paramserver_kernels.ops`.

- `engine` has `NumpyEngine`. Start reading there.
- `matmul_conv` has the references of matrix multiplication and convolution.
- `optimizer` has the references of the optimizers, which shards also use for small updates.
- `float64` has a variant of the engine that computes in float64, for inference and for tests.
"""
