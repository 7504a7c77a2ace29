"""The state machine of one replica in a chain. No I/O.

Implements chain replication (van Renesse and Schneider 2004) over a log of numbered changes:
updates of a slice, or scheduler commands. The primary appends changes, and each replica forwards
them to its successor in batches. A change is committed once all downstream replicas have it; only
then may clients see it. `docs/concepts/replication.md` describes the protocol.

The caller passes ``now`` in seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from paramserver.base import ChainOwner, PeerId
from paramserver.errors import Moved, NotReady, Rejected

READ_LEASE_DURATION = 1.0
"""Seconds for which a primary may serve reads after sending a message that its chain acknowledged."""
MAX_JOIN_LAG = 8
"""Commits begin to wait for a joining replica once it lacks at most this many changes."""


class ReplicaRole(Enum):
    """A replica's role in its chain. A joining replica is catching up and is not yet a member."""

    PRIMARY = "primary"
    BACKUP = "backup"
    JOINING = "joining"


class Position(NamedTuple):
    """A replica's position in a chain, according to the cluster map.

    Attributes:
        chain_version: The version of the chain that assigns this position.
        role: Primary, backup or joining.
        successor: The next replica, or None at the tail.
        successor_joining: True if the successor is a joining replica that is still catching up.
        depth: The number of replicas upstream of this one.
        handoff: True if the members were reordered, so a backup may have uncommitted changes that
            the primary lacks. A snapshot from the primary then replaces the state of every backup.
    """

    chain_version: int
    role: ReplicaRole
    successor: PeerId | None = None
    successor_joining: bool = False
    depth: int = 0
    handoff: bool = False

    @property
    def awaits_handoff(self) -> bool:
        """True if this replica is a backup during a handoff, which is a planned change of primary.

        Such a backup waits for a snapshot from the new primary to replace its state.
        """
        return self.handoff and self.role is ReplicaRole.BACKUP


class CatchUpStatus(NamedTuple):
    """The progress of a replica that needed a snapshot, as seen by its predecessor.

    Attributes:
        successor: The joining replica, or the first backup after a handoff.
        chain_version: The chain version under which it catches up.
        owner: The table or run being replicated.
        caught_up: True if it has all committed changes.
    """

    successor: PeerId
    chain_version: int
    owner: ChainOwner
    caught_up: bool


@dataclass(frozen=True, slots=True)
class ChangeBatch[C]:
    """Consecutive changes for the successor, like Raft's AppendEntries.

    A batch without changes is a heartbeat: its acknowledgment confirms the chain version.

    Attributes:
        chain_version: The sender's chain version.
        batch_seq: Sequence number among the sender's batches.
        prev_index: Index of the change before the first one in this batch. None marks a snapshot,
            to which the sender attaches its entire state.
        last_index: Index of the successor's last change after it applies this batch.
        changes: The changes after ``prev_index``, up to ``last_index``.
    """

    chain_version: int
    batch_seq: int
    prev_index: int | None
    last_index: int
    changes: tuple[C, ...]


