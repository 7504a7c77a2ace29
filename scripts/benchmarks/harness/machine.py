"""Identifies this machine's CPU, which is printed with the results."""

from __future__ import annotations

import re
from pathlib import Path

CPUINFO = Path("/proc/cpuinfo")


def cpu_name(cpuinfo: Path = CPUINFO) -> str:
    """Return the CPU model name from /proc/cpuinfo, or "unknown" if it is not listed."""
    try:
        lines = cpuinfo.read_text().splitlines()
    except OSError:
        lines = []
    for line in lines:
        key, _, value = line.partition(":")
        if key.strip() == "model name" and value.strip():
            return value.strip()
    return "unknown"


def megabytes(pid: int, key: str) -> float:
    """Return a memory figure, such as VmRSS or its peak VmHWM, from a process's status."""
    (kibibytes,) = re.findall(rf"{key}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) * 1024 / 1e6
