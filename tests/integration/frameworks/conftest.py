"""Fixtures of the tests of PyTorch and JAX scripts."""

import multiprocessing
import sys
from collections.abc import Iterator

import pytest

# A DataLoader's processes come from a fork server, and each would import PyTorch.
multiprocessing.set_forkserver_preload(["torch"])


@pytest.fixture(autouse=True)
def _forget_runs() -> Iterator[None]:
    """Keep a run that has failed within a step from refusing the optimizers of later tests."""
    yield
    module = sys.modules.get("nodes.frameworks.torch.run")
    if module is not None:
        module._contexts.clear()
        module._local_runs.clear()


@pytest.fixture
def several_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let PyTorch workers be threads. A run would otherwise refuse the other threads' optimizers."""
    monkeypatch.setattr("nodes.frameworks.torch.run._contexts.add", lambda _: None)
