"""What may happen to a simulated cluster while it works, and how it ends again."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from paramserver.coordination.store.interface import ANY, Create, Delete, Set
from paramserver.coordination.store.messages import Transact
from paramserver.errors import StoreError
from tests.harness.simulation.cluster import Cluster, Member

SLOW_DISK = 20.0
"""Seconds for which a disk is slow."""
SLOW_DEVICE = 3.0
"""The most timeouts that a computation takes on a slow device."""


class Fault(NamedTuple):
    """A fault of a ``kind``: when it begins after the run did, and for how many ``seconds`` it lasts.

    It concerns ``who``, and for links ``other`` too.
    """

    kind: str
    at: float
    seconds: float
    who: str
    other: str

    def __str__(self) -> str:
        return f"{self.kind} {self.who}/{self.other} at {self.at:.2f} for {self.seconds:.2f} s"


async def inflict(cluster: Cluster, fault: Fault) -> None:
    """Wait until a fault's time has come, have it happen, and end it."""
    await asyncio.sleep(fault.at)
    cluster.note(f"fault: {fault}")
    await _FAULTS[fault.kind](cluster, fault)
    cluster.note(f"over: {fault.kind}")


async def _cut(cluster: Cluster, fault: Fault) -> None:
    """Break every link between two peers."""
    cluster.fabric.cut(fault.who, fault.other)


async def _deafen(cluster: Cluster, fault: Fault) -> None:
    """Have the links of two peers lose one direction, as when a firewall forgets them."""
    cluster.fabric.deafen(fault.who, fault.other)


async def _silence(cluster: Cluster, fault: Fault) -> None:
    """Let nothing through in one direction."""
    direction = fault.who, fault.other
    cluster.fabric.silent.add(direction)
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        cluster.fabric.hear(direction)


async def _lossy(cluster: Cluster, fault: Fault) -> None:
    """Have requests and replies lost on all links."""
    before, cluster.fabric.lossy = cluster.fabric.lossy, 0.05
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        cluster.fabric.lossy = before


async def _freeze(cluster: Cluster, fault: Fault) -> None:
    """Let one peer stand still."""
    await _stand_still(cluster, [cluster.member(fault.who)], fault.seconds)


async def _freeze_all(cluster: Cluster, fault: Fault) -> None:
    """Let all peers stand still at once, as a machine that is suspended does."""
    await _stand_still(cluster, [cluster.host, *cluster.members], fault.seconds)


async def _stand_still(cluster: Cluster, members: list[Member], seconds: float) -> None:
    loop = cluster.fabric.loop
    processes = [one.process for one in members if not one.process.frozen]
    for process in processes:
        loop.freeze(process)
    try:
        await asyncio.sleep(seconds)
    finally:
        for process in processes:
            loop.thaw(process)


async def _crash(cluster: Cluster, fault: Fault) -> None:
    """End one peer, and start it again; the host's coordinator would be gone for good."""
    member = cluster.member(fault.who)
    if member is cluster.host or member.down:
        return
    member.crash(silently=fault.other == "host")
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        member.start()


async def _slow_disk(cluster: Cluster, fault: Fault) -> None:
    """Have checkpoints take long."""
    process = cluster.host.process
    before, process.disk = process.disk, fault.seconds
    try:
        await asyncio.sleep(SLOW_DISK)
    finally:
        process.disk = before


async def _slow_device(cluster: Cluster, fault: Fault) -> None:
    """Have one peer's computations take long, while it lives and hears."""
    process = cluster.member(fault.who).process
    process.work = SLOW_DEVICE * cluster.config.cluster.timeout
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        process.work = cluster.work


async def _depose(cluster: Cluster, fault: Fault) -> None:
    """End the leader's session, or its term alone, when its next map arrives, or after a while.

    The leader learns of that later than the coordinator, and others may lead before.
    """
    hooks = cluster.fabric.foresee

    def depose() -> None:
        hooks.remove(foresee)
        leading = cluster.leading()
        if leading is None:
            return
        path, owner = leading
        if fault.other == "host":
            cluster.tree.end(owner)
        else:
            cluster.write(Delete(path, ANY))

    def foresee(asked: object) -> None:
        if isinstance(asked, Transact) and cluster.writes_map(asked):
            depose()

    hooks.append(foresee)
    try:
        await asyncio.sleep(fault.seconds)
        if foresee in hooks:
            depose()
    finally:
        if foresee in hooks:
            hooks.remove(foresee)


async def _old_map(cluster: Cluster, fault: Fault) -> None:
    """Bring the coordinator's first map back, as from a backup."""
    cluster.write(Set(f"{cluster.base}/map", cluster.first_map, ANY))


async def _foreign_documents(cluster: Cluster, fault: Fault) -> None:
    """Write what is no document of this release into the coordinator, and take it away again."""
    base = cluster.base
    written: list[str] = []
    for path in (
        f"config/{fault.who}",
        f"outcomes/{fault.other}",
        "members/stranger",
        "election/x",
    ):
        data = cluster.fabric.loop.random.choice((b"", b"\xff\x00", b"[]", b'{"version": 99}'))
        try:
            cluster.write(Create(f"{base}/{path}", data))
            written.append(f"{base}/{path}")
        except StoreError:
            continue  # the folder is not there yet
    try:
        await asyncio.sleep(fault.seconds)
    finally:
        for path in written:
            with contextlib.suppress(StoreError):  # the leader may have cleared it away
                cluster.write(Delete(path, ANY))


_FAULTS: dict[str, Callable[[Cluster, Fault], Awaitable[None]]] = {
    "cut": _cut,
    "deafen": _deafen,
    "silence": _silence,
    "lossy": _lossy,
    "freeze": _freeze,
    "freeze all": _freeze_all,
    "crash": _crash,
    "slow disk": _slow_disk,
    "slow device": _slow_device,
    "depose": _depose,
    "old map": _old_map,
    "foreign documents": _foreign_documents,
}
KINDS = tuple(_FAULTS)
