"""The arithmetic of a DiLoCo round, shared by a slice's primary and its backups. No I/O.

It uses NumPy, and only float32 operations that IEEE 754 defines exactly, in a fixed order. So a backup
that repeats a round gets the primary's result, whatever the primary's device.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import xxhash

from paramserver.base import Floats
from paramserver.config import TableSpec
from paramserver.shard.replication.messages import OuterStep
from paramserver_kernels.engine.magnitude import flush_tiny

CHUNK_SIZE = 1 << 15
"""Elements processed at a time, so that the temporary arrays stay in the cache."""


def has_rounds(spec: TableSpec) -> bool:
    """Return True if a table supports DiLoCo rounds.

    It must use ASP, and only optimizer settings that `apply_outer_step` implements.
    """
    optimizer = spec.optimizer
    extras = optimizer.weight_decay, optimizer.l1, optimizer.reset_every, optimizer.phases
    is_plain = optimizer.name in ("sgd", "nesterov") and not any(extras)
    return is_plain and spec.consistency == "asp" and not spec.rows


def add_push(total: Floats, values: Floats, examples: int, earlier: int, trainable: int) -> None:
    """Add a push to the sum of a round, weighted by its examples. The sum may overflow.

    Args:
        total: The round's sum, float32 [size], which starts as zeros. For non-trainable state it
            holds a running mean instead, which keeps a constant exact and does not overflow on a mask
            of -3e38.
        values: The change of the trainable weights, followed by the values of the non-trainable
            state. The state is not sent as a change, because a late push would repeat a change that
            is already applied, which could make a variance negative.
        examples: The push's examples.
        earlier: The number of examples in the pushes that ``total`` already contains.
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

    A round whose ``step.share`` is ``s`` takes that fraction of a whole step. The momentum moves
    ``s`` of the way to its next value, and the weights move by ``s`` times their usual step. Several
    partial rounds therefore move the weights about as far as a single round with all their pushes
    would.

    Args:
        step: The coefficients.
        total: The sum of the pushes from `add_push`, float32 [size].
        trainable: The number of leading elements that the optimizer updates. The others are
            non-trainable state, which moves the round's share of the way to its mean.
        old: The weights and, with Nesterov, the momentum, each float32 [size].
        new: Receives the new weights and momentum, which may contain NaN or infinity.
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
                flush_tiny(velocity)  # that of an idle weight would stay subnormal, which is slow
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
