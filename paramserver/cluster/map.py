"""The cluster map: which peers hold each slice and each run's scheduler.

Slice bounds depend only on the table's spec, never on the number of peers, so checkpoints,
deduplication logs and checksums are portable between clusters.

`ClusterMap` validates its internal consistency, so callers can index members and slices without
checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Annotated

from pydantic import (
    Field,
    model_validator,
)

from paramserver.base import ChainOwner, PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.leader.balance import balanced
from paramserver.cluster.leader.placement import BACKUP_FANOUT, interleave, place
from paramserver.cluster.map_entries import (
    Chain,
    NonNegativeInt64,
    QueuedRun,
    RunEntry,
    ScriptPlacement,
    SliceBlock,
    TableEntry,
)
from paramserver.cluster.map_pages import MAX_PLAIN_TABLES, pack_tables, unpack_tables
from paramserver.cluster.messages import LayoutRef, MapVersion, RandomId
from paramserver.config import (
    BATCH_BYTES,
    ITEMSIZE,
    MAX_SAFE_INTEGER,
    Attempt,
    FrozenModel,
    RunSpec,
    TableRunSpec,
    TableSpec,
    WorkerScope,
    parse_strict,
)
from paramserver.coordination import Member
from paramserver.errors import InvalidDocument, VersionMismatch

MAX_ENDED_RUNS = 32
"""The number of ended runs whose last attempt the map remembers."""

REQUIRED_KEYS = ("revision", "members", "tables", "runs")
"""The keys that every release writes into a map. Keys added by later releases have defaults."""


class ClusterMap(FrozenModel):
    """An immutable assignment of slices and schedulers to peers.

    Attributes:
        cluster_id: The cluster's ID. Until the cluster is ``founded``, it is the ID that the
            coordinator's disk or ``cluster.storage`` remembers, or None.
        founded: True once the cluster has had a table or a run. From then on, its ID never changes.
        recovering: True from when the map was recovered from a peer until the replicas that it names
            have confirmed it; see `paramserver.cluster.leader.roll_call`.
        timeline: The ID of the series of writes by one leader that this map belongs to.
        revision: A number that increases with every change.
        history: The last revision of each earlier timeline that this map descends from; see
            `paramserver.cluster.history`.
        members: The peers that chains refer to by index.
        tables: The tables by name.
        runs: The active runs by name, the oldest first.
        queue: The runs that wait to start, in order; see `paramserver.cluster.leader.admission`.
        ended: The name and the last attempt of the runs that ended most recently; see `last_attempt`.
        restored: The ID of ``cluster.storage`` if all tables in that storage have been added to the
            map, and otherwise None.
    """

    cluster_id: RandomId | None = None
    founded: bool = False
    recovering: bool = False
    timeline: RandomId = ""
    revision: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    history: dict[RandomId, NonNegativeInt64] = Field(default_factory=dict)
    members: tuple[Member, ...] = ()
    tables: dict[str, TableEntry] = Field(default_factory=dict)
    runs: dict[str, RunEntry] = Field(default_factory=dict)
    queue: tuple[QueuedRun, ...] = ()
    ended: tuple[tuple[str, Attempt], ...] = ()
    restored: str | None = None

    @model_validator(mode="after")
    def _check(self) -> ClusterMap:
        if len(set(self.members)) < len(self.members):
            raise ValueError("a member is listed twice")
        known = frozenset(range(len(self.members)))
        for name, entry in self.tables.items():
            if entry.fault is not None or not entry.holders <= known:
                for block in entry.blocks:
                    self._check_chain(block.chain, block.joining, f"table {name!r:.100}")
                raise ValueError(f"table {name!r:.100} {entry.fault}")
        owned = [table for run in self.runs.values() for table in run.tables]
        if len(set(owned)) < len(owned):
            raise ValueError("runs list a table twice")
        for name, run in self.runs.items():
            if run.name != name:
                raise ValueError(f"run {run.name!r:.100} is listed as {name!r:.100}")
            self._check_placement(run, f"run {name!r:.100}")
            if any(
                t not in self.tables or self.tables[t].attempt != run.attempt for t in run.tables
            ):
                raise ValueError(f"run {name!r:.100} has no table with a matching attempt")
        return self

    def _check_placement(self, run: RunEntry, owner: str) -> None:
        if run.script is None:
            if not run.tables:
                raise ValueError(f"{owner} has no tables")
            self._check_chain(run.chain, run.joining, owner)
        elif run.driver is None or run.chain or run.joining is not None:
            raise ValueError(f"the scheduler of {owner} must be on its driver")
        elif run.script.reducers:
            self._check_chain(run.script.reducers, None, owner)

    def _check_chain(self, chain: tuple[int, ...], joining: int | None, owner: str) -> None:
        known = range(len(self.members))
        indices = chain if joining is None else (*chain, joining)
        if not chain or len(set(indices)) < len(indices) or any(i not in known for i in indices):
            raise ValueError(
                f"{owner} has an invalid chain {indices!r:.100} for {len(known)} members"
            )

    def dump(self) -> dict[str, object]:
        """Return the map as a JSON-serializable dict, which `read_map` reads."""
        if len(self.tables) <= MAX_PLAIN_TABLES:
            return self.model_dump(mode="json")
        rest = self.model_dump(mode="json", exclude={"tables"})
        return rest | {"pages": pack_tables(self.tables)}

    @property
    def version(self) -> MapVersion:
        """The timeline and the revision, which identify this map among those of all clusters."""
        return MapVersion(self.timeline, self.revision)

    def has_seen(self, version: MapVersion) -> bool:
        """Return True if this map includes all changes up to the map with the given ``version``.

        That is the case if it is that map or descends from it.
        """
        timeline, revision = version
        if timeline == self.timeline:
            return revision <= self.revision
        return revision <= self.history.get(timeline, 0)

    @property
    def default_run(self) -> RunEntry | None:
        """The active run with the first name in sort order, or None if no run is active.

        A peer's status page shows this run unless the peer is the scheduler of a run.
        """
        return self.runs[min(self.runs)] if self.runs else None

    def has_run(self, name: str, attempt: int) -> bool:
        """Return True if this attempt of a run is active."""
        return name in self.runs and self.runs[name].attempt == attempt

    def last_attempt(self, name: str) -> int:
        """Return the attempt of the active or recently ended run with this name, or else -1.

        The next run with this name must take a higher number. Peers tell runs apart by name and attempt
        alone, and a peer may skip revisions of the map. If it skipped the revision without the old run,
        it would serve that run's weights and progress as those of the new run.
        """
        if name in self.runs:
            return self.runs[name].attempt
        return dict(self.ended).get(name, -1)

    def queued(self, name: str) -> QueuedRun | None:
        """Return a run's entry in the queue, or None if it has none."""
        return next((run for run in self.queue if run.name == name), None)

    def run_for(self, worker: str, scope: WorkerScope) -> RunEntry | None:
        """Return the run that the worker with this name is allotted to, if any."""
        for run in self.runs.values():
            if scope.covers(run.name, run.task) and (run.workers is None or worker in run.workers):
                return run
        return None

    def has_tables_of(self, spec: RunSpec) -> bool:
        """Return True if the map has a run's table, with the settings that ``spec`` asks for.

        If an active run was resubmitted with other table settings, the result is False until the leader
        has recreated the table.
        """
        entry = self.tables.get(spec.table_name)
        if entry is None:
            return spec.table is None
        return spec.table == entry.spec

    def run_of(self, table: str) -> RunEntry | None:
        """Return the run that a table belongs to, or None for a client's table."""
        return next((run for run in self.runs.values() if table in run.tables), None)

    def vacated_hosts(self, owner: ChainOwner) -> tuple[str, ...]:
        """Return the spare hosts that must hold no replica of a table or of a run's scheduler."""
        run = self.runs.get(owner.name) if owner.kind == "run" else self.run_of(owner.name)
        return run.vacated_hosts if run is not None else ()

    def scheduler(self, run: str) -> Member | None:
        """Return the primary of a run's scheduler, or None if the run is not active."""
        entry = self.runs.get(run)
        if entry is None:
            return None
        if entry.script is None:
            return self.members[entry.chain[0]]
        assert entry.driver is not None
        name, incarnation = entry.driver
        address = entry.script.driver_address
        return Member.model_construct(name=name, incarnation=incarnation, address=address)

    def reducers(self, run: str) -> list[Member]:
        """Return the peers that add up a run's gradients; none unless it is an active script's run.

        The chunks of each collective are assigned to their hosts in round-robin order.
        """
        entry = self.runs.get(run)
        if entry is None or entry.script is None:
            return []
        if not entry.script.reducers:
            return [*self.scheduler_chain(run).members]  # the driver
        return [self.members[index] for index in entry.script.reducers]

    @property
    def reducing_shards(self) -> list[Member]:
        """The shards that are reducers, each once for every run that it serves."""
        scripts = [run.script for run in self.runs.values() if run.script is not None]
        return [self.members[index] for script in scripts for index in script.reducers]

    def primary_slices(self, name: str, incarnation: int) -> dict[str, list[int]]:
        """Return the indices of the slices whose primary is the given peer, by table name."""
        slices: dict[str, list[int]] = {}
        for table, entry in self.tables.items():
            first = 0
            for block in entry.blocks:
                primary = self.members[block.chain[0]]
                if primary.id == (name, incarnation):
                    slices.setdefault(table, []).extend(range(first, first + block.slices))
                first += block.slices
        return slices

    def revised(self, **changes: object) -> ClusterMap:
        """Return a copy with the next revision and with the given fields replaced, unvalidated."""
        return self.model_copy(update={"revision": self.revision + 1, **changes})

    def _validated(self) -> ClusterMap:
        """Return an equal map, or raise `ValidationError` if this map is inconsistent."""
        return ClusterMap(**dict(self))

    def with_table(
        self,
        name: str,
        spec: TableSpec,
        shards: Sequence[Member],
        attempt: int | None = None,
        *,
        replicas: int = 1,
        creation: int = 0,
        layout: LayoutRef | None = None,
    ) -> ClusterMap:
        """Return the next map, with a new table placed on ``shards``.

        Chain versions start at the new revision, so a recreated table never reuses a chain version.

        Args:
            name: The table name.
            spec: The table's shapes, optimizer and consistency model.
            shards: The peers that may hold slices. A table with fewer slices than there are shards goes
                to the least loaded shards.
            attempt: The run's attempt; by default derived from the new revision.
            replicas: The target number of replicas per slice.
            creation: Idempotency token of the creating request.
            layout: See `TableEntry.layout`.
        """
        members = self._members_with(shards)
        revision = self.revision + 1
        if spec.slices < len(shards):
            shards = self._least_loaded_first(shards)
        hosts = [shard.host for shard in shards]
        # With one successor, the slices of an exchange are replicated in one message.
        fanout = 1 if spec.has_compressed_deltas and attempt is not None else BACKUP_FANOUT
        chains = balanced(place(spec.slices, hosts, replicas, fanout), hosts)
        if spec.has_dense_steps and attempt is not None and len(set(hosts)) > 1:
            stripes = spec.size * ITEMSIZE // BATCH_BYTES
            chains = interleave(chains, stripes) if spec.slice_multiple > 1 else interleave(chains)
        entry = TableEntry(
            spec=spec,
            attempt=attempt if attempt is not None else revision % (1 << 32),
            blocks=tuple(
                SliceBlock(slices, tuple(members.index(shards[shard]) for shard in chain), revision)
                for slices, chain in chains
            ),
            creation=creation,
            replicas=replicas,
            layout=layout,
        )
        return self.revised(members=tuple(members), tables=self.tables | {name: entry})._validated()

    def with_run(
        self, spec: TableRunSpec, shards: Sequence[Member], *, replicas: int = 1
    ) -> ClusterMap:
        """Return the next revision of the map, with a new run and its table placed on ``shards``.

        The run's scheduler is placed on the same chain as the table's first slice.
        """
        cluster_map = self.with_table(
            spec.table_name, spec.table, shards, spec.attempt, replicas=replicas
        )
        chain = cluster_map.tables[spec.table_name].blocks[0].chain
        run = RunEntry(
            name=spec.name,
            attempt=spec.attempt,
            tables=(spec.table_name,),
            chain=chain,
            chain_version=cluster_map.revision,
            task=spec.task,
            tenure=spec.tenure,
            driver=spec.driver,
        )
        return cluster_map._with_entry(run)

    def with_script_run(
        self, spec: RunSpec, driver: Member, shards: Sequence[Member], *, replicas: int = 1
    ) -> ClusterMap:
        """Return a later revision of the map, with a new run of a script, whose reducer is ``driver``.

        If the script has sparse tables, they are placed on ``shards``.
        """
        cluster_map = self.revised()
        tables: tuple[str, ...] = ()
        if spec.table is not None:
            tables = (spec.table_name,)
            cluster_map = self.with_table(
                spec.table_name, spec.table, shards, spec.attempt, replicas=replicas
            )
        run = RunEntry(
            name=spec.name,
            attempt=spec.attempt,
            tables=tables,
            chain=(),
            chain_version=cluster_map.revision,
            task=spec.task,
            tenure=spec.tenure,
            driver=(driver.name, driver.incarnation),
            script=ScriptPlacement(
                driver_address=driver.address, reducers=(), reducers_version=cluster_map.revision
            ),
        )
        return cluster_map._with_entry(run)

    def with_reducers(self, run: str, shards: Sequence[Member]) -> ClusterMap:
        """Return the next revision of the map, in which ``shards`` are a script's reducers."""
        entry = self.runs[run]
        assert entry.script is not None
        members = self._members_with(shards)
        cluster_map = self.revised(members=tuple(members))
        script = ScriptPlacement(
            driver_address=entry.script.driver_address,
            reducers=tuple(map(members.index, shards)),
            reducers_version=cluster_map.revision,
        )
        return cluster_map._with_entry(entry.model_copy(update={"script": script}))

    def _with_entry(self, run: RunEntry) -> ClusterMap:
        """Return a copy with the same revision, in which ``run`` is active and no longer queued."""
        queue = tuple(queued for queued in self.queue if queued.name != run.name)
        return self.model_copy(update={"runs": {**self.runs, run.name: run}, "queue": queue})

    def without_table(self, table: str) -> ClusterMap:
        """Return the next revision of the map, from which ``table`` is removed."""
        tables = {name: entry for name, entry in self.tables.items() if name != table}
        return self.revised(tables=tables)

    def without_run(self, run: str) -> ClusterMap:
        """Return the next revision of the map, from which an active run and its tables are removed."""
        runs = {name: entry for name, entry in self.runs.items() if name != run}
        tables = {name: e for name, e in self.tables.items() if name not in self.runs[run].tables}
        others = [(name, attempt) for name, attempt in self.ended if name != run]
        ended = (*others, (run, self.runs[run].attempt))
        return self.revised(tables=tables, runs=runs, ended=ended[-MAX_ENDED_RUNS:])

    @property
    def chains(self) -> list[Chain]:
        """All chains of shards: the schedulers' first, then those of each table."""
        schedulers = [self.scheduler_chain(name) for name, run in self.runs.items() if run.chain]
        return schedulers + [chain for name in self.tables for chain in self.chains_of(name)]

    @property
    def distinct_chains(self) -> list[Chain]:
        """The `chains`, without those of each client's table that is placed like an earlier one.

        If none of these needs a repair or a move, then no other chain does. The leader checks that
        every second, and a thousand tables usually have only a few placements.
        """
        of_runs = {name for run in self.runs.values() for name in run.tables}
        chains = [self.scheduler_chain(name) for name, run in self.runs.items() if run.chain]
        seen = set[str]()
        for name, entry in self.tables.items():
            if name in of_runs or entry.placement is None:
                chains += self.chains_of(name)
            elif entry.placement not in seen:
                seen.add(entry.placement)
                chains += self.chains_of(name)
        return chains

    @property
    def all_replicas(self) -> set[Member]:
        """The shards that are in any of the `chains`, or are joining one."""
        indices = set[int]().union(*{entry.holders for entry in self.tables.values()})
        schedulers = (self.scheduler_chain(name) for name, run in self.runs.items() if run.chain)
        return {self.members[i] for i in indices}.union(*(c.all_members for c in schedulers))

    def chains_of_run(self, run: str) -> list[Chain]:
        """Return the `chains` of a run's scheduler and of its tables; none if it is inactive."""
        if run not in self.runs:
            return []
        tables = [chain for table in self.runs[run].tables for chain in self.chains_of(table)]
        return [self.scheduler_chain(run), *tables] if self.runs[run].chain else tables

    def scheduler_chain(self, run: str) -> Chain:
        """Return the chain of an active run's scheduler. For a script, that is only the driver."""
        entry = self.runs[run]
        if not entry.chain:
            driver = self.scheduler(run)
            assert driver is not None
            return Chain((driver,), None, entry.chain_version, 0, 1, ChainOwner("run", run))
        block = SliceBlock(0, entry.chain, entry.chain_version, entry.joining)
        return self._chain(block, self.tables[entry.tables[0]].replicas, ChainOwner("run", run))

    def chains_of(self, table: str) -> list[Chain]:
        """Return a table's chains in slice order."""
        entry = self.tables[table]
        owner = ChainOwner("table", table)
        return [self._chain(block, entry.replicas, owner) for block in entry.blocks]

    def replicas_of(self, table: str) -> list[Member]:
        """Return the shards that hold a slice of ``table``, or are receiving one, each once."""
        members = (member for chain in self.chains_of(table) for member in chain.all_members)
        return list(dict.fromkeys(members))

    def _chain(self, block: SliceBlock, replicas: int, owner: ChainOwner) -> Chain:
        joining = self.members[block.joining] if block.joining is not None else None
        members = tuple(self.members[i] for i in block.chain)
        target = tuple(self.members[i] for i in block.target)
        return Chain(
            members,
            joining,
            block.chain_version,
            block.slices,
            replicas,
            owner,
            target,
            block.handoff,
        )

    def with_chains(self, change: Callable[[Chain], Chain]) -> ClusterMap:
        """Return the next revision of the map, with the function ``change`` applied to every chain.

        If no chain changes, this map itself is returned.
        """
        before = self.chains
        after = []
        for old in before:
            new = change(old)
            after.append(old if new == old else new._replace(chain_version=self.revision + 1))
        return self._with_all_chains(after) if after != before else self

    def with_table_chains(self, table: str, chains: Sequence[Chain]) -> ClusterMap:
        """Return the next revision of the map, with the chains of one table replaced.

        The caller must give each changed chain the next map's revision as its chain version.
        """
        others = [chain for chain in self.chains if chain.owner != ("table", table)]
        return self._with_all_chains([*others, *chains])

    def _with_all_chains(self, chains: Sequence[Chain]) -> ClusterMap:
        members = self._members_with([*dict.fromkeys(m for c in chains for m in c.all_members)])
        index = {member: i for i, member in enumerate(members)}
        blocks: dict[ChainOwner, list[SliceBlock]] = {}
        for chain in chains:
            block = SliceBlock(
                chain.slices,
                tuple(index[member] for member in chain.members),
                chain.chain_version,
                index[chain.joining] if chain.joining is not None else None,
                tuple(index[member] for member in chain.target),
                chain.handoff,
            )
            blocks.setdefault(chain.owner, []).append(block)
        runs = dict(self.runs)
        for name, run in self.runs.items():
            if not run.chain:
                continue
            _, indices, chain_version, joining, *_ = blocks[ChainOwner("run", name)][0]
            runs[name] = run.model_copy(
                update={"chain": indices, "chain_version": chain_version, "joining": joining}
            )
        tables = {
            name: entry.with_blocks(_merge_blocks(blocks[ChainOwner("table", name)]))
            for name, entry in self.tables.items()
        }
        return self.revised(members=tuple(members), tables=tables, runs=runs)._validated()

    def _least_loaded_first(self, shards: Sequence[Member]) -> list[Member]:
        """Sort shards by the number of elements in all their replicas, then in their primaries."""
        held = [0] * len(self.members)
        served = [0] * len(self.members)
        for entry in self.tables.values():
            for index, in_replicas, in_primaries in entry.loads:
                held[index] += in_replicas
                served[index] += in_primaries
        loads = dict(zip(self.members, zip(held, served, strict=True), strict=True))
        return sorted(shards, key=lambda shard: loads.get(shard, (0, 0)))

    def _members_with(self, shards: Sequence[Member]) -> list[Member]:
        """Return the map's list of members with ``shards`` added to it.

        A new shard takes the position of a member that is no longer in use, if there is one.
        """
        if set(shards).issubset(self.members):
            return list(self.members)
        in_use = {*self.all_replicas, *self.reducing_shards}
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


