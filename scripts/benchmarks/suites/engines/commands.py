"""Runs a Python module next to a newly started engine, as ``scripts/manager`` does."""

from __future__ import annotations

import importlib.util
import os
import shutil
import sys

from scripts.benchmarks.harness.reporter import Reporter

ON_ENGINE = "{}"
"""The argument that ``scripts/manager`` replaces with the options that select its engine."""
PACKAGES = {"ray": ["ray"], "spark": ["pyspark"], "slurm": []}
PROGRAMS = {"spark": "java", "slurm": "slurmctld"}


def on_engine(engine: str, module: str, *arguments: str) -> list[str]:
    """Return a module and its arguments. SIGTERM ends it, the engine and all their processes."""
    return ["tests.harness.managers", engine, "--", sys.executable, "-m", module, *arguments]


def is_available(engine: str, reporter: Reporter) -> bool:
    """Return True if an engine is installed; otherwise print what is missing."""
    missing = [name for name in (*PACKAGES[engine], "pytest") if not importlib.util.find_spec(name)]
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    if engine in PROGRAMS and shutil.which(PROGRAMS[engine], path=path) is None:
        missing.append(PROGRAMS[engine])
    if missing:
        reporter.note(f"{engine} is skipped: missing {', '.join(missing)}")
    return not missing
