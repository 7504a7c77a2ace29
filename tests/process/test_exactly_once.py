"""Shards that die or freeze while clients push over links that lose messages: each push counts once."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import run

pytestmark = pytest.mark.usefixtures("no_orphans")


def chaos(*arguments: str, folder: Path) -> list[dict[str, Any]]:
    """Have a trial in which every promise holds; return what it prints."""
    done = run(
        "tests.harness.faults.chaos",
        *arguments,
        "--json",
        cwd=folder,
        seconds=900.0,
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize(
    ("fault", "pushes", "times"),
    [
        ("kill", 2_000, 5),
        pytest.param("kill", 20_000, 20, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
        pytest.param("freeze", 2_000, 10, marks=[pytest.mark.long, pytest.mark.timeout(300)]),
        pytest.param("cut", 2_000, 10, marks=[pytest.mark.long, pytest.mark.timeout(300)]),
    ],
)
def test_no_push_is_lost_or_counts_twice(
    tmp_path: Path, seed: int, fault: str, pushes: int, times: int
) -> None:
    (found,) = chaos(
        *("exactly-once", "--fault", fault, "--seed", str(seed)),
        *("--pushes", str(pushes), "--kills", str(times)),
        folder=tmp_path,
    )
    assert (found["lost"], found["doubled"], found["missed"]) == (0, 0, 0)
    assert found["kills"] + found["freezes"] + found["cuts"] == times


@pytest.mark.long
@pytest.mark.timeout(300)
def test_pushes_go_on_soon_after_a_primary_died_or_froze(tmp_path: Path, seed: int) -> None:
    found = chaos("recovery", "--times", "3", "--seed", str(seed), folder=tmp_path)
    assert [one["times"] for one in found] == [3] * 4


@pytest.mark.long
@pytest.mark.timeout(300)
def test_deaths_leave_nothing_behind_in_those_who_live(tmp_path: Path, seed: int) -> None:
    (found,) = chaos("soak", "--seconds", "90", "--seed", str(seed), folder=tmp_path)
    assert found["kills"] > 10
