"""The worker role of a peer that executes a script."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from functools import partial

from nodes.frameworks.member.interface import StateStore
from nodes.frameworks.member.join_status import JoinStatus
from nodes.frameworks.member.joining import JoinProtocol
from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.member.session import SchedulerSession
from paramserver.base import (
    POLL_INTERVAL,
    Backoff,
    Notifier,
    in_background,
    new_identity,
)
from paramserver.cluster import RunEntry
from paramserver.config import SCRIPT_TASK, ScriptRunSpec, WorkerScope
from paramserver.errors import RunEnded, TryAgain
from paramserver.training import PeerContext, wait_for_primaries
from paramserver.worker import Reporter

log = logging.getLogger(__name__)


class ScriptRole:
    """Lets a script join the run named ``run``; implements `paramserver.training.context.Role`.

    Attributes:
        device: The display name of the script's device. Set it before `join`.
        kind: Identifies the devices that compute bit-identical results. Set it before `join` too.
        join_status: Where this process has joined the run, and whether it was accepted.
    """

    name = "worker"

    def __init__(self, run: str) -> None:
        self.scope = WorkerScope(SCRIPT_TASK, run)
        self.device = ""
        self.kind = ""
        self.join_status = JoinStatus()
        self._peer: PeerContext | None = None
        self._session: SchedulerSession | None = None
        self._member: ScriptMember | None = None
        self._joining = False
        self._leaving = False
        self._changes = Notifier()

    async def prepare(self) -> None:
        """Do nothing, because the script opens its own device."""

    async def run(self, peer: PeerContext) -> None:
        """Run until cancelled. Until `join` is called, tell the scheduler that a worker is starting."""
        self._peer = peer
        self._changes.notify()
        try:
            while True:
                entry = self._entry(peer)
                if entry is not None and not self._joining:
                    await self._announce(peer, entry)
                await asyncio.sleep(POLL_INTERVAL)
        finally:
            if self._session is not None:
                if not self._leaving:  # a worker that has "left" exits as if all were well
                    reason = f"{peer.me.name} has lost contact with run {self.scope.run}"
                    self._session.end(RunEnded(reason, status="failed"))
                await self._session.close()

    def _entry(self, peer: PeerContext) -> RunEntry | None:
        return peer.view.map.run_for(peer.me.name, self.scope)

    async def _announce(self, peer: PeerContext, entry: RunEntry) -> None:
        """Send heartbeats to an attempt of the run until it ends or the script joins."""
        spec = await peer.runs.spec(entry)
        if spec is None:
            return
        address = partial(peer.runs.address, spec.name)
        reporter = Reporter(spec, peer.me, self.device, "", "", peer.pool, address)
        reporter.activity = "starting its script"
        async with in_background(reporter.send_heartbeats()):
            while not self._joining and peer.view.map.has_run(spec.name, spec.attempt):
                await self._changes.until(lambda: self._joining, POLL_INTERVAL)

    async def join(self, store: Callable[[ScriptRunSpec], StateStore]) -> ScriptMember:
        """Wait for the run, join it, and fetch the state or the preview to start from. Call this once.

        Until it has either, the worker follows the run from attempt to attempt, and joins again if it
        is evicted. ``store`` returns the store of an attempt.

        Raises:
            RunEnded: The run has ended, or `leave` was called.
            TryAgain: The worker must join again, but its script has skipped the main worker's set-up.
        """
        while not await self._changes.until(lambda: self._peer is not None, POLL_INTERVAL):
            pass
        assert self._peer is not None
        peer = self._peer
        backoff = Backoff()
        me = peer.me
        self._joining = True
        self._changes.notify()
        while True:
            spec = await self._next_attempt(peer)
            session = SchedulerSession(peer, spec, me, self.device, self.kind, self.join_status)
            self._session = session
            try:
                self._member = await _start(session, store(spec))
                return self._member
            except TryAgain as error:
                # The run may need this worker as its main worker.
                if self.join_status.skipped_setup:
                    raise
                log.info("joining run %s again: %s", spec.name, error)
            await session.close()
            await backoff.sleep()
            me = new_identity(me.name)

    async def _next_attempt(self, peer: PeerContext) -> ScriptRunSpec:
        """Wait until the cluster allots this worker to an attempt of its run that it can reach.

        The driver may still be waiting for a slower script, for up to ``progress_timeout``. The
        worker's process exits if that driver gives up or is lost, which bounds this wait.
        """
        name = str(self.scope.run)
        while not self._leaving:
            entry = self._entry(peer)
            spec = None
            if entry is not None:
                spec = await peer.runs.spec_as(entry, ScriptRunSpec)
            if spec is not None:
                await wait_for_primaries(peer, spec, lambda: self._leaving)
                if peer.view.map.has_run(spec.name, spec.attempt) and not self._leaving:
                    return spec
                continue
            await peer.maps.wait_for_newer(peer.view.map.revision, POLL_INTERVAL)
        raise RunEnded(f"{peer.me.name} has left run {name}", status="left")

    async def leave(self, seconds: float) -> None:
        """Make the member leave at its next boundary, and wait for that for at most ``seconds``."""
        self._leaving = True
        if self._member is not None:
            self._member.leave()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._member.ended()
        elif self._session is not None:
            await self._session.close()


async def _start(session: SchedulerSession, store: StateStore) -> ScriptMember:
    """Wait until the scheduler gives a worker a state or a preview, and fetch that."""
    joins = JoinProtocol(session, store)
    member = ScriptMember(session, store, joins, await joins.fetch_preview())
    if member.start is None and session.spec.table is not None:
        await member.rows.initialize()
    return member
