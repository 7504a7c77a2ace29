"""``python -m paramserver_kernels.device``: probe the devices and print the one a run would use.

Exits with 0 for an OpenCL device, and with 3 if none works (printing why) or NumPy is the fallback.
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
    print(info)
    return 3 if info.type == "numpy" else 0


if __name__ == "__main__":
    sys.exit(main())
