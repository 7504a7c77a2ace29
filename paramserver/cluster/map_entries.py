"""The entries of the cluster map: members, chains, tables and runs; see `paramserver.cluster.map`."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from functools import cached_property
from typing import Annotated, Any, NamedTuple, Self

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    field_serializer,
    model_serializer,
)

from paramserver.base import ChainOwner
from paramserver.cluster.messages import CleanShutdown, LayoutRef, RandomId
from paramserver.config import (
    FOLDER_PATTERN,
    MAX_SAFE_INTEGER,
    RECIPE_TASK,
    Attempt,
    FrozenModel,
    RunSpec,
    TableSpec,
    TaskKind,
)
from paramserver.coordination import Member

NonNegativeInt64 = Annotated[int, Field(ge=0, lt=1 << 63)]
"""A non-negative integer that fits in a signed 64-bit message field."""

STARVED = "a worker: all are busy with other runs"
"""The text that completes "waiting for" in the status of a run that is left without workers."""
PAUSED = "a driver: its own is gone"
"""The text that completes "waiting for" in the status of a run whose driver is gone."""


class Chain(NamedTuple):
    """The replicas of a range of slices, or of a run's scheduler.

    Attributes:
        members: The replicas in chain order, primary first.
        joining: The replica that is catching up from the tail, if any; not yet a member.
        chain_version: Revision of the map in which this chain last changed.
        slices: The number of slices in the range; 0 for a scheduler's chain.
        replicas: The target number of members.
        owner: The table of the slices, or the run of the scheduler.
        target: The members once the move in progress is complete; empty if there is none.
        handoff: True if the members were reordered, and not all of them have received the new primary's
            state yet.
    """

    members: tuple[Member, ...]
    joining: Member | None
    chain_version: int
    slices: int
    replicas: int
    owner: ChainOwner
    target: tuple[Member, ...] = ()
    handoff: bool = False

    @property
    def all_members(self) -> tuple[Member, ...]:
        """The members followed by the joining replica, if any."""
        return self.members if self.joining is None else (*self.members, self.joining)

    @property
    def in_transition(self) -> bool:
        """True while a replica is catching up, for a repair or for a move."""
        return self.joining is not None or self.handoff

    def toward_target(self) -> Chain:
        """Return the chain after the next stage of rebalancing it to the members in ``target``.

        All members must have caught up. If the primary changes, the replaced member stays in the chain
        until the handoff to the new primary is complete.
        """
        if not self.target:
            return self
        if self.members[0] == self.target[0]:
            return self._replace(members=self.target, target=())
        replaced = (member for member in self.members if member not in self.target)
        return self._replace(members=(*self.target, *replaced), handoff=True)

    def repaired(self, members: tuple[Member, ...], joining: Member | None) -> Chain:
        """Return this chain with the replicas that the leader has chosen for it after a failure.

        Any rebalancing of the chain is canceled, by clearing its ``target``.
        """
        handoff = self.handoff and len(members) > 1
        return self._replace(members=members, joining=joining, target=(), handoff=handoff)


class SliceBlock(NamedTuple):
    """Consecutive slices that share a chain, as stored in the cluster map.

    Attributes:
        slices: The number of slices.
        chain: Indices into `ClusterMap.members`, primary first.
        chain_version: Revision of the map in which the chain last changed.
        joining: Member index of the joining replica, if any.
        target: Member indices of `Chain.target`.
        handoff: See `Chain.handoff`.
    """

    slices: Annotated[int, Field(gt=0)]
    chain: tuple[int, ...]
    chain_version: NonNegativeInt64
    joining: int | None = None
    target: tuple[int, ...] = ()
    handoff: bool = False

    @property
    def all_members(self) -> tuple[int, ...]:
        """The indices of the chain's members, followed by that of the joining replica, if any."""
        return self.chain if self.joining is None else (*self.chain, self.joining)


def _is_valid_move(block: SliceBlock) -> bool:
    """Return True if a block's fields for rebalancing are consistent, which validates a map.

    A block with a target chain must have a joining replica or a handoff in progress, and the target may
    name only the block's replicas. A handoff needs at least two members.
    """
    if block.handoff and len(block.chain) < 2:
        return False
    if not block.target:
        return True
    is_moving = block.handoff or block.joining is not None
    replicas = {*block.chain, block.joining}
    return is_moving and len(replicas.intersection(block.target)) == len(block.target)


