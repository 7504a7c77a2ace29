"""Answers a scheduler that asks whether its run may train on a single host.

The driver takes a checkpoint, sees to it that this one and the later ones would survive that host, and
tells the scheduler where they are. If it cannot, or no longer can, it tells the scheduler why not.
`paramserver.scheduler.machine.safeguard` is the other end.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from paramserver.base import POLL_INTERVAL, Notifier
from paramserver.checkpoint import Manifest
from paramserver.config import RunSpec
from paramserver.errors import NotReady, ParamserverError
from paramserver.rpc import RequestMessage
from paramserver.scheduler.messages import (
    MAX_REASON_CHARS,
    Directive,
    LoneHost,
    RequestCheckpoint,
    SetSafeguard,
)
from paramserver.training.context import PeerContext, ask_scheduler
from paramserver.training.copies.sender import CopySender

if TYPE_CHECKING:
    from paramserver.training.driver.plan import BasePlan


CopyCheckpoint = Callable[[Manifest], Awaitable[str]]
"""Waits until another machine has a checkpoint, and returns its place; or raises `NotReady`."""


@dataclass(frozen=True, slots=True)
class DriverSite:
    """Callbacks that tell a driver about its hosts. The code that starts the driver provides them.

    Attributes:
        obstacle: Takes the names of a host's peers, and returns why the run must not depend on it.
        is_own_host: Returns True if an address may be one of the driver's machine. It may block.
        standby: Set if a daemon copies the run anyway, as it does over SSH.
    """

    obstacle: Callable[[Collection[str]], str | None]
    is_own_host: Callable[[str], bool]
    standby: CopyCheckpoint | None = None


class CopyKeeper:
    """Keeps the checkpoints of a run safe from the loss of its lone host.

    Its waits end with the attempt, whose driver bounds how long the scheduler may be unreachable.
    """

    _directive: Directive

    def __init__(self, plan: BasePlan[RunSpec], spec: RunSpec, peer: PeerContext) -> None:
        assert plan.log is not None
        self._plan = plan
        self._log = plan.log
        self._spec = spec
        self._peer = peer
        self._sender = CopySender(spec, peer, plan.log, self._is_own_host)
        self._changes = Notifier()
        self._lone: LoneHost | None = None
        self._task: asyncio.Task[None] | None = None
        self.delete_copy = self._sender.delete

    def observe(self, directive: Directive, group: asyncio.TaskGroup) -> None:
        """Start or stop protecting checkpoints, in ``group``, if the run's lone host has changed."""
        self._directive = directive
        self._changes.notify()
        if directive.lone_host != self._lone:
            self.stop()
            self._lone = directive.lone_host
            if self._lone is not None:
                self._task = group.create_task(self._answer(self._lone))

    def stop(self) -> None:
        """Cancel the work in progress. Any copy stays."""
        self._lone = None
        if self._task is not None:
            self._task.cancel()

    async def _answer(self, lone: LoneHost) -> None:
        members = self._peer.coordinator.members.current.values()
        names = [one.name for one in members if one.host == lone.host]
        obstacle = self._plan.site.obstacle(names) if self._plan.site is not None else None
        try:
            if obstacle is None:
                await self._keep(lone)
        except NotReady as error:
            obstacle = f"no second machine gets its checkpoints ({error})"[:MAX_REASON_CHARS]
        await self._request(SetSafeguard(self._spec.name, lone.number, None, obstacle))

    async def _keep(self, lone: LoneHost) -> None:
        """Keep checkpoints safe from the loss of a lone host, and tell the scheduler where they are.

        The method runs until it is cancelled, or raises `NotReady` once that is no longer possible.
        """
        is_own = await self._is_own_host(lone.host)
        await self._take_checkpoint()
        reported = None
        while True:
            if self._directive.state["checkpoint"]["error"] is not None:
                await self._take_checkpoint()  # moving slices can make a single one fail
            interval = self._plan.checkpoint_interval
            longer = " or more" if self._plan.adapts_interval else ""
            place = f"every {interval:g} s{longer}, kept {await self._secure(is_own=is_own)}"
            if place != reported:
                await self._request(SetSafeguard(self._spec.name, lone.number, place, None))
                reported = place
            await asyncio.sleep(POLL_INTERVAL)

    async def _take_checkpoint(self) -> None:
        """Wait for a new checkpoint, and raise `NotReady` if two in a row have failed."""
        has_failed = self._directive.state["checkpoint"]["error"] is not None
        reply = await self._request(RequestCheckpoint(self._spec.name))
        while not await self._changes.until(
            lambda: self._directive.state["checkpoint"]["number"] >= reply.number, POLL_INTERVAL
        ):
            pass
        error = self._directive.state["checkpoint"]["error"]
        if has_failed and error is not None:
            raise NotReady(error)

    async def _secure(self, *, is_own: bool) -> str:
        """Make sure that the newest checkpoint exists outside the lone host, and describe where it is.

        ``is_own`` is True if the lone host is the driver's machine. A local checkpoint is then copied
        to another host.
        """
        checkpoints = self._log.checkpoints
        if self._log.newest is None:
            raise NotReady("the run has none")
        if self._plan.url is not None or checkpoints.directory.identity is not None:
            return f"in {checkpoints.location}"
        if not is_own:
            return "on the driver's machine"
        site = self._plan.site
        if site is not None and site.standby is not None:
            return await site.standby(self._log.newest)
        return await self._sender.copy(self._log.newest)

    async def _is_own_host(self, host: str) -> bool:
        if host == self._peer.address.rpartition(":")[0]:
            return True
        site = self._plan.site
        return site is not None and await asyncio.to_thread(site.is_own_host, host)

    async def _request[A](self, request: RequestMessage[A]) -> A:
        while True:
            with contextlib.suppress(ParamserverError):
                return await ask_scheduler(self._peer, self._spec, request)
            await asyncio.sleep(POLL_INTERVAL)
