"""Makes every primary reject an evicted worker's pushes before its examples are reassigned."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass

from paramserver.base import EVICTION_TIMEOUT_FRACTION, PeerId
from paramserver.cluster import MapView
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool
from paramserver.scheduler.machine.events import EvictionConfirmed
from paramserver.scheduler.replicated.replicated_run import ReplicatedRun
from paramserver.shard.messages import Evict, SliceRef

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Evictions:
    """Fences off the evicted workers whose assignments the run withholds.

    In SSP and ASP, the range of an evicted worker may go to another worker only after every primary
    rejects the evicted worker's pushes. The evicted worker may be merely frozen or cut off from the
    scheduler, and the shards cannot recognize two workers' pushes for the same examples as duplicates.
    Without the fence, both workers could train the whole range, and nobody would count it.

    For example, w1 holds examples 0 to 640, has reported those up to 256, and freezes. The scheduler
    evicts w1 and withholds examples 256 to 640. Shard A confirms the fence but shard B does not
    respond, so the range stays withheld and this class tries again. Once B or its successor has
    confirmed, `confirm_eviction` requeues the range for w2. When w1 wakes up, both shards reject
    its pushes. Only a push that a shard accepted before the fence can be applied twice. The
    confirmations reveal that push, and the run counts its examples as repeated.

    Args:
        replicated: The run.
        pool: Connections to the shards.
        view: The current cluster map.
        confirm: Called for each worker once every primary has fenced it off.
        retry_interval: Seconds between attempts.
    """

    replicated: ReplicatedRun
    pool: ConnectionPool
    view: MapView
    confirm: Callable[[EvictionConfirmed], None]
    retry_interval: float

    def __post_init__(self) -> None:
        self._wakeup = asyncio.Event()
        self._unconfirmed: set[PeerId] = set()

    def notify(self) -> None:
        """Wake the background task that tells the shards about evictions, after a new eviction."""
        self._wakeup.set()

    async def run(self) -> None:
        """Tell the shards to reject the pushes of each evicted worker, until cancelled."""
        while True:
            self._wakeup.clear()
            for peer in list(self.replicated.run.unfenced):
                await self._evict(peer)
            timeout = self.retry_interval if self.replicated.run.unfenced else None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._wakeup.wait()

    async def _evict(self, peer: PeerId) -> None:
        """Ask every primary to reject a worker, and confirm the eviction if all of them agree."""
        spec = self.replicated.spec
        cluster_map = self.view.map
        entry = cluster_map.tables.get(spec.table_name)
        if entry is None:
            return
        primaries: dict[str, list[SliceRef]] = {}
        for index, chain in enumerate(entry.chains):
            ref = SliceRef(index, entry.chain_versions[index])
            primaries.setdefault(cluster_map.members[chain[0]].address, []).append(ref)
        highest = -1
        try:
            for address, slices in sorted(primaries.items()):
                reply = await self.pool.request(
                    address,
                    Evict(spec.table_name, *peer, slices),
                    timeout=EVICTION_TIMEOUT_FRACTION * spec.timeout,
                    attempt=spec.attempt,
                )
                highest = max(highest, reply.highest)
        except ParamserverError as error:  # a failing shard must not crash the scheduler
            if peer not in self._unconfirmed:
                log.debug("eviction of %s is not confirmed yet: %s", peer, error)
                self._unconfirmed.add(peer)
            return
        self._unconfirmed.discard(peer)
        self.confirm(EvictionConfirmed(*peer, highest))
