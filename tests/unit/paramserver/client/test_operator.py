"""How long `paramserver runs checkpoint` waits, on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.client.operator import Operator
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import RunEntry, ScriptPlacement, SliceBlock, TableEntry
from paramserver.cluster.map_view import LocalMap, MapView
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member
from paramserver.errors import NotReady, RequestFailed, Unreachable
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import CheckpointRequested, RequestCheckpoint, RunStatus
from tests.harness.runs import spec
from tests.harness.virtual_time import VirtualLoop, elapse, virtual_loop

HOUR = 3600.0


def wait_for_checkpoint(after_an_hour: Callable[[MapView, Any], None], *progress: Any) -> str:
    """Request a checkpoint from a scheduler at which nothing happens for an hour."""
    view = MapView()
    view.map = ClusterMap(
        revision=1,
        members=(Member(name="shard", incarnation=1, address="shard:1"),),
        tables={
            "r/model": TableEntry(
                spec=TableSpec(size=9), attempt=1, blocks=(SliceBlock(1, (0,), 1),)
            )
        },
        runs={"r": RunEntry(name="r", attempt=1, tables=("r/model",), chain=(0,), chain_version=1)},
    )
    state = describe(TableRun(spec("bsp"), 0.0), 0.0)

    class Scheduler:
        async def request(self, address: str, message: object, **_: object) -> object:
            if isinstance(message, RequestCheckpoint):
                return CheckpointRequested(1)
            await elapse(2.5)
            if virtual_loop().time() > HOUR:
                after_an_hour(view, state)
            return RunStatus(revision=1, state=state)

    arguments: Any = Scheduler(), LocalMap(view), PeerId("me", 1), 10.0
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(Operator("local", *arguments).checkpoint(*progress))


def finish(view: MapView, state: Any) -> None:
    state["checkpoint"].update(number=1, directory="/saved")


def test_slow_checkpoint_is_awaited() -> None:
    assert wait_for_checkpoint(finish) == "/saved"


def test_progress_is_reported_while_waiting() -> None:
    lines: list[str] = []
    wait_for_checkpoint(finish, lines.append)
    assert HOUR / 15 < len(lines) <= HOUR / 10
    assert lines[0].startswith("waiting for the checkpoint: 10 s so far; run r is in phase ")


def test_wait_fails_when_the_run_is_gone() -> None:
    def withdraw(view: MapView, state: Any) -> None:
        view.map = ClusterMap(revision=2)

    with pytest.raises(NotReady, match="run r has ended"):
        wait_for_checkpoint(withdraw)


def test_the_dead_driver_of_a_script_is_named() -> None:
    def refuse(view: MapView, state: Any) -> None:
        script = ScriptPlacement(driver_address="driver:1", reducers=(), reducers_version=1)
        entry = RunEntry(
            name="r",
            attempt=1,
            tables=(),
            chain=(),
            chain_version=1,
            driver=("driver", 1),
            script=script,
        )
        view.map = ClusterMap(revision=2, runs={"r": entry})
        raise Unreachable("cannot reach driver:1")

    with pytest.raises(RequestFailed, match=r"driver does not respond.*--resume.*driver:1"):
        wait_for_checkpoint(refuse)
