"""The process that cleans up after a launcher."""

import os
import signal
from pathlib import Path

from paramserver.launch.guardian import Guardian


def test_cleanup_runs_once_and_only_when_asked_despite_signals(tmp_path: Path) -> None:
    guardian = Guardian(["mkdir", str(tmp_path / "cleaned")])  # would fail a second time
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        os.killpg(guardian.group, number)
    assert not (tmp_path / "cleaned").exists()
    assert guardian.clean_up(60)
    assert guardian.clean_up(60)
    assert (tmp_path / "cleaned").exists()


def test_failed_cleanup_is_reported() -> None:
    assert not Guardian(["false"]).clean_up(60)
