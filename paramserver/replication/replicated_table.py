"""The slices of a table that this peer holds in chains: those that it serves, and its backups. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from paramserver.base.arrays import Floats
from paramserver.base.clock import Clock
from paramserver.cluster.chain import Batch, Position, ReplicaRole
from paramserver.cluster.map import TableEntry
from paramserver.errors import BadMessage, Moved
from paramserver.replication.slice_replica import Change, SliceReplica
from paramserver.shard.memory import copy_array
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.spec.slicing import slice_bounds
from paramserver.wire.messages.replication import SliceBatch
from paramserver_kernels.optimizer import state_count


class ReplicatedTable:
    """All slices of a table that this peer holds in chains.

    It is the table's `paramserver.shard.table.Chains`. ``on_change`` is called with the table and the
    position of a slice that may have something to send.
    """

    def __init__(
        self,
        name: str,
        entry: TableEntry,
        on_change: Callable[[str, Position], None],
        clock: Clock,
    ) -> None:
        self.name = name
        self.attempt = entry.attempt
        self.slices: dict[int, SliceReplica] = {}
        self._states = state_count(entry.spec.optimizer.name)
        self._bounds = slice_bounds(entry.spec.size)
        self._on_change = on_change
        self._clock = clock

    def __repr__(self) -> str:
        return f"<ReplicatedTable of {self.name}: {len(self.slices)} slices>"

    def reconfigure(self, positions: Mapping[int, Position], table: ShardTable | None) -> None:
        """Hold the slices at these positions, and no others; ``table`` has those that are served."""
        for index in set(self.slices) - set(positions):
            del self.slices[index]
        for index, position in positions.items():
            chained = self.slices.get(index)
            if chained is None:
                chained = self.slices[index] = SliceReplica(index, position)
            elif position.chain_version > chained.replica.position.chain_version:
                chained.replica.reconfigure(position)
                if position.role is ReplicaRole.JOINING:
                    chained.reset()
            if position.role is ReplicaRole.PRIMARY and chained.primary is None:
                assert table is not None
                chained.promote(table.slices[index], table.dedup)
            chained.commit()
            self._notify(chained)

    def _notify(self, chained: SliceReplica) -> None:
        if chained.replica.position.successor is not None:
            self._on_change(self.name, chained.replica.position)

    # As the shard's service sees it

    def record(self, slices: Iterable[Slice], entry: Change) -> None:
        """Note a change of slices that this peer serves."""
        for slice_ in slices:
            chained = self.slices.get(slice_.index)
            if chained is not None and chained.primary is slice_:
                chained.replica.append(entry)
                chained.commit()
                self._notify(chained)

    def commit_condition(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return what is true once all members hold what these slices hold now."""
        targets = [(slice_, self._primary_replica(slice_).replica.last_index) for slice_ in slices]
        return lambda: all(
            self._primary_replica(slice_).replica.commit_index >= index for slice_, index in targets
        )

    def has_read_lease(self, slices: Sequence[Slice]) -> bool:
        """Return True if no other peer can have served one of these slices for long."""
        now, valid = self._clock(), True
        for slice_ in slices:
            chained = self._primary_replica(slice_)
            valid = chained.replica.has_read_lease(now) and valid
            if chained.replica.lease_needs_renewal(now):
                chained.replica.request_ack()
                self._notify(chained)
        return valid

    def _primary_replica(self, slice_: Slice) -> SliceReplica:
        chained = self.slices.get(slice_.index)
        if chained is None or chained.primary is not slice_:
            raise Moved(
                f"slice {slice_.name} is served by another peer now",
                table=self.name,
                index=slice_.index,
                chain_version=-1,
            )
        return chained

    # As the member before sees it

    def split_body(self, batches: Sequence[SliceBatch], body: Floats) -> list[list[Floats]]:
        """Return the arrays of each batch.

        Raises:
            BadMessage: a batch has not as many changes as it says, or the body has another size.
        """
        result: list[list[Floats]] = []
        start = 0
        for batch in batches:
            if not 0 <= batch.slice < len(self._bounds) - 1:
                raise BadMessage(f"table {self.name!r} has no slice {batch.slice}")
            after = batch.last_index if batch.prev_index is None else batch.prev_index
            if len(batch.changes) != batch.last_index - after:
                raise BadMessage(
                    f"a batch from {after} to {batch.last_index} has {len(batch.changes)} changes"
                )
            size = self._bounds[batch.slice + 1] - self._bounds[batch.slice]
            arrays = batch.arrays + (
                sum(vector.included for vector in batch.vectors.vectors)
                if batch.vectors is not None
                else 0
            )
            result.append([body[start + i * size :][:size] for i in range(arrays)])
            start += size * arrays
        if start != body.size:
            raise BadMessage(f"the body has {body.size} numbers, the batches take {start}")
        return result

    def receive(
        self, batch: SliceBatch, arrays: Sequence[Floats], *, shared: bool = False
    ) -> Callable[[], bool]:
        """Take a batch; return what is true once all behind hold it.

        Its ``arrays`` are copied, unless their memory ``shared`` for as long as they do.

        Raises:
            Moved, NotReady, Refused: see `Replica.receive`.
            OutOfMemory: nothing has changed.
        """
        chained = self.slices.get(batch.slice)
        if chained is None:
            raise Moved(f"slice {self.name}/{batch.slice} is not copied here", chain_version=-1)
        is_new = batch.last_index > chained.replica.last_index
        if batch.vectors is not None and batch.prev_index is not None and is_new:
            chained.backup.vectors.check(batch.vectors)
        replica, owned = (
            chained.replica,
            arrays if shared else [copy_array(array) for array in arrays],
        )
        new = replica.receive(
            Batch(batch.chain_version, 0, batch.prev_index, batch.last_index, tuple(batch.changes))
        )
        if new is not None:
            chained.backup.apply(batch, new, owned, self._states, shared=shared)
        batch_seq = replica.request_ack()
        self._notify(chained)

        def is_acked() -> bool:
            if (
                self.slices.get(batch.slice) is not chained
                or replica.position.chain_version != batch.chain_version
            ):
                raise Moved(
                    f"the chain of slice {self.name}/{batch.slice} has changed", chain_version=-1
                )
            return replica.is_acked(batch_seq)

        return is_acked
