"""Pushes are applied exactly once while shards die or freeze and links drop messages."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import run

pytestmark = pytest.mark.usefixtures("no_orphans")


def chaos(*arguments: str, directory: Path) -> list[dict[str, Any]]:
    """Run a fault injection scenario that must pass; return its JSON output lines."""
    done = run("tests.harness.faults.chaos", *arguments, "--json", cwd=directory, seconds=900.0)
    assert done.returncode == 0, (done.stdout, done.stderr)
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize(
    ("fault", "pushes", "times"),
    [
        ("kill", 800, 2),
        pytest.param("kill", 2_000, 5, marks=pytest.mark.long),
        pytest.param("kill", 20_000, 20, marks=[pytest.mark.long, pytest.mark.timeout(900)]),
        pytest.param("freeze", 2_000, 10, marks=[pytest.mark.long, pytest.mark.timeout(300)]),
        pytest.param("cut", 2_000, 10, marks=[pytest.mark.long, pytest.mark.timeout(300)]),
    ],
)
def test_no_push_is_lost_or_duplicated(
    tmp_path: Path, seed: int, fault: str, pushes: int, times: int
) -> None:
    (found,) = chaos(
        *("exactly-once", "--fault", fault, "--seed", str(seed)),
        *("--pushes", str(pushes), "--kills", str(times)),
        directory=tmp_path,
    )
    assert (found["lost"], found["doubled"], found["missed"]) == (0, 0, 0)
    assert found["kills"] + found["freezes"] + found["cuts"] == times


@pytest.mark.long  # test_invariants_hold_with_sparse_tables simulates such kills
@pytest.mark.parametrize(("pushes", "kills"), [(400, 2), (4_000, 100)])
def test_sums_in_a_sparse_table_are_exact(
    tmp_path: Path, seed: int, pushes: int, kills: int
) -> None:
    (found,) = chaos(
        *("exactly-once", "--sparse", "--seed", str(seed)),
        *("--pushes", str(pushes), "--kills", str(kills)),
        directory=tmp_path,
    )
    assert (found["lost"], found["doubled"], found["missed"], found["kills"]) == (0, 0, 0, kills)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.serial  # other tests would double the failover times
def test_pushes_resume_promptly_after_a_primary_dies_or_freezes(tmp_path: Path, seed: int) -> None:
    found = chaos("recovery", "--times", "3", "--seed", str(seed), directory=tmp_path)
    assert [one["times"] for one in found] == [3] * 4


@pytest.mark.long
@pytest.mark.timeout(300)
def test_surviving_peers_leak_no_resources(tmp_path: Path, seed: int) -> None:
    (found,) = chaos("soak", "--seconds", "90", "--seed", str(seed), directory=tmp_path)
    assert found["kills"] > 10
