"""The network side of a scheduler replica: sends and receives batches of commands."""

from __future__ import annotations

from paramserver.base import LONG_POLL_FRACTION, ChainOwner, Clock, Notifier
from paramserver.cluster import (
    ChangeBatch,
    LinkMonitor,
    MapView,
    Position,
    ReplicaRole,
    ReplicationLink,
    ReplicationSender,
)
from paramserver.config import RunSpec
from paramserver.errors import Moved, NotReady
from paramserver.rpc import (
    ConnectionPool,
    Done,
    Handler,
    Request,
    Response,
    collect_handlers,
    handles,
    pack,
    unpack,
)
from paramserver.scheduler.replicated.replicated_run import LogEntry, ReplicatedRun
from paramserver.shard.replication.messages import ReplicateCommands


class RunReplica:
    """This peer's replica of a run. The caller must keep `replicate` running.

    Args:
        spec: The run's spec.
        position: This peer's position in the run's chain.
        pool: Connections to other peers.
        view: The current cluster map.
        link_monitor: Notified when the successor is unreachable.
        clock: Returns monotonic seconds.

    Attributes:
        replicated: The replicated state machine.
        changes: Notified when the position changes or the successor acknowledges a batch.
    """

    def __init__(
        self,
        spec: RunSpec,
        position: Position,
        pool: ConnectionPool,
        view: MapView,
        link_monitor: LinkMonitor,
        *,
        clock: Clock,
    ) -> None:
        self._sender = ReplicationSender[None](pool, view, link_monitor, self._send_next)
        self.replicated = ReplicatedRun(spec, position, clock(), lambda: self._sender.wake(None))
        self.changes = Notifier()
        self._clock = clock

    @property
    def is_primary(self) -> bool:
        """True if this peer is the run's scheduler."""
        return self.replicated.replica.position.role is ReplicaRole.PRIMARY

    @property
    def handlers(self) -> dict[type, Handler]:
        """Request handlers by message type."""
        return collect_handlers(self)

    def reconfigure(self, position: Position) -> None:
        """Move this replica to `position` in its chain, if that comes from a newer chain version."""
        if position.chain_version > self.replicated.replica.position.chain_version:
            self.replicated.reconfigure(position, self._clock())
            self._sender.cancel_requests()
            self.changes.notify()

    async def replicate(self) -> None:
        """Send new commands to the successor until cancelled."""
        await self._sender.run()

    async def _send_next(self, _: None) -> bool | None:
        """Send the next batch of scheduler commands to the next replica in the chain.

        The result is True if the batch was acknowledged, False if sending failed, and None if there was
        no batch.
        """
        spec = self.replicated.spec
        replica = self.replicated.replica
        batch = replica.next_batch(self._clock())
        successor = replica.position.successor
        if batch is None or successor is None:
            return None
        body = self._encode(batch)  # before any await: the next command changes the run
        link = ReplicationLink(successor, ChainOwner("run", spec.name), batch.prev_index is None)
        message = ReplicateCommands(
            spec.name, batch.chain_version, batch.prev_index, batch.last_index
        )
        if await self._sender.request(link, message, [body], spec.timeout, spec.attempt) is None:
            replica.on_failure(batch)
            return False
        replica.on_ack(batch)
        self.changes.notify()
        return True

    def _encode(self, batch: ChangeBatch[LogEntry]) -> bytes:
        """Serialize a batch's commands, or a snapshot of the run for a joining replica."""
        if batch.prev_index is None:
            return self.replicated.snapshot()
        return pack([command.encode() for command in batch.changes])

    @handles(ReplicateCommands)
    async def _receive(self, request: Request[ReplicateCommands]) -> Response:
        message = request.message
        spec = self.replicated.spec
        replica = self.replicated.replica
        request.require_attempt(spec.attempt, f"run {message.run}")
        wait = LONG_POLL_FRACTION * spec.timeout
        await self.changes.until(
            lambda: replica.position.chain_version >= message.chain_version, wait
        )
        body = bytes(request.body)
        encoded = () if message.prev_index is None else unpack(body, max_size=len(body))
        changes = tuple(map(LogEntry.decode, encoded))
        batch_seq = self.replicated.receive(
            ChangeBatch(message.chain_version, 0, message.prev_index, message.last_index, changes),
            body,
        )

        def is_acked() -> bool:
            if replica.position.chain_version != message.chain_version:
                raise Moved(
                    f"the chain of run {message.run} has changed",
                    chain_version=replica.position.chain_version,
                )
            return replica.is_acked(batch_seq)

        if not await self.changes.until(is_acked, wait):
            raise NotReady(f"timed out waiting for downstream replicas of run {message.run}")
        return Response(Done())
