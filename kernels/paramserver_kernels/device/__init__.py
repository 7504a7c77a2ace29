"""OpenCL device management: finding, testing, selecting and opening devices, and launching kernels.

This package does not know what a kernel computes. The code that chooses kernels and their arguments is
in `paramserver_kernels.opencl`. Start reading at `selection`, and then at `device`.

- `discovery` lists the devices, and `selection` picks one according to `device.select`.
- `probe` tests drivers and devices in a child process, whose code is in `self_test`.
- `device` holds an open device's context and queues, and `memory` limits its allocations.
- `transfer_queue` copies to and from a GPU through pinned memory, beside the kernels.
- `kernel` launches kernels, and records and replays sequences of launches.
- `programs`, `build_lock` and `cache` compile kernels once per host and cache them on disk.
- `target_cpu` and `thread_affinity` configure PoCL, the OpenCL driver for CPUs.
- `error_translation` converts pyopencl's exceptions to `DeviceError`.
"""
