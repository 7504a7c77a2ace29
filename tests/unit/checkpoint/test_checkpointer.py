"""What a snapshot of a run asks of the scheduler and the shards."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.checkpoint.checkpointer import Checkpointer
from paramserver.client.capture import TableState
from paramserver.errors import NotReady
from paramserver.wire.messages.scheduler import SnapshotAt
from tests.harness.runs import spec
from tests.harness.virtual_time import VirtualLoop, elapse, virtual_loop


async def test_no_primary_that_was_deposed_before_the_state_is_asked_for_its_weights() -> None:
    """The driver may learn of a failover later than the workers whose pushes the state counts."""
    asked: list[object] = []

    class Links:
        async def request(self, *_: Any, **__: Any) -> SnapshotAt:
            return SnapshotAt(step=None, state={}, chain_version=7)

    class Client:
        async def wait_for_chain_version(self, chain_version: int) -> None:
            asked.append(chain_version)

        async def capture(self, step: int | None, **_: Any) -> TableState:
            asked.append("capture")
            return TableState(np.zeros(10, np.float32), (), np.zeros((1, 2), np.int64))

    links: Any = Links()
    client: Any = Client()
    checkpointer = Checkpointer(
        spec("asp", microbatches=1), links, client, str, Path(), lambda *_: None, keep=1
    )
    await checkpointer.take_snapshot()
    assert asked == [7, "capture"]


async def take_a_snapshot_that_no_shard_begins() -> None:
    class Links:
        async def request(self, *_: Any, **__: Any) -> SnapshotAt:
            await elapse(1.0)
            return SnapshotAt(step=5, state={"step": 5} if virtual_loop().time() > 3600 else None)

    class Client:
        async def capture(self, *_: Any, **__: Any) -> TableState:
            await elapse(1e9)
            raise AssertionError

    links: Any = Links()
    client: Any = Client()
    run = spec("bsp")
    checkpointer = Checkpointer(run, links, client, str, Path(), lambda *_: None, keep=1)
    with pytest.raises(NotReady, match="did not begin step 5"):
        await checkpointer._take_at(5)
    assert 3600 < virtual_loop().time() < 3600 + 3 * run.recovery_timeout


def test_a_snapshot_waits_for_a_slow_step_and_not_for_one_that_never_begins() -> None:
    """The primary may die with the microbatches of the last step, when no worker is left to repeat them."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(take_a_snapshot_that_no_shard_begins())
