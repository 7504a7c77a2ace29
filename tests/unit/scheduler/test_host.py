"""Fetching a run's summary from a scheduler on another peer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.scheduler.host import SchedulerHost
from tests.harness.run_states import epoch_end, state

STATUS = state(epoch_end(1), run="r", loss=0.5, error=None, stopped_because=None)


def host_with_reply(answer: dict[str, Any]) -> SchedulerHost:
    """Return a host whose remote scheduler replies with the given status."""

    class Links:
        async def request(self, *_: object, **__: object) -> Any:
            return SimpleNamespace(state=answer)

    placed = SimpleNamespace(
        run=SimpleNamespace(name="r"), scheduler=lambda: SimpleNamespace(address="a:1")
    )
    links, view = (Links(), SimpleNamespace(map=placed))
    no: Any = None
    return SchedulerHost(PeerId("me", 1), links, view, {}, no, no, timeout=1.0)  # type: ignore[arg-type]


async def test_remote_run_document_is_read() -> None:
    result = await host_with_reply(STATUS).fetch_summary()
    assert result is not None
    assert result["events"] == STATUS["events"]


@pytest.mark.parametrize("invalid", [{"phase": None}, {"workers": 3}, {"events": [{}]}])
async def test_invalid_summary_returns_none(invalid: dict[str, Any]) -> None:
    assert await host_with_reply({**STATUS, **invalid}).fetch_summary() is None
