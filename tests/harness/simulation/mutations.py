"""Plays seeds on copies of the source that each have one bug, to see how soon it is found.

A mutation is a patch of ``tests/mutations``, whose first line says what the bug is.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.errors import NotReady

ROOT = Path(__file__).resolve().parents[3]
FOLDER = ROOT / "tests" / "mutations"
COPIED = ("paramserver", "nodes", "kernels", "tests")


@dataclass(frozen=True, slots=True)
class Finding:
    """The first seed that a bug fails, and how; None if it passes them all."""

    mutation: str
    bug: str
    seed: int | None
    fault: str | None


def mutations() -> list[Path]:
    """Return the patches there are."""
    return sorted(FOLDER.glob("*.patch"))


def copy_source(folder: Path) -> None:
    """Copy what a simulation needs into an empty folder."""
    for name in COPIED:
        shutil.copytree(
            ROOT / name,
            folder / name,
            ignore=shutil.ignore_patterns("__pycache__"),
            dirs_exist_ok=True,
        )
    (folder / "tests" / "__init__.py").touch()


def apply(patch: Path, folder: Path, *, check: bool = False) -> None:
    """Apply a patch to a copy of the source, or only ``check`` that it fits.

    Raises:
        NotReady: it does not fit any more.
    """
    done = subprocess.run(
        ["git", "apply", *(["--check"] if check else []), str(patch)],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise NotReady(f"{patch.name} does not apply: make it anew: {done.stderr.strip()}")


def find_all(first: int, seeds: int, jobs: int) -> Iterator[Finding]:
    """Look for each bug with so many seeds from ``first``, for so many bugs at once."""
    with ThreadPoolExecutor(jobs) as pool:
        yield from pool.map(partial(_find, first, seeds), mutations())


def _find(first: int, seeds: int, patch: Path) -> Finding:
    """Play seeds on a copy of the source that has the bug, until one fails."""
    with TemporaryDirectory(prefix="mutation-") as name:
        folder = Path(name)
        copy_source(folder)
        apply(patch, folder)
        return _play(patch, folder, first, seeds)


def _play(patch: Path, folder: Path, first: int, seeds: int) -> Finding:
    command = [
        "-m",
        "tests.harness.simulation",
        "--seed",
        str(first),
        "--seeds",
        str(seeds),
        "--jobs",
        "1",
    ]
    done = subprocess.run(
        [sys.executable, *command, "--until-found", "--json"],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder)},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    verdicts: list[dict[str, Any]] = [*map(json.loads, done.stdout.splitlines())]
    found = next((one for one in verdicts if one.get("fault")), {})
    bug = patch.read_text(encoding="utf-8").partition("\n")[0]
    return Finding(patch.stem, bug, found.get("seed"), found.get("fault"))
