"""The seeded bugs in ``tests/mutations`` apply to the current source."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.simulation.mutations import MUTATIONS, mutated_sources, run_mutated


def test_there_are_at_least_fifteen_mutations() -> None:
    assert len(MUTATIONS) >= 15


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.stem)
def test_mutation_applies_exactly_once_and_compiles(mutation: Path) -> None:
    sources = mutated_sources(mutation)
    assert sources
    for file, text in sources.items():
        compile(text, file, "exec")


def test_mutated_copy_is_imported(tmp_path: Path) -> None:
    packages = ("paramserver", "nodes", "paramserver_kernels", "tests.harness")
    code = "\n".join(f"import {name}; print({name}.__path__[0])" for name in packages)
    paths = run_mutated(MUTATIONS[0], tmp_path, "-c", code).splitlines()
    assert [Path(path).is_relative_to(tmp_path) for path in paths] == [True] * len(packages)
