"""The rows in a replication batch: the redo logs of its updates, or a snapshot. No I/O.

A small amount of rows travels in the batch's own message. A large amount is sent ahead in pieces,
which the successor keeps until the batch arrives. A slice's rows may therefore be far larger than a
frame.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from paramserver.config import KEY_BYTES, RowBlock, TableSpec, merge_blocks
from paramserver.errors import BadMessage, Rejected
from paramserver.shard.replication.messages import SNAPSHOT_ROWS, RowPiece, RowsBatch
from paramserver.shard.rows.partition import (
    LoggedUpdate,
    RowMemory,
    RowPartition,
    RowSnapshot,
    fits_one_turn,
)
from paramserver.shard.slice import RETAINED_STEPS

MAX_INLINE_BYTES = 8 << 20
"""The maximum bytes of rows in a batch's own message, and in each piece of a log sent ahead of it."""
MAX_INLINE_PIECES = 1024

Piece = tuple[RowPiece, RowBlock]


@dataclass(slots=True)
class OutgoingRows:
    """The rows that a replica sends to its successor with one batch.

    Attributes:
        snapshot: True if the rows replace all of the successor's rows.
        updates: The number of updates that the logs cover.
        logs: The number of logs that are sent.
        inline: The pieces in the batch's message.
        ahead: The pieces of the logs that are sent before the batch.
        pinned: A pinned snapshot that is sent before the batch. The sender must release it.
        nbytes: The total size of ``inline``, ``ahead`` and ``pinned``.
    """

    snapshot: bool
    updates: int
    logs: int
    inline: Sequence[Piece]
    ahead: Sequence[Piece]
    pinned: RowSnapshot | None
    nbytes: int

    def describe(self, transfer: int = 0, staged: int = 0) -> RowsBatch:
        """Return the metadata that describes these rows in a replication message.

        ``staged`` is the number of pieces that were already sent in `StageRows` requests, and
        ``transfer`` is the ID of those requests.
        """
        pieces = [piece for piece, _ in self.inline]
        return RowsBatch(self.snapshot, self.updates, self.logs, pieces, transfer, staged)


def export_rows(partition: RowPartition, updates: int | None, *, has_steps: bool) -> OutgoingRows:
    """Return the rows to send to a successor that lacks the last ``updates`` updates.

    The result is a snapshot if ``updates`` is None, or if the log does not reach back that far, as
    after a restore. Otherwise it consists of the redo logs of these updates.
    """
    logs = None if updates is None else partition.redo_logs(updates)
    snapshot = logs is None
    if logs is None or updates is None:
        partition.flush()
        logs = [u.before for u in _latest(partition, RETAINED_STEPS if has_steps else 0)]
        updates = len(logs)
    pieces = [
        piece
        for update, blocks in enumerate(logs)
        for store, block in enumerate(blocks)
        for piece in _pieces(update, store, block)
    ]
    size = sum([block.nbytes for _, block in pieces]) + (partition.nbytes if snapshot else 0)
    pinned = partition.pin(len(logs)) if snapshot else None
    if size > MAX_INLINE_BYTES or len(pieces) > MAX_INLINE_PIECES:
        size = max(size, MAX_INLINE_BYTES)
        return OutgoingRows(snapshot, updates, len(logs), (), pieces, pinned, size)
    if pinned is not None:
        for store in range(len(partition.stores)):
            pieces += _pieces(SNAPSHOT_ROWS, store, pinned.read(store, np.sort(pinned.keys(store))))
        pinned.release()
    return OutgoingRows(snapshot, updates, len(logs), pieces, (), None, size)


def _latest(partition: RowPartition, count: int) -> list[LoggedUpdate]:
    return [*islice(reversed(partition.log), count)][::-1]


def _pieces(update: int, store: int, block: RowBlock) -> Iterator[Piece]:
    rows = max(MAX_INLINE_BYTES // (KEY_BYTES + 4 * block.values.shape[1]), 1)
    for start in range(0, len(block.keys), rows):
        part = block if len(block.keys) <= rows else block.part(start, start + rows)
        yield RowPiece(update, store, len(part.keys)), part


class IncomingRows:
    """Collects the rows of one replication batch as their pieces arrive, and then applies them.

    Attributes:
        transfer: The sender's chain version, and the ID under which it sends pieces before the batch.
        pieces: The number of pieces received.
    """

    def __init__(
        self, spec: TableSpec, memory: RowMemory, transfer: tuple[int, int] | None
    ) -> None:
        self.transfer = transfer
        self.pieces = 0
        self._spec = spec
        self._memory = memory
        self._snapshot: RowPartition | None = None
        self._blocks: dict[tuple[int, int], list[RowBlock]] = {}
        self._logs: list[list[RowBlock]] = []
        self._is_large = False

    def add(self, piece: RowPiece, block: RowBlock) -> None:
        """Store one block of rows received from the predecessor, or raise `OutOfMemory`."""
        if piece.update == SNAPSHOT_ROWS:
            self._snapshot = self._snapshot or RowPartition(self._spec, self._memory)
            self._snapshot.tentative = True
            self._snapshot.load(piece.store, block)
        else:
            self._blocks.setdefault((piece.update, piece.store), []).append(block)
        self.pieces += 1

    def merge(self) -> None:
        """Join the pieces of each log, on any thread, so that `prepare` has nothing to copy.

        Call this method only once all pieces that were sent ahead have arrived.
        """
        for log, blocks in self._blocks.copy().items():
            self._blocks[log] = [merge_blocks(blocks.copy())]

    def prepare(self, batch: RowsBatch, n: int, own: RowPartition) -> None:
        """Validate the pieces and allocate memory for the new rows, so that `install` cannot fail.

        Args:
            batch: The batch's metadata; all its pieces have been added.
            n: The update count after the batch.
            own: This replica's rows.

        Raises:
            BadMessage: The pieces do not match the metadata.
            OutOfMemory: The new rows could not be allocated.
            Rejected: The logs would leave a gap.
        """
        if not batch.logs <= batch.updates <= n or any(
            log >= batch.logs for log, _ in self._blocks
        ):
            raise BadMessage(f"a batch of {batch.updates} updates has the rows of others")
        if not batch.snapshot and not n - batch.updates <= own.n <= n:
            raise Rejected(f"{own!r} cannot apply the {batch.updates} updates up to {n}")
        # Each log is taken for one update. A merged log then seems newer than it is, so none that
        # this replica lacks is left out. One that it has may be applied again; later logs correct that.
        first = 0 if batch.snapshot else max(own.n - (n - batch.logs), 0)
        self._logs = [
            [
                merge_blocks(self._blocks.get((update, store)) or [RowBlock.empty(width)])
                for store, width in enumerate(own.widths)
            ]
            for update in range(first, batch.logs)
        ]
        own.flush()
        self._is_large = not fits_one_turn(sum([b.nbytes for log in self._logs for b in log]))
        if not batch.snapshot and not self._is_large:
            for store, blocks in zip(own.stores, zip(*self._logs, strict=True), strict=False):
                store.reserve(sum([len(block.keys) for block in blocks]))

    def install(self, batch: RowsBatch, n: int, own: RowPartition) -> RowPartition:
        """Apply a replicated batch's rows to this backup's rows ``own``, and return the result.

        A snapshot replaces the rows instead. Call `prepare` first, with the same arguments.
        """
        if batch.snapshot:
            own = self._snapshot or RowPartition(self._spec, self._memory)
            own.restore(n, self._logs)
        else:
            own.skip_to(n - len(self._logs))
            for after in self._logs:
                if self._is_large:
                    own.defer(after)
                else:
                    own.redo(after)
        return own
