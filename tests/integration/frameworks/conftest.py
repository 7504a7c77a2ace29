"""These tests import their framework at the top, so the default tier must not collect them."""

import pytest


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return True if "not integration" in config.option.markexpr else None


@pytest.fixture
def several_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let PyTorch workers be threads. A run would otherwise refuse the other threads' optimizers."""
    monkeypatch.setattr("nodes.frameworks.torch.run._contexts.add", lambda _: None)
