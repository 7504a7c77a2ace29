"""Build OpenCL programs, with an on-disk program cache for drivers that lack one.

PoCL and NVIDIA's driver cache binaries themselves. pyopencl's cache is not used for other drivers,
because it fails on a file truncated by a killed process and waits a minute for that process's lock.
Setting PYOPENCL_NO_CACHE disables this cache too.
"""

import hashlib
import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import pyopencl as cl
from pyopencl.characterize import has_src_build_cache

from paramserver_kernels.device.build_lock import cache_key
from paramserver_kernels.device.cache import kernel_cache_directory, write_atomic
from paramserver_kernels.engine.device_info import DeviceInfo

OPTIONS = ["-w"]
MAX_CACHED_PROGRAMS = 256
"""Maximum number of built programs cached in memory."""
DIGEST_SIZE = hashlib.sha256().digest_size
"""The size in bytes of the SHA-256 checksum at the start of each cached binary.

The checksum is verified before the binary is loaded, because a corrupt binary can crash a driver.
"""


def build(context: Any, info: DeviceInfo, text: str) -> Any:
    """Build the source `text` for a context with one device or several PoCL devices.

    Raises:
        pyopencl.Error: The build failed.
    """
    if has_src_build_cache(context.devices[0]) or os.environ.get("PYOPENCL_NO_CACHE"):
        return _from_source(context, text)
    path = kernel_cache_directory() / f"{cache_key(info, text)}.binary"
    binary = _read(path)
    if binary is not None:
        with suppress(cl.Error):  # the driver changed without changing its version
            return cl.Program(context, context.devices, [binary]).build(OPTIONS)
    program = _from_source(context, text)
    (binary,) = program.get_info(cl.program_info.BINARIES)
    with suppress(OSError):  # caching is best effort
        write_atomic(path, hashlib.sha256(binary).digest() + binary)
    return program


build_cached = lru_cache(MAX_CACHED_PROGRAMS)(build)
"""A version of `build` that caches its programs in memory, by context, device and source."""


def _from_source(context: Any, text: str) -> Any:
    """Build a program without pyopencl's cache."""
    return cl.Program(context, text).build(OPTIONS, cache_dir=False)  # type: ignore[arg-type]


def _read(path: Path) -> bytes | None:
    """Return the cached binary at `path`, or None if it is missing or corrupt."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    digest = data[:DIGEST_SIZE]
    binary = data[DIGEST_SIZE:]
    return binary if hashlib.sha256(binary).digest() == digest else None
