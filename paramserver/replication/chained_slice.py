"""One slice as a member of its chain holds it: served here, or as a backup. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, Replica
from paramserver.shard.ledger import Ledger
from paramserver.shard.slice import Slice
from paramserver.shard.vectors import Vectors
from paramserver.wire.messages.replication import VECTORS, LedgerEntry, SliceBatch

Change = LedgerEntry | None
"""A change of a slice: a push, or an eviction; None stands for first weights and for a step of bsp."""


class Backup:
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
        self.ledger = Ledger()
        self.vectors = Vectors()

    def __repr__(self) -> str:
        return f"<Backup n={self.n} step={self.step} of {len(self.arrays)} arrays>"

    def take(
        self,
        batch: SliceBatch,
        new: Iterable[Change],
        given: Sequence[Floats],
        states: int,
        *,
        shared: bool,
    ) -> None:
        """Take a batch, its ``new`` changes, and the arrays that are ``given``, of so many states."""
        arrays, vectors = [*given[: batch.arrays]], given[batch.arrays :]
        if arrays:
            if len(arrays) > 1 + states:
                self.previous = arrays.pop()
            elif batch.step > self.step:
                self.previous = self.arrays[0] if self.arrays else None
                shared = shared or self.shared
            self.shared = shared
            self.arrays, self.n, self.step = tuple(arrays), batch.n, batch.step
        if batch.after is None:
            self.ledger = Ledger()
        for entry in (*batch.ledger, *new):
            if entry is not None and entry.sequence != VECTORS:
                self.ledger.note(entry, 0)
        if batch.vectors is not None:
            self.vectors.follow(batch.vectors, vectors)


class ChainedSlice:
    """One slice in its chain: ``served`` if this peer is the primary, else a ``backup``."""

    def __init__(self, index: int, position: Position) -> None:
        self.index = index
        self.replica = Replica[Change](position)
        self.served: Slice | None = None
        self.backup = Backup()

    def __repr__(self) -> str:
        return f"<ChainedSlice {self.index}: {self.replica!r}>"

    def goes(self, successor: PeerId, depth: int) -> bool:
        """Return True if its changes go from a member of this depth to this successor."""
        position = self.replica.position
        return position.successor == successor and position.depth == depth

    def serve(self, held: Slice, ledger: Ledger) -> None:
        """Serve the slice from now on, with what the backup has."""
        backup, self.backup, self.served = self.backup, Backup(), held
        held.chained, held.vectors = True, backup.vectors
        if backup.arrays:
            weights, *state = backup.arrays
            held.restore(
                weights,
                tuple(state),
                backup.n,
                backup.step,
                previous=backup.previous,
                shared=backup.shared,
            )
        for entry in backup.ledger.entries(0):
            ledger.note(entry, self.index)

    def let_go(self) -> None:
        """Serve the slice no longer, and forget it: this peer is to be filled anew."""
        self.served, self.backup = None, Backup()

    def show(self) -> None:
        """Show the newest version if all members hold it."""
        held, replica = self.served, self.replica
        if held is not None and held.current is not None and replica.settled == replica.number:
            held.show(held.current)
