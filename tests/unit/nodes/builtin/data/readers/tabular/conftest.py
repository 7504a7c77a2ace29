import pytest

from nodes.builtin.data.readers.tabular import database, spool


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make tables of a few thousand rows span many batches, and spool them to disk."""
    monkeypatch.setattr(database, "BATCH_BYTES", 1)
    monkeypatch.setattr(spool, "MEMORY_BYTES", 1)
