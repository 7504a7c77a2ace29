"""The child process of a probe: ``python -m paramserver_kernels.device.self_test [INDEX NAME CPU]``."""

import json
import math
import os
import select
import signal
import sys
import threading

import numpy as np

from paramserver_kernels.device.discovery import found_devices
from paramserver_kernels.device.probe import PROBE_TIMEOUT
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

SIZE = 64


def run_self_test(info: DeviceInfo) -> int:
    """Build, run and check a small kernel in this process; return the width of `ProbeResult`.

    Raises:
        DeviceError: the device fails, or computes a wrong result.
    """
    # Imported here: the driver probe must also run on a host without pyopencl.
    from paramserver_kernels.device.device import DeviceContext, source
    from paramserver_kernels.device.kernel import Kernel

    device = DeviceContext(info)
    program = device.build(source("common.cl", "trial.cl"), {})
    kernel = Kernel(device, program, "trial", (None, None, np.int32))
    x = np.linspace(-3, 3, SIZE + 16, dtype=np.float32)
    y = np.zeros_like(x)
    given, result = device.buffer(x.nbytes), device.buffer(y.nbytes)
    device.copy_in(given, 0, x)
    for work in (0.0, math.inf):  # on each of its queues
        kernel((SIZE,), (8,), given, result, SIZE, work=work)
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
    wanted = np.tanh(x) * 2 + np.exp(pairs)
    if not np.allclose(y, wanted, rtol=1e-4, atol=1e-4):
        worst = int(np.abs(np.nan_to_num(y, nan=np.inf) - wanted).argmax())
        raise DeviceError(
            f"it computes wrongly: {y[worst]:.6g} instead of {wanted[worst]:.6g}: update its driver"
        )


def _leave_with_parent() -> None:
    """End this process and its compilers when the parent closes stdin."""
    select.select([0], [], [], PROBE_TIMEOUT + 2)
    os.killpg(0, signal.SIGKILL)


def _try(index: str, name: str, target: str) -> int:
    """Try a device in this process; return and raise as `run_self_test`."""
    found = next((one for one, _ in found_devices(target) if str(one.index) == index), None)
    if found is None or found.name != name:
        raise DeviceError("it is gone: another process does not find it")
    return run_self_test(found)


def main() -> None:
    """Search for devices, or try one of them, and print the result as a line of JSON."""
    channel = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # drivers may print to stdout
    threading.Thread(target=_leave_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(int(PROBE_TIMEOUT) + 5)  # even if a driver never returns
    told: dict[str, object] = {"works": True}
    try:
        if sys.argv[1:]:
            told["width"] = _try(*sys.argv[1:])
        else:
            found_devices()
    except DeviceError as error:
        told = {"works": False, "reason": error.reason or str(error)}
    print(json.dumps(told), file=channel, flush=True)


if __name__ == "__main__":
    main()
