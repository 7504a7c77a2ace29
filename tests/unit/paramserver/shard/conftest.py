"""Fixtures of the shard's unit tests."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from paramserver.shard import memory


@pytest.fixture
def pooled(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Pool arrays of any size, and turn off the cycle collector, on which reuse must not depend."""
    monkeypatch.setattr(memory, "MIN_POOLED_SIZE", 1)
    gc.disable()
    yield
    gc.enable()
