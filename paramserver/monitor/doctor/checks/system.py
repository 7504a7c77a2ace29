"""Checks for the system packages that PoCL needs to link kernels: ``ld``, libc and libgcc."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from paramserver.monitor.doctor.findings import Findings
from paramserver_kernels.device.discovery import pocl_wheel_unavailable

QUERY_TIMEOUT = 5.0


def missing_packages(root: Path = Path("/")) -> list[str]:
    """Return the Debian names of the missing packages that PoCL needs to link kernels.

    Without them, the first kernel launch fails with `cannot find -lgcc`, `-lgcc_s` or `-lc`.
    """
    missing = []
    if shutil.which("ld") is None:
        missing.append("binutils")
    if not _any(root, "usr/lib*/libc.so", "usr/lib/*/libc.so"):
        missing.append("libc6-dev")
    if not _any(root, "usr/lib/gcc/*/*/libgcc.a"):
        missing.append(_libgcc_package())
    return missing


def _any(root: Path, *patterns: str) -> bool:
    return any(True for pattern in patterns for _ in root.glob(pattern))


def _libgcc_package() -> str:
    """Return the development package for the installed libgcc, such as libgcc-12-dev."""
    query = ["dpkg-query", "--show", "--showformat=${Version}", "libgcc-s1"]
    try:
        result = subprocess.run(query, capture_output=True, text=True, timeout=QUERY_TIMEOUT)
    except (OSError, subprocess.TimeoutExpired):
        return "libgcc-dev"
    release = result.stdout.partition(".")[0].partition("-")[0].strip()
    return f"libgcc-{release}-dev" if release.isdecimal() else "libgcc-dev"


def install_command(packages: list[str]) -> str:
    """Return the apt-get command that installs ``packages``, or a hint if apt-get is missing."""
    names = " ".join(packages)
    if shutil.which("apt-get") is None:
        return f"install your distribution's equivalent of {names}"
    sudo = "" if os.geteuid() == 0 else "sudo "
    return f"{sudo}apt-get update && {sudo}apt-get install -y --no-install-recommends {names}"


def check_system(findings: Findings) -> None:
    """Report which system packages are missing, and the command that installs them."""
    if pocl_wheel_unavailable():
        findings.ok("none required: there is no PoCL wheel for this platform")
        return
    missing = missing_packages()
    if missing:
        findings.problem(
            f"not installed: {', '.join(missing)}; PoCL cannot link kernels without them",
            install_command(missing),
        )
    else:
        findings.ok("PoCL can link kernels: ld, libc and libgcc are installed")