def _merge_blocks(blocks: Iterable[SliceBlock]) -> tuple[SliceBlock, ...]:
    """Merge adjacent blocks that have the same chain and chain version."""
    return tuple(
        SliceBlock(sum(block.slices for block in same), *chain)
        for chain, same in groupby(blocks, key=lambda block: block[1:])
    )


def changed_tables(before: ClusterMap, after: ClusterMap) -> list[str]:
    """Return the names of the tables that were dropped between two maps, then of those that may differ.

    Work for each new map should be limited to these, or each table would make the next one slower to
    create. The result may include tables that have not changed.
    """
    old = before.tables
    dropped = [name for name in old if name not in after.tables]
    if before.members != after.members:  # to which the entries refer by index
        return [*dropped, *after.tables]
    return dropped + [name for name, entry in after.tables.items() if old.get(name) is not entry]


def removed_members(before: ClusterMap, after: ClusterMap) -> set[Member]:
    """Return the shards that were replicas or reducers in ``before``, and are neither in ``after``.

    Tables that were dropped or recreated in between do not count, and neither do runs that have ended.
    """
    kept = [
        name
        for name in changed_tables(before, after)
        if name in before.tables
        and name in after.tables
        and after.tables[name].attempt == before.tables[name].attempt
    ]
    previous = {member for name in kept for member in before.replicas_of(name)}
    for name, run in before.runs.items():
        if run.script is not None and after.has_run(name, run.attempt):
            previous.update(before.members[index] for index in run.script.reducers)
    return previous - after.all_replicas - set(after.reducing_shards) if previous else previous


