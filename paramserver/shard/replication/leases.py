"""Renews the read leases that have expired, without waiting for the batches in flight.

A lease counts from the sending of the message that the chain acknowledges. On a slow link, a batch
takes longer than the lease lasts, so under a stream of pushes no batch would ever renew it, and pulls
would starve. `ConfirmChains` has no body, so it travels down the chain on the control connections.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from paramserver.base import Clock, Notifier, PeerId, gather_or_cancel
from paramserver.cluster import READ_LEASE_DURATION, LinkMonitor, MapView, ReplicationSender
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool
from paramserver.shard.messages import SliceRef
from paramserver.shard.replication.messages import ConfirmChains
from paramserver.shard.replication.replicated_table import ReplicatedTable

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class LeaseRenewer:
    """Renews primaries' read leases by asking their backups to confirm the chain versions.

    Attributes:
        sender: Renews the leases of each (table, successor) that is passed to its ``wake``.
    """

    tables: Mapping[str, ReplicatedTable]
    pool: ConnectionPool
    view: MapView
    monitor: LinkMonitor
    published: Notifier
    clock: Clock

    def __post_init__(self) -> None:
        self.sender = ReplicationSender[tuple[str, PeerId]](
            self.pool, self.view, self.monitor, self._renew
        )

    async def _renew(self, stream: tuple[str, PeerId]) -> None:
        name, successor = stream
        if (table := self.tables.get(name)) is None:
            return
        asked = self.clock()
        replicas = {
            SliceRef(index, local.replica.position.chain_version): local.replica
            for index, local in table.slices.items()
            if local.primary is not None
            and local.replica.confirmer == successor
            and local.replica.lease_needs_renewal(asked)
        }
        if confirmed := await self.confirm(table, replicas):
            for ref in confirmed:
                replicas[ref].renew_lease(ref.chain_version, asked)
            self.published.notify(name)

    async def confirm(self, table: ReplicatedTable, refs: Iterable[SliceRef]) -> list[SliceRef]:
        """Check with the rest of each slice's chain that no failover has happened.

        The primary calls this to renew its read leases, and each backup to pass the question on.

        Returns:
            The slices of ``refs`` for which this replica and all its successors still have the given
            chain version. A slice is left out if a successor does not answer in time.
        """
        groups: dict[PeerId | None, list[SliceRef]] = {}
        for ref in refs:
            local = table.slices.get(ref.slice)
            if local is not None and local.replica.can_confirm(ref.chain_version):
                groups.setdefault(local.replica.confirmer, []).append(ref)
        asking = [self._ask(table, successor, group) for successor, group in groups.items()]
        return [ref for group in await gather_or_cancel(asking) for ref in group] if asking else []

    async def _ask(
        self, table: ReplicatedTable, successor: PeerId | None, refs: list[SliceRef]
    ) -> list[SliceRef]:
        if successor is None:
            return refs
        try:
            reply = await self.pool.request(
                self.view.address(successor),
                ConfirmChains(table.name, refs),
                timeout=READ_LEASE_DURATION,  # a later reply would grant an expired lease
                attempt=table.attempt,
            )
        except ParamserverError as error:  # the batches report a broken link to the leader
            log.debug("%s did not confirm the chains of table %r: %s", successor, table.name, error)
            return []
        confirmed = set(reply.slices)
        return [ref for ref in refs if ref in confirmed]
