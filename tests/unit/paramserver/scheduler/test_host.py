"""Routing requests to the schedulers on a peer, and fetching a summary from another peer."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.cluster.sender import LinkMonitor
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.coordination.member_info import Member
from paramserver.errors import UnknownTable
from paramserver.rpc.wire.registry import decode, encode
from paramserver.scheduler.host import SchedulerHost
from paramserver.scheduler.machine.report import summarize
from paramserver.scheduler.messages import SummarizeRun, WatchRun
from tests.harness.run_states import epoch_end, state

STATUS = state(epoch_end(1), run="r", loss=0.5, error=None, stopped_because=None)


def host_with_reply(answer: dict[str, Any]) -> SchedulerHost:
    """Return a host whose remote scheduler replies with the given status."""

    class Links:
        async def request(self, _: str, message: SummarizeRun, **__: object) -> Any:
            return decode(*encode(summarize(answer, message.after)))

    spec = TableRunSpec(name="r", table=TableSpec(size=10), examples=10)
    placed = ClusterMap().with_run(spec, [Member(name="a", incarnation=1, address="a:1")])
    links = Links()
    view = SimpleNamespace(map=placed)
    no: Any = None
    return SchedulerHost(PeerId("me", 1), links, view, {}, no, no, timeout=1.0)  # type: ignore[arg-type]


async def test_remote_run_document_is_read() -> None:
    result = await host_with_reply(STATUS).fetch_summary("r")
    assert result is not None
    assert result["events"] == STATUS["events"]


async def test_summary_omits_the_events_that_were_seen() -> None:
    status = state(epoch_end(1), epoch_end(2), loss=0.5, waits_for="its turn")
    first, second = status["events"]
    result = await host_with_reply(status).fetch_summary("r", after=first["seq"])
    assert (result["events"], result["waits_for"]) == ([second], "its turn")


@pytest.mark.parametrize("invalid", [{"phase": None}, {"events": [{"seq": 1}]}])
async def test_invalid_summary_returns_none(invalid: dict[str, Any]) -> None:
    assert await host_with_reply({**STATUS, **invalid}).fetch_summary("r") is None


async def test_requests_reach_the_scheduler_of_the_run_that_they_name() -> None:
    me = Member(name="a", incarnation=1, address="a:1")
    specs = {name: TableRunSpec(name=name, table=TableSpec(size=10), examples=10) for name in "rs"}
    view = MapView()
    no = Any
    handlers: dict[type, Any] = {}

    async def config(run: str) -> dict[str, object]:
        return specs[run].model_dump(mode="json")

    async def adopt(cluster_map: ClusterMap) -> None:
        view.update(cluster_map)
        host.reconcile(cluster_map, group)
        for _ in range(10):  # replicas start and stop without I/O
            await asyncio.sleep(0)

    async def served(run: str) -> object:
        response = await handlers[WatchRun](SimpleNamespace(message=WatchRun(run=run, after=-1)))
        return response.message.state["run"]

    host = SchedulerHost(me.id, no, view, handlers, config, LinkMonitor(float), timeout=1.0)  # type: ignore[arg-type]
    async with asyncio.TaskGroup() as group:
        await adopt(view.map.with_run(specs["r"], [me]).with_run(specs["s"], [me]))
        assert [await served("s"), await served("r")] == ["s", "r"]
        await adopt(view.map.without_run("r"))
        assert await served("s") == "s"
        with pytest.raises(UnknownTable):
            await served("r")
        await adopt(view.map.without_run("s"))
    assert handlers == {}
