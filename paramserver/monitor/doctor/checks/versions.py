"""Reports the versions of Python, this package and its dependencies."""

from __future__ import annotations

import platform
from importlib.metadata import PackageNotFoundError, version

from paramserver import __version__
from paramserver.monitor.doctor.findings import Findings
from paramserver_kernels.device.target_cpu import host_isa_level

REQUIRED = ("numpy", "pyopencl", "aiohttp", "aiozk", "msgpack", "pydantic")
OPTIONAL = {
    "uvloop": "using the slower default asyncio event loop",
    "pocl-binary-distribution": "PoCL (OpenCL for CPUs) is not installed from pip",
}


def installed(name: str) -> str | None:
    """Return the version of an installed distribution, or None."""
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def machine() -> str:
    """Return the operating system, CPU architecture and x86-64 microarchitecture level."""
    level = host_isa_level()
    # Apple's OpenCL driver is a part of macOS, so that system's release identifies it.
    release = platform.mac_ver()[0]
    system = f"macOS {release}" if release else platform.system()
    return f"{system} {platform.machine()}{f', {level}' if level else ''}"


def check_versions(findings: Findings) -> None:
    """Report all versions, and the packages that are missing."""
    rows = [["Python", platform.python_version(), machine()], ["paramserver", __version__, ""]]
    for name in (*REQUIRED, *OPTIONAL):
        found = installed(name)
        rows.append([name, found or "-", "" if found else OPTIONAL.get(name, "")])
    findings.table(rows, "<<<")
    missing = [name for name in REQUIRED if installed(name) is None]
    if missing:
        findings.problem(f"not installed: {', '.join(missing)}", f"pip install {' '.join(missing)}")
