"""Tests of how the suite ``torch`` derives the cost of kills from the script's log."""

from typing import Any

from scripts.benchmarks.harness.results import Timeline
from scripts.benchmarks.suites.torch.runs import UnderKills, under_kills

BATCH = 10


def lines(*points: tuple[float, int, int]) -> list[dict[str, Any]]:
    return [{"time": time, "step": step, "examples": examples} for time, step, examples in points]


BEFORE = lines((0, 0, 0), (7, 1, 10), (8, 2, 20), (8, 2, 20), (9, 3, 30), (10, 4, 40))
"""Its first step is longer than any pause below, and must not count."""


def test_repeated_steps_are_part_of_the_pause() -> None:
    log = BEFORE + lines((13, 2, 20), (14, 3, 30), (15, 4, 40), (16, 5, 50), (19, 6, 60))
    timeline = Timeline(kills=[0, 2], progress=[(0, 0), (6, 10), (7, 10)])
    expected = UnderKills(seconds=7 / 10, pause=5, lost=0, timeline=timeline)
    assert under_kills(log, [10, 12], 17, BATCH) == expected


def test_a_run_that_never_recovers_pauses_until_the_end() -> None:
    assert under_kills(BEFORE, [10], 15, BATCH).pause == 4


def test_examples_that_are_not_in_the_weights_are_lost() -> None:
    log = BEFORE + lines((11, 5, 45), (12, 6, 55), (13, 7, 65), (14, 8, 75))
    result = under_kills(log, [10], 14, BATCH)
    assert (result.seconds, result.pause, result.lost) == (4 / 35, 0, 5)
