"""The versions that stay when a follow run collects its garbage after each commit."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest

from paramserver.checkpoint import Version
from paramserver.checkpoint.retention import SECONDS_PER_DAY, Retention, Summary, retained


def kept_after(commits: Iterable[tuple[float, str]], days: int = 7) -> set[int]:
    """Return the numbers that stay, given the pause before each version and its file."""
    log: list[Summary] = []
    now = 0.0
    for number, (pause, file) in enumerate(commits, 1):
        now += pause
        log.insert(0, Summary(str(number), {}, Version(number=number, time=now, file=file)))
        kept = {one.folder for one in retained(log, Retention(2, 5, days))}
        log = [one for one in log if one.folder in kept]
    return {int(one.folder) for one in log}


@pytest.mark.parametrize("quiet", [3, 600, 400 * SECONDS_PER_DAY])
def test_the_version_before_a_burst_stays(quiet: float, rng: np.random.Generator) -> None:
    pauses = [*[60] * 50, quiet, *rng.uniform(0, 1.5, 1000), 3600, *[0.1] * 50]
    kept = kept_after((pause, "part") for pause in pauses)
    assert {1, 50} <= kept
    assert len(kept) < 30


def test_the_version_before_a_folder_stays_without_a_pause() -> None:
    files = [f"dt={day}/country={part}/part" for day in range(3) for part in range(40)]
    assert kept_after((0.1, file) for file in files) == {1, 40, 80, *range(116, 121)}


def test_bursts_expire_with_their_days() -> None:
    commits = [(pause, "part") for pause in [0, 3600, *[1000] * 200]]
    assert min(kept_after(commits, days=1)) > 100
    assert len(kept_after(commits, days=0)) == 5
