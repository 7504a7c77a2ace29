"""The tables and slices that one shard holds: which ones, under which chain version."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.errors import BadMessage, Moved, UnknownTable
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.shard import PushedSlice, SliceRef


class SliceStore:
    """All tables of one shard."""

    def __init__(self) -> None:
        self.tables: dict[str, ShardTable] = {}

    def __repr__(self) -> str:
        return f"<SliceStore of {list(self.tables.values())}>"

    def assign(
        self, name: str, spec: TableSpec, attempt: int, slices: Sequence[SliceRef]
    ) -> ShardTable:
        """Hold these slices of a table, and let its other slices go."""
        table = self.tables.get(name)
        if table is None or table.spec != spec or table.attempt != attempt:
            self.drop(name)
            table = self.tables[name] = ShardTable(name, spec, attempt)
        requested = dict(slices)
        table.pool.capacity = len(requested)
        for index in set(table.slices) - set(requested):
            table.remove_slice(index)
        for index, chain_version in requested.items():
            table.add_slice(index, chain_version)
        return table

    def drop(self, name: str) -> None:
        """Let a table go. Work that waits for memory ends too: it holds the table's."""
        table = self.tables.pop(name, None)
        if table is not None:
            table.stopped = UnknownTable(f"table {name!r} is not held here any more")

    def table(self, name: str) -> ShardTable:
        """Return a table held here.

        Raises:
            UnknownTable: no slice of it is held here.
        """
        table = self.tables.get(name)
        if table is None:
            raise UnknownTable(f"no slice of table {name!r} is held here")
        return table

    def find(self, table: ShardTable, requested: Sequence[SliceRef | PushedSlice]) -> list[Slice]:
        """Return the slices that a message names, each by its index and the chain version that it knows.

        Raises:
            BadMessage: it names no slice, or one twice.
            Moved: a slice is not here, or here under another chain version.
        """
        slices: dict[int, Slice] = {}
        for entry in requested:
            index, chain_version = entry[:2]
            slice_ = table.slices.get(index)
            if slice_ is None or slice_.chain_version != chain_version:
                state = (
                    "not here"
                    if slice_ is None
                    else f"here under chain version {slice_.chain_version}"
                )
                raise Moved(
                    f"slice {table.name}/{index} is {state}, asked for under {chain_version}",
                    table=table.name,
                    index=index,
                    chain_version=slice_.chain_version if slice_ is not None else -1,
                )
            slices[index] = slice_
        if not slices or len(slices) < len(requested):
            problem = "a slice twice" if slices else "no slice"
            raise BadMessage(f"a message names {problem} of table {table.name!r}")
        return [*slices.values()]
