"""The index of the tables and slices that one shard serves."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paramserver.config import TableSpec
from paramserver.errors import BadMessage, Moved, UnknownTable
from paramserver.rpc import Requester
from paramserver.shard.dense.sums import Staging
from paramserver.shard.layouts import Layouts
from paramserver.shard.messages import PushedSlice, SliceRef
from paramserver.shard.rows.partition import RowMemory
from paramserver.shard.slice import DEMOTED, Slice
from paramserver.shard.table import ShardTable


class SliceStore:
    """The tables of which one shard serves slices.

    ``tables`` holds them by name, and ``memory`` accounts for the memory of their rows.
    ``staging`` has the staged sums of each BSP table, also if the shard holds only backups of it.
    ``layouts`` has the names and shapes of the tables' arrays, which a `ShardTable.spec` may lack.
    """

    def __init__(self, memory: RowMemory | None = None) -> None:
        self.memory = memory or RowMemory()
        self.tables: dict[str, ShardTable] = {}
        self.staging: dict[str, Staging] = {}
        self.layouts = Layouts()
        self.on_shadows: Callable[[Requester, str, str], None] = lambda *_: None
        """Called with the connection, the table and the worker of each compressed pull."""

    def __repr__(self) -> str:
        return f"<SliceStore of {list(self.tables.values())}>"

    def assign(
        self, name: str, spec: TableSpec, attempt: int, slices: Sequence[SliceRef]
    ) -> ShardTable:
        """Make this shard serve exactly the given ``slices`` of a table, and return the table.

        If the table's ``spec`` or ``attempt`` has changed, its old contents are dropped first.
        """
        table = self.tables.get(name)
        if table is None or table.spec != spec or table.attempt != attempt:
            self.drop(name)
            table = self.tables[name] = ShardTable(name, spec, attempt, self.memory)
        requested = dict(slices)
        table.buffers.capacity = len(requested)
        for index in set(table.slices) - set(requested):
            table.remove_slice(index)
        for index, chain_version in requested.items():
            table.add_slice(index, chain_version)
        return table

    def drop(self, name: str) -> None:
        """Remove a table and stop it, which also fails its work that is waiting for memory."""
        table = self.tables.pop(name, None)
        if table is not None:
            table.stopped = UnknownTable(f"table {name!r} is no longer on this shard")
            table.discard_sums()

    def table(self, name: str) -> ShardTable:
        """Return a table by name.

        Raises:
            UnknownTable: This shard holds no slice of the table.
        """
        table = self.tables.get(name)
        if table is None:
            raise UnknownTable(f"this shard has no slice of table {name!r}")
        return table

    def find(self, table: ShardTable, requested: Sequence[SliceRef | PushedSlice]) -> list[Slice]:
        """Return the slices that a request lists, checking their chain versions.

        A request is served only if its sender and this shard agree on each chain version. So a
        primary that knows it was deposed accepts nothing, and a client with an outdated map is told
        to fetch a newer one. A primary that does not know it yet is fenced by its backups; see
        `paramserver.shard.replication.replicated_table.ReplicatedTable.receive`.

        Raises:
            BadMessage: The list is empty or contains a slice twice.
            Moved: A slice is not on this shard or has a different chain version.
        """
        slices: dict[int, Slice] = {}
        for entry in requested:
            index, chain_version = entry[:2]
            slice_ = table.slices.get(index)
            if slice_ is None or slice_.chain_version != chain_version or chain_version == DEMOTED:
                state = (
                    f"at chain version {slice_.chain_version}" if slice_ else "not on this shard"
                )
                raise Moved(
                    f"slice {table.name}/{index} is {state}; the request has version {chain_version}",
                    table=table.name,
                    index=index,
                    chain_version=slice_.chain_version if slice_ is not None else -1,
                )
            slices[index] = slice_
        if not slices or len(slices) < len(requested):
            problem = "a slice twice" if slices else "no slice"
            raise BadMessage(f"the request lists {problem} of table {table.name!r}")
        return [*slices.values()]
