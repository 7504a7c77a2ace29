"""Chooses the examples and the random seeds of each microbatch. This module does no I/O.

Both depend only on the run's seed and on the microbatch's position, never on the worker.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Iterator
from functools import lru_cache
from itertools import count
from typing import NamedTuple

import numpy as np

from nodes.frameworks.description import DataInfo
from nodes.run import permutation
from paramserver.config import Window
from paramserver.training import MicrobatchInfo

VALIDATION_STEP = -1
"""The step number from which validation seeds are derived, so they are the same in every epoch."""


class Batch(NamedTuple):
    """The examples at positions ``[start, stop)`` of an epoch's order.

    Attributes:
        epoch: The epoch, from 0.
        start: The first position.
        stop: The end position, exclusive.
        seed: Seeds the random numbers of loading, such as those of augmentations; 63 bits.
    """

    epoch: int
    start: int
    stop: int
    seed: int

    @property
    def compute_seed(self) -> int:
        """The 63-bit seed for the model's random numbers, such as those of dropout."""
        return _hash(self.seed)


class Sampler:
    """Maps positions in a run's epochs to the indices of one dataset, and to seeds.

    Args:
        data: The description of the dataset.
        seed: The run's seed.
    """

    def __init__(self, data: DataInfo, seed: int) -> None:
        self._data, self._seed = data, seed
        # Prefetching reads ahead into the next epoch.
        self._order = lru_cache(2)(lambda epoch: permutation(seed, epoch, data.length))

    def indices(self, batch: Batch) -> list[int]:
        """Return the dataset indices of a batch."""
        if not self._data.shuffle:
            return list(range(batch.start, batch.stop))
        return list(self._order(batch.epoch)[batch.start : batch.stop].tolist())

    def microbatch(self, epoch: int, start: int, stop: int, info: MicrobatchInfo) -> Batch:
        """Return the `Batch` for an assigned microbatch, seeded by its step and its index."""
        return Batch(epoch, start, stop, _hash(self._seed, info.step, info.microbatch))

    def predict(self, info: MicrobatchInfo) -> Iterator[Batch]:
        """Yield the microbatches that this worker will compute after ``info``, for prefetching.

        The prediction assumes that the worker's assignment does not change. Empty microbatches are left
        out.
        """
        data, own = self._data, [index for span in info.assigned for index in range(*span)]
        for step in count(info.step) if own else ():
            epoch = step // data.steps
            first = epoch * data.steps
            window = Window(first, epoch, 0, data.examples, data.batch_size, info.microbatches)
            for index in own:
                span = window.microbatch(step, index)
                if span and (step, index) > (info.step, info.microbatch):
                    yield Batch(epoch, span.start, span.stop, _hash(self._seed, step, index))

    def validation_batches(self, start: int, stop: int) -> list[Batch]:
        """Split the positions ``[start, stop)`` into batches."""
        size = self._data.batch_size
        return [
            Batch(0, at, min(at + size, stop), _hash(self._seed, VALIDATION_STEP, at))
            for at in range(start, stop, size)
        ]


def seed_python_and_numpy(seed: int) -> None:
    """Seed the global generators of `random` and `numpy.random`."""
    random.seed(seed)
    np.random.seed(seed & 0xFFFFFFFF)


def _hash(*numbers: int) -> int:
    digest = hashlib.blake2b(repr(numbers).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1
