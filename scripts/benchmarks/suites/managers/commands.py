"""Runs a Python module next to a newly started cluster manager, as ``scripts/manager`` does."""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys

from scripts.benchmarks.harness.reporter import Reporter

ON_MANAGER = "{}"
"""The argument that ``scripts/manager`` replaces with the options that select its manager."""
PACKAGES = {"ray": ["ray"], "spark": ["pyspark"], "slurm": [], "ssh": []}
PROGRAMS = {"spark": "java", "slurm": "slurmctld", "ssh": "ssh"}


def on_manager(manager: str, module: str, *arguments: str) -> list[str]:
    """Return a module and its arguments. SIGTERM ends it, the manager and all their processes."""
    return ["tests.harness.managers", manager, "--", sys.executable, "-m", module, *arguments]


def is_available(manager: str, reporter: Reporter) -> bool:
    """Return True if a cluster manager is installed; otherwise print what is missing."""
    missing = [
        name for name in (*PACKAGES[manager], "pytest") if not importlib.util.find_spec(name)
    ]
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    if manager in PROGRAMS and shutil.which(PROGRAMS[manager], path=path) is None:
        missing.append(PROGRAMS[manager])
    if manager == "ssh" and os.geteuid() != 0:
        missing.append("the rights of root")
    if missing:
        reporter.note(f"{manager} is skipped: missing {', '.join(missing)}")
    return not missing
