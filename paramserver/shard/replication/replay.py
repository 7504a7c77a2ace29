"""Replicates an update by sending its gradient, from which the backup computes the result. No I/O.

With Adam, the result of a BSP step is three times as large as its summed gradient, and compressed
pushes are smaller still. So is a compressed delta, with its divisor. But replicas must be
bit-identical, or a failover would silently change the weights. So the batch carries a checksum of the
primary's result. The backup *replays* the update into new arrays, and keeps them only if their checksum
is the same. It then has exactly the state that an ordinary batch would have carried. If the batch is
not acknowledged, for whatever reason, the primary sends the weights and the optimizer state instead.

For example, primary A applies a step of Adam to a 4 MB slice, and sends backup B the 4 MB of the summed
gradient instead of 12 MB of weights and moments. If B's result differs in a single bit, B discards it,
keeps its old state, and does not acknowledge. A then sends the 12 MB. The step is committed only after
that, and B serves no weights that it has not verified, so a mismatch costs bandwidth but never
correctness.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

import numpy as np

from paramserver.base import Floats, PeerId, Span
from paramserver.config import SumTree, is_subtree
from paramserver.errors import BadMessage, OutOfMemory
from paramserver.shard.compression.slices import EncodedSlice
from paramserver.shard.dense import ranges
from paramserver.shard.dense.deltas import DeltaAddition
from paramserver.shard.dense.sums import Staging
from paramserver.shard.dense.update_ops import Change, update_ops
from paramserver.shard.jobs import Job, Runners, checksum_of
from paramserver.shard.memory import allocate
from paramserver.shard.messages import Skips
from paramserver.shard.replication.messages import (
    AppliedDelta,
    DedupEntry,
    DeltaUpdates,
    EncodedSum,
    EntryKind,
    SliceBatch,
    StepUpdate,
)
from paramserver.shard.slice import LastUpdate
from paramserver.shard.table import ShardTable
from paramserver_kernels.codec import CodecRunner
from paramserver_kernels.errors import KernelError, NotFinite


def count_updates(changes: Sequence[DedupEntry | None]) -> int:
    """Return the number of changes that alter the weights."""
    return sum([entry is None or entry.kind is EntryKind.PUSH for entry in changes])


def pushes_of(update: StepUpdate | DeltaUpdates) -> int:
    """Return the number of changes that an update adds to a slice's replication log."""
    return len(update.encoded) if isinstance(update, DeltaUpdates) else 1


def payload_size(table: ShardTable, batch: SliceBatch, update: StepUpdate | DeltaUpdates) -> int:
    """Return the size, in float32 words, of the payload of a batch that carries an update.

    The caller must have checked the batch's slice index.

    Raises:
        BadMessage: The batch is neither one step of this table nor a sequence of its deltas.
    """
    index = batch.slice
    spec = table.spec
    is_step = isinstance(update, StepUpdate)
    if (
        not (spec.has_dense_steps if is_step else spec.has_compressed_deltas)
        or batch.arrays
        or batch.vectors is not None
        or count_updates(batch.changes) != pushes_of(update)
        or (update.encoded and table.codec is None)
    ):
        raise BadMessage(f"the update in a batch for slice {index} does not match the batch")
    size = table.bounds[index + 1] - table.bounds[index]
    if isinstance(update, StepUpdate) and update.used is not None:
        ranges.split(update.used, [size])
    if table.codec is None or not update.encoded:
        return size
    included = [push for push in update.encoded if isinstance(push, AppliedDelta) or not push.token]
    return len(included) * table.codec.sizes[index] // 4