class Replica[C]:
    """The replication state of one chain member.

    To send, pass each `next_batch` to the successor, then call `on_ack` or `on_failure`. To
    receive, call `receive` and `request_ack`, and reply upstream once `is_acked` returns True.

    Attributes:
        position: This replica's position in the chain.
        has_state: False for a joining replica until its snapshot arrives.
        last_index: Index of the last change stored here.
        commit_index: Index of the last change that all downstream replicas have.
    """

    def __init__(self, position: Position) -> None:
        self.position = position
        self.last_index = 0
        self.commit_index = 0
        self.has_state = position.role is not ReplicaRole.JOINING
        self._diverged = False  # True during a handoff, until the predecessor's snapshot arrives
        self._log: deque[C] = deque()  # recent changes that the successor may lack
        self._match_index: int | None = None  # successor's last index; None: needs a snapshot
        self._needs_acks = False  # True if commits wait for the successor
        self._join_lag = math.inf  # changes that a joining successor lacked after its last batch
        self._sent_seq = 0  # sequence number of the last batch sent
        self._requested_seq = 0  # of the batch whose acknowledgment `request_ack` has asked for
        self._acked_seq = 0  # of the last batch acknowledged
        self._in_flight: tuple[ChangeBatch[C], float] | None = None
        self._lease_start = -math.inf
        self._set_position(position)

    def __repr__(self) -> str:
        chain_version, role, successor, *_ = self.position
        return (
            f"<Replica {role.value}, successor {successor}, chain version {chain_version}, "
            f"{self.commit_index} of {self.last_index} changes committed>"
        )

    def reconfigure(self, position: Position) -> None:
        """Move to the position from a newer cluster map; uncommitted changes will be resent.

        Raises:
            Rejected: A joining replica without a snapshot was made a chain member.
        """
        if position.chain_version <= self.position.chain_version:
            return
        if position.role is ReplicaRole.JOINING:
            self.has_state = False
            self.last_index = 0
            self.commit_index = 0
            self._log.clear()
        elif not self.has_state:
            raise Rejected(f"{self!r} has no snapshot and cannot become a {position.role.value}")
        self._diverged = position.awaits_handoff
        self._set_position(position)

    def _set_position(self, position: Position) -> None:
        """Adopt a position, and reset what this replica knows about its successor.

        A successor that is a member of the chain has all committed changes, so it needs only the
        uncommitted ones. A joining successor needs a snapshot, and so does a backup during a handoff.
        """
        self.position = position
        self._in_flight = None
        self._join_lag = math.inf
        self._needs_acks = position.successor is not None and not position.successor_joining
        self._needs_acks |= self._diverged  # which commits nothing, even at the tail
        if self._needs_acks and position.handoff:
            self._match_index = None
            self._truncate_log(0)
        elif self._needs_acks:
            self._match_index = self.commit_index
            self._truncate_log(self.last_index - self.commit_index)
        else:
            self._match_index = None
            self._truncate_log(0)
            self.commit_index = self.last_index

    def _truncate_log(self, keep: int) -> None:
        """Discard all but the last ``keep`` changes."""
        while len(self._log) > keep:
            self._log.popleft()

    # Log

    def append(self, change: C) -> int:
        """Append a change on the primary and return its index.

        A former primary may still append the changes that it had begun. They stay uncommitted, and
        the new primary's snapshot discards them.

        Raises:
            Moved: This replica is not the primary.
        """
        if self.position.role is not ReplicaRole.PRIMARY and not self._diverged:
            raise Moved(f"{self!r} is not the primary", chain_version=self.position.chain_version)
        self._extend(self.last_index + 1, (change,))
        return self.last_index

    def receive(self, batch: ChangeBatch[C]) -> tuple[C, ...] | None:
        """Accept a batch from the predecessor.

        Returns:
            The changes that are new to this replica; an empty tuple for a snapshot, which replaces
            the entire state; or None if the batch contains nothing new.

        Raises:
            Moved: The batch has an outdated chain version.
            NotReady: The batch has a newer chain version than this replica knows.
            Rejected: The batch would leave a gap in the log, or this replica is the primary.
        """
        chain_version = self.position.chain_version
        if batch.chain_version < chain_version:
            raise Moved(
                f"{self!r} received a batch of outdated chain version {batch.chain_version}",
                chain_version=chain_version,
            )
        if batch.chain_version > chain_version:
            raise NotReady(f"{self!r} has not seen chain version {batch.chain_version} yet")
        if self.position.role is ReplicaRole.PRIMARY:
            raise Rejected(f"{self!r} is the primary and does not accept batches")
        follows = self.has_state and not self._diverged
        if follows and batch.last_index <= self.last_index:
            return None
        if batch.prev_index is None:
            self._load_snapshot(batch.last_index)
            return ()
        if not follows or batch.prev_index > self.last_index:
            raise Rejected(f"{self!r} is missing changes up to index {batch.prev_index}")
        new = batch.changes[self.last_index - batch.prev_index :]
        self._extend(batch.last_index, new)
        return new

    def _load_snapshot(self, last_index: int) -> None:
        """Restart the log at ``last_index``, because this replica has received a snapshot.

        The successor, if there is one, then needs a snapshot too.
        """
        if self._diverged:
            self._diverged = False
            self._set_position(self.position)
        self.has_state = True
        self._match_index = None
        self._in_flight = None
        self._truncate_log(0)
        self._extend(last_index, ())

    def _extend(self, last_index: int, changes: tuple[C, ...]) -> None:
        self.last_index = last_index
        if self._match_index is not None or self._in_flight is not None:  # else a snapshot has them
            self._log.extend(changes)
        if not self._needs_acks:
            self.commit_index = last_index

    # Sending

    @property
    def backlog(self) -> int:
        """The number of changes that are kept for the successor because it may still lack them."""
        return len(self._log)

    @property
    def has_batch(self) -> bool:
        """True if changes, a snapshot or a heartbeat are due to be sent, and no batch is in flight."""
        if self.position.successor is None or self._in_flight is not None or self._diverged:
            return False
        return self._match_index != self.last_index or self._requested_seq > self._acked_seq

    def next_batch(self, now: float) -> ChangeBatch[C] | None:
        """Return the next batch to send, or None unless `has_batch`."""
        if not self.has_batch:
            return None
        match_index = self._match_index
        changes = tuple(self._log) if match_index is not None else ()
        return self._start_batch(match_index, self.last_index, changes, now)

    def next_heartbeat(self, now: float) -> ChangeBatch[C] | None:
        """Return a batch without changes, with which the next replica can confirm the chain version.

        The result is None if no acknowledgment is needed, if another batch is in flight, or if the
        next replica needs a snapshot first.
        """
        match_index = self._match_index
        needs_ack = self._requested_seq > self._acked_seq
        if match_index is None or self._in_flight is not None or not needs_ack:
            return None
        return self._start_batch(match_index, match_index, (), now)

    def _start_batch(
        self, prev_index: int | None, last_index: int, changes: tuple[C, ...], now: float
    ) -> ChangeBatch[C]:
        self._sent_seq += 1
        batch = ChangeBatch(
            self.position.chain_version, self._sent_seq, prev_index, last_index, changes
        )
        self._in_flight = batch, now
        return batch

    def on_ack(self, batch: ChangeBatch[C]) -> None:
        """Record that the successor and all replicas after it have acknowledged ``batch``."""
        if self._in_flight is None or self._in_flight[0] is not batch:
            return  # already failed, or from an earlier chain version
        self._lease_start = max(self._lease_start, self._in_flight[1])
        self._in_flight = None
        self._acked_seq = batch.batch_seq
        self._match_index = batch.last_index
        self._truncate_log(self.last_index - batch.last_index)
        if self._needs_acks:
            self.commit_index = max(self.commit_index, batch.last_index)
        else:
            self._end_round()

    def _end_round(self) -> None:
        """Decide whether commits wait for a joining successor, which has just acknowledged a batch.

        If commits waited as soon as it had the snapshot, they would stop until it had also received all
        changes since. So the successor catches up in rounds, as a new server does in Raft (Ongaro
        2014, section 4.2.1), until it is nearly there. For example, 1,000 changes arrive during the
        snapshot, 100 while those are sent, and then 10 and 1. If a round does not shrink the lag by a
        quarter, the changes come about as fast as the successor takes them, and only waiting helps.
        """
        lag = len(self._log)
        before = self._join_lag
        self._join_lag = lag
        self._needs_acks = lag <= MAX_JOIN_LAG or lag > 0.75 * before

    def on_failure(self, batch: ChangeBatch[C]) -> None:
        """Record that ``batch`` was not acknowledged; the next batch will resend its changes."""
        if self._in_flight is not None and self._in_flight[0] is batch:
            self._in_flight = None

    @property
    def needs_snapshot(self) -> bool:
        """True if the next replica is joining the chain and still needs a full copy of the state.

        Changes are committed without waiting for such a replica.
        """
        return self._match_index is None and not self._needs_acks

    @property
    def is_in_rounds(self) -> bool:
        """True if the joining successor has its snapshot and is now receiving the later changes.

        During this stage of catching up, changes are committed without waiting for the successor.
        """
        return self._match_index is not None and not self._needs_acks

    @property
    def is_catching_up_successor(self) -> bool:
        """True if the successor is catching up, because it is joining or a handoff is under way.

        The leader waits for this replica to report that the successor has caught up.
        """
        position = self.position
        is_new_primary = position.handoff and position.role is ReplicaRole.PRIMARY
        return position.successor_joining or is_new_primary

    @property
    def successor_caught_up(self) -> bool:
        """True if the successor that is catching up has all committed changes."""
        match_index = self._match_index
        return (
            self.is_catching_up_successor
            and self._needs_acks
            and match_index is not None
            and match_index >= self.commit_index
        )

    # Acknowledgments and read lease

    def request_ack(self) -> int:
        """Request an acknowledgment of all current changes from the downstream replicas.

        Returns:
            The batch sequence number to pass to `is_acked`.
        """
        if self._needs_acks:
            self._requested_seq = self._sent_seq + 1
            return self._requested_seq
        return 0

    def is_acked(self, batch_seq: int) -> bool:
        """Return True if all downstream replicas acknowledged batch ``batch_seq``.

        Always True at the tail.
        """
        return not self._needs_acks or self._acked_seq >= batch_seq

    def has_read_lease(self, now: float) -> bool:
        """Return True if this replica is the primary and may serve reads of committed data.

        The lease limits stale reads from a deposed primary to `READ_LEASE_DURATION` seconds.
        """
        if self.position.role is not ReplicaRole.PRIMARY:
            return False
        return not self._needs_acks or now - self._lease_start <= READ_LEASE_DURATION

    def can_confirm(self, chain_version: int) -> bool:
        """Return True if this replica can agree to renew the primary's lease at ``chain_version``.

        It can if it has the same chain version, unless a handoff is under way and the successor has not
        acknowledged its snapshot yet.
        """
        awaits_snapshot = self._needs_acks and self._match_index is None
        return self.position.chain_version == chain_version and not awaits_snapshot

    @property
    def confirmer(self) -> PeerId | None:
        """The next replica that must agree to a renewal of the primary's lease.

        It is None at the tail, and if commits do not wait for the successor yet.
        """
        return self.position.successor if self._needs_acks else None

    def renew_lease(self, chain_version: int, asked: float) -> None:
        """Extend the primary's lease, because all backups have confirmed ``chain_version``.

        The lease counts from ``asked``, the time at which the confirmation was requested. Nothing
        happens if the chain has changed since then.
        """
        if self.can_confirm(chain_version):
            self._lease_start = max(self._lease_start, asked)

    def lease_needs_renewal(self, now: float) -> bool:
        """Return True if half of the read lease has elapsed; `request_ack` renews it."""
        return self._needs_acks and now - self._lease_start > READ_LEASE_DURATION / 2
