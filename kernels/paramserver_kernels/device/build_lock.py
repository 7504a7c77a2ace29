"""File locks that let one process per host compile a kernel while the others wait.

The compiled binaries are cached by the driver or by `paramserver_kernels.device.programs`.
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
"""Seconds to wait for a lock held by another process."""


@contextmanager
def build_lock(
    info: DeviceInfo, sources: Sequence[str], on_first_build: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Hold a host-wide lock while `sources` are compiled for the first time.

    The ``.built`` marker is only a hint: if it is stale because a cache was cleared, several
    processes compile the same kernels concurrently, which is merely slower.

    Args:
        info: The device.
        sources: Strings that identify the build, usually the program sources.
        on_first_build: Called before compiling if no process has built these sources yet.

    Raises:
        DeviceError: Another process held the lock for `BUILD_TIMEOUT`.
    """
    key = cache_key(info, *sources)
    directory = kernel_cache_directory()
    done = directory / f"{key}.built"
    if done.exists():
        yield
        return
    with file_lock(directory / f"{key}.lock", "compiling kernels"):
        if not done.exists():
            on_first_build()
        yield
        done.touch()


def cache_key(info: DeviceInfo, *sources: str) -> str:
    """Return a hash that identifies the kernels compiled from `sources` for a device.

    The hash names cache files. It changes with the device, its driver and the CPU that it compiles for.
    """
    import pyopencl as cl  # lazy: hosts without pyopencl use NumPy

    built_for = cache_name(info.target, host_isa_level())
    parts = (info.platform, info.name, info.driver, built_for, cl.VERSION_TEXT, *sources)
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:24]


@contextmanager
def file_lock(path: Path, action: str, timeout: float | None = None) -> Iterator[None]:
    """Hold an exclusive lock on the file `path`, waiting for any other process that holds it.

    `action` says what the lock's holder does, such as "compiling kernels", for the timeout message.

    Raises:
        DeviceError: Another process held the lock for `timeout` seconds, by default `BUILD_TIMEOUT`.
    """
    timeout = timeout or BUILD_TIMEOUT
    with path.open("w") as lock:
        deadline = time.monotonic() + timeout
        while True:
            try:
                fcntl.flock(lock.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError, PermissionError:  # SMB shares raise PermissionError
                if time.monotonic() >= deadline:
                    raise DeviceError(
                        f"another process has been {action} for {timeout:.0f} s "
                        f"(it holds {path}): if it hangs, kill it"
                    ) from None
                time.sleep(0.05)
            else:
                break
        yield
