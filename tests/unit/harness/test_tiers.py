"""Every test belongs to a tier, so that CI runs it."""

from pathlib import Path
from unittest import mock

import pytest

from tests.harness import tiers
from tests.harness.process import ROOT, run


def test_every_test_file_is_in_the_directory_of_a_tier(pytestconfig: pytest.Config) -> None:
    directories = {ROOT / name for name in (*pytestconfig.getini("testpaths"), *tiers.TIERS)}
    files = [path for top in ("tests", "scripts") for path in Path(ROOT, top).rglob("test_*.py")]
    assert [path for path in files if directories.isdisjoint(path.parents)] == []
    assert all(directory.is_dir() for directory in directories)


def test_marked_paths_exist_and_include_the_directories_of_the_tiers() -> None:
    assert all((ROOT / name).exists() for names in tiers.MARKED_PATHS.values() for name in names)
    assert all(directory in tiers.MARKED_PATHS[tier] for directory, tier in tiers.TIERS.items())


@pytest.mark.parametrize(
    ("markers", "path", "is_collected"),
    [
        ("system and not long", "tests/unit", True),
        ("system and not long", "tests/system/web/test_page.py", True),
        ("system and not long", "tests/unit/harness", False),
        ("not serial and integration", "tests/integration/frameworks", True),
        ("serial and integration", "tests/integration/frameworks", False),
        ("not system and not long", "tests/unit/harness", True),
        ("long or heavy and system", "tests/unit/harness", True),
    ],
)
def test_a_stage_collects_only_where_its_markers_are(
    markers: str, path: str, is_collected: bool
) -> None:
    config = mock.Mock(**{"option.markexpr": markers})
    assert (tiers.pytest_ignore_collect(ROOT / path, config) is None) == is_collected


def test_a_marked_test_that_its_stage_would_not_collect_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "test_stray.py").write_text("import pytest\n@pytest.mark.system\ndef test(): pass")
    options = ("-p", "tests.harness.tiers", "-m", "not system")
    done = run("pytest", *options, cwd=tmp_path, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert "test_stray.py::test is marked system" in done.stdout
