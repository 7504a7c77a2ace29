"""One shard's copy of one slice, which is either the primary or a backup. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from paramserver.base import Floats, PeerId
from paramserver.cluster import Position, Replica, ReplicaRole
from paramserver.shard.dedup import DedupLog
from paramserver.shard.replication.messages import DedupEntry, EntryKind, SliceBatch
from paramserver.shard.replication.rows import IncomingRows
from paramserver.shard.rows.partition import RowPartition
from paramserver.shard.slice import RETAINED_STEPS, LastUpdate, Slice
from paramserver.shard.vectors.store import Vectors

Change = DedupEntry | None
"""An entry in a slice's replication log.

A `DedupEntry` records a push, an eviction or a change of the solver vectors. None records any other
change of the weights, such as a BSP step or the initialization.
"""


class BackupState:
    """A backup's copy of a slice. Its arrays are replaced, never modified.

    Attributes:
        arrays: The weights followed by the optimizer state; empty before initialization.
        previous: The weights of the previous BSP steps, newest first.
        n: The number of updates applied to the weights.
        step: The BSP step that the weights are for.
        squares: See `paramserver.shard.slice.Slice`.
        shared: True if the arrays are in another process's memory or may still be in flight to a
            successor, so they must not be reused after a promotion.
        dedup: The pushes that the slice has applied.
        vectors: The slice's solver vectors.
        rows: The slice's rows, once it has any state. Unlike the arrays, they are updated in place.
        last_update: The step or round that produced ``arrays``, if the successor is to replay it. It
            is kept until the successor has it.
    """

    def __init__(self) -> None:
        self.arrays: tuple[Floats, ...] = ()
        self.previous: list[Floats] = []
        self.n = self.step = 0
        self.squares: tuple[float, ...] = ()
        self.shared = False
        self.dedup = DedupLog()
        self.vectors = Vectors()
        self.rows: RowPartition | None = None
        self.last_update: LastUpdate | None = None

    def __repr__(self) -> str:
        return f"<BackupState n={self.n} step={self.step}, {len(self.arrays)} arrays>"

    def apply(
        self,
        batch: SliceBatch,
        new_changes: Iterable[Change],
        body: Sequence[Floats],
        states: int,
        *,
        shared: bool,
    ) -> None:
        """Apply a batch from the predecessor.

        Args:
            batch: The batch.
            new_changes: The changes in it that this replica did not have.
            body: The batch's payload arrays.
            states: The number of optimizer state arrays.
            shared: True if ``body`` is in another process's memory.
        """
        arrays, vectors = [*body[: batch.arrays]], body[batch.arrays :]
        if arrays:
            arrays, previous = arrays[: 1 + states], arrays[1 + states :]
            # The batch leaves out the steps that this replica is known to have.
            skipped = self.step - (batch.step - 1 - len(previous))
            own = [*self.arrays[:1], *self.previous] if skipped >= 0 and batch.step else []
            kept = own[skipped:][: max(RETAINED_STEPS - len(previous), 0)]
            self.previous, self.shared = previous + kept, shared or (self.shared and bool(kept))
            self.arrays, self.n, self.step = tuple(arrays), batch.n, batch.step
            self.squares, self.last_update = batch.squares, None
        if batch.prev_index is None:
            self.dedup = DedupLog()
        for entry in (*batch.dedup, *new_changes):
            if entry is not None and entry.kind is not EntryKind.VECTORS_CHANGED:
                self.dedup.apply_entry(entry, 0)
        if batch.vectors is not None:
            self.vectors.load(batch.vectors, vectors)


class SliceReplica:
    """This peer's replica of one slice: its state in the chain, and its data.

    The data is in ``primary`` if this peer is the slice's primary, and in ``backup`` otherwise.
    """

    def __init__(self, index: int, position: Position) -> None:
        self.index = index
        self.replica = Replica[Change](position)
        self.primary: Slice | None = None
        self.backup = BackupState()
        self.staged: IncomingRows | None = None
        """The rows that the predecessor has sent ahead of its next batch."""

    def __repr__(self) -> str:
        return f"<SliceReplica {self.index}: {self.replica!r}>"

    def sends_to(self, successor: PeerId, depth: int) -> bool:
        """Return True if this replica is at position ``depth`` of its chain, before ``successor``."""
        position = self.replica.position
        return position.successor == successor and position.depth == depth

    def promote(self, slice_: Slice, dedup: DedupLog, retained_steps: int) -> None:
        """Turn this backup into the slice's primary, by moving its replicated state into ``slice_``.

        The records with which retried pushes are recognized move into the table's ``dedup`` log.
        """
        backup, self.backup, self.primary = self.backup, BackupState(), slice_
        slice_.replicated, slice_.vectors, slice_.squares = True, backup.vectors, backup.squares
        slice_.retained_steps, slice_.rows = retained_steps, backup.rows or slice_.rows
        if backup.arrays:
            weights, *state = backup.arrays
            n, step, previous = backup.n, backup.step, backup.previous
            slice_.restore(weights, tuple(state), n, step, previous=previous, shared=backup.shared)
        for entry in backup.dedup.entries(0):
            dedup.apply_entry(entry, self.index)

    def reset(self) -> None:
        """Discard the replica's data, because a snapshot is going to replace it."""
        self.primary, self.backup = None, BackupState()

    def count_rows(self) -> None:
        """Mark a backup's rows as tentative if, and only if, the replica is still joining its chain.

        Tentative rows are ignored when the shard checks its memory limit; see `RowMemory.has_room`.
        """
        if self.backup.rows is not None:
            self.backup.rows.tentative = self.replica.position.role is ReplicaRole.JOINING

    def commit(self) -> None:
        """Make the newest weights visible to readers if all replicas have them."""
        slice_, replica = self.primary, self.replica
        replicated = replica.commit_index == replica.last_index
        if slice_ is not None and slice_.current is not None and replicated:
            slice_.commit(slice_.current)
        self.trim()

    def discard_update(self) -> None:
        """Forget the latest step or round, so that a successor that lacks it is sent the weights."""
        (self.primary or self.backup).last_update = None

    def trim(self) -> None:
        """Free the latest update and the row logs once no reader or successor can need them."""
        if not self.replica.backlog:
            self.discard_update()
        if self.primary is not None:
            self.primary.trim_rows(self.replica.backlog)
        elif self.backup.rows is not None:
            self.backup.rows.trim(RETAINED_STEPS if self.backup.step else 0, self.replica.backlog)
