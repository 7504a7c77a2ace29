"""The map: the peers that hold each slice and the run's scheduler.

The bounds of a table's slices depend on the table alone, never on the number of peers. So a
checkpoint, a ledger or a checksum of one cluster means the same in another.

`ClusterMap` checks that the parts of a map fit together, so all others look members and slices up
without a check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import groupby, islice
from typing import Annotated, NamedTuple

from pydantic import Field, field_serializer, model_validator

from paramserver.base.identity import PeerId
from paramserver.cluster.placement import place
from paramserver.config.documents import Key
from paramserver.config.untrusted import parse_lenient
from paramserver.errors import InvalidDocument, VersionMismatch
from paramserver.spec.rates import MAX_SAFE_INTEGER
from paramserver.spec.run import Attempt, RunSpec
from paramserver.spec.slicing import slice_bounds
from paramserver.spec.table import RUN_TABLE_SUFFIX, FrozenModel, TableSpec

NonNegativeInt64 = Annotated[int, Field(ge=0, lt=1 << 63)]
"""A number that fits into a message."""

REQUIRED_KEYS = ("serial", "members", "tables", "run")
"""The keys that every release writes into a map; a key of a later release has a default."""


class Member(FrozenModel):
    """A peer in the map: one incarnation at one address."""

    name: str
    incarnation: NonNegativeInt64
    address: str

    @property
    def id(self) -> PeerId:
        """The incarnation that it is."""
        return PeerId(self.name, self.incarnation)

    @property
    def host(self) -> str:
        """The host of its address."""
        return self.address.rpartition(":")[0]


class Chain(NamedTuple):
    """The members that hold the same slices of a ``table`` or, if that is None, the run.

    The primary comes first. ``joining`` is the newcomer that the last one fills; it does not belong to
    the chain yet. The chain changed last in the map whose serial is ``chain_version``, and is to have
    ``replicas`` members.
    """

    members: tuple[Member, ...]
    joining: Member | None
    chain_version: int
    slices: int
    replicas: int
    table: str | None

    @property
    def all_members(self) -> tuple[Member, ...]:
        """The members and the newcomer."""
        return self.members if self.joining is None else (*self.members, self.joining)


class Block(NamedTuple):
    """Neighboring slices with one chain and one chain version.

    The chain holds indices of the map's members, the primary first. ``joining`` is that of a newcomer.
    """

    slices: Annotated[int, Field(gt=0)]
    chain: tuple[int, ...]
    chain_version: NonNegativeInt64
    joining: int | None = None


class TableEntry(FrozenModel):
    """A table in the map. Its slices are written as blocks, so a large table takes no more room.

    ``attempt`` tells tables of one name apart, in the header of each frame: a run's table has the run's
    attempt, any other table the low 32 bits of the serial that it came with. ``creation`` is the number
    of the request that made it; see `paramserver.wire.messages.cluster.CreateTable`. Each chain is to
    have ``replicas`` members.
    """

    spec: TableSpec
    attempt: Annotated[int, Field(ge=0, lt=1 << 32)]
    blocks: tuple[Block, ...]
    creation: Annotated[int, Field(ge=0, lt=1 << 32)] = 0
    replicas: Annotated[int, Field(gt=0)] = 1

    @field_serializer("blocks")
    def _write_blocks(self, blocks: tuple[Block, ...]) -> list[tuple[object, ...]]:
        """Leave out that nothing is filled: a large table has many blocks."""
        return [block if block.joining is not None else block[:3] for block in blocks]

    @field_serializer("spec")
    def _write_spec(self, spec: TableSpec) -> dict[str, object]:
        """Leave out defaults: the slices live no longer than the peers of this release."""
        return spec.model_dump(mode="json", exclude_defaults=True)

    @cached_property
    def slices(self) -> int:
        """The number of slices."""
        return sum(block.slices for block in self.blocks)

    @cached_property
    def chains(self) -> tuple[tuple[int, ...], ...]:
        """The chain of each slice."""
        return tuple(block.chain for block in self.blocks for _ in range(block.slices))

    @cached_property
    def chain_versions(self) -> tuple[int, ...]:
        """The chain version of each slice."""
        return tuple(block.chain_version for block in self.blocks for _ in range(block.slices))

    @cached_property
    def chain_version(self) -> int:
        """The newest chain version of its slices."""
        return max(block.chain_version for block in self.blocks)


class RunEntry(FrozenModel):
    """The run under way and the chain of its scheduler."""

    name: str
    attempt: Attempt
    chain: tuple[int, ...]
    chain_version: NonNegativeInt64
    joining: int | None = None

    @property
    def table(self) -> str:
        """The name of the run's table of weights."""
        return f"{self.name}{RUN_TABLE_SUFFIX}"


