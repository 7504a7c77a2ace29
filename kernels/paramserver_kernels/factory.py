"""Open an engine on a chosen device, or a device for the server's optimizers."""

from paramserver_kernels.device.discovery import numpy_device
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.interface import (
    Array,
    DeviceOptimizer,
    Engine,
    GemmLayout,
    MappedArray,
    OptimizerBackend,
    ProgressCallback,
    Replay,
    StagingArray,
)
from paramserver_kernels.errors import DeviceError

__all__ = [
    "Array",
    "DeviceOptimizer",
    "Engine",
    "GemmLayout",
    "MappedArray",
    "OptimizerBackend",
    "Replay",
    "StagingArray",
    "open_engine",
    "open_optimizer_device",
]


def open_engine(
    select: str = "auto",
    memory: float | None = None,
    *,
    target: str | None = None,
    autotune: bool = False,
    on_progress: ProgressCallback = lambda _: None,
) -> Engine:
    """Choose a device, build and warm its products, and return its engine.

    With a cold kernel cache this takes seconds, so call it off the event-loop thread. The first use
    of an operation builds its kernel and is slow too.

    Args:
        select: the device.select of a configuration; see `select_device`.
        memory: the limit of its arrays: bytes, or up to 1 a share of the device's memory.
        target: the CPU that PoCL compiles for; see `paramserver_kernels.device.target_cpu.start`.
        search: if True, the first use of a device without shipped figures takes up to 10 s more to
            find the fastest tilings of its products. They are kept on disk; results are the same.
        tell: called with a line about each step that takes longer than two seconds.

    Raises:
        DeviceError: there is no such device, it fails, or numpy is to be bounded.
    """
    info = select_device(select, target, on_progress)
    if info.type == "numpy":
        from paramserver_kernels.reference.engine import NumpyEngine

        if memory is not None:
            raise DeviceError(
                "device.memory bounds OpenCL devices, and numpy computes here: leave it out"
            )
        return NumpyEngine(info)
    from paramserver_kernels.opencl.engine import OpenCLEngine

    return OpenCLEngine(info, memory, autotune=autotune, on_progress=on_progress)


def open_optimizer_device(select: str = "auto", target: str | None = None) -> OptimizerBackend:
    """Choose a device, and return it open for optimizers beside the server's shards.

    Only an optimizer's kernel is built, when it is first used. Only a CPU device is opened, because
    shards lie in the host's memory; for any other device the numpy engine is returned.

    Raises:
        DeviceError: see `select_device`.
    """
    info = select_device(select, target)
    if info.type == "cpu":
        from paramserver_kernels.opencl.optimizer import OptimizerDevice

        return OptimizerDevice(info)
    from paramserver_kernels.reference.engine import NumpyEngine

    return NumpyEngine(numpy_device())
