"""A peer as a member of a run's chain: it passes commands on, and takes those of the member before."""

from __future__ import annotations

from paramserver.base.clock import Clock
from paramserver.base.timing import LONG_POLL_FRACTION
from paramserver.base.waiting import Notifier
from paramserver.cluster.chain import Batch, Position, ReplicaRole
from paramserver.cluster.map_view import MapView
from paramserver.cluster.sender import LinkMonitor, ReplicationLink, ReplicationSender
from paramserver.errors import Moved, NotReady, UnknownTable, WrongAttempt
from paramserver.scheduler.commands.history import Command
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Handler, Request, Response, collect_handlers, handles
from paramserver.wire.codec import pack, unpack
from paramserver.wire.messages.replication import ReplicateCommands, ReplicateCommandsReply


class RunReplica:
    """This peer's copy of a run, which `pass_on` must keep in its chain meanwhile.

    ``changes`` tells of a new position, and of commands that members behind hold. If the next member
    cannot be reached, ``broken`` is told. ``clock`` returns monotonic seconds.
    """

    def __init__(
        self,
        spec: RunSpec,
        position: Position,
        pool: ConnectionPool,
        view: MapView,
        broken: LinkMonitor,
        *,
        clock: Clock,
    ) -> None:
        self._sender = ReplicationSender[None](pool, view, broken, self._send_next)
        self.chained = ReplicatedRun(spec, position, clock(), lambda: self._sender.wake(None))
        self.changes = Notifier()
        self._clock = clock

    def __repr__(self) -> str:
        return f"<RunReplica with {self.chained!r}>"

    @property
    def is_primary(self) -> bool:
        """True if this peer is the run's scheduler."""
        return self.chained.replica.position.role is ReplicaRole.PRIMARY

    @property
    def handlers(self) -> dict[type, Handler]:
        """The handlers of this service, by message."""
        return collect_handlers(self)

    def follow(self, position: Position) -> None:
        """Take this peer's position by a newer map."""
        if position.chain_version > self.chained.replica.position.chain_version:
            self.chained.move(position, self._clock())
            self._sender.cancel_requests()
            self.changes.notify()

    async def pass_on(self) -> None:
        """Send the next member what it lacks, until cancelled."""
        await self._sender.run()

    async def _send_next(self, _: None) -> bool | None:
        """Send the next batch of commands; see `ReplicationSender` for the result."""
        spec, replica = self.chained.spec, self.chained.replica
        batch, successor = replica.next_batch(self._clock()), replica.position.successor
        if batch is None or successor is None:
            return None
        body = self._body_of(batch)  # before any await: the next command changes the run
        link = ReplicationLink(successor, None, batch.prev_index is None)
        message = ReplicateCommands(
            spec.name, batch.chain_version, batch.prev_index, batch.last_index
        )
        if await self._sender.request(link, message, [body], spec.timeout, spec.attempt) is None:
            replica.on_failure(batch)
            return False
        replica.on_ack(batch)
        self.changes.notify()
        return True

    def _body_of(self, batch: Batch[Command]) -> bytes:
        """Return a batch's commands, or the image of the run after the last one."""
        if batch.prev_index is None:
            return pack(self.chained.image())
        return pack([command.encode() for command in batch.changes])

    @handles(ReplicateCommands)
    async def _take(self, request: Request[ReplicateCommands]) -> Response:
        ask, spec, replica = request.message, self.chained.spec, self.chained.replica
        if ask.run != spec.name:
            raise UnknownTable(f"run {ask.run!r} has no copy here")
        if request.attempt != spec.attempt:
            raise WrongAttempt(
                f"run {ask.run} is at attempt {spec.attempt}, not {request.attempt}",
                attempt=spec.attempt,
            )
        wait = LONG_POLL_FRACTION * spec.timeout
        await self.changes.until(lambda: replica.position.chain_version >= ask.chain_version, wait)
        brought = unpack(request.body, max_size=len(request.body))
        image = brought if ask.prev_index is None else b""
        changes = () if ask.prev_index is None else tuple(map(Command.decode, brought))
        turn = self.chained.take(
            Batch(ask.chain_version, 0, ask.prev_index, ask.last_index, changes), image
        )

        def is_answered() -> bool:
            if replica.position.chain_version != ask.chain_version:
                raise Moved(
                    f"the chain of run {ask.run} has changed",
                    chain_version=replica.position.chain_version,
                )
            return replica.is_acked(turn)

        if not await self.changes.until(is_answered, wait):
            raise NotReady(f"members behind this one do not hold the commands of run {ask.run}")
        return Response(ReplicateCommandsReply())
