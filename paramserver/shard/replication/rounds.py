"""Replicates a DiLoCo round by sending its pushes, from which the backup computes the result. No I/O.

The pushes can be much smaller than the new weights and momentum. But replicas must be bit-identical,
or a failover would silently change the weights. So the batch carries a checksum of the primary's
result. The backup computes the round into new arrays, and keeps them only if their checksum is the
same. It then has exactly the state that an ordinary batch would have carried. If the batch is not
acknowledged, for whatever reason, the primary sends the weights and momentum instead.

For example, primary A applies a round of two int4 pushes to a 4 MB slice, and sends backup B these
1.1 MB instead of 8 MB of weights and momentum. If B's result differs in a single bit, B discards it,
keeps its old state, and does not acknowledge. A then sends the 8 MB. The workers' pushes are
acknowledged only after that, so a mismatch costs bandwidth but never correctness.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.base import Floats
from paramserver.config import TableSpec
from paramserver.errors import BadMessage, OutOfMemory
from paramserver.shard.compression.slices import SliceCodec
from paramserver.shard.memory import allocate, allocate_resident
from paramserver.shard.replication.messages import DedupEntry, EntryKind, RoundUpdate, SliceBatch
from paramserver.shard.rounds.outer_step import add_push, apply_outer_step, checksum_of, has_rounds


def count_updates(changes: Sequence[DedupEntry | None]) -> int:
    """Return the number of changes that alter the weights. Each push of a DiLoCo round is a change."""
    return sum([entry is None or entry.kind is EntryKind.PUSH for entry in changes])


class RoundReader:
    """Validates one table's batches that carry a DiLoCo round, and creates their `Replay` objects."""

    def __init__(self, spec: TableSpec) -> None:
        self._has_rounds = has_rounds(spec)
        self._codec = SliceCodec(spec) if self._has_rounds and spec.compression else None
        self._bounds, self._trainable = spec.bounds, spec.size - spec.state

    def payload_size(self, batch: SliceBatch, update: RoundUpdate) -> int:
        """Return the size, in float32 words, of the payload of a batch that carries a round.

        The caller must have checked the batch's slice index.

        Raises:
            BadMessage: The batch is not one round of this table.
        """
        index, pushes = batch.slice, count_updates(batch.changes)
        if (
            not self._has_rounds
            or batch.arrays
            or batch.vectors is not None
            or pushes != update.pushes
            or len(update.encoded) not in (0, pushes if self._codec else 0)
        ):
            raise BadMessage(f"the round in a batch for slice {index} does not match the batch")
        if self._codec is not None and update.encoded:
            return pushes * self._codec.sizes[index] // 4
        return self._bounds[index + 1] - self._bounds[index]

    def replay(
        self, index: int, update: RoundUpdate, payload: Floats, old: Sequence[Floats]
    ) -> Replay:
        """Return a `Replay`, which recomputes a DiLoCo round for the slice ``index`` on this backup.

        ``old`` holds the slice's weights and optimizer state before the round.
        """
        trainable = min(max(self._trainable - self._bounds[index], 0), old[0].size)
        return Replay(index, update, payload, old, trainable, self._codec)


@dataclass(frozen=True, slots=True)
class Replay:
    """A DiLoCo round that a backup has to compute, together with the slice's state before it.

    `run` modifies none of these arrays, so it may be called on any thread.
    """

    index: int
    update: RoundUpdate
    payload: Floats
    old: Sequence[Floats]
    trainable: int
    codec: SliceCodec | None

    def run(self) -> list[Floats] | None:
        """Return the new weights and optimizer state, or None if they do not match the checksum.

        Raises:
            BadMessage, NonFinite: A push is malformed.
            OutOfMemory: An allocation failed.
        """
        new = [allocate(array.size) for array in self.old]
        try:
            apply_outer_step(self.update.step, self._total(), self.trainable, self.old, new)
        except MemoryError:
            raise OutOfMemory("out of memory while applying a round") from None
        return new if checksum_of(new) == self.update.checksum else None

    def _total(self) -> Floats:
        encoded = self.update.encoded
        if self.codec is None or not encoded:
            return self.payload
        total, earlier = allocate_resident(self.old[0].size), 0
        pushes = self.payload.view(np.uint8).reshape(len(encoded), -1)
        for push, examples in zip(pushes, encoded, strict=True):
            add_push(
                total, self.codec.decode([self.index], push), examples, earlier, self.trainable
            )
            earlier += examples
        return total
