"""Runs a Python module pinned to CPU cores, and kills it when its parent exits.

Usage: ``python -m scripts.benchmarks.harness.pinning PARENT_PID CORES MODULE ARGUMENTS…``, where
CORES is comma-separated. The affinity is set before the module's first import. The module imports
nothing heavy, because restarted training scripts use it.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Sequence

PR_SET_PDEATHSIG = 1  # from Linux's prctl.h


def pinned_command(
    cores: tuple[int, ...], module: str, *arguments: str, python: str = sys.executable
) -> list[str]:
    """Return a command that runs ``python -m module`` on ``cores`` and dies with this process."""
    numbers = ",".join(str(core) for core in cores)
    return [python, "-m", __name__, str(os.getpid()), numbers, module, *arguments]


def pin_process(parent: int, cores: Sequence[int]) -> None:
    """Restrict this process to ``cores``, and request SIGKILL when process ``parent`` exits."""
    with contextlib.suppress(OSError, AttributeError):  # only Linux has prctl
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != parent:
        sys.exit(1)  # the parent exited before the prctl call
    os.sched_setaffinity(0, cores)


def main() -> None:
    """Pin this process, then exec the module, which inherits the affinity and the death signal."""
    parent, cores, *rest = sys.argv[1:]
    pin_process(int(parent), [int(core) for core in cores.split(",")])
    os.execv(sys.executable, [sys.executable, "-m", *rest])


if __name__ == "__main__":
    main()


M_TRIM_THRESHOLD = -1
"""The option in glibc's malloc.h for the free bytes at which memory returns to the system."""
M_MMAP_MAX = -4
"""The option in glibc's malloc.h for the number of allocations that may use mmap."""


def keep_freed_memory() -> None:
    """Make glibc reuse freed memory; by default, PyTorch page-faults on every large gradient."""
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(M_MMAP_MAX, 0)
        mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
