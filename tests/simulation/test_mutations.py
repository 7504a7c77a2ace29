"""The seeded bugs fit the source, so that simulations can be measured by them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.simulation.mutations import apply, copy_source, mutations


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("source")
    copy_source(folder)
    return folder


def test_there_are_fifteen_bugs_at_least() -> None:
    assert len(mutations()) >= 15


@pytest.mark.parametrize("patch", mutations(), ids=lambda patch: patch.stem)
def test_a_seeded_bug_fits_the_source(source: Path, patch: Path) -> None:
    apply(patch, source, check=True)
