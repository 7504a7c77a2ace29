"""Links that break while a cluster works: nothing stands still for long, and every push counts once."""

from __future__ import annotations

from pathlib import Path

from tests.harness.faults.links import play


async def test_work_goes_on_over_broken_links_and_every_push_counts_once(
    seed: int, tmp_path: Path
) -> None:
    outcomes = [outcome async for outcome in play(seed, 5, tmp_path)]
    assert sum(outcome.faults for outcome in outcomes) == 5
    assert [outcome.wrong for outcome in outcomes] == [[], [], []]
