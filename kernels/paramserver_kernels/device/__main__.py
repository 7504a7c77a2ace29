"""``python -m paramserver_kernels.device``: probe the devices and print the one a run would use.

The exit code is 0 if an OpenCL device is selected. It is 3 if the selection falls back to NumPy, or if
no device works, in which case the command prints the reason.
"""

import sys
from functools import partial

from paramserver_kernels.device.selection import select_device
from paramserver_kernels.errors import DeviceError


def main() -> int:
    """Select a device as `device.select = "auto"` does, print it, and return the exit code."""
    try:
        info = select_device(on_progress=partial(print, file=sys.stderr, flush=True))
    except DeviceError as error:
        print(error)
        return 3
    if info.type == "numpy":
        print("pip has no CPU device for this platform")
        return 3
    print(info)
    return 0


if __name__ == "__main__":
    sys.exit(main())
