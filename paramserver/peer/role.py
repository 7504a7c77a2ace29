"""The port for what a peer does besides holding slices; `nodes.worker` implements it."""

from __future__ import annotations

from typing import Protocol

from paramserver.base.identity import PeerId
from paramserver.cluster.map_view import LocalMap
from paramserver.scheduler.host import SchedulerHost
from paramserver.transport.pool import ConnectionPool


class RoleHost(Protocol):
    """What a role may use of the peer that runs it."""

    @property
    def me(self) -> PeerId:
        """The peer's name and incarnation."""

    @property
    def roles(self) -> tuple[str, ...]:
        """The names of all roles of the peer."""

    @property
    def pool(self) -> ConnectionPool:
        """The peer's connections to other peers."""

    @property
    def maps(self) -> LocalMap:
        """The cluster's map, and how to wait for a newer one."""

    @property
    def runs(self) -> SchedulerHost:
        """The cluster's run, and where its scheduler is."""


class Role(Protocol):
    """A role of a peer, such as the worker's."""

    name: str

    @property
    def device(self) -> str:
        """The device's name."""

    async def prepare(self) -> None:
        """Get ready, before the peer registers."""

    async def run(self, peer: RoleHost) -> None:
        """Do the role's work until cancelled."""

    async def leave(self, seconds: float) -> None:
        """Finish the work under way and take no more, within ``seconds``."""
