"""A run as a member of its chain has it: the primary handles events, the others its commands. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from paramserver.cluster.chain import Batch, Position, Replica, ReplicaRole
from paramserver.errors import BadMessage, InvalidDocument
from paramserver.scheduler.commands.events import Event
from paramserver.scheduler.commands.history import Command
from paramserver.scheduler.commands.instructions import Instruction
from paramserver.scheduler.handlers import handle
from paramserver.scheduler.run import Run
from paramserver.scheduler.serialization import dumps, loads
from paramserver.spec.run import RunSpec


class Handled(NamedTuple):
    """What the scheduler has to do after the command of this number."""

    number: int
    instructions: list[Instruction]


class ReplicatedRun:
    """A run's state machine, and what the members behind have of its commands.

    No peer may see what a failover could take back. So the primary's instructions wait until all
    members hold their commands. A backup drops its own: a peer without an answer asks the next primary.

    The run's time is in seconds since its attempt began, and belongs to the commands. The next primary
    goes on where the last command left it, so a failover counts as silence of no worker. ``now`` is
    this member's monotonic clock. ``pass_on`` is called when there may be something to send.
    """

    def __init__(
        self, spec: RunSpec, position: Position, now: float, pass_on: Callable[[], None]
    ) -> None:
        self.spec = spec
        self.run = Run(spec, 0.0)
        self.replica = Replica[Command](position)
        self._pass_on = pass_on
        self._began = now
        self._waiting: deque[Handled] = deque()

    def __repr__(self) -> str:
        return f"<ReplicatedRun {self.run!r}, {self.replica!r}>"

    def move(self, position: Position, now: float) -> None:
        """Take another position, by a newer map."""
        before = self.replica.position.role
        self.replica.reconfigure(position)
        role = self.replica.position.role
        if role is not ReplicaRole.PRIMARY:
            self._waiting.clear()
        elif before is not role:
            self._began = now - self.run.time
        self._pass_on()

    # The primary

    def time(self, now: float) -> float:
        """Return the run's time."""
        return max(now - self._began, self.run.time)

    def handle(self, event: Event, now: float) -> int:
        """Have the run handle an event, as a command; return its number. See `settled`.

        Raises:
            Moved: this member is not the primary.
        """
        command = Command(self.replica.last_index + 1, self.time(now), event)
        self.replica.append(command)
        self._waiting.append(Handled(command.number, handle(self.run, command.event, command.at)))
        if self.replica.position.successor is not None:
            self._pass_on()
        return command.number

    def settled(self) -> Iterator[Handled]:
        """Yield once what is to be done after each command that all members hold by now."""
        while self._waiting and self._waiting[0].number <= self.replica.commit_index:
            yield self._waiting.popleft()

    # To the member behind, and from the one before

    def image(self) -> bytes:
        """Return a snapshot of the whole state after the last command, for a joining replica."""
        return dumps(self.run)

    def take(self, batch: Batch[Command], brought: bytes = b"") -> int:
        """Take a batch of the member before, with the image that it ``brought``.

        Return the turn after which all members behind hold it: see `Replica.is_acked`. Nothing is
        changed if the batch is refused.

        Raises:
            BadMessage: the image is missing or damaged, or of another release.
            ParamserverError: see `paramserver.cluster.chain.Replica.receive`.
        """
        run = self.run
        if batch.prev_index is None:
            try:
                run = loads(Run, brought, self.spec)
            except InvalidDocument as error:
                raise BadMessage(f"invalid snapshot of run {self.spec.name}: {error}") from error
        new = self.replica.receive(batch)
        if new is not None:
            self.run = run
        for command in new or ():
            # The primary's log has an error in the run itself, and the state after it is the same.
            with suppress(Exception):
                handle(self.run, command.event, command.at)
        turn = self.replica.request_ack()
        self._pass_on()
        return turn
