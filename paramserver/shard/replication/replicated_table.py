"""This peer's primary and backup replicas of one table's slices. No I/O."""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice

from paramserver.base import Clock, Floats, PeerId
from paramserver.cluster import ChangeBatch, Position, ReplicaRole, TableEntry
from paramserver.config import RowBlock, read_blocks
from paramserver.errors import BadMessage, Moved, OutOfMemory, Rejected
from paramserver.shard.dense import ranges
from paramserver.shard.dense.sums import Staging
from paramserver.shard.memory import ArrayPool
from paramserver.shard.messages import SliceRef
from paramserver.shard.replication.messages import (
    SNAPSHOT_ROWS,
    STEP_LANES,
    RowPiece,
    SliceBatch,
    StageRows,
)
from paramserver.shard.replication.replay import (
    UpdateReplay,
    gather_pushes,
    payload_size,
    pushes_of,
)
from paramserver.shard.replication.rows import IncomingRows
from paramserver.shard.replication.slice_replica import Change, SliceReplica
from paramserver.shard.rows.partition import RowMemory, RowPartition, store_widths
from paramserver.shard.slice import DEMOTED, RETAINED_STEPS, LastUpdate, Slice, SliceState
from paramserver.shard.table import ShardTable
from paramserver_kernels.optimizer import state_count

POOL_ARRAYS = 3 * STEP_LANES
"""The number of unused arrays that a table's backups keep for reuse, however large they are.

Each message in flight needs three arrays for one large slice: the new weights and Adam's state.
"""
POOL_SIZE = 1 << 23
"""The total elements up to which a table's backups keep more unused arrays than `POOL_ARRAYS`.

Small slices need more arrays, because several of them share a message.
"""


