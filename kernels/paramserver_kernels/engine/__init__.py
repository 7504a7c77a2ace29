"""The device-independent `Engine` interface and the types of its arguments.

This package depends only on NumPy and runs no kernel. The implementations of the interface are in
`paramserver_kernels.opencl` and `paramserver_kernels.reference`.

- `interface` defines `Engine`, and explains why results are reproducible. Start reading there.
- `arrays` defines the kinds of device arrays, and `checks` validates their shapes and dtypes.
- `operation` pairs an OpenCL kernel with its NumPy reference.
- `epilogue`, `window`, `convolution`, `optimizer` and `device_info` hold argument types.
- `activations` and `cell` define the activations that are fused into other kernels.
- `philox` is the random number generator, and `magnitude` checks arrays for NaN and overflow.
"""
