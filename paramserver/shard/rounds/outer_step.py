"""The arithmetic of a DiLoCo round, shared by a slice's primary and its backups. No I/O.

It uses NumPy, and only float32 operations that IEEE 754 defines exactly, in a fixed order. So a backup
that repeats a round gets the primary's result, whatever the primary's device.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import xxhash

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import TableSpec
from paramserver.shard.replication.messages import OuterStep

CHUNK_SIZE = 1 << 15
"""Elements processed at a time, so that the temporary arrays stay in the cache."""


def has_rounds(spec: TableSpec) -> bool:
    """Return True if a table can apply rounds: `apply_outer_step` implements all its settings."""
    optimizer = spec.optimizer
    extras = optimizer.weight_decay, optimizer.l1, optimizer.reset_every, optimizer.phases
    is_plain = optimizer.name in ("sgd", "nesterov") and not any(extras)
    return is_plain and spec.consistency == "asp" and not spec.rows


def add_push(total: Floats, values: Floats, examples: int, earlier: int, trainable: int) -> None:
    """Add a push to the sum of a round, weighted by its examples. The sum may overflow.

    Args:
        total: The sum, float32 [size], from zeros. For non-trainable state it is a running mean, which
            keeps a constant exact, and does not overflow on a mask of -3e38.
        values: The change of the weights, and then the state itself: a late push would repeat its
            change, which could make a variance negative.
        examples: The push's examples.
        earlier: Those of the pushes in ``total``.
        trainable: The number of leading elements that are weights.
    """
    with np.errstate(all="ignore"):
        for start in range(0, trainable, CHUNK_SIZE):
            chunk = slice(start, min(start + CHUNK_SIZE, trainable))
            total[chunk] += values[chunk] * np.float32(examples)
        mean = total[trainable:]
        mean += (values[trainable:] - mean) * np.float32(examples / (earlier + examples))


def apply_outer_step(
    step: OuterStep, total: Floats, trainable: int, old: Sequence[Floats], new: Sequence[Floats]
) -> None:
    """Apply a round's mean with SGD, or with Nesterov momentum in the form that PyTorch uses.

    A round with a share ``s`` is that fraction of a step: the momentum moves ``s`` of the way to its
    next value, and the weights take ``s`` of their step. So the rounds of a period together move the
    weights about as far as one round with all their pushes, and a push counts by its examples.

    Args:
        step: The coefficients.
        total: The sum of the pushes from `add_push`, float32 [size].
        trainable: The number of leading elements that the optimizer updates. The others are
            non-trainable state, which moves the round's share of the way to its mean.
        old: The weights and, with Nesterov, the momentum, each float32 [size].
        new: Receives their new values, which may be NaN or infinity.
    """
    with np.errstate(all="ignore"):
        examples, share, momentum = map(np.float32, (step.examples, step.share, step.momentum))
        rate = np.float32(step.rate * step.share)
        decay = np.float32(step.momentum + (1 - step.share) * (1 - step.momentum))
        for start in range(0, trainable, CHUNK_SIZE):
            chunk = slice(start, min(start + CHUNK_SIZE, trainable))
            change = total[chunk] / examples
            if len(old) > 1:
                velocity = np.multiply(old[1][chunk], decay, out=new[1][chunk])
                velocity += change * share
                change += velocity * momentum
            change *= rate
            np.subtract(old[0][chunk], change, out=new[0][chunk])
        rest = slice(trainable, None)
        np.add(total[rest], (old[0][rest] - total[rest]) * (1 - share), out=new[0][rest])
        if len(old) > 1:
            new[1][rest] = old[1][rest]


def checksum_of(arrays: Sequence[Floats]) -> str:
    """Return a 128-bit hash of a slice's weights and optimizer state."""
    digest = xxhash.xxh3_128()
    for array in arrays:
        digest.update(array.data)
    return digest.hexdigest()
