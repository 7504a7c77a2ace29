"""pytest plugin that puts each test in a tier, and lets a stage collect only the files that it runs."""

import re
from collections.abc import Generator, Iterable
from pathlib import Path

import pytest

from tests.harness.process import ROOT

# The tests in these directories get the marker of their tier. Those in the `testpaths` of
# pyproject.toml form the default tier.
TIERS = {
    "tests/system": "system",
    "scripts/benchmarks/tests": "system",
    "tests/integration": "integration",
}
# Where the tests with each marker are. A stage that selects a marker collects nothing else, because
# every xdist worker would import all other test modules only to deselect their tests.
MARKED_PATHS = {
    "system": (
        "scripts/benchmarks/tests",
        "tests/device",
        "tests/simulation",
        "tests/system",
        "tests/transport",
        "tests/unit/nodes/builtin/inference/test_trained.py",
        "tests/unit/nodes/builtin/models",
        "tests/unit/nodes/builtin/learning",
        "tests/unit/paramserver/base/test_serial_executor.py",
        "tests/unit/paramserver/client",
        "tests/unit/paramserver/coordination",
    ),
    "integration": (
        "scripts/benchmarks/tests",
        "tests/device",
        "tests/integration",
        "tests/unit/nodes/builtin/data/readers/tabular/test_types.py",
        "tests/unit/nodes/builtin/data/test_categoricals.py",
        "tests/unit/nodes/builtin/inference/test_columns.py",
        "tests/unit/nodes/builtin/models/test_graph.py",
        "tests/unit/paramserver/client/test_values.py",
    ),
    "serial": (
        "tests/integration/managers/test_ray.py",
        "tests/integration/managers/test_search.py",
        "tests/system/process/test_exactly_once.py",
    ),
}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip a file or directory that has no test with the markers that ``-m`` requires."""
    expression = config.option.markexpr
    # Only a plain conjunction, such as "system and not long", requires each of its terms.
    if re.search(r"\bor\b|\(", expression):
        return None
    return True if _misplaced(expression.split(" and "), collection_path) else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Reject a marked test outside `MARKED_PATHS`, which no stage would run.

    The tier of its directory collects it before deselecting it, so CI always gets here.
    """
    report = yield
    for item in report.result:
        if not isinstance(item, pytest.Item):
            continue
        for marker in _misplaced((mark.name for mark in item.iter_markers()), item.path):
            report.outcome = "failed"
            report.longrepr = (
                f"{item.nodeid} is marked {marker}: add its file to MARKED_PATHS in {__file__}"
            )
    return report


def _misplaced(markers: Iterable[str], path: Path) -> list[str]:
    """Return those of `markers` that no test in the file or directory `path` may have."""
    return [
        marker
        for marker in markers
        if marker in MARKED_PATHS
        and not any(_overlap(path, ROOT / name) for name in MARKED_PATHS[marker])
    ]


def _overlap(first: Path, second: Path) -> bool:
    """Return True if the paths are equal, or one contains the other."""
    shared = min(len(first.parts), len(second.parts))
    return first.parts[:shared] == second.parts[:shared]


@pytest.hookimpl(tryfirst=True)  # before -m deselects tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark each test with the tier of its directory."""
    for item in items:
        for directory, tier in TIERS.items():
            if item.nodeid.startswith(f"{directory}/"):
                item.add_marker(tier)
