"""The OpenCL implementation of `Engine`, which chooses kernels and computes their arguments.

The kernels' sources are in `paramserver_kernels/cl`. Opening devices, compiling and launching are the
job of `paramserver_kernels.device`.

- `engine` has `OpenCLEngine`. Start reading there. `host_memory` has its host-accessible arrays.
- `gemm` launches matrix multiplications. `tiling` divides them among a CPU's cores, and `tuning`
  autotunes that division. `gemm_gpu` divides them among a GPU's work-groups.
- `convolution` picks a family of convolution kernels for each device and shape. The families are in the
  `convolution_*` modules, and `convolution_layout` has the code that they share.
- `operations` launches the kernels of `paramserver_kernels.ops`.
- `optimizer` launches the fused optimizer kernel.
"""
