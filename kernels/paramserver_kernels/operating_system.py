"""What the OpenCL devices need from Linux, and what other POSIX systems, such as macOS, do instead.

The other packages use `paramserver.operating_system`, whose rules also apply to this module.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

IS_LINUX = sys.platform == "linux"


def read_system_file(path: str | Path) -> str:
    """Return the text of one of the kernel's files, or "" if this system lacks it."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""


def allowed_cores() -> set[int]:
    """Return the cores on which the calling thread may run. Outside Linux, those are all cores."""
    if hasattr(os, "sched_getaffinity"):
        return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))


def pin(task: int, cores: Collection[int]) -> None:
    """Limit a process or a native thread (0: the calling one) to some cores, if that is possible."""
    if hasattr(os, "sched_setaffinity"):
        with contextlib.suppress(OSError):  # the task has exited, or pinning is not permitted
            os.sched_setaffinity(task, cores)


def thread_ids() -> set[int]:
    """Return the native IDs of this process's threads; only Linux lists them."""
    return {int(path.name) for path in Path("/proc/self/task").glob("*")}


def cpu_flags() -> set[str]:
    """Return the x86 features that all CPUs have and that Linux has enabled; elsewhere none."""
    lines = {
        line for line in read_system_file("/proc/cpuinfo").splitlines() if line.startswith("flags")
    }
    flags = [set(line.partition(":")[2].split()) for line in lines]
    return set.intersection(*flags) if flags else set()


def kill_group(group: int) -> None:
    """Kill the processes of a process group, if any are left."""
    # macOS reports a group that has only zombies as one that we may not signal.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signal.SIGKILL)


def mapped_files() -> Iterator[tuple[range, Path]]:
    """Yield the addresses and the path of each file that this process maps; only Linux lists them."""
    for line in read_system_file("/proc/self/maps").splitlines():
        bounds, *_, path = line.split(maxsplit=5)
        if path.startswith("/"):
            yield range(*(int(bound, 16) for bound in bounds.split("-"))), Path(path)


def physical_memory() -> int:
    """Return the machine's memory in bytes."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
