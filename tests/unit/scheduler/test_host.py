"""The state of a run as a peer without its scheduler gets it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.scheduler.host import SchedulerHost
from tests.harness.run_states import epoch_end, state

TOLD = state(epoch_end(1), run="r", loss=0.5, error=None, stopped_because=None)


def host_that_hears(answer: dict[str, Any]) -> SchedulerHost:
    """Return the host of a peer to which the run's scheduler, on another peer, gives this answer."""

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
    found = await host_that_hears(TOLD).fetch_summary()
    assert found is not None
    assert found["events"] == TOLD["events"]


@pytest.mark.parametrize("strange", [{"phase": None}, {"workers": 3}, {"events": [{}]}])
async def test_a_state_that_cannot_be_read_is_none(strange: dict[str, Any]) -> None:
    assert await host_that_hears({**TOLD, **strange}).fetch_summary() is None
