"""Locks by which one process of a host builds kernels, and the others wait for it.

The driver, or else `paramserver_kernels.device.programs`, keeps binaries on disk.
"""

import fcntl
import hashlib
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from paramserver_kernels.device.cache import kernel_cache_directory
from paramserver_kernels.device.target_cpu import cache_name, host_isa_level
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

BUILD_TIMEOUT = 120.0
"""Seconds to wait for another process that holds a lock."""


@contextmanager
def building(
    info: DeviceInfo, texts: Sequence[str], first: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Hold a host-wide lock while kernels are built for the first time.

    The ``.built`` file is only a hint. If it is wrong because a cache was cleared, processes build the
    same kernels at once, which only costs time. ``first`` is called before a first build.

    Raises:
        DeviceError: another process has built them for BUILD_TIMEOUT.
    """
    key, folder = key_of(info, *texts), kernel_cache_directory()
    done = folder / f"{key}.built"
    if done.exists():
        yield
        return
    with exclusive(folder / f"{key}.lock", "builds kernels"):
        if not done.exists():
            first()
        yield
        done.touch()


def key_of(info: DeviceInfo, *texts: str) -> str:
    """Return the key of files about a device, its driver, its target CPU, and texts."""
    import pyopencl as cl  # a host without it uses numpy

    built_for = cache_name(info.target, host_isa_level())
    parts = (info.platform, info.name, info.driver, built_for, cl.VERSION_TEXT, *texts)
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:24]


@contextmanager
def exclusive(path: Path, doing: str) -> Iterator[None]:
    """Hold a lock on a file of this host; ``doing`` says what its holder does.

    Raises:
        DeviceError: another process has held it for BUILD_TIMEOUT.
    """
    with path.open("w") as lock:
        deadline = time.monotonic() + BUILD_TIMEOUT
        while True:
            try:
                fcntl.flock(lock.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):  # Windows' shares give the second
                if time.monotonic() >= deadline:
                    raise DeviceError(
                        f"another process {doing} for {BUILD_TIMEOUT:.0f} s (it holds {path}): "
                        "look for one that hangs, and end it"
                    ) from None
                time.sleep(0.05)
            else:
                break
        yield
