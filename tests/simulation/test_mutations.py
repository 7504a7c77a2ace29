"""The seeded bugs in ``tests/mutations`` apply to the current source."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.simulation.mutations import (
    MUTATIONS,
    detect,
    mutated_sources,
    record_seed,
    run_mutated,
)


def test_there_are_at_least_fifteen_mutations() -> None:
    assert len(MUTATIONS) >= 15


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.stem)
def test_mutation_applies_exactly_once_and_compiles(mutation: Path) -> None:
    sources = mutated_sources(mutation)
    assert sources
    for file, text in sources.items():
        compile(text, file, "exec")


def test_recording_a_seed_changes_nothing_else(tmp_path: Path) -> None:
    before = 'bug = "A bug."\nrows = true\n'
    (mutation := tmp_path / "bug.toml").write_text(before)
    for seed in (7, 12):
        record_seed(mutation, seed)
        assert mutation.read_text() == before.replace("rows", f"seed = {seed}\nrows")


def test_crash_of_the_simulator_is_neither_a_detection_nor_a_miss(tmp_path: Path) -> None:
    (mutation := tmp_path / "crash.toml").write_text(
        'bug = "A crash."\nseed = 7\n[[edits]]\nfile = "tests/harness/simulation/__main__.py"\n'
        'old = "import json"\nnew = "raise SystemExit(1)"\n'
    )
    result = detect(None, 10, mutation)
    assert (result.seed, result.problem) == (None, "the simulator crashed at seed 7")


@pytest.mark.system
def test_an_edit_with_a_stale_name_is_not_a_detection(tmp_path: Path) -> None:
    (mutation := tmp_path / "stale.toml").write_text(
        'bug = "A stale name."\n[[edits]]\nfile = "paramserver/scheduler/state/workers.py"\n'
        'old = "interval = self.spec.heartbeat_interval"\nnew = "interval = self.renamed"\n'
    )
    result = detect(0, 1, mutation)
    assert result.seed is None
    assert "no attribute 'renamed'" in str(result.problem)


def test_mutated_copy_is_imported(tmp_path: Path) -> None:
    packages = ("paramserver", "nodes", "paramserver_kernels", "tests.harness")
    code = "\n".join(f"import {name}; print({name}.__path__[0])" for name in packages)
    paths = run_mutated(MUTATIONS[0], tmp_path, "-c", code).splitlines()
    assert [Path(path).is_relative_to(tmp_path) for path in paths] == [True] * len(packages)
