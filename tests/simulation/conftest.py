import pytest


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the real waits for the disk, because a simulated crash does not lose the page cache."""
    monkeypatch.setattr("os.fsync", lambda _: None)
