"""Evictions: the shards refuse a dropped worker before its work is lent again."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from paramserver.base.identity import PeerId
from paramserver.base.timing import EVICTION_TIMEOUT_FRACTION
from paramserver.cluster.map_view import MapView
from paramserver.errors import ParamserverError
from paramserver.scheduler.commands.events import EvictionConfirmed
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.shard import Evict

log = logging.getLogger(__name__)


class Evictions:
    """Has every primary refuse the workers whose work a run withholds; ``confirm`` is told of each.

    Attempts that fail are repeated every ``pause`` seconds.
    """

    def __init__(
        self,
        chained: ReplicatedRun,
        pool: ConnectionPool,
        view: MapView,
        confirm: Callable[[EvictionConfirmed], None],
        pause: float,
    ) -> None:
        self._spec = chained.spec
        self._chained = chained
        self._pool = pool
        self._view = view
        self._confirm = confirm
        self._pause = pause
        self._dropped = asyncio.Event()
        self._unconfirmed: set[PeerId] = set()

    def __repr__(self) -> str:
        return f"<Evictions of {self._spec.name}, {len(self._unconfirmed)} not confirmed>"

    def notify(self) -> None:
        """Say that a worker was dropped."""
        self._dropped.set()

    async def run(self) -> None:
        """Evict the workers that are dropped, until cancelled."""
        while True:
            self._dropped.clear()
            for who in list(self._chained.run.leases.withheld):
                await self._evict(who)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(
                    self._pause if self._chained.run.leases.withheld else None
                ):
                    await self._dropped.wait()

    async def _evict(self, who: PeerId) -> None:
        """Have every primary refuse an incarnation, then lend its work again."""
        spec, placed = self._spec, self._view.map
        entry = placed.tables.get(spec.table_name)
        if entry is None:
            return
        primaries = {placed.members[chain[0]].address for chain in entry.chains}
        message = Evict(table=spec.table_name, worker=who.name, incarnation=who.incarnation)
        highest = -1
        try:
            for address in sorted(primaries):
                answer = await self._pool.request(
                    address,
                    message,
                    timeout=EVICTION_TIMEOUT_FRACTION * spec.timeout,
                    attempt=spec.attempt,
                )
                highest = max(highest, answer.highest)
        except ParamserverError as error:  # whatever a shard fails at, this peer goes on
            if who not in self._unconfirmed:
                log.debug("eviction of %s is not confirmed yet: %s", who, error)
                self._unconfirmed.add(who)
            return
        self._unconfirmed.discard(who)
        self._confirm(EvictionConfirmed(*who, highest))
