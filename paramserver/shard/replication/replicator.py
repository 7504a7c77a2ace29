"""The replication service: sends slice changes to successors and receives them from predecessors."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import KW_ONLY, dataclass
from operator import attrgetter
from typing import NamedTuple

from paramserver.base import (
    LONG_POLL_FRACTION,
    MAX_FAILED_TRANSFERS,
    POLL_INTERVAL,
    ChainOwner,
    Clock,
    PeerId,
)
from paramserver.cluster import (
    CatchUpStatus,
    ClusterMap,
    LinkMonitor,
    MapView,
    Position,
    Replica,
    ReplicationLink,
    ReplicationSender,
    changed_tables,
    fetch_layout,
    positions_of,
)
from paramserver.cluster.messages import Problem
from paramserver.errors import (
    NotReady,
    OutOfMemory,
    ParamserverError,
    Rejected,
    UnknownTable,
)
from paramserver.rpc import (
    ConnectionPool,
    DeferredResponse,
    Done,
    Handler,
    HandlerResult,
    LongPoll,
    Request,
    Response,
    await_response,
    collect_handlers,
    handles,
)
from paramserver.shard.applier import Applier
from paramserver.shard.messages import PullReply, SliceVersion
from paramserver.shard.replication.batching import (
    BuildBatchesWork,
    OutgoingBatch,
    build_batches,
    build_heartbeats,
)
from paramserver.shard.replication.leases import LeaseRenewer
from paramserver.shard.replication.messages import (
    SNAPSHOT_ROWS,
    STEP_LANES,
    ConfirmChains,
    ConfirmChainsReply,
    CountSlices,
    CountSlicesReply,
    PullBackup,
    ReplicateSlices,
    ReplicateSlicesReply,
    ReportCaughtUp,
    ReportUnreachable,
    RowPiece,
    SliceBatch,
    StageRows,
)
from paramserver.shard.replication.replay import UpdateReplay
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.replication.rows import OutgoingRows, Piece
from paramserver.shard.replication.slice_replica import Change
from paramserver.shard.rows.scan import read_pinned
from paramserver.shard.store import SliceStore

log = logging.getLogger(__name__)

CATCH_UP_POLL_INTERVAL = 0.2
"""Seconds between checks of whether a successor has caught up.

