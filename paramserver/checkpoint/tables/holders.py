"""Records in ``cluster.storage`` which shards hold the cluster's tables in memory.

A coordinator that has lost its state finds the tables' checkpoints, but cannot tell from them whether
the cluster has restarted, or whether its shards live on and have acknowledged newer pushes. A restore
would hide those pushes, and fence the shards that could save them. So each shard with replicas keeps a
record in ``shards/``. A restarted cluster restores its tables and detached runs only once these shards
have rejoined it or are gone.

A shard renews its record periodically. That proves that it is alive to a leader that cannot talk to it,
as when the two have different secrets.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Collection
from dataclasses import dataclass

import xxhash
from pydantic import TypeAdapter

from paramserver.base import HOLDER_RENEWAL_FRACTION, POLL_INTERVAL, PeerId, StoredFormat
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.messages import Holder
from paramserver.checkpoint.storage.directory import Directory
from paramserver.cluster import ClusterMap, MapView
from paramserver.coordination import Member
from paramserver.errors import ParamserverError

log = logging.getLogger(__name__)

FORMAT = StoredFormat("paramserver-shard-record", version=1, oldest=1)
ROOT = "shards"
MAX_RECORD_BYTES = 1 << 20
_RECORD = TypeAdapter(Holder)


def list_holders(storage: Directory) -> list[Holder]:
    """Return the `Holder` records of the shards that may still have durable tables in memory.

    A damaged record is skipped, because a live shard will write it again.
    """
    holders = []
    for key in _keys(storage):
        content = storage.read(key, MAX_RECORD_BYTES) or b""
        with contextlib.suppress(ValueError, KeyError):
            document = FORMAT.decode(content, f"{storage.location}/{key}")
            holders.append(_RECORD.validate_python(document["shard"]))
    return holders


def _key(shard: PeerId) -> str:
    return f"{ROOT}/{xxhash.xxh3_64_hexdigest(repr(shard).encode())}.json"


def _keys(storage: Directory) -> list[str]:
    return sorted(key for key in storage.list(ROOT) if re.fullmatch(r"\w+/[0-9a-f]{16}\.json", key))


def _delete_all_but(storage: Directory, shards: Collection[PeerId]) -> None:
    storage.delete(sorted({*_keys(storage)} - {*map(_key, shards)}))


@dataclass(eq=False, repr=False)
class HolderRecord:
    """Records in ``cluster.storage`` that this shard is alive and which tables it holds.

    The `Holder` record is kept up to date while `run` is running.

    Args:
        me: This peer.
        view: The cluster map.
        calls: Access to the storage.
        recovery_timeout: Seconds after which a leader gives up on a record that does not change.
    """

    me: PeerId
    view: MapView
    calls: StorageCalls
    recovery_timeout: float

    def __post_init__(self) -> None:
        self._written: Holder | None = None
        self._others: set[PeerId] = set()
        self._renew_at = 0.0
        self._released = False
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Write the record when this shard's tables change or a renewal is due, until canceled."""
        while True:
            cluster_map = self.view.map
            try:
                async with self._lock:
                    if not self._released:
                        await self._update(cluster_map)
            except ParamserverError as error:
                log.debug("cannot update this shard's record in the storage: %s", error)
            await self.view.changes.until(lambda: self.view.map is not cluster_map, POLL_INTERVAL)  # noqa: B023

    async def _update(self, cluster_map: ClusterMap) -> None:
        identity = self.calls.storage.identity
        replicas = cluster_map.all_replicas
        is_restored = cluster_map.restored == identity
        if own := next((member for member in replicas if member.id == self.me), None):
            index = cluster_map.members.index(own)
            folders = [
                entry.storage.folder
                for entry in cluster_map.tables.values()
                if entry.storage and entry.storage.identity == identity and index in entry.holders
            ]
            # Without any of these, the storage may be another cluster's.
            if is_restored or folders or self._written:
                await self._write(own, folders)
        elif self._written is not None:
            await self._delete()
        # Once the map has all stored tables, it names every shard whose record still matters.
        shards = {member.id for member in replicas}
        if is_restored and shards != self._others:
            await self.calls.run(_delete_all_but, self.calls.storage, shards)
            self._others = shards

    async def _write(self, me: Member, folders: list[str]) -> None:
        now = asyncio.get_running_loop().time()
        storage = self.calls.storage
        last = self._written
        if last is not None and last.folders == folders and now < self._renew_at:
            return
        record = Holder(*me.id, me.address, folders, last.renewals + 1 if last else 0)
        await self.calls.run(storage.write, _key(self.me), FORMAT.encode({"shard": record}))
        self._written = record
        self._renew_at = now + HOLDER_RENEWAL_FRACTION * self.recovery_timeout

    async def _delete(self) -> None:
        await self.calls.run(self.calls.storage.delete, [_key(self.me)])
        self._written = None

    async def release(self) -> None:
        """Delete the record for good, because this shard is about to exit."""
        self._released = True
        with contextlib.suppress(ParamserverError):  # a leader then sees that this shard is gone
            async with self._lock:
                if self._written is not None:
                    await self._delete()