class ClusterMap(FrozenModel):
    """The map: the chain and the chain version of each slice, and the run under way."""

    serial: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    members: tuple[Member, ...] = ()
    tables: dict[str, TableEntry] = Field(default_factory=dict)
    run: RunEntry | None = None

    @model_validator(mode="after")
    def _check(self) -> ClusterMap:
        if len(set(self.members)) < len(self.members):
            raise ValueError("a member is listed twice")
        for name, entry in self.tables.items():
            slices = len(slice_bounds(entry.spec.size)) - 1
            if entry.slices != slices:
                raise ValueError(
                    f"table {name!r:.100} of {slices} slices has blocks of {entry.slices}"
                )
            for chain, joining in {(block.chain, block.joining) for block in entry.blocks}:
                self._check_chain(chain, joining, f"table {name!r:.100}")
        if self.run is not None:
            self._check_chain(self.run.chain, self.run.joining, "the run")
            table = self.tables.get(self.run.table)
            if table is None or table.attempt != self.run.attempt:
                raise ValueError(f"run {self.run.name!r:.100} has no table of its attempt")
        return self

    def _check_chain(self, chain: tuple[int, ...], joining: int | None, owner: str) -> None:
        known = range(len(self.members))
        indices = chain if joining is None else (*chain, joining)
        if not chain or len(set(indices)) < len(indices) or any(i not in known for i in indices):
            raise ValueError(f"{owner} has a chain {indices!r:.100} of {len(known)} members")

    def dump(self) -> dict[str, object]:
        """Return the map as JSON-able values."""
        return self.model_dump(mode="json")

    def scheduler(self) -> Member | None:
        """Return the member that is the run's scheduler, None if no run is under way."""
        return self.members[self.run.chain[0]] if self.run is not None else None

    def primary_slices(self, name: str, incarnation: int) -> dict[str, list[int]]:
        """Return the slices whose primary is this incarnation, by table."""
        held: dict[str, list[int]] = {}
        for table, entry in self.tables.items():
            first = 0
            for block in entry.blocks:
                primary = self.members[block.chain[0]]
                if primary.id == (name, incarnation):
                    held.setdefault(table, []).extend(range(first, first + block.slices))
                first += block.slices
        return held

    def with_table(
        self,
        name: str,
        spec: TableSpec,
        shards: Sequence[Member],
        attempt: int | None = None,
        *,
        replicas: int = 1,
        creation: int = 0,
    ) -> ClusterMap:
        """Return this map with one more table, whose slices have ``replicas`` members among ``shards``.

        Its chain versions begin at the map's new serial, so a table made anew under an old name never
        has an old chain version.
        """
        members = self._members_with(shards)
        serial = self.serial + 1
        chains = place(len(slice_bounds(spec.size)) - 1, [one.host for one in shards], replicas)
        entry = TableEntry(
            spec=spec,
            attempt=attempt if attempt is not None else serial % (1 << 32),
            blocks=tuple(
                Block(slices, tuple(members.index(shards[one]) for one in chain), serial)
                for slices, chain in chains
            ),
            creation=creation,
            replicas=replicas,
        )
        return ClusterMap(
            serial=serial, members=tuple(members), tables={**self.tables, name: entry}, run=self.run
        )

    def with_run(self, spec: RunSpec, shards: Sequence[Member], *, replicas: int = 1) -> ClusterMap:
        """Return this map with a run: its table, and its scheduler in the chain of the first slice."""
        cluster_map = self.with_table(
            spec.table_name, spec.table, shards, spec.attempt, replicas=replicas
        )
        chain = cluster_map.tables[spec.table_name].blocks[0].chain
        run = RunEntry(
            name=spec.name, attempt=spec.attempt, chain=chain, chain_version=cluster_map.serial
        )
        return cluster_map.model_copy(update={"run": run})

    def without_table(self, table: str) -> ClusterMap:
        """Return this map without a table."""
        tables = {name: entry for name, entry in self.tables.items() if name != table}
        return self.model_copy(update={"serial": self.serial + 1, "tables": tables})

    def without_run(self, table: str) -> ClusterMap:
        """Return this map without the run under way and its table."""
        return self.without_table(table).model_copy(update={"run": None})

    @property
    def chains(self) -> list[Chain]:
        """The chain of the run's scheduler, and those of all tables."""
        return [
            *self._scheduler_chain(),
            *(chain for name in self.tables for chain in self.chains_of(name)),
        ]

    @property
    def chains_of_run(self) -> list[Chain]:
        """The chains that the run under way needs: its scheduler's, and those of its table."""
        run = self.run
        return [*self._scheduler_chain(), *self.chains_of(run.table)] if run is not None else []

    def _scheduler_chain(self) -> list[Chain]:
        run = self.run
        if run is None:
            return []
        return [self._chain(run, 0, self.tables[run.table].replicas, None)]

    def chains_of(self, table: str) -> list[Chain]:
        """Return the chains of a table, in the order of its slices."""
        entry = self.tables[table]
        return [self._chain(block, block.slices, entry.replicas, table) for block in entry.blocks]

    def _chain(
        self, entry: Block | RunEntry, slices: int, replicas: int, table: str | None
    ) -> Chain:
        joining = self.members[entry.joining] if entry.joining is not None else None
        members = tuple(self.members[i] for i in entry.chain)
        return Chain(members, joining, entry.chain_version, slices, replicas, table)

    def with_chains(self, change: Callable[[Chain], Chain]) -> ClusterMap:
        """Return this map with all chains as ``change`` returns them; the same map if none changes."""
        before = self.chains
        after = [change(chain) for chain in before]
        if after == before:
            return self
        serial = self.serial + 1
        members = self._members_with(
            [*dict.fromkeys(member for chain in after for member in chain.all_members)]
        )

        def block(old: Chain, new: Chain) -> Block:
            joining = members.index(new.joining) if new.joining is not None else None
            chain = tuple(members.index(member) for member in new.members)
            return Block(new.slices, chain, old.chain_version if new == old else serial, joining)

        blocks, run = map(block, before, after), self.run
        if run is not None:
            _, chain, chain_version, joining = next(blocks)
            run = run.model_copy(
                update={"chain": chain, "chain_version": chain_version, "joining": joining}
            )
        tables = {
            name: TableEntry(
                spec=entry.spec,
                attempt=entry.attempt,
                blocks=_merge_blocks(islice(blocks, len(entry.blocks))),
                creation=entry.creation,
                replicas=entry.replicas,
            )
            for name, entry in self.tables.items()
        }
        return ClusterMap(serial=serial, members=tuple(members), tables=tables, run=run)

    def _members_with(self, shards: Sequence[Member]) -> list[Member]:
        """Return the members with ``shards``; new ones take the places that no chain names."""
        in_use = {member for chain in self.chains for member in chain.all_members}
        needed = {i for i, member in enumerate(self.members) if member in in_use}
        members = list(self.members)
        free = [i for i, member in enumerate(members) if i not in needed and member not in shards]
        for shard in shards:
            if shard not in members:
                if free:
                    members[free.pop(0)] = shard
                else:
                    members.append(shard)
        return members


