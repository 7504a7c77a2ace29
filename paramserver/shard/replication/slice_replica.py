"""One shard's copy of one slice, which is either the primary or a backup. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.base import Floats, PeerId
from paramserver.cluster import Position, Replica, ReplicaRole
from paramserver.shard.dedup import DedupLog
from paramserver.shard.replication.messages import DedupEntry, EntryKind, SliceBatch
from paramserver.shard.replication.rows import IncomingRows
from paramserver.shard.slice import RETAINED_STEPS, Slice, SliceState, Weights

Change = DedupEntry | None
"""An entry in a slice's replication log.

A `DedupEntry` records a push, an eviction or a change of the solver vectors. None records any other
change of the weights, such as a BSP step or the initialization.
"""


class SliceReplica:
    """This peer's replica of one slice: its state in the chain, and its data.

    The data is in ``primary`` if this peer is the slice's primary, and in ``backup`` otherwise. A
    backup has its own ``dedup`` log of the pushes that the slice has applied.
    """

    def __init__(self, index: int, position: Position) -> None:
        self.index = index
        self.replica = Replica[Change](position)
        self.primary: Slice | None = None
        self.backup = SliceState()
        self.dedup = DedupLog()
        self.staged: IncomingRows | None = None
        """The rows that the predecessor has sent ahead of its next batch."""

    def __repr__(self) -> str:
        return f"<SliceReplica {self.index}: {self.replica!r}>"

    @property
    def state(self) -> SliceState:
        """The replica's data, whatever its role."""
        return self.primary or self.backup

    def apply(
        self, batch: SliceBatch, new_changes: Sequence[Change], body: Sequence[Floats], states: int
    ) -> None:
        """Apply a batch from the predecessor to the backup.

        Args:
            batch: The batch.
            new_changes: The changes in it that this replica did not have.
            body: The batch's payload arrays, which the backup keeps.
            states: The number of optimizer state arrays.
        """
        backup = self.backup
        arrays = body[: batch.arrays]
        vectors = body[batch.arrays :]
        if arrays:
            sent = enumerate(arrays[1 + states :], 1)
            previous = [Weights(array, batch.n - age, batch.step - age) for age, array in sent]
            # The batch leaves out the steps that this replica is known to have. If it lacks others
            # too, one of those may have overwritten a tentative version that this replica has.
            has_gap = len(previous) < batch.changes.count(None) - 1
            for own in () if has_gap else filter(None, (backup.current, *backup.previous)):
                if len(previous) < RETAINED_STEPS and own.step == batch.step - 1 - len(previous):
                    previous.append(own)
            backup.install(arrays[: 1 + states], batch.n, batch.step)
            backup.previous = previous
        if batch.is_idle:
            for entry in new_changes:
                if entry is None or entry.kind is EntryKind.PUSH:
                    backup.count_idle_update(is_step=entry is None)
        if arrays or batch.is_idle:
            backup.squares = batch.squares
            backup.skips = batch.skips
        if batch.prev_index is None:
            self.dedup = DedupLog()
        for entry in (*batch.dedup, *new_changes):
            if entry is not None and entry.kind is not EntryKind.VECTORS_CHANGED:
                self.dedup.apply_entry(entry, 0)
        if batch.vectors is not None:
            backup.vectors.load(batch.vectors, vectors)

    def sends_to(self, successor: PeerId, depth: int) -> bool:
        """Return True if this replica is at position ``depth`` of its chain, before ``successor``."""
        position = self.replica.position
        return position.successor == successor and position.depth == depth

    def promote(self, slice_: Slice, dedup: DedupLog, retained_steps: int) -> None:
        """Turn this backup into the slice's primary, by moving its replicated state into ``slice_``.

        The records with which retried pushes are recognized move into the table's ``dedup`` log.
        """
        slice_.take_over(self.backup)
        for entry in self.dedup.entries(0):
            dedup.apply_entry(entry, self.index)
        self.reset()
        self.primary = slice_
        slice_.retained_steps = retained_steps

    def reset(self) -> None:
        """Discard the replica's data, because a snapshot is going to replace it."""
        self.primary = None
        self.backup = SliceState()
        self.dedup = DedupLog()

    def count_rows(self) -> None:
        """Mark a backup's rows as tentative if, and only if, the replica is still joining its chain.

        Tentative rows are ignored when the shard checks its memory limit; see `RowMemory.has_room`.
        """
        if self.backup.rows is not None:
            self.backup.rows.tentative = self.replica.position.role is ReplicaRole.JOINING

    def commit(self) -> None:
        """Make the newest weights visible to readers if all replicas have them."""
        slice_ = self.primary
        replica = self.replica
        replicated = replica.commit_index == replica.last_index
        if slice_ is not None and slice_.current is not None and replicated:
            slice_.committed = slice_.current
        self.trim()

    def discard_update(self) -> None:
        """Forget the latest step or deltas, so that a successor that lacks them is sent the weights."""
        self.state.last_update = None

    def trim(self) -> None:
        """Free the latest update and the row logs once no reader or successor can need them."""
        state = self.state
        backlog = self.replica.backlog
        if not backlog:
            state.last_update = None
        if state.rows is None:
            return
        if self.primary is not None:
            self.primary.trim_rows(backlog)
        else:
            state.rows.trim(RETAINED_STEPS if state.step else 0, backlog)
