"""What ``paramserver check`` says that it is waiting for."""

from __future__ import annotations

from pathlib import Path

from nodes.frameworks.check.journal import Instructions, JournalEntry, RehearsalJournal
from nodes.frameworks.check.scenarios import KILL, REPEAT
from nodes.frameworks.check.session import _awaited


def test_a_pause_does_not_wait_for_a_new_worker(tmp_path: Path) -> None:
    journal = RehearsalJournal(tmp_path / "journal")
    journal.create(Instructions(epochs=3, steps=6, timeout=600.0))
    journal.append(JournalEntry("step", step=9))
    journal.append(JournalEntry("fault", step=9))
    assert _awaited(REPEAT, journal) == "the code after step 9"
    assert _awaited(KILL, journal) == "a new worker"
