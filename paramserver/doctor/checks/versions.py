"""Reports the versions of Python, of this package and of what it needs."""

from __future__ import annotations

import platform
import sys
from importlib.metadata import PackageNotFoundError, version

from paramserver import __version__
from paramserver.doctor.findings import Findings
from paramserver_kernels.device.target_cpu import host_isa_level

PYTHON = (3, 11)
"""The oldest Python that this package runs on."""

NEEDED = ("numpy", "pyopencl", "aiohttp", "aiozk", "msgpack", "pydantic")
OPTIONAL = {
    "uvloop": "asyncio's own loop is used, which is slower",
    "pocl-binary-distribution": "PoCL, a CPU device from pip, is not installed",
}


def installed(name: str) -> str | None:
    """Return the version of an installed distribution, or None."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def machine() -> str:
    """Return the system, its kind of processor, and this processor's x86-64 level."""
    level = host_isa_level()
    return f"{platform.system()} {platform.machine()}{f', {level}' if level else ''}"


def examine_versions(findings: Findings) -> None:
    """Report every version, and what is missing or too old."""
    rows = [
        ["Python", platform.python_version(), machine()],
        ["paramserver", __version__, ""],
    ]
    rows += [[name, installed(name) or "-", ""] for name in NEEDED]
    rows += [
        [name, installed(name) or "-", "" if installed(name) else without]
        for name, without in OPTIONAL.items()
    ]
    findings.table(rows, "<<<")
    lacking = [name for name in NEEDED if installed(name) is None]
    if lacking:
        findings.fault(f"not installed: {', '.join(lacking)}", f"pip install {' '.join(lacking)}")
    if sys.version_info < PYTHON:
        wanted = ".".join(map(str, PYTHON))
        findings.fault(
            f"Python {platform.python_version()} is too old: {wanted} is the oldest that works"
        )
