"""A run as a replicated state machine, without I/O.

The primary turns events into commands, and backups replay them (chain replication: van Renesse and
Schneider 2004).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from paramserver.cluster import ChangeBatch, Position, Replica, ReplicaRole
from paramserver.config import RunSpec
from paramserver.errors import BadMessage, InvalidDocument
from paramserver.rpc import decode, encode
from paramserver.scheduler.machine.events import Event
from paramserver.scheduler.machine.instructions import Instruction
from paramserver.scheduler.machine.kinds import machine_for
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.state.serialization import dumps, loads

VERSION = 4
"""Format version of commands. Increase it when an existing event changes its meaning."""


class LogEntry(NamedTuple):
    """A log entry: an event, its 1-based index, and the run time at which it was handled."""

    number: int
    at: float
    event: Event

    def encode(self) -> tuple[int, int, float, int, bytes]:
        """Return the command as msgpack-compatible values."""
        return VERSION, self.number, self.at, *encode(self.event)

    @classmethod
    def decode(cls, values: Sequence[Any]) -> LogEntry:
        """Parse the output of `encode`.

        Raises:
            BadMessage: The command has another format version or does not contain an event.
        """
        version, number, at, kind, meta = values
        if version != VERSION:
            raise BadMessage(f"command {number} has version {version}, expected {VERSION}")
        event = decode(kind, meta, max_size=len(meta))  # it may embed a large body
        if not isinstance(event, Event):
            raise BadMessage(f"command {number} is a {type(event).__name__}, not an event")
        return cls(number, at, event)


class CommandOutput(NamedTuple):
    """The side effects to execute once the scheduler command with this `number` is replicated."""

    number: int
    instructions: list[Instruction]


class ReplicatedRun:
    """One replica's copy of a run, with its replication state.

    No peer may observe anything that a failover could roll back, so the primary holds back
    instructions until their command is committed. Backups discard their instructions: a peer that
    got no reply retries with the next primary.

    For example, the primary handles w1's request for work as command 41, which assigns examples 0 to
    640. Suppose that it replied at once and then died. Its backup, which has only 40 commands, would
    assign the same examples to w2, and both workers would train them. Instead, the reply waits until
    all backups have command 41. If the primary dies before that, w1 has received nothing and sends its
    request to the new primary. If that replica has command 41, it gives w1 the same assignment.

    Run time is in seconds since the attempt started and is recorded in the commands. A new primary
    continues from the last command's time, so a failover does not count against workers'
    heartbeats.

    Args:
        spec: The run's spec.
        position: This replica's position in the chain.
        now: Local monotonic time in seconds.
        wake_sender: Called when there may be something to send to the successor.
    """

    def __init__(
        self, spec: RunSpec, position: Position, now: float, wake_sender: Callable[[], None]
    ) -> None:
        self.spec = spec
        self.machine = machine_for(spec)
        self.run: BaseRun = self.machine.new_run(spec, 0.0)
        self.replica = Replica[LogEntry](position)
        self._wake_sender = wake_sender
        self._start_time = now
        self._uncommitted: deque[CommandOutput] = deque()

    def __repr__(self) -> str:
        return f"<ReplicatedRun {self.run!r}, {self.replica!r}>"

    def reconfigure(self, position: Position, now: float) -> None:
        """Adopt a new position in the chain, at local time `now`."""
        before = self.replica.position.role
        self.replica.reconfigure(position)
        role = self.replica.position.role
        if role is not ReplicaRole.PRIMARY:
            self._uncommitted.clear()
        elif before is not role:
            self._start_time = now - self.run.time
        self._wake_sender()

    # The primary

    def time(self, now: float) -> float:
        """Convert this peer's monotonic time `now` to the run's clock, which never goes backward."""
        return max(now - self._start_time, self.run.time)

    def handle(self, event: Event, now: float) -> int:
        """Append an event to the log and apply it; return the command's number.

        Its instructions become available from `pop_committed`.

        Raises:
            Moved: This replica is not the primary.
        """
        command = LogEntry(self.replica.last_index + 1, self.time(now), event)
        self.replica.append(command)
        self._uncommitted.append(
            CommandOutput(command.number, self.machine.handle(self.run, command.event, command.at))
        )
        if self.replica.position.successor is not None:
            self._wake_sender()
        return command.number

    def pop_committed(self) -> Iterator[CommandOutput]:
        """Yield the output of each newly committed command, exactly once and in order."""
        while self._uncommitted and self._uncommitted[0].number <= self.replica.commit_index:
            yield self._uncommitted.popleft()

    # Replication

    def snapshot(self) -> bytes:
        """Return a snapshot of the whole state after the last command, for a joining replica."""
        return dumps(self.run)

    def receive(self, batch: ChangeBatch[LogEntry], snapshot: bytes = b"") -> int:
        """Apply a batch from the predecessor. A rejected batch changes nothing.

        Args:
            batch: Commands to replay. If its `prev_index` is None, `snapshot` replaces the state.
            snapshot: Output of the predecessor's `snapshot`.

        Returns:
            The batch sequence number to wait for with `Replica.is_acked`.

        Raises:
            BadMessage: The snapshot is missing or invalid.
            ParamserverError: See `paramserver.cluster.chain.Replica.receive`.
        """
        run = self.run
        if batch.prev_index is None:
            try:
                run = loads(type(run), snapshot, self.spec)
            except InvalidDocument as error:
                raise BadMessage(f"invalid snapshot of run {self.spec.name}: {error}") from error
        new = self.replica.receive(batch)
        if new is not None:
            self.run = run
        for command in new or ():
            # The primary hit and logged the same exception, and was left in the same state.
            with suppress(Exception):
                self.machine.handle(self.run, command.event, command.at)
        batch_seq = self.replica.request_ack()
        self._wake_sender()
        return batch_seq