def gather_pushes(
    table: ShardTable, batch: SliceBatch, payload: Floats, staging: Staging | None
) -> LastUpdate | None:
    """Collect the gradient or the compressed pushes from which a backup replays a batch's update.

    They come from ``payload``, or from ``staging`` if a worker has sent them to the backup directly.

    The result is None if the update refers to sums that are not in ``staging``. The caller must have
    checked the batch with `payload_size`.
    """
    update = batch.update
    assert update is not None
    if table.codec is None or not update.encoded:
        return LastUpdate(update, [payload])
    size = table.codec.sizes[batch.slice] // 4
    included = iter(payload.reshape(-1, size))
    if isinstance(update, DeltaUpdates):
        return LastUpdate(update, [*included])
    staged: dict[tuple[PeerId, int], Floats | None] = {}
    parts = []
    for push in update.encoded:
        if not push.token:
            parts.append(next(included))
            continue
        worker = PeerId(push.worker, push.incarnation)
        if (worker, push.token) not in staged and staging is not None:
            staged[worker, push.token] = staging.take(
                batch.slice, worker, batch.step - 1, push.token
            )
        body = staged.get((worker, push.token))
        if body is None or body.size < (push.position + 1) * size:
            return None
        parts.append(body[push.position * size :][:size])
    return LastUpdate(update._replace(encoded=[EncodedSum(*p[:2]) for p in update.encoded]), parts)


@dataclass(frozen=True, slots=True)
class UpdateReplay:
    """An update that a backup has to compute. `run` writes only to ``new``, on any thread.

    Attributes:
        table: Describes the table, and holds no slices.
        index: The slice.
        n: The number of updates before the first one in ``source``.
        source: The result of `gather_pushes`.
        old: The slice's weights and optimizer state before the update.
        new: Receives the weights and optimizer state after the update.
        skips: The slice's skips before the update.
    """

    table: ShardTable
    index: int
    n: int
    source: LastUpdate
    old: Sequence[Floats]
    new: Sequence[Floats]
    skips: Skips = ()

    def run(self, runners: Runners, codec: CodecRunner) -> bool:
        """Compute the update, and return True if the result matches the primary's checksum.

        Raises:
            BadMessage, NonFinite: A push is malformed.
            OutOfMemory: An allocation failed.
        """
        update = self.source.update
        try:
            if isinstance(update, StepUpdate):
                self._apply_step(update, runners, codec)
            else:
                self._apply_deltas(update, codec)
        except MemoryError:
            raise OutOfMemory("out of memory while replaying an update") from None
        except NotFinite, KernelError:  # the primary had neither error
            return False
        return checksum_of(self.new) == update.checksum

    def _apply_step(self, step: StepUpdate, runners: Runners, codec: CodecRunner) -> None:
        gradient = self._add_up(step.encoded, codec) if step.encoded else self.source.payload[0]
        slice_ = self.table.new_slice(self.index, 0)
        slice_.restore(self.old, self.n, self.n)
        slice_.bounded = True  # the old state is only read, so it needs no backup
        change = Change(slice_, gradient, step.scale, 0.0, self.new[0], None, *step[1:4])
        change.new_state = tuple(self.new[1:])
        change.used = step.used
        slice_.skips = self.skips
        Job(update_ops(self.table, [change])).run(runners)

    def _add_up(self, sums: Sequence[EncodedSum], codec: CodecRunner) -> Floats:
        """Decode a step's sums, and add them in the order of the reduction tree."""
        tree = SumTree[Floats]()
        microbatches = sums[-1].stop
        end = 0
        for (start, stop, *_), payload in zip(sums, self.source.payload, strict=True):
            span = Span(start, stop)
            if start != end or not is_subtree(span, microbatches):
                raise BadMessage(f"a step of slice {self.index} lacks microbatch {end}")
            with np.errstate(all="ignore"):
                tree.add(span, self._decode(payload, codec), microbatches, operator.iadd)
            end = stop
        return tree.sums[0]

    def _apply_deltas(self, deltas: DeltaUpdates, codec: CodecRunner) -> None:
        """Add the deltas one by one. The checksum catches an overflow."""
        assert self.table.codec is not None
        weights = self.old[0]
        trainable = self.table.trainable_size(self.index, weights.size)
        last = self.n + len(deltas.encoded) - 1
        for n, delta, payload in zip(count(self.n), deltas.encoded, self.source.payload):
            encoded = EncodedSlice(self.table.codec, self.index, payload.view(np.uint8))
            out = self.new[0] if n == last else allocate(weights.size)
            DeltaAddition(weights, encoded, delta.divisor, out, trainable, n == 0).run(codec)
            weights = out

    def _decode(self, push: Floats, codec: CodecRunner) -> Floats:
        assert self.table.codec is not None
        return self.table.codec.decode([self.index], push.view(np.uint8), codec)
