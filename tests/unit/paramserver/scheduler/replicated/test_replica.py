"""Replication of commands and snapshots between scheduler replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.base.waiting import cancel_and_wait
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.cluster.sender import LinkMonitor
from paramserver.coordination.member_info import Member
from paramserver.errors import WrongAttempt
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.wire.codec import MAX_MESSAGE_SIZE
from paramserver.rpc.wire.handshake import Identity
from paramserver.scheduler.machine.events import EvalStatsReceived, Tick
from paramserver.scheduler.messages import RequestCheckpoint
from paramserver.scheduler.replicated.replica import RunReplica
from paramserver.shard.replication.messages import ReplicateCommands
from tests.harness.runs import spec

ME = Identity("cluster", "scheduler", 1)
SPEC = spec(timeout=5.0)
NAMES = ("first", "second", "third")


class Links:
    """In-process channels to replicas by name. Clearing `cut` blocks requests to "second"."""

    def __init__(self) -> None:
        self.members: dict[str, RunReplica] = {}
        self.broken = LinkMonitor(asyncio.get_running_loop().time)
        self.cut = asyncio.Event()
        self.cut.set()

    async def request(self, address: str, message: Any, body: Any = (), **how: Any) -> Any:
        if address == "second:1":
            await self.cut.wait()
        member = self.members[address.removesuffix(":1")]

        def answer(request: Any) -> Any:
            return member.handlers[type(request.message)](request)

        how.pop("replication", None)  # it only selects a connection
        return await LoopbackChannel(ME, answer, ReceiveBudget()).request(message, body, **how)


def position(chain_version: int, *chain: str, me: str, joining: bool = False) -> Position:
    at = chain.index(me)
    successor = PeerId(chain[at + 1], 1) if at + 1 < len(chain) else None
    role = ReplicaRole.BACKUP if at else ReplicaRole.PRIMARY
    if joining and successor is None:
        role = ReplicaRole.JOINING
    return Position(chain_version, role, successor, joining and at == len(chain) - 2, at)


@asynccontextmanager
async def chain(*names: str, joining: bool = False) -> AsyncIterator[Links]:
    """Run a chain of the named replicas; with `joining`, the last one is still catching up."""
    links = Links()
    view = MapView()
    members = tuple(Member(name=name, incarnation=1, address=f"{name}:1") for name in NAMES)
    view.update(ClusterMap(revision=1, members=members))
    loop = asyncio.get_running_loop()
    for name in names:
        links.members[name] = RunReplica(
            SPEC,
            position(1, *names, me=name, joining=joining),
            links,  # type: ignore[arg-type]
            view,
            links.broken,
            clock=loop.time,
        )
    tasks = [asyncio.create_task(member.replicate()) for member in links.members.values()]
    try:
        yield links
    finally:
        for task in tasks:
            await cancel_and_wait(task)


async def wait_committed(member: RunReplica) -> None:
    replica = member.replicated.replica
    assert await member.changes.until(lambda: replica.commit_index == replica.last_index, 5.0)


async def test_large_commands_are_replicated() -> None:
    async with chain(*NAMES) as links:
        first, *others = links.members.values()
        first.replicated.handle(EvalStatsReceived(1, bytes(2 * MAX_MESSAGE_SIZE)), 0.0)
        first.replicated.handle(Tick(), 0.0)
        assert not [*first.replicated.pop_committed()]
        await wait_committed(first)
        assert [one.number for one in first.replicated.pop_committed()] == [1, 2]
        assert all(one.replicated.run == first.replicated.run for one in others)


async def test_joining_replica_applies_each_command_once() -> None:
    async with chain("first", "second", joining=True) as links:
        first, second = links.members.values()
        await asyncio.sleep(0)
        first.replicated.handle(Tick(), 0.0)
        # Append another command just after the primary has started sending its snapshot.
        asyncio.get_running_loop().call_soon(first.replicated.handle, RequestCheckpoint("run"), 0.0)
        replica = first.replicated.replica
        assert await first.changes.until(
            lambda: replica.successor_caught_up and replica.last_index == 2, 5.0
        )
        assert second.replicated.run == first.replicated.run


async def test_reconfiguration_bypasses_an_unresponsive_replica() -> None:
    async with chain(*NAMES) as links:
        first, _, third = links.members.values()
        links.cut.clear()
        first.replicated.handle(Tick(), 0.0)
        await asyncio.sleep(0)
        for member, name in ((first, "first"), (third, "third")):
            member.reconfigure(position(2, "first", "third", me=name))
        await wait_committed(first)
        assert third.replicated.run.commands == 1


async def test_commands_of_another_attempt_are_rejected() -> None:
    async with chain("first", "second") as links:
        how = {"timeout": 1.0, "attempt": SPEC.attempt}
        ask = ReplicateCommands("run", 1, 0, 0)
        with pytest.raises(WrongAttempt):
            await links.request("second:1", ask, **how | {"attempt": 7})
