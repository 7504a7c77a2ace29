"""PyTorch scripts that an earlier version has stopped go on with this one."""

from pathlib import Path

import pytest

from tests.harness.releases import FIXTURES, assert_expected, copy_case
from tests.harness.releases.cases import CASES, NEED_TORCH

# One for each older version of the state's format, and one for DiLoCo.
IN_CI = {("b9668e58", "stopped"), ("19f275f4c", "local"), ("449bb60f6", "stopped")}


@pytest.mark.parametrize(
    ("release", "name"),
    [
        pytest.param(*fixture, marks=() if fixture in IN_CI else pytest.mark.long)
        for fixture in FIXTURES
        if fixture[1] in NEED_TORCH
    ],
)
def test_a_script_continues_as_it_did(tmp_path: Path, release: str, name: str) -> None:
    home = copy_case(release, name, tmp_path)
    assert_expected(home, "resume", CASES[name].resume(home))