class TableStorage(FrozenModel):
    """Where a durable table is checkpointed; see `paramserver.checkpoint.log`.

    Attributes:
        identity: The ID of the storage. A shard whose storage has a different ID neither writes nor
            loads the table.
        folder: The table's folder in ``cluster.storage``. It stays the same across restores.
        segment: The current segment of the table's checkpoint log. Each restore begins a later one.
        checkpointed: The Unix time up to which the storage has all acknowledged pushes. Before the
            first checkpoint, the time of the table's creation.
        restoring: The name of the manifest that is being restored. It is cleared once all slices are
            known to be loaded.
        shutdowns: Those of the manifest from which the table was restored.
    """

    identity: str
    folder: Annotated[str, Field(pattern=FOLDER_PATTERN)]
    segment: Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)] = 0
    checkpointed: float
    restoring: str | None = None
    shutdowns: tuple[CleanShutdown, ...] = ()

    @property
    def last_writer(self) -> int:
        """The token of a versioned table's writer before a clean restart, or else 0."""
        return self.shutdowns[-1].writer if self.shutdowns else 0

    def age(self, now: float) -> float:
        """Return the age in seconds of the table's newest checkpoint at the Unix time ``now``."""
        return max(now - self.checkpointed, 0.0)


class TableEntry(FrozenModel):
    """A table in the cluster map.

    Attributes:
        spec: The table's size, optimizer and consistency model; without a ``layout``, also its shapes.
        attempt: Distinguishes tables with the same name; sent in every frame header. For a run's
            table it is the run's attempt, otherwise the low 32 bits of the map revision at creation.
        blocks: The chains, run-length encoded so that the map does not grow with the table.
        creation: Idempotency token of the `CreateTable` request that created the table.
        replicas: The target number of replicas per chain.
        storage: Set if the table is durable.
        timeline: The timeline of the map in which the table's chains, or its run's, last changed.
        layout: Set if the table's shapes and dtypes are on its replicas, and not in ``spec``; see
            `paramserver.cluster.layouts`.
    """

    spec: TableSpec
    attempt: Annotated[int, Field(ge=0, lt=1 << 32)]
    blocks: tuple[SliceBlock, ...]
    creation: Annotated[int, Field(ge=0, lt=1 << 32)] = 0
    replicas: Annotated[int, Field(gt=0)] = 1
    storage: TableStorage | None = None
    timeline: RandomId = ""
    layout: LayoutRef | None = None

    @model_serializer(mode="wrap")
    def _write(self, write: SerializerFunctionWrapHandler) -> dict[str, object]:
        """Omit ``storage`` and ``layout`` unless they are set, to keep the map small."""
        return {key: value for key, value in write(self).items() if value is not None}

    @field_serializer("blocks")
    def _write_blocks(self, blocks: tuple[SliceBlock, ...]) -> list[tuple[object, ...]]:
        """Omit the fields for moves and joining replicas where unused, to keep the map small."""
        return [block[:3] if block == SliceBlock(*block[:3]) else block for block in blocks]

    @field_serializer("spec")
    def _write_spec(self, spec: TableSpec) -> dict[str, object]:
        """Omit default values, to keep the map small.

        Maps are stored, so the defaults never change.
        """
        return spec.model_dump(mode="json", exclude_defaults=True)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a shallow, unvalidated copy, without this entry's cached properties."""
        fields = {key: getattr(self, key) for key in TableEntry.model_fields}
        return self.model_construct(**{**fields, **(update or {})})

    def with_blocks(self, blocks: tuple[SliceBlock, ...]) -> TableEntry:
        """Return this entry with its slices placed on the chains in ``blocks``."""
        if blocks == self.blocks:
            return self
        fields = {key: getattr(self, key) for key in TableEntry.model_fields}
        return TableEntry.model_validate(fields | {"blocks": blocks})

    @property
    def elements(self) -> int:
        """The number of elements in the arrays that clients see."""
        return self.spec.elements if self.layout is None else self.layout.elements

    @cached_property
    def as_json(self) -> str:
        """The entry as one line of JSON."""
        return json.dumps(self.model_dump(mode="json"), separators=(",", ":"))

    @cached_property
    def holders(self) -> frozenset[int]:
        """The indices of the members that hold a slice, or are receiving one."""
        return frozenset(index for block in self.blocks for index in block.all_members)

    @cached_property
    def loads(self) -> tuple[tuple[int, int, int], ...]:
        """The index of each of the `holders`, the elements that it holds, and those that it serves."""
        held = Counter[int]()
        served = Counter[int]()
        for block in self.blocks:
            elements = self.spec.size * block.slices // self.slices
            held.update(dict.fromkeys(block.all_members, elements))
            served[block.chain[0]] += elements
        return tuple((index, held[index], served[index]) for index in held)

    @cached_property
    def placement(self) -> str | None:
        """A key that is equal for tables that are placed alike; None while a replica catches up."""
        if any(block.joining is not None or block.handoff for block in self.blocks):
            return None
        return repr((self.replicas, bool(self.spec.rows), [block[:2] for block in self.blocks]))

    @cached_property
    def fault(self) -> str | None:
        """What is inconsistent about the entry, worded to follow the table's name, or else None."""
        if self.slices != self.spec.slices:
            return f"has {self.spec.slices} slices, but its blocks cover {self.slices}"
        for block in self.blocks:
            if not block.chain or len(set(block.all_members)) < len(block.all_members):
                return f"has an invalid chain {block.all_members!r:.100}"
        if not all(map(_is_valid_move, self.blocks)):
            return "has a move that does not match its chain"
        return None

    @cached_property
    def slices(self) -> int:
        """The number of slices."""
        return sum(block.slices for block in self.blocks)

    @cached_property
    def chains(self) -> tuple[tuple[int, ...], ...]:
        """For each slice, its replicas as indices into `ClusterMap.members`, primary first."""
        return tuple(block.chain for block in self.blocks for _ in range(block.slices))

    @cached_property
    def chain_versions(self) -> tuple[int, ...]:
        """The chain version of each slice."""
        return tuple(block.chain_version for block in self.blocks for _ in range(block.slices))

    @cached_property
    def chain_version(self) -> int:
        """The highest chain version among the table's slices."""
        return max(block.chain_version for block in self.blocks)


