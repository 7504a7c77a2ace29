"""Entry points that select a device and open an engine or an optimizer backend on it."""

from paramserver_kernels.device.selection import select_cpu, select_device
from paramserver_kernels.engine.interface import (
    Engine,
    OptimizerBackend,
    ProgressCallback,
)
from paramserver_kernels.errors import DeviceError


def open_engine(
    select: str = "auto",
    memory: float | None = None,
    *,
    autotune: bool = False,
    on_progress: ProgressCallback = lambda _: None,
) -> Engine:
    """Select a device, compile and warm up its GEMM kernels, and return an engine for it.

    This takes seconds with a cold kernel cache, so do not call it on the event loop. Other kernels
    are compiled on first use.

    Args:
        select: The `device.select` setting; see `select_device`.
        memory: Limit on device allocations: bytes, or a fraction of device memory if at most 1.
        autotune: Spend up to 10 s autotuning GEMM on the first use of a CPU device that is not
            pretuned. The configuration is cached on disk and does not affect numerical results.
        on_progress: Called with a message about each step that takes more than two seconds.

    Returns:
        An OpenCL engine, or the NumPy engine if NumPy was selected.

    Raises:
        DeviceError: No matching device works, or `memory` is set for the NumPy engine.
    """
    info = select_device(select, on_progress=on_progress)
    if info.type == "numpy":
        from paramserver_kernels.reference.engine import NumpyEngine

        if memory is not None:
            raise DeviceError(
                "device.memory applies only to OpenCL devices, but numpy is selected: unset it"
            )
        return NumpyEngine(info)
    from paramserver_kernels.opencl.engine import OpenCLEngine

    return OpenCLEngine(info, memory, autotune=autotune, on_progress=on_progress)


def open_optimizer_device(select: str = "auto", target: str | None = None) -> OptimizerBackend:
    """Select a device and open it for running the shards' optimizers.

    Shards live in host memory, so only CPU devices are used. An optimizer's kernel is compiled on
    first use.

    Args:
        select: The `device.select` setting; see `select_device`.
        target: The CPU that PoCL compiles for; see `paramserver_kernels.device.target_cpu.start`.

    Returns:
        The device that `select_cpu` picks: a CPU device, also beside a GPU, or else the NumPy engine.

    Raises:
        DeviceError: No matching device works.
    """
    info = select_cpu(select, target)
    if info.type == "cpu":
        from paramserver_kernels.opencl.optimizer import OptimizerDevice

        return OptimizerDevice(info)
    from paramserver_kernels.reference.engine import NumpyEngine

    return NumpyEngine(info)
