"""The child process of a probe: ``python -m paramserver_kernels.device.self_test``.

Without arguments, the process only enumerates the devices. With the arguments INDEX NAME TARGET_CPU, it
tests the device that they identify.
"""

import math

import numpy as np

from paramserver_kernels.device.discovery import enumerate_devices
from paramserver_kernels.device.probe import PROBE_TIMEOUT, answer, find_device
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

SIZE = 64


def run_self_test(info: DeviceInfo) -> int:
    """Run a small test kernel in this process, and return the SIMD width of the device's compiler.

    Raises:
        DeviceError: The device fails or computes a wrong result.
    """
    # Imported here: the driver probe must also run on a host without pyopencl.
    from paramserver_kernels.device.device import DeviceContext, source
    from paramserver_kernels.device.kernel import Kernel

    device = DeviceContext(info)
    program = device.build(source("common.cl", "self_test.cl"))
    kernel = Kernel(device, program, "self_test", (None, None, np.int32))
    x = np.linspace(-3, 3, SIZE + 16, dtype=np.float32)
    y = np.zeros_like(x)
    x_buffer = device.buffer(x.nbytes)
    result = device.buffer(y.nbytes)
    device.copy_in(x_buffer, 0, x)
    for work in (0.0, math.inf):  # once on each queue
        kernel((SIZE,), (8,), x_buffer, result, SIZE, work=work)
        device.finish()
        device.copy_out(result, 0, y)
        device.finish()
        _check(x, y)
        device.copy_in(result, 0, np.zeros_like(y))
        device.finish()
    return device.width


def _check(x: np.ndarray, y: np.ndarray) -> None:
    """Raise DeviceError unless the kernel's output `y` matches NumPy's for input `x`."""
    pairs = x.reshape(-1, 2)[:, ::-1].reshape(-1)
    expected = np.tanh(x) * 2 + np.exp(pairs)
    if not np.allclose(y, expected, rtol=1e-4, atol=1e-4):
        worst = int(np.abs(np.nan_to_num(y, nan=np.inf) - expected).argmax())
        raise DeviceError(
            f"wrong result {y[worst]:.6g} instead of {expected[worst]:.6g}: update its driver"
        )


def _probe(*device: str) -> dict[str, object]:
    """Test the device that the arguments identify. Without arguments, only enumerate the devices."""
    if device:
        return {"width": run_self_test(find_device(*device))}
    enumerate_devices()
    return {}


if __name__ == "__main__":
    answer(_probe, PROBE_TIMEOUT)