class ReplicatedTable:
    """This peer's replicas of one table. Implements `paramserver.shard.table.TableReplication`.

    Args:
        name: The table name.
        entry: The table's entry in the cluster map.
        on_change: Called with the table name and a slice's position when the slice may have
            something to send.
        clock: Returns monotonic seconds.
        memory: Counts the rows of the backups.
        on_expiry: Called with the table name and a successor if a pull finds a read lease expired.
    """

    def __init__(
        self,
        name: str,
        entry: TableEntry,
        on_change: Callable[[str, Position], None],
        clock: Clock,
        memory: RowMemory | None = None,
        on_expiry: Callable[[tuple[str, PeerId]], None] = lambda _: None,
    ) -> None:
        self.name = name
        self.attempt = entry.attempt
        self.slices: dict[int, SliceReplica] = {}
        self.has_backups = entry.replicas > 1
        self.transferred = 0
        self.failed_transfers: Counter[PeerId] = Counter()
        """For each successor, the number of consecutive transfers that failed midway."""
        self._states = state_count(entry.spec.optimizer.name)
        self._bounds = entry.spec.bounds
        self._spec = entry.spec
        self._memory = memory or RowMemory()
        self._widths = store_widths(entry.spec)
        self._table: Callable[[], ShardTable | None] = lambda: None
        self._on_change = on_change
        self._on_expiry = on_expiry
        self._clock = clock
        self._copies = ArrayPool(max(POOL_ARRAYS, POOL_SIZE // max(self._bounds[1], 1)))
        self.layout = ShardTable(name, entry.spec, entry.attempt)
        """Describes the table to replays. It holds no slices."""
        self.remote: set[PeerId] = set()
        """The peers on other hosts. Within a host, copying a step's result is cheaper than a replay."""
        self.mismatched: set[PeerId] = set()
        """The successors that have failed to reproduce an update. They replay no further ones."""

    def __repr__(self) -> str:
        return f"<ReplicatedTable of {self.name}: {len(self.slices)} slices>"

    def reconfigure(self, positions: Mapping[int, Position], table: ShardTable | None) -> None:
        """Replicate exactly the slices in ``positions``, promoting backups that became primaries.

        Args:
            positions: This peer's chain position by slice index.
            table: The shard's table with the primary slices; None if there are none.
        """
        if table is not None:
            # The table refers to this object, and must be freed as soon as it is dropped.
            self._table = weakref.ref(table)
        for index in set(self.slices) - set(positions):
            del self.slices[index]
        for index, position in positions.items():
            local = self.slices.get(index)
            if local is None:
                local = SliceReplica(index, position)
                self.slices[index] = local
            elif position.chain_version > local.replica.position.chain_version:
                local.replica.reconfigure(position)
                local.staged = None
                if position.role is ReplicaRole.JOINING:
                    local.reset()
                local.count_rows()
            if position.role is ReplicaRole.PRIMARY and local.primary is None:
                assert table is not None
                local.promote(
                    table.slices[index], table.dedup, RETAINED_STEPS if self.has_backups else 1
                )
            local.commit()
            self._notify(local)

    def replays_on(self, successor: PeerId | None) -> bool:
        """Return True if ``successor`` is to be sent an update's input instead of its result."""
        return successor in self.remote and successor not in self.mismatched

    def _notify(self, local: SliceReplica) -> None:
        if local.replica.position.successor is not None:
            self._on_change(self.name, local.replica.position)

    # Primary side

    def record(self, slices: Iterable[Slice], entry: Change) -> None:
        """Append a change to the replication log of each given primary slice."""
        for slice_ in slices:
            local = self.slices.get(slice_.index)
            if local is not None and local.primary is slice_:
                local.replica.append(entry)
                local.commit()
                self._notify(local)

    def replays_updates(self, slice_: Slice) -> bool:
        """Return True if a slice's successor may be sent an update's input instead of its result."""
        local = self.slices.get(slice_.index)
        return local is not None and self.replays_on(local.replica.position.successor)

    def has_successor(self, slices: Iterable[Slice]) -> bool:
        """Return True if a slice has a backup or a joining replica; raise `Moved` if one was lost."""
        return any(self._primary(s).replica.position.successor is not None for s in slices)

    def commit_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return a predicate that is True once the slices' current changes are committed."""
        targets = [(slice_, self._primary(slice_).replica.last_index) for slice_ in slices]
        return lambda: all(self._primary(s).replica.commit_index >= index for s, index in targets)

    def confirm_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return a predicate that is True once the backups confirm that this peer is the primary.

        The backups must acknowledge a batch that is sent after this call, and the slices' current
        changes must be committed. This proves that no newer primary had committed anything at the
        time of the call. A read lease does not prove that, because a deposed primary keeps its lease
        for up to a second.
        """
        targets = []
        for slice_ in slices:
            local = self._primary(slice_)
            targets.append((slice_, local.replica.request_ack()))
            self._notify(local)
        committed = self.commit_condition(slices)
        return lambda: committed() and all(self._primary(s).replica.is_acked(n) for s, n in targets)

    def has_read_lease(self, slices: Sequence[Slice]) -> bool:
        """Return True if all slices hold a read lease, and start renewing leases that expire soon.

        A primary that is cut off from the cluster does not learn that it was deposed. Without a
        lease, it would serve its old weights indefinitely while the new primary accepts pushes. So it
        may answer an SSP or ASP pull only within `READ_LEASE_DURATION` of sending a batch that all
        its backups acknowledged. The lease counts from the sending, because the acknowledgment may
        have been delayed. If batches are too slow for that, `ConfirmChains` takes their place.

        For example, primary A sends a batch at 10.0 s, and backup B acknowledges it. At 10.4 s the
        leader promotes B, and A does not hear of it. Until 11.0 s, A may serve weights that lack B's
        updates. It cannot renew the lease, because B rejects batches of the old chain version. Later
        pulls at A therefore time out, and their clients find B in the newer map.
        """
        now = self._clock()
        valid = True
        for slice_ in slices:
            local = self._primary(slice_)
            if not local.replica.has_read_lease(now):
                valid = False
                successor = local.replica.confirmer
                if successor is not None:
                    self._on_expiry((self.name, successor))
            if local.replica.lease_needs_renewal(now):
                local.replica.request_ack()
                self._notify(local)
        return valid

    def _primary(self, slice_: Slice) -> SliceReplica:
        local = self.slices.get(slice_.index)
        if local is None or local.primary is not slice_ or slice_.chain_version == DEMOTED:
            raise Moved(
                f"this peer is no longer the primary of slice {slice_.name}",
                table=self.name,
                index=slice_.index,
                chain_version=-1,
            )
        return local

    # Backup side

    def split_body(
        self, batches: Sequence[SliceBatch], body: Sequence[Floats]
    ) -> list[tuple[list[Floats], list[RowBlock]]]:
        """Split the body of a replication message into the arrays and the rows of each batch.

        ``body`` consists of one or more pieces, and no array spans two of them. The arrays are views of
        these pieces, and the rows are copies.

        Raises:
            BadMessage: A slice index, a change count, an update or the body size is inconsistent.
        """
        result: list[list[Floats]] = []
        updated = [b.slice for b in batches if b.update is not None]
        rest, *later = body

        def take(size: int) -> Floats:
            nonlocal rest
            piece = later.pop(0) if later and not rest.size else rest
            if piece.size < size:
                raise BadMessage(f"the body has {piece.size} more elements, expected {size}")
            rest = piece[size:]
            return piece[:size]

        if len(set(updated)) < len(updated):
            raise BadMessage(f"a message has two updates for one slice of table {self.name!r}")
        for batch in batches:
            count, size = self._array_layout(batch)
            result.append([take(size) for _ in range(count)])
            if (batch.rows is not None) != bool(self._widths and batch.arrays):
                raise BadMessage(f"a batch has the wrong kind of payload for table {self.name!r}")
        if later or (rest.size and not self._widths):
            raise BadMessage("the body has more elements than its batches")
        if not self._widths:
            return [(arrays, []) for arrays in result]
        pieces = [batch.rows.pieces if batch.rows is not None else [] for batch in batches]
        blocks = iter(self._read_pieces([*chain(*pieces)], rest.data.cast("B")))
        return [(own, [*islice(blocks, len(p))]) for own, p in zip(result, pieces, strict=True)]

    def _array_layout(self, batch: SliceBatch) -> tuple[int, int]:
        """Validate a batch's header, and return the number of its arrays and the size of each."""
        if not 0 <= batch.slice < len(self._bounds) - 1:
            raise BadMessage(f"table {self.name!r} has no slice {batch.slice}")
        prev_index = batch.last_index if batch.prev_index is None else batch.prev_index
        if len(batch.changes) != batch.last_index - prev_index:
            raise BadMessage(
                f"a batch from index {prev_index} to {batch.last_index} has "
                f"{len(batch.changes)} changes"
            )
        size = self._bounds[batch.slice + 1] - self._bounds[batch.slice]
        if not ranges.are_valid(batch.skips, size, batch.n):
            raise BadMessage(f"the skips in a batch do not fit slice {self.name}/{batch.slice}")
        if batch.is_idle and (batch.arrays or batch.update or batch.prev_index is None):
            raise BadMessage(f"an idle batch would replace slice {self.name}/{batch.slice}")
        if batch.update is not None:
            return 1, payload_size(self.layout, batch, batch.update)
        count = batch.arrays
        if batch.vectors is not None:
            count += sum(vector.included for vector in batch.vectors.vectors)
        return count, size

    def plan_replays(
        self, batches: Sequence[SliceBatch], body: Sequence[Floats], staging: Staging | None
    ) -> list[UpdateReplay]:
        """Return a `UpdateReplay` for each batch that continues from its slice's present weights.

        Raises:
            BadMessage: See `split_body`.
            OutOfMemory: The results could not be allocated.
        """
        replays: list[UpdateReplay] = []
        for batch, (arrays, _) in zip(batches, self.split_body(batches, body), strict=True):
            local = self.slices.get(batch.slice)
            if batch.update is None or local is None:
                continue
            before = batch.n - pushes_of(batch.update)
            if local.backup.n != before:
                continue
            source = gather_pushes(self.layout, batch, arrays[0], staging)
            if local.backup.current is not None and source is not None:
                old = [local.backup.current.array, *local.backup.share_state()]
                new = [self._copies.empty(array.size) for array in old]
                replay = self.layout, batch.slice, before, source, old, new, local.backup.skips
                replays.append(UpdateReplay(*replay))
        return replays

    def backup_at(self, ref: SliceRef) -> SliceState:
        """Return the state of a backup from which a worker may read the weights of a BSP step.

        Raises:
            Moved: This peer is not a backup of the slice in that version of its chain, or a handoff is
                about to replace its state.
        """
        local = self._local(ref.slice)
        position = local.replica.position
        if position[:2] != (ref.chain_version, ReplicaRole.BACKUP) or position.handoff:
            raise Moved(f"this peer serves no backup of {self.name}/{ref.slice}", chain_version=-1)
        return local.backup

    def _read_pieces(self, pieces: Sequence[RowPiece], body: memoryview) -> list[RowBlock]:
        if any(piece.store >= len(self._widths) for piece in pieces):
            raise BadMessage(f"table {self.name!r} has only {len(self._widths)} stores of rows")
        return read_blocks(body, [(piece.rows, self._widths[piece.store]) for piece in pieces])

    def _local(self, index: int) -> SliceReplica:
        local = self.slices.get(index)
        if local is None:
            raise Moved(
                f"this peer is not a replica of slice {self.name}/{index}", chain_version=-1
            )
        return local

    def stage(self, message: StageRows, body: memoryview) -> None:
        """Store a block of rows that the predecessor sends before the batch that it belongs to.

        The first piece of a new transfer discards the pieces of the previous transfer.

        Raises:
            BadMessage: The body does not match the message.
            Moved: This replica is in another version of the chain.
            OutOfMemory: The rows could not be allocated, or would overfill a joining shard.
            Rejected: An earlier piece is missing.
        """
        local = self._local(message.slice)
        transfer = (message.chain_version, message.transfer)
        known = local.replica.position.chain_version
        if message.chain_version != known:
            raise Moved(
                f"the chain of slice {self.name}/{message.slice} differs", chain_version=known
            )
        (block,) = self._read_pieces([message.piece], body)
        rows = self._staged(local, transfer, message.position)
        local.staged = None
        self._add(local, rows, message.piece, block)
        local.staged = rows

    def _add(
        self, local: SliceReplica, rows: IncomingRows, piece: RowPiece, block: RowBlock
    ) -> None:
        """Add a received ``block`` of sparse table rows to ``rows``, which collects a batch's rows.

        The method raises `OutOfMemory` if this replica is joining its chain and has no room for them.
        """
        memory = self._memory
        joining = local.replica.position.role is ReplicaRole.JOINING
        if joining and piece.update == SNAPSHOT_ROWS and memory.used + block.nbytes > memory.limit:
            # Replacing a failed replica must not exhaust the memory of the surviving shards.
            raise OutOfMemory(
                f"{memory.shard} has no room for a replica of slice {self.name}/{local.index}: "
                "add a shard, or raise its cluster.shard_memory"
            )
        rows.add(piece, block)

    def staged_for(self, batch: SliceBatch) -> IncomingRows | None:
        """Return the rows that were sent ahead of a batch, if there are any and all have arrived."""
        local = self.slices.get(batch.slice)
        rows = batch.rows
        if local is not None and rows is not None and rows.staged:
            with contextlib.suppress(Rejected):
                return self._staged(local, (batch.chain_version, rows.transfer), rows.staged)
        return None

    def _staged(self, local: SliceReplica, transfer: tuple[int, int], pieces: int) -> IncomingRows:
        """Return the sparse table rows that arrived in separate requests ahead of their batch.

        ``transfer`` identifies those requests. The method raises `Rejected` unless exactly ``pieces``
        of them have arrived.
        """
        if not pieces:
            return IncomingRows(self._spec, self._memory, transfer)
        staged = local.staged
        if staged is None or staged.transfer != transfer or staged.pieces != pieces:
            raise Rejected(
                f"rows that were sent ahead for slice {self.name}/{local.index} are missing"
            )
        return staged

    def _prepare_rows(
        self, local: SliceReplica, batch: SliceBatch, blocks: Sequence[RowBlock]
    ) -> Callable[[], RowPartition] | None:
        """Validate a batch's rows and allocate their memory, without changing the replica's rows.

        Returns a function that applies the rows and cannot fail, or None if there are no new rows.
        """
        rows = batch.rows
        if rows is None:
            return None
        incoming = self._staged(local, (batch.chain_version, rows.transfer), rows.staged)
        if incoming is local.staged:
            local.staged = None
        if batch.prev_index is not None and batch.last_index <= local.replica.last_index:
            return None  # a duplicate
        if batch.prev_index is None and not rows.snapshot and local.backup.rows is None:
            raise BadMessage(f"a snapshot of slice {self.name}/{batch.slice} lacks its rows")
        for piece, block in zip(rows.pieces, blocks, strict=True):
            self._add(local, incoming, piece, block)
        own = local.backup.rows or RowPartition(self._spec, self._memory)
        incoming.prepare(rows, batch.n, own)
        return partial(incoming.install, rows, batch.n, own)

    def receive(
        self,
        batch: SliceBatch,
        arrays: Sequence[Floats],
        blocks: Sequence[RowBlock] = (),
        *,
        shared: bool = False,
        replayed: UpdateReplay | None = None,
    ) -> Callable[[], bool]:
        """Apply a batch from the predecessor.

        This is also where a deposed primary is fenced. A primary acknowledges a push only after all its
        backups have acknowledged the batch, and a replica rejects every batch of an older chain
        version. So two primaries of a slice can never both commit changes, which would lose the changes
        of one of them.

        For example, the chain (A, B) has version 4. A freezes, and the leader makes B the primary
        under version 5. When A wakes up, it applies a push and sends B a batch of version 4, which B
        rejects. A can never acknowledge the push, so the client sends it again to B.

        Args:
            batch: The batch for one slice.
            arrays: Its payload, from `split_body`.
            blocks: The rows in its message, from `split_body`.
            shared: True if the arrays' memory outlives the request, so they need not be copied.
            replayed: If the batch has an update, its `UpdateReplay`, which has run and matched.

        Returns:
            A predicate that is True once all downstream replicas have the batch. It raises `Moved`
            if the chain has changed.

        Raises:
            Moved, NotReady, Rejected: See `Replica.receive`.
            Rejected: The batch has an update that is new, and was not ``replayed``.
            OutOfMemory: The arrays could not be copied; nothing was changed.
        """
        local = self._local(batch.slice)
        apply_rows = self._prepare_rows(local, batch, blocks)
        is_new = batch.last_index > local.replica.last_index
        if batch.vectors is not None and batch.prev_index is not None and is_new:
            local.backup.vectors.check(batch.vectors)
        if batch.is_idle and local.backup.current is None:
            raise Rejected(f"slice {self.name}/{batch.slice} needs its weights")
        applied = None
        if batch.update is not None and is_new:
            if replayed is None:
                raise Rejected(f"slice {self.name}/{batch.slice} needs the result of its update")
            successor = local.replica.position.successor
            source = replayed.source
            if self.replays_on(successor):
                applied = LastUpdate(source.update, [*map(self._copies.copy, source.payload)])
                applied = applied.after(local.backup.last_update, replayed.new[0].size)
            batch = batch._replace(arrays=len(replayed.new))
            arrays = replayed.new
        is_owned = shared or batch.update is not None
        replica = local.replica
        owned = arrays if is_owned else [*map(self._copies.copy, arrays)]
        new = replica.receive(
            ChangeBatch(
                batch.chain_version, 0, batch.prev_index, batch.last_index, tuple(batch.changes)
            )
        )
        if new is not None and batch.prev_index is None:
            table = self._table()
            if local.primary is not None and table is not None and table.holds(local.primary):
                table.remove_slice(batch.slice)  # the handoff no longer needs it
            local.reset()
        if new is not None:
            local.apply(batch, new, owned, self._states)
            if shared and batch.arrays and batch.update is None:
                local.backup.disown_state()
            if applied is not None:
                local.backup.last_update = applied
            if apply_rows is not None:
                local.backup.rows = apply_rows()
                local.count_rows()
                local.trim()
        batch_seq = replica.request_ack()
        self._notify(local)

        def is_acked() -> bool:
            reconfigured = replica.position.chain_version != batch.chain_version
            if reconfigured or self.slices.get(batch.slice) is not local:
                raise Moved(
                    f"the chain of slice {self.name}/{batch.slice} has changed", chain_version=-1
                )
            return replica.is_acked(batch_seq)

        return is_acked
