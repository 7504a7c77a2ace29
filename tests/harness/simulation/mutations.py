"""Mutation testing: measure how many seeds the simulator needs to detect each seeded bug.

A mutation is a TOML file in ``tests/mutations``. Its ``bug`` describes the defect, and each of its
``edits`` replaces the text ``old``, which must occur exactly once in ``file``, with ``new``. With
``durable = true``, the seeds simulate a durable table instead of a run; with ``rows = true``, every
run has sparse tables; with ``slow-network = true``, compression or DiLoCo.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from paramserver.errors import NotReady

ROOT = Path(__file__).resolve().parents[3]
MUTATIONS = sorted((ROOT / "tests" / "mutations").glob("*.toml"))
SOURCE_DIRS = ("paramserver", "nodes", "kernels", "tests")


@dataclass(frozen=True, slots=True)
class MutationResult:
    """The first seed that detects a mutation and its failure message; None if no seed does."""

    mutation: str
    bug: str
    seed: int | None
    failure: str | None


def mutated_sources(mutation: Path) -> dict[str, str]:
    """Return the mutated text of each file that ``mutation`` edits, by relative path.

    Raises:
        NotReady: The text to replace does not occur exactly once.
    """
    sources: dict[str, str] = {}
    for edit in tomllib.loads(mutation.read_text("utf-8"))["edits"]:
        file, old = edit["file"], edit["old"]
        text = sources.get(file) or (ROOT / file).read_text("utf-8")
        if (count := text.count(old)) != 1:
            raise NotReady(f"update {mutation.name}: {old!r} occurs {count} times in {file}")
        sources[file] = text.replace(old, edit["new"])
    return sources


def run_mutated(mutation: Path, directory: Path, *args: str) -> str:
    """Run Python with ``args`` on a mutated copy of the source in ``directory``; return stdout."""
    for name in SOURCE_DIRS:
        shutil.copytree(ROOT / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    (directory / "tests" / "__init__.py").touch()
    for file, text in mutated_sources(mutation).items():
        (directory / file).write_text(text, "utf-8")
    # PYTHONPATH takes precedence over the editable install, which points to the original source.
    env = {**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{directory / 'kernels'}"}
    return subprocess.run(
        [sys.executable, *args], cwd=directory, env=env, stdout=subprocess.PIPE, check=False
    ).stdout.decode()


def run_mutations(first_seed: int, seeds: int, jobs: int) -> Iterator[MutationResult]:
    """Run up to ``seeds`` seeds against each mutation, ``jobs`` mutations at a time."""
    with ThreadPoolExecutor(jobs) as pool:
        yield from pool.map(partial(_detect, first_seed, seeds), MUTATIONS)


def _detect(first_seed: int, seeds: int, mutation: Path) -> MutationResult:
    """Run seeds against one mutation until a seed fails."""
    options = f"--seed {first_seed} --seeds {seeds} --jobs 1 --fail-fast --json".split()
    document = tomllib.loads(mutation.read_text("utf-8"))
    options += [f"--{kind}" for kind in ("durable", "rows", "slow-network") if document.get(kind)]
    with TemporaryDirectory(prefix="mutation-") as directory:
        output = run_mutated(mutation, Path(directory), "-m", "tests.harness.simulation", *options)
    results: list[dict[str, Any]] = [*map(json.loads, output.splitlines())]
    failed = next((result for result in results if result.get("failure")), {})
    return MutationResult(mutation.stem, document["bug"], failed.get("seed"), failed.get("failure"))