class ScriptPlacement(FrozenModel):
    """The peers that serve the run of a script, which must outlive the loss of any shards.

    Such a run cannot continue without its driver, so its scheduler runs in the driver's process and
    needs no replicas. Its reducers hold nothing that the workers cannot send again.

    Attributes:
        driver_address: The address of the driver, as ``host:port``.
        reducers: The shards that add up the gradients, as indices into `ClusterMap.members`. If there
            is none, the driver does that.
        reducers_version: Revision of the map in which ``reducers`` last changed.
    """

    driver_address: str
    reducers: tuple[int, ...]
    reducers_version: NonNegativeInt64


class RunEntry(FrozenModel):
    """An active run and its scheduler's chain. The chain fields are the same as in `SliceBlock`.

    Attributes:
        tables: The names of the tables that are created and dropped with the run. The scheduler's
            chain has as many replicas as the first of these tables.
        script: Set for the run of a script. Its ``chain`` is empty, and it may have no table.
        task: The kind of task, which tells workers whether they can compute for the run.
        workers: The names of the workers allotted to the run. None stands for all that can compute
            for it, so that workers join the only run without waiting for the leader.
        starved: True if the run has no worker only because other runs have them all.
        paused: True if the run gets no worker because its driver is gone.
        tenure: The `RunSpec.tenure` of the run's driver. A previous driver learns from this number that
            it was replaced.
        driver: The name and incarnation of that driver.
        config_lost: True from when the coordinator lost the run's configuration until its driver
            has resubmitted it. Otherwise a missing configuration means that the run was withdrawn.
        spare_hosts: The hosts on which all of the run's workers are spares, as its scheduler reports.
        hosts_in_use: The number of hosts that the scheduler has chosen to keep; 0 without spare hosts.
        vacated_hosts: The spare hosts whose shards the run can do without; see
            `paramserver.cluster.leader.spares`.
    """

    name: str
    attempt: Attempt
    tables: tuple[str, ...]
    chain: tuple[int, ...]
    chain_version: NonNegativeInt64
    joining: int | None = None
    task: TaskKind = RECIPE_TASK
    workers: tuple[str, ...] | None = None
    starved: bool = False
    paused: bool = False
    tenure: Attempt = 0
    driver: tuple[str, int] | None = None
    config_lost: bool = False
    script: ScriptPlacement | None = None
    spare_hosts: tuple[str, ...] = ()
    hosts_in_use: NonNegativeInt64 = 0
    vacated_hosts: tuple[str, ...] = ()

    @property
    def waits_for(self) -> str | None:
        """The reason why the leader gives this run no workers, or None if the run may have workers."""
        if self.paused:
            return PAUSED
        return STARVED if self.starved else None

    def supersedes(self, spec: RunSpec) -> bool:
        """Return True if ``spec`` is outdated, compared with this entry of the run.

        That is the case if it belongs to an earlier attempt, or to an earlier driver of this attempt.
        """
        return (spec.attempt, spec.tenure) < (self.attempt, self.tenure)


class QueuedRun(FrozenModel):
    """A submitted run that cannot start yet.

    Attributes:
        name: The run's name.
        waits_for: What the run is waiting for, worded to follow "waiting for" in a message.
        behind_others: True if only other runs keep this run from starting. Its wait then has no
            timeout.
    """

    name: str
    waits_for: str
    behind_others: bool = False
