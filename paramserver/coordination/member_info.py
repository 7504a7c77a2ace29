"""What a peer tells the cluster about itself when it registers in the coordinator."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated

from pydantic import AfterValidator, Field

from paramserver.base import PeerId
from paramserver.config import RECIPE_TASK, FrozenModel, WorkerScope, is_peer_address

MAX_UNREACHABLE = 32
"""The most shards that a member reports as unreachable."""


def _address(text: str) -> str:
    if not is_peer_address(text):
        raise ValueError(f"must be host:port, not {text!r:.100}")
    return text


class Member(FrozenModel):
    """A peer in the cluster map: one incarnation at one address (``host:port``)."""

    name: str
    incarnation: Annotated[int, Field(ge=0, lt=1 << 63)]
    address: str

    @property
    def id(self) -> PeerId:
        """The peer's name and incarnation."""
        return PeerId(self.name, self.incarnation)

    @property
    def host(self) -> str:
        """The host part of the peer's address."""
        return self.address.rpartition(":")[0]


@dataclass(frozen=True, kw_only=True)
class MemberInfo:
    """The data that a peer registers in its member znode. Only `read` validates the fields.

    Attributes:
        name: Peer name, unique in the cluster.
        incarnation: Distinguishes restarts of the peer.
        address: host:port for requests from other peers.
        roles: The peer's roles, such as "shard" or "worker".
        status: host:port of the status page, if any.
        device: Description of the compute device, if any.
        driver: True for a driver, which is a member only during its run.
        leaving: True while the peer drains: it hands off its slices and is assigned no new ones.
        task: The kind of task that a worker computes; see `WorkerScope`.
        run: The only run that a worker computes for, if it is pinned to one.
        declined: The name and attempt of each active run in which this worker failed or was banned.
        unreachable: The names of the shards that this peer keeps failing to connect to.
        memory: The bytes that a shard offers for slices; None for no limit.
        storage: The ID of a shard's ``cluster.storage``, if it has one.
        default_storage: The path of the cluster's default storage, if this peer provides or uses it.
        placement_group: A shard's ``cluster.placement_group``.
        refusal: Set in the notice of a peer that is no member, to the reason; see `SessionGate`.
    """

    name: str
    incarnation: Annotated[int, Field(ge=0, lt=1 << 63)]
    address: Annotated[str, AfterValidator(_address)]
    roles: Sequence[str] = ()
    status: str = ""
    device: str = ""
    driver: bool = False
    leaving: bool = False
    task: str = RECIPE_TASK
    run: str | None = None
    declined: tuple[tuple[str, int], ...] = ()
    unreachable: Annotated[tuple[str, ...], Field(max_length=MAX_UNREACHABLE)] = ()
    memory: Annotated[int, Field(ge=0, lt=1 << 63)] | None = None
    storage: Annotated[str, Field(max_length=64)] | None = None
    default_storage: Annotated[str, Field(max_length=4096)] | None = None
    placement_group: Annotated[str, Field(max_length=64)] | None = None
    refusal: Annotated[str, Field(max_length=1000)] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "roles", tuple(self.roles))

    @property
    def id(self) -> PeerId:
        """The peer's name and incarnation."""
        return PeerId(self.name, self.incarnation)

    @cached_property
    def member(self) -> Member:
        """The peer as the cluster map lists it."""
        return Member(name=self.name, incarnation=self.incarnation, address=self.address)

    @property
    def host(self) -> str:
        """The host part of the peer's address."""
        return self.address.rpartition(":")[0]

    @property
    def has_cluster_storage(self) -> bool:
        """True for a shard whose user has set ``cluster.storage``, which also holds detached runs."""
        return bool(self.storage) and self.default_storage is None

    def serves(self, run: str, task: str) -> bool:
        """Return True if the peer is a worker that is not draining and can compute for this run."""
        scope = WorkerScope(self.task, self.run)
        return "worker" in self.roles and not self.leaving and scope.covers(run, task)
