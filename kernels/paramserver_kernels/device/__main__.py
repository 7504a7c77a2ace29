"""``python -m paramserver_kernels.device``: try devices, and print the one that a run takes.

Exit code 0: an OpenCL device. 3: none works, and the line says why, or numpy computes instead.
"""

import sys
from functools import partial

from paramserver_kernels.device.selection import select_device
from paramserver_kernels.errors import DeviceError


def main() -> int:
    """Choose as "auto" does."""
    try:
        info = select_device(on_progress=partial(print, file=sys.stderr, flush=True))
    except DeviceError as error:
        print(error)
        return 3
    print(info)
    return 3 if info.type == "numpy" else 0


if __name__ == "__main__":
    sys.exit(main())