Each move of a slice waits for such a check, so this also limits how fast the leader rebalances.
"""


class ReplicationStream(NamedTuple):
    """One table's traffic to one successor, with at most one message in flight.

    Attributes:
        table: The table name.
        successor: The receiving replica.
        depth: The sender's depth in the chains. With one stream per depth, a reply waits only for
            deeper replicas, so streams cannot deadlock.
        snapshots: True for the stream that sends snapshots to a joining replica. It pauses after each
            message for as long as the message took, which leaves half of the time to updates.
        lane: Distinguishes streams that are otherwise equal; see `STEP_LANES`. Any of them may send any
            slice, because a slice has at most one batch in flight.
        rounds: True for the stream on which a joining replica catches up after its snapshot. These
            batches may be large, and must not delay those for which commits wait.
    """

    table: str
    successor: PeerId
    depth: int
    snapshots: bool
    lane: int = 0
    rounds: bool = False


@dataclass(slots=True)
class ReplicationCounters:
    """Counts the slice replication that this peer has done since it started.

    Attributes:
        sent_bytes: The payload bytes of the messages that this peer's successors have answered.
        replayed_updates: The BSP steps and batches of deltas that this peer has replayed as a backup,
            counted per slice.
        mismatched_updates: The replayed updates whose result differed from the primary's, and was
            discarded.
    """

    sent_bytes: int = 0
    replayed_updates: int = 0
    mismatched_updates: int = 0


@dataclass(eq=False, repr=False)
class Replicator:
    """Replicates all tables that this peer holds. Nothing is sent unless a task is executing `run`.

    Args:
        me: This peer.
        store: The slices of which this peer is the primary.
        applier: Orders the building of batches with updates.
        pool: Connections to other peers.
        view: The cluster map.
        leader: Returns the leader's address, or None if it is unknown.
        timeout: Request timeout in seconds.
        run_catch_up: Returns the status of this peer's joining successors in schedulers' chains.
        monitor: Tracks failing links, which are reported to the leader.
        clock: Returns monotonic seconds.
    """

    me: PeerId
    store: SliceStore
    applier: Applier
    pool: ConnectionPool
    view: MapView
    leader: Callable[[], str | None]
    _: KW_ONLY
    timeout: float
    run_catch_up: Callable[[], list[CatchUpStatus]]
    monitor: LinkMonitor
    clock: Clock = time.monotonic

    def __post_init__(self) -> None:
        self._tables: dict[str, ReplicatedTable] = {}
        self._in_transition: dict[str, ReplicatedTable] = {}  # those with a replica that catches up
        self._map = ClusterMap()
        self.counters = ReplicationCounters()
        self._sender = ReplicationSender(self.pool, self.view, self.monitor, self._send_next)
        self._leases = LeaseRenewer(
            self._tables, self.pool, self.view, self.monitor, self.applier.published, self.clock
        )

    def __repr__(self) -> str:
        return f"<Replicator of {self.me}: {list(self._tables.values())}>"

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    def apply_map(self, cluster_map: ClusterMap) -> None:
        """Adopt this peer's chain positions from a new map. Call `Shard.apply_map` first."""
        own = {member.host for member in cluster_map.members if member.id == self.me}
        remote = {member.id for member in cluster_map.members if member.host not in own}
        changed = changed_tables(self._map, cluster_map)
        self._map = cluster_map
        for name in changed:
            entry = cluster_map.tables.get(name)
            self._in_transition.pop(name, None)
            if entry is None:
                del self._tables[name]
                self.monitor.forget(ChainOwner("table", name))
                continue
            replicated = self._tables.get(name)
            if replicated is None or replicated.attempt != entry.attempt:
                replicated = ReplicatedTable(
                    name,
                    entry,
                    self._on_change,
                    self.clock,
                    self.store.memory,
                    self._leases.sender.wake,
                )
                self._tables[name] = replicated
            if any(chain.in_transition for chain in cluster_map.chains_of(name)):
                self._in_transition[name] = replicated
            is_replayable = entry.spec.has_dense_steps or entry.spec.has_compressed_deltas
            replicated.remote = remote if is_replayable else set()
            replicated.mismatched &= {member.id for member in cluster_map.members}
            table = self.store.tables.get(name)
            if table is not None:
                table.replication = replicated
            replicated.reconfigure(positions_of(cluster_map, name, self.me), table)
        self.applier.published.notify()

    def problems(self) -> list[Problem]:
        """Return a problem for each successor that has failed to reproduce an update of a table."""
        return [
            Problem(
                kind="replay_mismatch",
                message=f"shard {successor.name}: it computed another result for an update of table "
                f"{name} than the primary; replication to it falls back to the full state, which "
                "takes more bandwidth",
                peers=[successor.name],
            )
            for name, replicated in self._tables.items()
            for successor in sorted(replicated.mismatched)
        ]

    # Sending

    def _on_change(self, table: str, position: Position) -> None:
        if position.successor is not None:
            stream = ReplicationStream(table, position.successor, position.depth, False)
            self._sender.wake(stream)
            if position.successor_joining:
                self._sender.wake(stream._replace(snapshots=True))
            replicated = self._tables.get(table)
            if replicated is not None and replicated.replays_on(position.successor):
                for lane in range(1, min(STEP_LANES, len(replicated.slices) // 2)):
                    self._sender.wake(stream._replace(lane=lane))

    async def run(self) -> None:
        """Replicate changes and report to the leader, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report())
            group.create_task(self._leases.sender.run())
            await self._sender.run()

    async def _send_next(self, stream: ReplicationStream) -> bool | None:
        """Send the pending slice changes of one replication stream to its successor.

        Returns True if the changes were acknowledged, False if the attempt failed, and None if there
        was nothing to send.
        """
        loop = asyncio.get_running_loop()
        replicated = self._tables.get(stream.table)
        if replicated is None:
            return None
        started = loop.time()
        try:
            batches = await self._build_batches(replicated, stream)
        except ParamserverError as error:
            log.debug("cannot build batches for table %r, will retry: %s", stream.table, error)
            return False
        if not batches:
            return None
        acked = await self._deliver(replicated, stream, batches)
        if stream.snapshots or stream.rounds:
            # Any of the slices may have gone on to another stream.
            for rounds in False, True:
                self._sender.wake(stream._replace(snapshots=False, rounds=rounds))
        if acked and stream.snapshots:
            await asyncio.sleep(loop.time() - started)
        return acked

    async def _build_batches(
        self, replicated: ReplicatedTable, stream: ReplicationStream
    ) -> list[OutgoingBatch]:
        """Collect the pending changes of the slices that ``stream`` replicates, one batch per slice.

        Raises:
            ParamserverError: The batches could not be built, for example for lack of memory.
        """
        due = [
            local
            for local in replicated.slices.values()
            if local.replica.has_batch
            and local.sends_to(stream.successor, stream.depth)
            and local.replica.needs_snapshot == stream.snapshots
            and local.replica.is_in_rounds == stream.rounds
        ]
        if not due:
            return []
        due.sort(key=attrgetter("index"))  # the order in which a forward pass needs them
        table = self.store.tables.get(replicated.name)
        # Only an export of rows can fail, in which case the applier decides the table's fate.
        if table and table.stopped is None and not table.spec.rows and self.applier.is_idle:
            return build_batches(due, self.clock(), table.dedup)
        batches = build_batches([r for r in due if r.primary is None], self.clock())
        primaries = [local for local in due if local.primary is not None]
        if table is not None and table.stopped is not None:
            return batches + build_heartbeats(primaries, self.clock())
        if primaries and table is not None:
            work = BuildBatchesWork(table, primaries, self.clock)
            await self.applier.submit(work)
            batches += work.batches
        return batches

    async def _deliver(
        self, replicated: ReplicatedTable, stream: ReplicationStream, batches: list[OutgoingBatch]
    ) -> bool:
        """Send batches in one message; return True if all downstream replicas acknowledged them all."""
        acked = set[int]()
        link = ReplicationLink(
            stream.successor, ChainOwner("table", stream.table), stream.snapshots
        )
        failures = replicated.failed_transfers
        progressed = False
        commits_wait = not (stream.snapshots or stream.rounds)

        def on_progress(size: int) -> None:
            """Record ``size`` replicated bytes, so that waiting requests do not time out."""
            nonlocal progressed
            if commits_wait and failures[stream.successor] < MAX_FAILED_TRANSFERS:
                progressed = True
                replicated.transferred += size
                self.applier.published.notify(stream.table)

        message = ReplicateSlices(replicated.name, [])
        body = []
        rows = list[Piece]()
        try:
            for outgoing in batches:
                header: SliceBatch | None = outgoing.message
                if outgoing.rows is not None and (outgoing.rows.ahead or outgoing.rows.pinned):
                    header = await self._stage(replicated, link, outgoing, on_progress)
                if header is not None:
                    message.batches.append(header)
                    body += [array.data.cast("B") for array in outgoing.body if array.size]
                    if outgoing.rows is not None:
                        rows += outgoing.rows.inline
            body += [buffer for _, block in rows for buffer in block.buffers()]
            reply = None
            if message.batches:
                reply = await self._sender.request(
                    link, message, body, self.timeout, replicated.attempt, on_progress
                )
            if reply is not None:
                acked.update(reply.slices)
                if reply.mismatched:
                    replicated.mismatched.add(stream.successor)
                self.counters.sent_bytes += sum([buffer.nbytes for buffer in body])
        finally:
            body.clear()  # or a step that the commit unblocks would have to copy the optimizer state
            for outgoing in batches:
                outgoing.complete(acked=outgoing.message.slice in acked)
            self.applier.published.notify(stream.table)
        if len(acked) < len(batches):
            if progressed:
                failures[stream.successor] += 1
            return False
        del failures[stream.successor]
        return True

    async def _stage(
        self,
        replicated: ReplicatedTable,
        link: ReplicationLink,
        outgoing: OutgoingBatch,
        on_progress: Callable[[int], None],
    ) -> SliceBatch | None:
        """Send a batch's rows in separate `StageRows` requests, before the batch itself.

        Returns the batch's message, updated to refer to these rows, or None if a request failed.
        """
        assert outgoing.rows is not None
        batch = outgoing.batch
        position = 0
        header = replicated.name, outgoing.local.index, batch.chain_version, batch.batch_seq
        async with aclosing(_pieces_ahead(outgoing.rows)) as pieces:
            async for piece, block in pieces:
                message = StageRows(*header, position, piece)
                reply = await self._sender.request(
                    link, message, block.buffers(), self.timeout, replicated.attempt, on_progress
                )
                if reply is None:
                    return None
                on_progress(block.nbytes)
                self.counters.sent_bytes += block.nbytes
                position += 1
        return outgoing.message._replace(rows=outgoing.rows.describe(batch.batch_seq, position))

    async def _report(self) -> None:
        """Report caught-up and unreachable successors to the leader, until canceled.

        The leader may still reach a successor that this peer cannot. Unless this peer reported it,
        the chain would stall forever.
        """
        while True:
            if await self.view.changes.until(lambda: any(self._catch_up_statuses()), POLL_INTERVAL):
                await asyncio.sleep(CATCH_UP_POLL_INTERVAL)
            await self._report_caught_up()
            await self._report_unreachable()

    async def _report_caught_up(self) -> None:
        groups: dict[tuple[PeerId, int], list[ChainOwner]] = {}
        for status in self._catch_up_statuses():
            if status.caught_up:
                groups.setdefault((status.successor, status.chain_version), []).append(status.owner)
        for (successor, version), owners in groups.items():
            await self._notify_leader(ReportCaughtUp(*self.me, *successor, version, owners))

    async def _report_unreachable(self) -> None:
        groups: dict[tuple[PeerId, bool], list[ReplicationLink]] = {}
        for link in self.monitor.unreachable:
            groups.setdefault((link.successor, link.snapshots), []).append(link)
        for (successor, snapshots), links in groups.items():
            owners = [link.owner for link in links]
            log.debug("cannot replicate to %s: %s", successor, owners)
            revision = self.view.map.revision
            report = ReportUnreachable(*self.me, *successor, revision, owners, snapshots)
            if await self._notify_leader(report):
                for link in links:
                    self.monitor.reset(link)

    async def _notify_leader(self, message: ReportCaughtUp | ReportUnreachable) -> bool:
        """Send a report to the leader; return False if it must be retried."""
        leader = self.leader()
        if leader is None:
            return False
        try:
            await self.pool.request(leader, message, timeout=self.timeout)
        except ParamserverError as error:
            log.debug("failed to send %s to the leader, will retry: %s", message, error)
            return False
        return True

    def _catch_up_statuses(self) -> list[CatchUpStatus]:
        """Return the status of each successor that is catching up, aggregated by table."""
        statuses = self.run_catch_up()
        for name, replicated in self._in_transition.items():
            groups: dict[tuple[PeerId, int], list[Replica[Change]]] = {}
            for replica in (local.replica for local in replicated.slices.values()):
                chain_version, _, successor, *_ = replica.position
                if successor is not None and replica.is_catching_up_successor:
                    groups.setdefault((successor, chain_version), []).append(replica)
            for (successor, version), replicas in groups.items():
                caught_up = all(replica.successor_caught_up for replica in replicas)
                statuses.append(
                    CatchUpStatus(successor, version, ChainOwner("table", name), caught_up)
                )
        return statuses

    # Receiving

    async def _warm_up(self, table: str, timeout: float) -> None:
        """Compile a table's optimizer kernels if this peer is joining one of the table's chains.

        If the peer later becomes a primary, its first update then does not wait for the compiler.
        """
        cluster_map = self.view.map
        chains = cluster_map.chains_of(table) if table in cluster_map.tables else []
        if any(chain.joining is not None and chain.joining.id == self.me for chain in chains):
            await self.applier.warm_up(table, cluster_map.tables[table].spec, timeout)

    @handles(CountSlices)
    def _count_slices(self, request: Request[CountSlices]) -> Response:
        replicas = (local.replica for t in self._tables.values() for local in t.slices.values())
        return Response(CountSlicesReply(sum(replica.has_state for replica in replicas)))

    @handles(ConfirmChains)
    async def _confirm_chains(self, request: Request[ConfirmChains]) -> Response:
        confirmed = await self._leases.confirm(self._replicated(request), request.message.slices)
        return Response(ConfirmChainsReply(confirmed))

    @handles(ReplicateSlices)
    def _receive(self, request: Request[ReplicateSlices]) -> HandlerResult:
        message = request.message
        if any(map(self._takes_time, message.batches)) or self.store.layouts.lacks(message.table):
            return self._receive_when_ready(request)
        return self._store_batches(request, {}, mismatched=False)

    def _takes_time(self, batch: SliceBatch) -> bool:
        """Return True if a received batch may not be ready to be stored at once.

        It may have to wait for a newer cluster map, for kernels to compile, for the replay of its
        update, or for large updates of rows.
        """
        return (
            batch.chain_version > self.view.map.revision
            or batch.prev_index is None
            or batch.update is not None
            or self._has_many_rows(batch)
        )

    def _has_many_rows(self, batch: SliceBatch) -> bool:
        """Return True if a batch's rows were sent ahead, or have to wait for earlier rows."""
        return batch.rows is not None and (batch.rows.staged > 0 or self.applier.writes_rows)

    async def _receive_when_ready(self, request: Request[ReplicateSlices]) -> Response:
        batches = request.message.batches
        wait = LONG_POLL_FRACTION * self.timeout
        revision = max([batch.chain_version for batch in batches])
        await self.view.changes.until(lambda: self.view.map.revision >= revision, wait)
        await self._fetch_layout(request.message, wait)
        if any(batch.prev_index is None for batch in batches):
            await self._warm_up(request.message.table, wait)
        if any(map(self._has_many_rows, batches)):
            for batch in batches:
                rows = self._replicated(request).staged_for(batch)
                if rows is not None:
                    await asyncio.get_running_loop().run_in_executor(None, rows.merge)
            await self.applier.published.until(lambda: not self.applier.writes_rows, wait)
        replays = []
        if any(batch.update for batch in batches):
            replays = await self._replay(request)
        replayed = {replay.index: replay for replay, matches in replays if matches}
        mismatched = len(replayed) < len(replays)
        return await await_response(self._store_batches(request, replayed, mismatched=mismatched))

    async def _fetch_layout(self, message: ReplicateSlices, timeout: float) -> None:
        """Get a table's layout before its first batch; see `paramserver.cluster.layouts`.

        During a restore, no replica may have it yet. It then comes before the first weights.
        """
        if not self.store.layouts.lacks(message.table):
            return
        storage = self._map.tables[message.table].storage
        is_restoring = storage is not None and storage.restoring is not None
        if not is_restoring or any(batch.arrays for batch in message.batches):
            self.store.layouts.add(await fetch_layout(self.pool, self._map, message.table, timeout))

    async def _replay(self, request: Request[ReplicateSlices]) -> list[tuple[UpdateReplay, bool]]:
        """Recompute the steps and deltas in a replication message, without changing any replica.

        Returns:
            Each replay, and whether its result is the same as the primary's.
        """
        message = request.message
        body = request.floats()
        replicated = self._replicated(request)
        staging = self.store.staging.get(message.table)
        replays = replicated.plan_replays(message.batches, body, staging)
        size = sum([replay.new[0].size * len(replay.source.payload) for replay in replays])
        matches = await self.applier.run_replay(
            replicated.layout, size, lambda *runners: [replay.run(*runners) for replay in replays]
        )
        results = [*zip(replays, matches, strict=True)]
        mismatched = sum([not is_same for _, is_same in results])
        if mismatched and not self.counters.mismatched_updates:
            log.warning(
                "an update of table %r gave another result here than on its primary: such updates "
                "are replicated in full, which takes more bandwidth",
                message.table,
            )
        self.counters.replayed_updates += len(results)
        self.counters.mismatched_updates += mismatched
        return results

    @handles(PullBackup)
    async def _pull_backup(self, request: Request[PullBackup]) -> Response:
        """Serve a step's weights to a worker on this host, which spares their trip from the primary.

        This needs no read lease, because a backup holds only weights that a primary has produced, and a
        step's weights are the same on every replica.
        """
        message = request.message
        replicated = self._replicated(request)
        await self.applier.published.until(
            lambda: all(replicated.backup_at(ref).step >= message.step for ref in message.slices),
            min(message.wait, LONG_POLL_FRACTION * self.timeout),
        )
        versions = []
        body = []
        for ref in message.slices:
            backup = replicated.backup_at(ref)
            if backup.current is None or backup.step != message.step:
                return Response(PullReply(False, []))
            versions.append(SliceVersion(ref.chain_version, backup.n, backup.step))
            body.append(backup.current.array.data.cast("B"))
        return Response(PullReply(True, versions), body)

    @handles(StageRows)
    async def _receive_ahead(self, request: Request[StageRows]) -> Response:
        revision = request.message.chain_version
        wait = LONG_POLL_FRACTION * self.timeout
        await self.view.changes.until(lambda: self.view.map.revision >= revision, wait)
        self._replicated(request).stage(request.message, request.body)
        return Response(Done())

    def _replicated(
        self, request: Request[ReplicateSlices | StageRows | PullBackup | ConfirmChains]
    ) -> ReplicatedTable:
        message = request.message
        replicated = self._tables.get(message.table)
        if replicated is None:
            raise UnknownTable(f"this peer is not a replica of table {message.table!r}")
        request.require_attempt(replicated.attempt, f"table {message.table!r}")
        return replicated

    def _store_batches(
        self,
        request: Request[ReplicateSlices],
        replayed: Mapping[int, UpdateReplay],
        *,
        mismatched: bool,
    ) -> HandlerResult:
        """Store a message's batches, and reply once the downstream replicas have them."""
        message = request.message
        replicated = self._replicated(request)
        # Rows are copied anyway, and would only keep the sender's memory in use.
        kept = None if replicated.layout.spec.rows else request.retain_floats()
        shared = kept is not None
        payloads = replicated.split_body(message.batches, kept or request.floats())
        waiting: dict[int, Callable[[], bool]] = {}
        for batch, payload in zip(message.batches, payloads, strict=True):
            try:
                waiting[batch.slice] = replicated.receive(
                    batch, *payload, shared=shared, replayed=replayed.get(batch.slice)
                )
            except OutOfMemory:
                raise  # if this persists, the leader removes this replica from the chain
            except (Rejected, NotReady) as error:
                log.debug("rejected a batch: %s", error)
            else:
                if batch.rows is not None:
                    self.applier.write_rows([replicated.slices[batch.slice].backup.rows])
        if replicated.remote:
            self.applier.published.notify(message.table)  # for `PullBackup`
        acked: list[int] = []

        def collect_acks() -> bool:
            for index, is_acked in [*waiting.items()]:
                try:
                    if not is_acked():
                        continue
                    acked.append(index)
                except Rejected as error:
                    log.debug("cannot acknowledge a batch: %s", error)
                del waiting[index]
            return not waiting

        response = Response(ReplicateSlicesReply(acked, mismatched))  # `collect_acks` fills it
        if collect_acks():
            return response
        published = self.applier.published
        wait = LONG_POLL_FRACTION * self.timeout
        poll = LongPoll(request, collect_acks, published, wait, lambda: replicated.transferred)
        return DeferredResponse(poll, lambda _: response)


async def _pieces_ahead(rows: OutgoingRows) -> AsyncGenerator[Piece]:
    for piece in rows.ahead:
        yield piece
    if rows.pinned is not None:
        for store in range(len(rows.pinned.partition.stores)):
            async with aclosing(read_pinned(rows.pinned, store)) as blocks:
                async for block in blocks:
                    yield RowPiece(SNAPSHOT_ROWS, store, len(block.keys)), block
