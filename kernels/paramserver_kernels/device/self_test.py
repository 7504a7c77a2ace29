"""The child process of a probe: ``python -m paramserver_kernels.device.self_test``.

Without arguments, the process only enumerates the devices. With the arguments INDEX NAME TARGET_CPU, it
tests the device that they identify.
"""

import json
import math
import os
import select
import signal
import sys
import threading

import numpy as np

from paramserver_kernels.device.discovery import enumerate_devices
from paramserver_kernels.device.probe import PROBE_TIMEOUT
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
    program = device.build(source("common.cl", "self_test.cl"), {})
    kernel = Kernel(device, program, "self_test", (None, None, np.int32))
    x = np.linspace(-3, 3, SIZE + 16, dtype=np.float32)
    y = np.zeros_like(x)
    x_buffer, result = device.buffer(x.nbytes), device.buffer(y.nbytes)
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


def _exit_with_parent() -> None:
    """Kill this process group when the parent closes stdin or the timeout expires."""
    select.select([0], [], [], PROBE_TIMEOUT + 2)
    os.killpg(0, signal.SIGKILL)


def _test_device(index: str, name: str, target: str) -> int:
    """Find the device that the parent asked for and run `run_self_test` on it."""
    info = next((info for info, _ in enumerate_devices(target) if str(info.index) == index), None)
    if info is None or info.name != name:
        raise DeviceError("the device is not visible in a child process")
    return run_self_test(info)


def main() -> None:
    """Run the probe that the arguments describe and print the result as one line of JSON."""
    channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # drivers may print to stdout
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(int(PROBE_TIMEOUT) + 5)  # even if a driver never returns
    result: dict[str, object] = {"ok": True}
    try:
        if sys.argv[1:]:
            result["width"] = _test_device(*sys.argv[1:])
        else:
            enumerate_devices()
    except DeviceError as error:
        result = {"ok": False, "reason": error.reason or str(error)}
    print(json.dumps(result), file=channel, flush=True)


if __name__ == "__main__":
    main()
