"""OpenCL compute kernels for neural networks, each with a NumPy reference implementation.

This package computes on the arrays of one device. It knows nothing of layers and models, which are in
`nodes.builtin.models`, or of the cluster, which is in `paramserver`.

- `engine` defines the `Engine` interface and its argument types. Start reading at `engine.interface`.
- `ops` has the operations that run on any engine, such as losses, pooling, dropout and LSTMs.
- `opencl` implements `Engine` with OpenCL, and `reference` implements it with NumPy.
- `cl` is the directory of the kernels' OpenCL C sources.
- `device` finds, tests, selects and opens OpenCL devices, and compiles and launches kernels.
- `factory` opens an engine on the device that the user's settings select.
- `optimizer` applies optimizer updates to arrays in host memory, and `codec` compresses such arrays.
- `measure` times a device's kernels, and `verify` compares their results with the references.
- `operating_system` holds everything in this package that is specific to Linux.
- `errors` has the exceptions.
"""
