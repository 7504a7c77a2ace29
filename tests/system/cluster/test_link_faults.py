"""Link faults cause no long stalls, and every push is applied exactly once."""

from __future__ import annotations

from pathlib import Path

from tests.harness.faults.links import run_trial


async def test_pushes_continue_exactly_once_under_link_faults(seed: int, tmp_path: Path) -> None:
    outcomes = [outcome async for outcome in run_trial(seed, 5, tmp_path)]
    assert sum(outcome.faults for outcome in outcomes) == 5
    assert [outcome.failures for outcome in outcomes] == [[], [], []]
