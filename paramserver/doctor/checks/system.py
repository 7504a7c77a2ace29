"""Looks for what PoCL needs to link kernels: ``ld``, libc and libgcc."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from paramserver.doctor.findings import Findings
from paramserver_kernels.device.discovery import pocl_wheel_unavailable

QUERY_TIMEOUT = 5.0


def missing_packages(root: Path = Path("/")) -> list[str]:
    """Return the missing packages, by Debian's names, without which PoCL cannot link a kernel.

    The first launch then fails: `cannot find -lgcc`, `-lgcc_s`, `-lc`.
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
    """Return the development package of the libgcc that this system has, such as libgcc-12-dev."""
    query = ["dpkg-query", "--show", "--showformat=${Version}", "libgcc-s1"]
    try:
        answer = subprocess.run(query, capture_output=True, text=True, timeout=QUERY_TIMEOUT)
    except (OSError, subprocess.TimeoutExpired):
        return "libgcc-dev"
    release = answer.stdout.partition(".")[0].partition("-")[0].strip()
    return f"libgcc-{release}-dev" if release.isdecimal() else "libgcc-dev"


def install_command(packages: list[str]) -> str:
    """Return the command that installs packages, or a sentence if there is no apt-get."""
    names = " ".join(packages)
    if shutil.which("apt-get") is None:
        return f"install what this system's package manager calls {names}"
    sudo = "" if os.geteuid() == 0 else "sudo "
    return f"{sudo}apt-get update && {sudo}apt-get install -y --no-install-recommends {names}"


def check_system(findings: Findings) -> None:
    """Report which system packages are missing, and the command that installs them."""
    if pocl_wheel_unavailable():
        findings.ok("nothing is needed here: pip has no PoCL for this platform")
        return
    missing = missing_packages()
    if missing:
        findings.problem(
            f"not installed: {', '.join(missing)}; PoCL cannot link kernels without them",
            install_command(missing),
        )
    else:
        findings.ok("PoCL can link kernels: ld, libc and libgcc are here")
