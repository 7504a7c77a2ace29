"""The slices of a table that this peer holds in chains: those that it serves, and its backups. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from paramserver.base.arrays import Floats
from paramserver.base.clock import Clock
from paramserver.cluster.chain import Batch, Position, ReplicaRole
from paramserver.cluster.map import TableEntry
from paramserver.errors import BadMessage, Moved
from paramserver.replication.chained_slice import ChainedSlice, Change
from paramserver.shard.memory import copied
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.spec.slicing import slice_bounds
from paramserver.wire.messages.replication import SliceBatch
from paramserver_kernels.optimizer import state_count


class TableCopies:
    """All slices of a table that this peer holds in chains.

    It is the table's `paramserver.shard.table.Chains`. ``pass_on`` is called with the table and the
    position of a slice that may have something to send.
    """

    def __init__(
        self,
        name: str,
        entry: TableEntry,
        pass_on: Callable[[str, Position], None],
        clock: Clock,
    ) -> None:
        self.name = name
        self.attempt = entry.attempt
        self.slices: dict[int, ChainedSlice] = {}
        self._states = state_count(entry.spec.optimizer.name)
        self._bounds = slice_bounds(entry.spec.size)
        self._tell = pass_on
        self._clock = clock

    def __repr__(self) -> str:
        return f"<TableCopies of {self.name}: {len(self.slices)} slices>"

    def follow(self, positions: Mapping[int, Position], table: ShardTable | None) -> None:
        """Hold the slices at these positions, and no others; ``table`` has those that are served."""
        for index in set(self.slices) - set(positions):
            del self.slices[index]
        for index, position in positions.items():
            one = self.slices.get(index)
            if one is None:
                one = self.slices[index] = ChainedSlice(index, position)
            elif position.chain_version > one.replica.position.chain_version:
                one.replica.move(position)
                if position.standing is ReplicaRole.FILLING:
                    one.let_go()
            if position.standing is ReplicaRole.PRIMARY and one.served is None:
                assert table is not None
                one.serve(table.slices[index], table.ledger)
            one.show()
            self._pass_on(one)

    def _pass_on(self, one: ChainedSlice) -> None:
        if one.replica.position.successor is not None:
            self._tell(self.name, one.replica.position)

    # As the shard's service sees it

    def record(self, slices: Iterable[Slice], entry: Change) -> None:
        """Note a change of slices that this peer serves."""
        for held in slices:
            one = self.slices.get(held.index)
            if one is not None and one.served is held:
                one.replica.record(entry)
                one.show()
                self._pass_on(one)

    def settled(self, slices: Sequence[Slice]) -> Callable[[], bool]:
        """Return what is true once all members hold what these slices hold now."""
        wanted = [(held, self._served(held).replica.number) for held in slices]
        return lambda: all(self._served(held).replica.settled >= number for held, number in wanted)

    def may_show(self, slices: Sequence[Slice]) -> bool:
        """Return True if no other peer can have served one of these slices for long."""
        now, found = self._clock(), True
        for held in slices:
            one = self._served(held)
            found = one.replica.may_show(now) and found
            if one.replica.grows_old(now):
                one.replica.ask()
                self._pass_on(one)
        return found

    def _served(self, held: Slice) -> ChainedSlice:
        one = self.slices.get(held.index)
        if one is None or one.served is not held:
            raise Moved(
                f"slice {held.name} is served by another peer now",
                table=self.name,
                index=held.index,
                chain_version=-1,
            )
        return one

    # As the member before sees it

    def arrays_of(self, batches: Sequence[SliceBatch], body: Floats) -> list[list[Floats]]:
        """Return the arrays of each batch.

        Raises:
            BadMessage: a batch has not as many changes as it says, or the body has another size.
        """
        found: list[list[Floats]] = []
        start = 0
        for batch in batches:
            if not 0 <= batch.slice < len(self._bounds) - 1:
                raise BadMessage(f"table {self.name!r} has no slice {batch.slice}")
            after = batch.number if batch.after is None else batch.after
            if len(batch.changes) != batch.number - after:
                raise BadMessage(
                    f"a batch from {after} to {batch.number} has {len(batch.changes)} changes"
                )
            size = self._bounds[batch.slice + 1] - self._bounds[batch.slice]
            arrays = batch.arrays + (
                sum(one.here for one in batch.vectors.vectors) if batch.vectors is not None else 0
            )
            found.append([body[start + at * size :][:size] for at in range(arrays)])
            start += size * arrays
        if start != body.size:
            raise BadMessage(f"the body has {body.size} numbers, the batches take {start}")
        return found

    def take(
        self, batch: SliceBatch, arrays: Sequence[Floats], *, lasts: bool = False
    ) -> Callable[[], bool]:
        """Take a batch; return what is true once all behind hold it.

        Its ``arrays`` are copied, unless their memory ``lasts`` for as long as they do.

        Raises:
            Moved, NotReady, Refused: see `Replica.take`.
            OutOfMemory: nothing has changed.
        """
        one = self.slices.get(batch.slice)
        if one is None:
            raise Moved(f"slice {self.name}/{batch.slice} is not copied here", chain_version=-1)
        is_news = batch.number > one.replica.number
        if batch.vectors is not None and batch.after is not None and is_news:
            one.backup.vectors.check(batch.vectors)
        replica, own = one.replica, arrays if lasts else [copied(array) for array in arrays]
        new = replica.take(
            Batch(batch.chain_version, 0, batch.after, batch.number, tuple(batch.changes))
        )
        if new is not None:
            one.backup.take(batch, new, own, self._states, shared=lasts)
        turn = replica.ask()
        self._pass_on(one)

        def answered() -> bool:
            if (
                self.slices.get(batch.slice) is not one
                or replica.position.chain_version != batch.chain_version
            ):
                raise Moved(
                    f"the chain of slice {self.name}/{batch.slice} has changed", chain_version=-1
                )
            return replica.has_answered(turn)

        return answered
