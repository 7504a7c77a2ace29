"""Mutation testing: measure how many seeds the simulator needs to detect each seeded bug.

A mutation is a TOML file in ``tests/mutations``. Its ``bug`` describes the defect, and each of its
``edits`` replaces the text ``old``, which must occur exactly once in ``file``, with ``new``. With
``durable = true``, the seeds simulate a durable table instead of a run; with ``rows = true``, every
run has sparse tables; with ``slow-network = true``, compressed gradients; with
``deltas = true``, asynchronous deltas. With ``faulty-disk = true``, they damage checkpoints. With
``scripts = true``, the workers execute a script.
With ``lost-state = true``, the coordinator restarts.
With ``library = true``, clients publish and pull versions. With ``takeover = true``, a run over SSH
loses its hosts.

``seed`` is the seed that last detected the bug. It is tried first, so that a run is short. A change of
timing can make it miss; `run_mutations` then searches all seeds, and records the new one in the file.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any

from paramserver.errors import NotReady
from tests.harness.simulation.runner import simulate

ROOT = Path(__file__).resolve().parents[3]
MUTATIONS = sorted((ROOT / "tests" / "mutations").glob("*.toml"))
SOURCE_DIRS = ("paramserver", "nodes", "kernels", "tests")
COPIES_DIR = gettempdir()
"""It is read early, because a simulation in another thread replaces that directory, and deletes it."""
KINDS = (
    "durable",
    "rows",
    "slow-network",
    "deltas",
    "faulty-disk",
    "scripts",
    "lost-state",
    "library",
    "takeover",
)
"""The options of the simulator that a mutation can set."""
STALE_NAME = re.compile(
    r"name '\w+' is not defined|'(?!NoneType)\w+' object has no attribute '\w+'"
)
"""Matches the failure of an edit that uses a name which has since been renamed or deleted."""


@dataclass(frozen=True, slots=True)
class MutationResult:
    """The outcome of running seeds against a mutation.

    Attributes:
        mutation: The mutation's name.
        bug: Its description.
        seed: The seed that failed, or None.
        failure: That seed's failure message.
        problem: Why the mutation does not count as detected; None if it does.
    """

    mutation: str
    bug: str
    seed: int | None
    failure: str | None
    problem: str | None


def mutated_sources(mutation: Path) -> dict[str, str]:
    """Return the mutated text of each file that ``mutation`` edits, by relative path.

    Raises:
        NotReady: The text to replace does not occur exactly once.
    """
    sources: dict[str, str] = {}
    for edit in tomllib.loads(mutation.read_text("utf-8"))["edits"]:
        file = edit["file"]
        old = edit["old"]
        text = sources.get(file) or (ROOT / file).read_text("utf-8")
        if (count := text.count(old)) != 1:
            raise NotReady(f"update {mutation.name}: {old!r} occurs {count} times in {file}")
        sources[file] = text.replace(old, edit["new"])
    return sources


def run_mutated(mutation: Path, directory: Path, *args: str) -> str:
    """Run Python with ``args`` on a mutated copy of the source in ``directory``; return stdout."""
    for name in SOURCE_DIRS:  # with the bytecode, which stays valid except for the edited files
        shutil.copytree(ROOT / name, directory / name)
    (directory / "tests" / "__init__.py").touch()
    for file, text in mutated_sources(mutation).items():
        (directory / file).write_text(text, "utf-8")
    # PYTHONPATH takes precedence over the editable install, which points to the original source.
    env = {**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{directory / 'kernels'}"}
    return subprocess.run(
        [sys.executable, *args], cwd=directory, env=env, stdout=subprocess.PIPE, check=False
    ).stdout.decode()


def run_mutations(first_seed: int | None, seeds: int, jobs: int) -> Iterator[MutationResult]:
    """Run seeds against each mutation until one fails, ``jobs`` mutations at a time.

    Args:
        first_seed: Where the search starts. If None, each mutation's recorded seed is tried before a
            search from 0, and the seed that detects it is recorded.
        seeds: The most seeds that a search runs.
        jobs: The number of parallel processes.
    """
    with ThreadPoolExecutor(jobs) as pool:
        results = pool.map(partial(detect, first_seed, seeds), MUTATIONS)
        for mutation, result in zip(MUTATIONS, results, strict=True):
            if result.seed is None:
                yield result
            elif _fails_unmutated(mutation, result.seed):
                yield replace(result, problem=f"seed {result.seed} also fails without the bug")
            else:
                if first_seed is None:
                    record_seed(mutation, result.seed)
                yield result


def detect(first_seed: int | None, seeds: int, mutation: Path) -> MutationResult:
    """Run seeds against one mutation until a seed fails; see `run_mutations`."""
    document = tomllib.loads(mutation.read_text("utf-8"))
    searches = [(first_seed or 0, seeds)]
    if first_seed is None and "seed" in document:
        searches.insert(0, (document["seed"], 1))
    result = partial(MutationResult, mutation.stem, document["bug"])
    for first, count in searches:
        options = f"--seed {first} --seeds {count} --jobs 1 --fail-fast --json".split()
        options += [f"--{kind}" for kind in KINDS if document.get(kind)]
        with TemporaryDirectory(prefix="mutation-", dir=COPIES_DIR) as copy:
            output = run_mutated(mutation, Path(copy), "-m", "tests.harness.simulation", *options)
        lines: list[dict[str, Any]] = [*map(json.loads, output.splitlines())]
        if failed := next((line for line in lines if line.get("failure")), None):
            if stale := STALE_NAME.search(failed["failure"]):
                return result(None, None, f"the edit needs an update: {stale[0]}")
            return result(failed["seed"], failed["failure"], None)
        if len(lines) < count:  # a crash proves nothing: the mutated source may not even import
            return result(None, None, f"the simulator crashed at seed {first + len(lines)}")
    return result(None, None, f"missed by {seeds} seeds")


def record_seed(mutation: Path, seed: int) -> None:
    """Set ``seed`` in a mutation's file, on the line after ``bug``."""
    text = mutation.read_text("utf-8")
    updated = re.sub(r"(?m)^(bug = .*\n)(seed = \d+\n)?", rf"\1seed = {seed}\n", text, count=1)
    if updated != text:
        mutation.write_text(updated, "utf-8")


def _fails_unmutated(mutation: Path, seed: int) -> bool:
    """Return True if a seed fails on the original source, so that it would detect any mutation."""
    document = tomllib.loads(mutation.read_text("utf-8"))
    kinds = {kind.replace("-", "_"): True for kind in KINDS if document.get(kind)}
    return simulate(seed, **kinds).failure is not None
