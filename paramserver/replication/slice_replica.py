"""One slice as a member of its chain holds it: served here, or as a backup. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, Replica
from paramserver.shard.dedup import DedupLog
from paramserver.shard.slice import Slice
from paramserver.shard.vectors import Vectors
from paramserver.wire.messages.replication import VECTORS_CHANGED, DedupEntry, SliceBatch

Change = DedupEntry | None
"""A change of a slice: a push, or an eviction; None stands for first weights and for a step of bsp."""


class BackupState:
    """What a peer holds of a slice that another one serves.

    ``arrays`` has the weights after ``n`` updates and each optimizer state; there are none before the
    first weights. ``previous`` has the weights of bsp's step before. An array never changes. They are
    ``shared`` if their memory is another process's, or if they may still be on their way to others.
    """

    def __init__(self) -> None:
        self.arrays: tuple[Floats, ...] = ()
        self.previous: Floats | None = None
        self.n = self.step = 0
        self.shared = False
        self.dedup = DedupLog()
        self.vectors = Vectors()

    def __repr__(self) -> str:
        return f"<Backup n={self.n} step={self.step} of {len(self.arrays)} arrays>"

    def apply(
        self,
        batch: SliceBatch,
        new_changes: Iterable[Change],
        body: Sequence[Floats],
        states: int,
        *,
        shared: bool,
    ) -> None:
        """Take a batch, its ``new_changes`` changes, and the arrays that are ``body``, of so many states."""
        arrays, vectors = [*body[: batch.arrays]], body[batch.arrays :]
        if arrays:
            if len(arrays) > 1 + states:
                self.previous = arrays.pop()
            elif batch.step > self.step:
                self.previous = self.arrays[0] if self.arrays else None
                shared = shared or self.shared
            self.shared = shared
            self.arrays, self.n, self.step = tuple(arrays), batch.n, batch.step
        if batch.prev_index is None:
            self.dedup = DedupLog()
        for entry in (*batch.dedup, *new_changes):
            if entry is not None and entry.sequence != VECTORS_CHANGED:
                self.dedup.apply_entry(entry, 0)
        if batch.vectors is not None:
            self.vectors.load(batch.vectors, vectors)


class SliceReplica:
    """One slice in its chain: ``primary`` if this peer is the primary, else a ``backup``."""

    def __init__(self, index: int, position: Position) -> None:
        self.index = index
        self.replica = Replica[Change](position)
        self.primary: Slice | None = None
        self.backup = BackupState()

    def __repr__(self) -> str:
        return f"<SliceReplica {self.index}: {self.replica!r}>"

    def sends_to(self, successor: PeerId, depth: int) -> bool:
        """Return True if its changes go from a member of this depth to this successor."""
        position = self.replica.position
        return position.successor == successor and position.depth == depth

    def promote(self, slice_: Slice, dedup: DedupLog) -> None:
        """Serve the slice from now on, with what the backup has."""
        backup, self.backup, self.primary = self.backup, BackupState(), slice_
        slice_.replicated, slice_.vectors = True, backup.vectors
        if backup.arrays:
            weights, *state = backup.arrays
            slice_.restore(
                weights,
                tuple(state),
                backup.n,
                backup.step,
                previous=backup.previous,
                shared=backup.shared,
            )
        for entry in backup.dedup.entries(0):
            dedup.apply_entry(entry, self.index)

    def reset(self) -> None:
        """Serve the slice no longer, and forget it: this peer is to be filled anew."""
        self.primary, self.backup = None, BackupState()

    def commit(self) -> None:
        """Show the newest version if all members hold it."""
        slice_, replica = self.primary, self.replica
        if (
            slice_ is not None
            and slice_.current is not None
            and replica.commit_index == replica.last_index
        ):
            slice_.commit(slice_.current)