def _merge_blocks(blocks: Iterable[Block]) -> tuple[Block, ...]:
    """Return blocks with neighbors of the same chain and chain version as one."""
    return tuple(
        Block(sum(block.slices for block in same), *chain)
        for chain, same in groupby(blocks, key=lambda block: block[1:])
    )


def removed_members(before: ClusterMap, after: ClusterMap) -> set[Member]:
    """Return the members that lost their place in tables which both maps have."""
    kept = [
        name
        for name, entry in before.tables.items()
        if name in after.tables and after.tables[name].attempt == entry.attempt
    ]
    remaining = {member for chain in after.chains for member in chain.all_members}
    previous = {
        member for name in kept for chain in before.chains_of(name) for member in chain.all_members
    }
    return previous - remaining


def initial_map(now: float) -> ClusterMap:
    """Return the empty map of a cluster that begins ``now``, in seconds of the system's clock.

    Its serial is the time in milliseconds: clients of an earlier cluster at the same address see that
    it is newer than theirs.
    """
    return ClusterMap(serial=int(now * 1000))


def parse_map(document: object) -> ClusterMap:
    """Read the map of a cluster that this process looks at from outside.

    Raises:
        VersionMismatch: this release cannot read it.
    """
    try:
        return read_map(document)[0]
    except InvalidDocument as error:
        raise VersionMismatch(
            f"the cluster's map cannot be read ({error}): use the release that its peers run"
        ) from error


def read_map(document: object) -> tuple[ClusterMap, dict[Key, object]]:
    """Read a map that another peer wrote; return it with what only a newer release knows.

    Raises:
        Unreadable: it is no map, or its parts do not fit together.
    """
    cluster_map, unknown = parse_lenient(ClusterMap, document)
    for key in REQUIRED_KEYS:
        if key not in cluster_map.model_fields_set:
            raise InvalidDocument(f"{key}: missing")
    if cluster_map.serial == MAX_SAFE_INTEGER:
        raise InvalidDocument("serial: there is none after it")
    return cluster_map, unknown
