"""Requests of an operator to a run under way, through any peer of its cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from paramserver.base.identity import new_identity
from paramserver.client.connect import Client
from paramserver.client.retry import SCHEDULER_UNAVAILABLE, retry_until
from paramserver.config.sections import ClusterConfig
from paramserver.coordination.connecting import looking_in
from paramserver.coordination.coordinator import MemberInfo
from paramserver.errors import NotReady
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.wire.handshake import Identity
from paramserver.wire.messages.run_document import RunDocument
from paramserver.wire.messages.scheduler import (
    RequestCheckpoint,
    SetBatchSize,
    WatchRun,
)
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")

PROGRESS_INTERVAL = 10.0
"""Seconds between progress reports while waiting for a checkpoint."""


class Operator(Client):
    """A client that also sends requests to the scheduler of the cluster's run."""

    @property
    def run(self) -> str:
        """The name of the run under way.

        Raises:
            NotReady: there is none.
        """
        entry = self._maps.view.map.run
        if entry is None:
            raise NotReady(f"cluster {self._cluster} has no run under way")
        return entry.name

    async def state(self) -> RunDocument | None:
        """Return the state of the run under way; see `paramserver.scheduler.report.describe`.

        None if there is no run.
        """
        run = (await self.cluster_map()).run
        if run is None:
            return None
        try:
            status = await self._ask(run.name, WatchRun(run=run.name, after=-1))
        except NotReady:  # it ended meanwhile
            return None
        return status.state

    async def checkpoint(self, report: Callable[[str], None] = lambda _: None) -> str:
        """Ask the run's driver to write a checkpoint, and wait for it.

        There is no overall time limit: the wait lasts as long as the run exists and its driver keeps
        polling the scheduler.

        Args:
            report: Called with a line of progress every `PROGRESS_INTERVAL` seconds.

        Returns:
            The checkpoint's directory on the driver's machine.

        Raises:
            NotReady: The checkpoint could not be written, the run ended, or the driver is silent.
            RequestFailed: The scheduler was unreachable for the client's timeout.
        """
        run = self.run
        asked = await self._ask(run, RequestCheckpoint(run=run))
        serial = -1
        loop = asyncio.get_running_loop()
        start = reported = loop.time()
        while True:
            status = await self._ask(run, WatchRun(run=run, after=serial))
            serial = status.serial
            made = status.state["checkpoint"]
            if made["number"] >= asked.number:
                if made["error"] is not None:
                    raise NotReady(made["error"])
                return str(made["folder"])
            if status.state["phase"] == "finished":
                raise _ended(run)
            if status.driver_silent:
                raise NotReady(
                    f"the driver of run {run} is not responding, so it cannot write a checkpoint: "
                    "check the process that started the run"
                )
            if (now := loop.time()) - reported >= PROGRESS_INTERVAL:
                reported = now
                report(
                    f"waiting for the checkpoint: {now - start:.0f} s so far; run {run} is in phase "
                    f"{status.state['phase']} after {status.state['steps']:,} steps"
                )
            await asyncio.sleep(0.1)

    async def set_batch_size(self, size: int) -> None:
        """Change the run's minibatch, from the next step or lease on.

        Raises:
            Refused: it is no minibatch of this run.
        """
        run = self.run
        await self._ask(run, SetBatchSize(run=run, batch_size=size))

    async def _ask(self, run: str, message: RequestMessage[A]) -> A:
        """Ask the run's scheduler, wherever it is by then."""

        async def once(left: float) -> A | None:
            placed = self._maps.view.map
            scheduler = placed.scheduler()
            if placed.run is None or placed.run.name != run or scheduler is None:
                return None
            return await self._pool.request(scheduler.address, message, timeout=left)

        answer = await retry_until(self._maps, self._until(), once, SCHEDULER_UNAVAILABLE)
        if answer is None:
            raise _ended(run)
        return answer


def _ended(run: str) -> NotReady:
    return NotReady(
        f"run {run} has ended or lost its driver: its last checkpoint is in the run's directory"
    )


async def list_members(cluster: ClusterConfig, join: str | None, secret: bytes) -> list[MemberInfo]:
    """Return a cluster's peers, from the coordinator at ``join``, else from the cluster's ZooKeeper.

    Raises:
        NotReady: there is none, or the coordinator cannot be reached.
        AuthenticationFailed: it refuses the credentials.
    """
    me = new_identity(None)
    identity = Identity(cluster.name, me.name, me.incarnation, "client")
    async with looking_in(cluster, join, TcpNetwork(identity, secret)) as coordinator:
        members = await coordinator.members.read()
    if not members:
        raise NotReady(f"cluster {cluster.name} has no peer now")
    return members
