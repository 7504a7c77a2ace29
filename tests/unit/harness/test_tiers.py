"""Every test belongs to a tier, so that CI runs it."""

from pathlib import Path

import pytest

from tests.harness.plugin import TIERS
from tests.harness.process import ROOT


def test_every_test_file_is_in_the_directory_of_a_tier(pytestconfig: pytest.Config) -> None:
    directories = {ROOT / name for name in (*pytestconfig.getini("testpaths"), *TIERS)}
    files = [path for top in ("tests", "scripts") for path in Path(ROOT, top).rglob("test_*.py")]
    assert [path for path in files if directories.isdisjoint(path.parents)] == []
    assert all(directory.is_dir() for directory in directories)