def parse_map(document: object) -> ClusterMap:
    """Parse a cluster map received from a peer.

    Raises:
        VersionMismatch: This release cannot read the map.
    """
    try:
        return read_map(document)
    except InvalidDocument as error:
        raise VersionMismatch(
            f"cannot read the cluster map ({error}): use the same release as the cluster"
        ) from error


def read_map(document: object) -> ClusterMap:
    """Parse a stored cluster map.

    Raises:
        InvalidDocument: The document is not a valid, consistent map.
    """
    if isinstance(document, dict) and "pages" in document:
        document = {**document, "tables": unpack_tables(document["pages"])}
        del document["pages"]
    cluster_map = parse_strict(ClusterMap, document)
    for key in REQUIRED_KEYS:
        if key not in cluster_map.model_fields_set:
            raise InvalidDocument(f"{key}: missing")
    if cluster_map.revision == MAX_SAFE_INTEGER:
        raise InvalidDocument("revision: has reached its maximum")
    return cluster_map


def position_in(chain: Chain, me: PeerId) -> Position | None:
    """Return the position of peer ``me`` in a chain, or None if it is not in the chain."""
    order = [member.id for member in chain.all_members]
    if me not in order:
        return None
    depth = order.index(me)
    successor = order[depth + 1] if depth + 1 < len(order) else None
    if depth == len(chain.members):
        return Position(chain.chain_version, ReplicaRole.JOINING, depth=depth)
    role = ReplicaRole.BACKUP if depth else ReplicaRole.PRIMARY
    successor_joining = successor is not None and depth + 1 == len(chain.members)
    return Position(chain.chain_version, role, successor, successor_joining, depth, chain.handoff)


def positions_of(cluster_map: ClusterMap, table: str, me: PeerId) -> dict[int, Position]:
    """Return the position of peer ``me`` for each slice of ``table`` that it replicates, by index."""
    positions: dict[int, Position] = {}
    first = 0
    for chain in cluster_map.chains_of(table):
        position = position_in(chain, me)
        if position is not None:
            positions.update(dict.fromkeys(range(first, first + chain.slices), position))
        first += chain.slices
    return positions
