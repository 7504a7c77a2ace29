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

REQUIRED = ("numpy", "pyopencl", "aiohttp", "aiozk", "msgpack", "pydantic")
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


def check_versions(findings: Findings) -> None:
    """Report every version, and what is missing or too old."""
    rows = [
        ["Python", platform.python_version(), machine()],
        ["paramserver", __version__, ""],
    ]
    rows += [[name, installed(name) or "-", ""] for name in REQUIRED]
    rows += [
        [name, installed(name) or "-", "" if installed(name) else without]
        for name, without in OPTIONAL.items()
    ]
    findings.table(rows, "<<<")
    missing = [name for name in REQUIRED if installed(name) is None]
    if missing:
        findings.problem(f"not installed: {', '.join(missing)}", f"pip install {' '.join(missing)}")
    if sys.version_info < PYTHON:
        expected = ".".join(map(str, PYTHON))
        findings.problem(
            f"Python {platform.python_version()} is too old: {expected} is the oldest that works"
        )
