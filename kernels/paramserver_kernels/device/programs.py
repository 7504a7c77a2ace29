"""Programs built from source, and their binaries on disk for drivers that keep none.

PoCL and NVIDIA's driver keep binaries themselves. pyopencl would do so for the others, but its cache
fails on a file that a killed process left half-written, and waits a minute for that process's lock.
pyopencl's variable PYOPENCL_NO_CACHE turns this cache off as well.
"""

import hashlib
import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import pyopencl as cl
from pyopencl.characterize import has_src_build_cache

from paramserver_kernels.device.build_lock import key_of
from paramserver_kernels.device.cache import kernel_cache_directory, write_whole
from paramserver_kernels.engine.device_info import DeviceInfo

OPTIONS = ["-w"]
KEPT = 256
"""Most programs that a process keeps for its next use of a device."""
DIGEST = hashlib.sha256().digest_size
"""Bytes before a binary on disk: its SHA-256, because a driver may crash on a damaged one."""


def build(context: Any, info: DeviceInfo, text: str) -> Any:
    """Return a program of `text`, built for a context: one device, or several of PoCL's.

    Raises pyopencl's errors.
    """
    if has_src_build_cache(context.devices[0]) or os.environ.get("PYOPENCL_NO_CACHE"):
        return _from_source(context, text)
    path = kernel_cache_directory() / f"{key_of(info, text)}.binary"
    binary = _read(path)
    if binary is not None:
        with suppress(cl.Error):  # the driver has changed, though not its version
            return cl.Program(context, context.devices, [binary]).build(OPTIONS)
    program = _from_source(context, text)
    (binary,) = program.get_info(cl.program_info.BINARIES)
    with suppress(OSError):  # the next process then builds it again
        write_whole(path, hashlib.sha256(binary).digest() + binary)
    return program


build_once = lru_cache(KEPT)(build)
"""`build`, which returns the same program for the same context and text."""


def _from_source(context: Any, text: str) -> Any:
    """Build a program without pyopencl's cache."""
    return cl.Program(context, text).build(OPTIONS, cache_dir=False)  # type: ignore[arg-type]


def _read(path: Path) -> bytes | None:
    """Return the binary in a file, or None if there is none or it is damaged."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    digest, binary = data[:DIGEST], data[DIGEST:]
    return binary if hashlib.sha256(binary).digest() == digest else None
