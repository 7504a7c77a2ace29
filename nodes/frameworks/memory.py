"""Recognizes that a script has run out of memory. This module imports no framework."""

from __future__ import annotations

import re

from paramserver.errors import ParamserverError

_ALLOCATION_FAILURE = re.compile(
    r"\bout of memory"  # CUDA, HIP, MPS, XPU and XLA
    r"|OutOfMemory|OUT_OF_(DEVICE|HOST)_MEMORY|_OUT_OF_MEMORY"  # their error codes
    r"|_ALLOC(ATION)?_FAILED|StatusAllocFailed"  # cuBLAS, cuDNN, cuFFT, hipBLAS and MIOpen
    r"|DefaultCPUAllocator: (can't allocate|not enough) memory|std::bad_alloc"
    r"|Invalid buffer size: [\d.]+ [GM]i?B"  # one tensor exceeds the limit of MPS
    r"|RESOURCE_EXHAUSTED.*(alloc|memory)",  # web services use that status for quotas
    re.IGNORECASE,
)


def find_memory_error(outermost: BaseException | None) -> BaseException | None:
    """Return the failed allocation that ``outermost`` is or has resulted from, or None.

    Most libraries raise a plain `RuntimeError`, which only its message tells from other failures.
    """
    errors = [] if outermost is None else [outermost]
    for error in errors:
        if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
            return error
        is_foreign = not isinstance(error, ParamserverError)  # ours describe other processes
        if is_foreign and _ALLOCATION_FAILURE.search(str(error)):
            return error
        origins = [error.__cause__, error.__context__]
        if isinstance(error, BaseExceptionGroup):
            origins += error.exceptions
        errors += [origin for origin in origins if origin is not None and origin not in errors]
    return None
