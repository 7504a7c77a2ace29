"""Replicates a DiLoCo round as its pushes, which the backup applies itself. No I/O.

The primary's checksum proves that the backup's result is the state that an ordinary batch would have
carried, so from there on it is handled as one. Whenever such a batch is not acknowledged, for whatever
reason, its changes are sent again as that state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, OutOfMemory
from paramserver.shard.compression.slices import SliceCodec
from paramserver.shard.memory import allocate, allocate_resident
from paramserver.shard.replication.messages import DedupEntry, EntryKind, RoundUpdate, SliceBatch
from paramserver.shard.rounds.outer_step import add_push, apply_outer_step, checksum_of, has_rounds


def count_updates(changes: Sequence[DedupEntry | None]) -> int:
    """Return the number of changes that alter the weights; a round has one for each push."""
    return sum([entry is None or entry.kind is EntryKind.PUSH for entry in changes])


class RoundReader:
    """Checks the batches of one table that carry a round, and prepares their `Replay`."""

    def __init__(self, spec: TableSpec) -> None:
        self._has_rounds = has_rounds(spec)
        self._codec = SliceCodec(spec) if self._has_rounds and spec.compression else None
        self._bounds, self._trainable = spec.bounds, spec.size - spec.state

    def payload_size(self, batch: SliceBatch, update: RoundUpdate) -> int:
        """Return the number of float32 words in the payload of a batch with a valid slice index.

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
        """Return the work of applying a round to a slice's ``old`` weights and optimizer state."""
        trainable = min(max(self._trainable - self._bounds[index], 0), old[0].size)
        return Replay(index, update, payload, old, trainable, self._codec)


@dataclass(frozen=True, slots=True)
class Replay:
    """A round that a backup has to apply. It changes none of its arrays, so any thread may run it."""

    index: int
    update: RoundUpdate
    payload: Floats
    old: Sequence[Floats]
    trainable: int
    codec: SliceCodec | None

    def run(self) -> list[Floats] | None:
        """Return the new weights and optimizer state, or None if they are not the primary's.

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
