"""Override the target CPU of the PoCL 3.0 wheel, which has no environment variable for it.

PoCL's device struct holds a pointer to the CPU name detected by LLVM (``llvm_cpu`` in
``struct _cl_device_id``, lib/CL/pocl_cl.h), which it reads on every build. That pointer is patched
only if the library's checksum matches the known struct layout and the pointer holds the expected
name. Nothing else is modified.
"""

import contextlib
import ctypes
import hashlib
import os
from pathlib import Path
from typing import Any

from paramserver_kernels.device.cache import kernel_cache_directory, write_atomic
from paramserver_kernels.operating_system import mapped_files

DIGESTS = frozenset({"d214aece60df73c75d8a678d33e4a51f4e5b594772dc74891b5451f909db6025"})
"""SHA-256 of libpocl in the wheel of pocl-binary-distribution 3.0."""
CPU_NAME_OFFSET = 640
"""Byte offset of ``llvm_cpu`` in PoCL's device struct."""
UNKNOWN_CPU = "generic"
"""LLVM's name for a CPU that it does not know."""


def is_loaded() -> bool:
    """Return True if any PoCL library is loaded in this process."""
    return any("/libpocl" in str(path) for _, path in mapped_files())


def detected_cpu(device: Any) -> str:
    """Return the CPU name that LLVM detected, as reported by a PoCL device, or ""."""
    triple, mark, name = device.version.rpartition("linux-gnu-")
    return name.strip() if mark and "HSTR" in triple else ""


def set_target_cpu(device: Any, name: str, *, only_if_unknown: bool = False) -> bool:
    """Make a device of the PoCL 3.0 wheel compile for the CPU `name`, and return True on success.

    Call this function before the first build. Calling it again is harmless. It returns False and
    changes nothing for any other device, or if `only_if_unknown` is set and LLVM recognizes the host's
    CPU.
    """
    detected = detected_cpu(device)
    if not detected or "PoCL 3.0" not in device.platform.version:
        return False
    library = _driver_library(device)
    if library is None or _digest(library) not in DIGESTS:
        return False
    field = ctypes.cast(device.int_ptr + CPU_NAME_OFFSET, ctypes.POINTER(ctypes.c_void_p))
    current = ctypes.string_at(field[0]).decode(errors="replace") if field[0] else ""
    if current == name:
        return True
    if current not in (detected, UNKNOWN_CPU) or (only_if_unknown and current != UNKNOWN_CPU):
        return False
    # Allocated by malloc, because PoCL may free it.
    libc = ctypes.CDLL(None)
    libc.strdup.restype = ctypes.c_void_p
    field[0] = libc.strdup(name.encode())
    return True


def _driver_library(device: Any) -> Path | None:
    """Return the path of the shared library that implements a device, or None if unknown.

    A device handle starts with a pointer to its driver's dispatch table (OpenCL's cl_khr_icd).
    """
    (table,) = ctypes.cast(device.int_ptr, ctypes.POINTER(ctypes.c_size_t * 1)).contents
    return next((path for addresses, path in mapped_files() if table in addresses), None)


def _digest(library: Path) -> str:
    """Return the SHA-256 of a file, cached on disk until the file changes."""
    try:
        with library.open("rb") as file:
            status = os.fstat(file.fileno())
            stamp = (str(library), status.st_ino, status.st_size, status.st_mtime_ns)
            key = hashlib.sha256(repr(stamp).encode()).hexdigest()[:24]
            cache_path = kernel_cache_directory() / f"{key}.digest"
            if cache_path.exists():
                return cache_path.read_text(encoding="ascii")
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    except (OSError, ValueError):
        return ""
    with contextlib.suppress(OSError):  # caching is best effort
        write_atomic(cache_path, digest.encode())
    return digest
