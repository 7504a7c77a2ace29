"""Forwarding: sends changes to the next member of each chain, and takes those of the member before."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import LONG_POLL_FRACTION, MIN_RETRY_DELAY, POLL_INTERVAL
from paramserver.cluster.broken_links import BrokenLinks, Feed
from paramserver.cluster.chain import Filling, Position, Replica
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.cluster.positions import positions_of
from paramserver.errors import (
    NotReady,
    OutOfMemory,
    ParamserverError,
    Rejected,
    UnknownTable,
    WrongAttempt,
)
from paramserver.replication.chained_slice import Change
from paramserver.replication.copies import TableCopies
from paramserver.replication.packing import OutgoingBatch, PackWork, pack_backups, pack_questions
from paramserver.shard.applier import Applier
from paramserver.shard.store import SliceStore
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Handler, Request, Response, collect_handlers, handles
from paramserver.wire.messages.replication import Forward, Forwarded, Join, ReportUnreachable

log = logging.getLogger(__name__)

SLOWEST_LINK = 100_000
"""Bytes a second with which a newcomer can still be filled."""


class Way(NamedTuple):
    """The way that a table's changes take to one successor; one message at a time is on it.

    Slices of another ``depth`` have a way of their own. So an answer waits for members further behind
    alone, and no two wait for each other. The ``images`` for a newcomer have one too, and take half of
    its time: updates overtake them.
    """

    table: str
    successor: PeerId
    depth: int
    images: bool


class Forwarder:
    """Keeps the chains of which this peer is a member. `run` must run meanwhile.

    ``leader`` returns the address of the cluster's leader, None if none is known. ``run`` returns the
    newcomer that this peer fills in the chain of a run, if there is one. The leader is told of the
    ``broken`` links. ``clock`` returns monotonic seconds.
    """

    def __init__(
        self,
        me: PeerId,
        store: SliceStore,
        applier: Applier,
        pool: ConnectionPool,
        view: MapView,
        leader: Callable[[], str | None],
        *,
        timeout: float,
        run: Callable[[], Filling | None],
        broken: BrokenLinks,
        clock: Clock = time.monotonic,
    ) -> None:
        self._me = me
        self._store = store
        self._applier = applier
        self._pool = pool
        self._view = view
        self._leader = leader
        self._timeout = timeout
        self._run = run
        self._broken = broken
        self._clock = clock
        self._tables: dict[str, TableCopies] = {}
        self._due: dict[Way, None] = {}
        self._busy: set[Way] = set()
        self._wake = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Forwarder of {self._me}: {list(self._tables.values())}>"

    @property
    def handlers(self) -> dict[type, Handler]:
        """The handlers of this service, by message."""
        return collect_handlers(self)

    def adopt(self, placed: ClusterMap) -> None:
        """Take the positions that a map gives this peer; its shard has adopted the map before."""
        for name, entry in placed.tables.items():
            if entry.replicas == 1:
                continue
            copies = self._tables.get(name)
            if copies is None or copies.attempt != entry.attempt:
                copies = self._tables[name] = TableCopies(name, entry, self._pass_on, self._clock)
            table = self._store.tables.get(name)
            if table is not None:
                table.chains = copies
            copies.follow(positions_of(placed, name, self._me), table)
        for name in set(self._tables) - set(placed.tables):
            del self._tables[name]
            self._broken.forget_table(name)
        self._applier.published.notify()

    # To the member behind

    def _pass_on(self, table: str, position: Position) -> None:
        if position.successor is not None:
            for images in (False, True) if position.fills else (False,):
                self._due[Way(table, position.successor, position.depth, images)] = None
            self._wake.set()

    async def run(self) -> None:
        """Send what is due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report())
            while True:
                await self._wake.wait()
                self._wake.clear()
                for way in [way for way in self._due if way not in self._busy]:
                    del self._due[way]
                    self._busy.add(way)
                    group.create_task(self._send(way))

    async def _send(self, way: Way) -> None:
        """Send what a successor lacks of a table, until it lacks nothing or does not answer."""
        loop = asyncio.get_running_loop()
        try:
            while (copies := self._tables.get(way.table)) is not None:
                began = loop.time()
                parcels = await self._pack(copies, way)
                if not parcels:
                    return
                if not await self._deliver(copies, way, parcels):
                    raise NotReady(f"{way.successor} does not take all of them now")
                if way.images:
                    self._due[way._replace(images=False)] = None  # for what came meanwhile
                    self._wake.set()
                    await asyncio.sleep(loop.time() - began)
        except ParamserverError as error:
            log.debug("changes of table %r wait: %s", way.table, error)
            self._due[way] = None
            await asyncio.sleep(MIN_RETRY_DELAY)
        finally:
            self._busy.discard(way)
            self._wake.set()

    async def _pack(self, copies: TableCopies, way: Way) -> list[OutgoingBatch]:
        """Return what is to be sent now.

        Raises:
            ParamserverError: there is no memory for it.
        """
        due = [
            one
            for one in copies.slices.values()
            if one.goes(way.successor, way.depth) and one.replica.needs_image == way.images
        ]
        parcels = pack_backups([one for one in due if one.served is None], self._clock())
        served = [one for one in due if one.served is not None]
        table = self._store.tables.get(copies.name)
        if table is not None and table.stopped is not None:
            return parcels + pack_questions(served, self._clock())
        if served and table is not None:
            work = PackWork(table, served, self._clock)
            await self._applier.submit(work)
            parcels += work.parcels
        return parcels

    async def _deliver(self, copies: TableCopies, way: Way, parcels: list[OutgoingBatch]) -> bool:
        """Send parcels; return True if the successor, and all behind it, have taken them."""
        successor, taken = way.successor, set[int]()
        feed = Feed(successor, way.table, way.images)
        body = [array.data.cast("B") for parcel in parcels for array in parcel.body]
        # Nothing waits for images: over a slow link they may take as long as they need.
        extra = sum(map(len, body)) / SLOWEST_LINK if way.images else 0.0
        try:
            answer = await self._pool.request(
                self._view.address(successor),
                Forward(copies.name, [parcel.message for parcel in parcels]),
                body,
                timeout=self._timeout + extra,
                attempt=copies.attempt,
            )
            taken = set(answer.slices)
            self._broken.forget(feed)
        except ParamserverError as error:
            log.debug("%s does not take changes of table %r: %s", successor, copies.name, error)
            self._broken.failed(feed, error)
        finally:
            for parcel in parcels:
                parcel.end(answered=parcel.message.slice in taken)
            self._applier.published.notify()
        return len(taken) == len(parcels)

    async def _report(self) -> None:
        """Tell the leader of newcomers that have all that they were to get, until cancelled.

        Tell it of members that are cut off from this one, too: a chain would wait for them for ever.
        """
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            filled: dict[tuple[PeerId, int], list[str | None]] = {}
            for one in self._newcomers():
                if one.is_filled:
                    filled.setdefault((one.newcomer, one.chain_version), []).append(one.table)
            for (newcomer, chain_version), tables in filled.items():
                await self._tell_leader(Join(*self._me, *newcomer, chain_version, tables))
            await self._report_broken()

    async def _report_broken(self) -> None:
        found: dict[tuple[PeerId, bool], list[Feed]] = {}
        for feed in self._broken.cut_off:
            found.setdefault((feed.member, feed.images), []).append(feed)
        for (member, images), feeds in found.items():
            tables = [feed.table for feed in feeds]
            log.debug("%s takes nothing of tables %s from here", member, tables)
            serial = self._view.map.serial
            if await self._tell_leader(
                ReportUnreachable(*self._me, *member, serial, tables, images)
            ):
                for feed in feeds:
                    self._broken.forget(feed)

    async def _tell_leader(self, message: Join | ReportUnreachable) -> bool:
        """Tell the leader something; return False if it has to be told again."""
        leader = self._leader()
        if leader is None:
            return False
        try:
            await self._pool.request(leader, message, timeout=self._timeout)
        except ParamserverError as error:
            log.debug("the leader has yet to hear this: %s: %s", message, error)
            return False
        return True

    def _newcomers(self) -> list[Filling]:
        """Return the newcomers that this member fills, for each table as all its slices see them."""
        run = self._run()
        found = [run] if run is not None else []
        for name, copies in self._tables.items():
            filled: dict[tuple[PeerId, int], list[Replica[Change]]] = {}
            for replica in (one.replica for one in copies.slices.values()):
                chain_version, _, successor, fills, _ = replica.position
                if successor is not None and fills:
                    filled.setdefault((successor, chain_version), []).append(replica)
            found += [
                Filling(newcomer, chain_version, name, all(one.has_filled for one in replicas))
                for (newcomer, chain_version), replicas in filled.items()
            ]
        return found

    # From the member before

    @handles(Forward)
    async def _forward(self, request: Request[Forward]) -> Response:
        ask, wait = request.message, LONG_POLL_FRACTION * self._timeout
        newest = max((batch.chain_version for batch in ask.batches), default=0)
        await self._view.changes.until(lambda: self._view.map.serial >= newest, wait)
        copies = self._tables.get(ask.table)
        if copies is None:
            raise UnknownTable(f"no slice of table {ask.table!r} is copied here")
        if copies.attempt != request.attempt:
            raise WrongAttempt(
                f"table {ask.table!r} is at attempt {copies.attempt}, not {request.attempt}",
                attempt=copies.attempt,
            )
        body = request.retain_floats()
        lasts = body is not None
        if body is None:
            body = np.frombuffer(request.body, dtype=np.float32)
        arrays = copies.arrays_of(ask.batches, body)
        waiting: dict[int, Callable[[], bool]] = {}
        for batch, given in zip(ask.batches, arrays, strict=True):
            try:
                waiting[batch.slice] = copies.take(batch, given, lasts=lasts)
            except OutOfMemory:
                raise  # the chain goes on without this member, if that lasts
            except (Rejected, NotReady) as error:
                log.debug("a batch is refused: %s", error)
        answered: list[int] = []

        def settle() -> bool:
            for index, is_answered in [*waiting.items()]:
                try:
                    if not is_answered():
                        continue
                    answered.append(index)
                except Rejected as error:
                    log.debug("a batch is not answered: %s", error)
                del waiting[index]
            return not waiting

        await self._applier.published.until(settle, wait)
        return Response(Forwarded(answered))
