"""The driver's side of the checkpoints that a run's shards write to ``cluster.storage``.

The driver chooses the step, and commits the checkpoint with a manifest in the run's directory. The
slices never pass through it. See `paramserver.checkpoint.tables.runs` for the files.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import xxhash

from paramserver.base import Floats, aligned
from paramserver.checkpoint import (
    MAX_ABANDONED,
    CheckpointId,
    Primaries,
    StoredSlices,
    attempt_and_step,
)
from paramserver.checkpoint.messages import (
    Acknowledged,
    CheckSlices,
    DeleteCheckpoints,
    LoadSlices,
    ReadStoredWeights,
    WriteSlices,
)
from paramserver.client import Deadline, GroupCall
from paramserver.config import RunSpec
from paramserver.errors import NotReady, OutOfMemory, Rejected, StorageFailed
from paramserver.rpc import RequestMessage
from paramserver.training.context import PeerContext, run_router


@dataclass(frozen=True, slots=True)
class Pinned:
    """A snapshot of a run's slices that is pinned on their ``primaries``, but not yet written.

    ``writer`` identifies this try to write a checkpoint, ``target`` is the update count that was asked
    for, and ``versions`` has the update count and the step of each slice.
    """

    primaries: Primaries
    writer: str
    target: int
    versions: npt.NDArray[np.int64]


class StoredCheckpoints:
    """Has the shards write, load and delete the slices of one attempt of a run.

    Args:
        spec: The attempt's specification.
        peer: The driver's peer.
        resumed: The slices that the attempt resumes from, if they are stored.
    """

    def __init__(self, spec: RunSpec, peer: PeerContext, resumed: StoredSlices | None) -> None:
        self._spec, self._peer = spec, peer
        self._router = run_router(peer, spec)
        # An attached driver has no tenure, but must be able to delete what it has resumed from.
        origin = CheckpointId.parse(resumed.checkpoint) if resumed is not None else None
        self._tenure = spec.tenure or (origin.tenure if origin is not None else 0)
        process = xxhash.xxh3_64_hexdigest(repr(peer.me).encode())
        self._writers = (f"{process}-{number}" for number in itertools.count(1))
        self._available = False
        self._last: tuple[Primaries, str] | None = None
        self._uncommitted: deque[str] = deque(maxlen=MAX_ABANDONED)

    @property
    def available(self) -> bool:
        """True if the cluster's shards have a storage."""
        members = self._peer.coordinator.members.current.values()
        self._available |= any(member.storage for member in members)  # an outage may hide them
        return self._available

    def _primaries(self) -> Primaries:
        self._router.groups()  # raises unless the map has this attempt
        spec, peer = self._spec, self._peer
        return Primaries(peer.pool, peer.view.map, spec.table_name, spec.timeout)

    @contextlib.asynccontextmanager
    async def session(self) -> AsyncIterator[None]:
        """Prepare the shards for `pin`, and unpin the slices afterwards."""
        await self._primaries().reserve()
        try:
            yield
        except Exception:  # not if cancelled: the shards then drop the table, or time out
            await self._unpin()
            raise
        await self._unpin()

    async def _unpin(self) -> None:
        last, self._last = self._last, None
        if last is not None:
            await last[0].end(last[1])

    async def pin(self, step: int | None, *, overdue: Callable[[], bool] = lambda: False) -> Pinned:
        """Have the primaries pin their slices. This method is a `SnapshotTaker`."""
        primaries, writer = self._last = self._primaries(), next(self._writers)
        target = step or 0  # without a solver, each BSP step is one update
        while True:
            last_round = overdue()
            updates = await primaries.pin(writer, target=target)
            if step is not None and max(updates) > step:
                raise Rejected(f"a slice is at step {max(updates)}, past {step}")
            if min(updates) >= target:
                has_steps = self._spec.table.consistency == "bsp"
                versions = np.array([(count, count * has_steps) for count in updates], np.int64)
                return Pinned(primaries, writer, target, versions)
            if last_round:
                raise NotReady(f"the shards of run {self._spec.name} did not reach step {step}")

    async def write(self, pinned: Pinned, step: int) -> StoredSlices:
        """Have the primaries write the pinned slices to the storage, as the checkpoint of ``step``.

        The next `collect` deletes the files, unless `keep` is called first.

        Raises:
            StorageFailed: The storage is full or unreachable, or not the same on all shards.
            RequestFailed, NotReady, Rejected: A primary has failed, or has lost its slices.
        """
        spec = self._spec
        folder = str(CheckpointId(self._tenure, spec.attempt, step, pinned.writer))
        self._uncommitted.append(folder)
        message = WriteSlices(spec.table_name, pinned.writer, pinned.target, True, folder)
        stored = StoredSlices(
            checkpoint=folder, slices=tuple(await pinned.primaries.write(message))
        )
        if not np.array_equal(stored.versions, pinned.versions):
            raise NotReady(f"the shards of run {spec.name} wrote other versions than they pinned")
        await self._ask(CheckSlices(spec.name, folder, [*stored.slices]))
        return stored

    def keep(self, stored: StoredSlices) -> None:
        """Protect slices that `write` returned from `collect`, because a manifest refers to them."""
        self._uncommitted.remove(stored.checkpoint)

    async def collect(self, step: int, keep: Iterable[str]) -> None:
        """Delete failed checkpoints, and those before ``step`` except the ones named in ``keep``."""
        needed = set()
        for name in keep:
            with contextlib.suppress(ValueError):
                needed.add(attempt_and_step(Path(name)))
        await self._ask(
            DeleteCheckpoints(
                self._spec.name, self._tenure, step, sorted(needed), [*self._uncommitted]
            )
        )
        self._uncommitted.clear()

    async def _ask(self, message: RequestMessage[Acknowledged]) -> None:
        """Send a request that any shard can serve to the primary of the first slice."""
        await self._router.send_to_all(lambda call: call.request(message), slices=[0])

    async def load(self, stored: StoredSlices) -> None:
        """Have the primaries load their slices from the storage, and wait while they make progress.

        Raises:
            BadCheckpoint: A file is missing or corrupt.
            RequestFailed, NotReady: A shard or the storage did not respond.
        """
        failed: set[tuple[int, ...]] = set()

        async def send(call: GroupCall) -> None:
            files = [stored.slices[index] for index in call.group.indices]
            message = LoadSlices(self._spec.table_name, call.refs, stored.checkpoint, files)
            while True:  # the primary bounds the wait: it fails if its storage makes no progress
                try:
                    reply = await call.request(message)
                except (StorageFailed, OutOfMemory):
                    failed.add(call.group.indices)
                    raise
                if not reply.slices:
                    return
                if call.group.indices not in failed:  # or a slow failure would be retried forever
                    call.retry.restart()

        await self._router.send_to_all(send, Deadline(self._spec.recovery_timeout))

    async def read_weights(self, stored: StoredSlices) -> Floats:
        """Return the dense weights of stored slices, float32 [size]; raises like `load`."""
        spec = self._spec
        weights, bounds = aligned(spec.table.size), spec.table.bounds

        async def send(call: GroupCall) -> None:
            for index in call.group.indices:
                if bounds[index] < bounds[index + 1]:
                    file = stored.slices[index]
                    await call.request(
                        ReadStoredWeights(spec.name, stored.checkpoint, index, file),
                        into=[weights[bounds[index] : bounds[index + 1]].data.cast("B")],
                    )
                    call.retry.deadline.restart()

        await self._router.send_to_all(send, Deadline(spec.recovery_timeout))
        return weights
