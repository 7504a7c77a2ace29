"""The rule by which asynchronous workers combine their deltas, in SSP and ASP. No I/O.

A *delta* is the weights that a worker has trained, minus those that it pulled. For N workers, the rule
has two parts:

1. **Share** (`TableRunSpec.share_of`). Each worker steps on an N-th of the batch, so it takes as many
   steps in an epoch as BSP does.
2. **Divisor** (`choose_divisor`). A slice divides a delta by N, so it averages the workers' progress,
   and each example counts as much as it does in BSP. If each other worker has done far more than a
   delta's work since that worker's previous one, the delta is stale, and its divisor is higher.

For example, four equal workers share a batch of 128. Each steps on 32 examples, and has its deltas
divided by 4. A lone worker learns what BSP does. `paramserver.client.deltas.drift`
chooses the learning rate.

A slice measures the others' work by counting their pushes. But a worker behind a slow link has longer
cycles, and so misses more pushes without being slower. The count is therefore divided by the delta's
*length*. For example, three workers push every 4 steps, and a fourth every 100. It misses 75 pushes,
but its delta has the length 25, and so is divided by 4 like the others, and not by 76. A run's
deltas have at least the length 2, because equal workers push in varying order.

The divisor counts from the worker's previous delta, and not from its pull, as staleness-aware SGD does
(Zhang et al. 2016). After a barrier, N workers pull the same weights, so counting from the pull would
add up their deltas to 1 + 1/2 + ... + 1/N times their mean.

A client's short task knows neither N nor a previous delta, so its divisor does count from its pull.
Instead, the deltas of one pull form a `Round`, of which the slice keeps a running mean: the k-th delta
replaces a k-th of what the round has added. For example, three tasks push 6, 0 and 9. The slice adds 6,
(0 - 6) / 2 and (9 - 3) / 3, which is 5 in all. Only the primary keeps the rounds.

For non-trainable state, such as a running variance, a delta carries the new values. The slice moves the
same fraction of the way to them, so the result lies between two valid values. Only a slice's first
delta replaces them, because their initial values are arbitrary.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats
from paramserver.shard.compression.slices import EncodedSlice
from paramserver_kernels.codec import CodecRunner
from paramserver_kernels.errors import HostOutOfMemory

MAX_ROUNDS = 2
"""The rounds that a slice keeps. Each takes a copy of it. With one, a late task would end a round."""
PIECE = 1 << 16
"""The elements of a plain delta that are added at a time, so that they stay in the cache."""


class Divisor(NamedTuple):
    """What a slice does with one delta.

    Attributes:
        value: The number by which it divides the delta.
        round: The `Round.pulled` of the round to which the delta belongs, if any.
    """

    value: int
    round: int | None = None


def choose_divisor(updates: int, pulled: int, previous: int, length: int, workers: int) -> Divisor:
    """Return the divisor of a delta.

    Args:
        updates: The slice's update count.
        pulled: That count in the weights from which the delta was trained.
        previous: That count after the sender's previous delta, or 0 if the slice knows of none.
        length: How many pushes of each other worker the delta may miss without being stale.
        workers: The least divisor, which is the number of a run's workers; 0 for a client's task.
    """
    has_round = not workers and pulled >= previous
    missed = max(updates - (pulled if has_round else previous or pulled), 0)
    return Divisor(max(1 + missed // length, workers), pulled if has_round else None)


class Round(NamedTuple):
    """The deltas of a slice that tasks have trained from the same weights.

    Attributes:
        pulled: The update count of those weights.
        added: What these deltas have added to the slice's trainable weights.
    """

    pulled: int
    added: Floats


@dataclass(slots=True)
class DeltaAddition:
    """Adds one delta to a slice, on its primary or on a backup that replays it, and on any thread.

    A compressed delta is decoded, divided and added in one pass, bit-identically on every device.

    Attributes:
        weights: The slice's weights.
        delta: The delta.
        divisor: See `Divisor.value`.
        out: Receives the new weights, which may be infinite.
        trainable: The number of elements before the non-trainable state.
        is_first: True for the slice's first update.
        added: If the delta belongs to a round, this receives its new `Round.added`.
        earlier: The old one, unless the delta begins the round.
    """

    weights: Floats
    delta: Floats | EncodedSlice
    divisor: int
    out: Floats
    trainable: int
    is_first: bool
    added: Floats | None = None
    earlier: Floats | None = None

    @property
    def decoded(self) -> int:
        """The number of elements that `run` decodes."""
        return self.out.size if isinstance(self.delta, EncodedSlice) else 0

    def run(self, runner: CodecRunner) -> None:
        """Compute `out`.

        Raises:
            BadMessage, NonFinite: A compressed delta is malformed.
            HostOutOfMemory: An allocation failed.
        """
        try:
            delta = self.delta if self.added is None else self._join(self.added, runner)
            if isinstance(delta, EncodedSlice):
                codec, index, payload = delta
                codec.decode_into(index, payload, self.out, runner, self.weights, 1 / self.divisor)
            else:
                self._add(delta)
            if self.trainable < self.out.size:
                self._average_state()
        except MemoryError:
            raise HostOutOfMemory("out of memory while adding a delta") from None

    @np.errstate(all="ignore")
    def _join(self, added: Floats, runner: CodecRunner) -> Floats | EncodedSlice:
        """Compute what the round has then ``added``, and return the undivided change of the slice."""
        out = self.out
        if isinstance(self.delta, EncodedSlice):
            self.delta.codec.decode_into(self.delta.at, self.delta.payload, out, runner)
        else:
            out[:] = self.delta
        change = out[: self.trainable]
        if self.earlier is None:
            np.divide(change, self.divisor, out=added)
            return self.delta  # in the form in which a backup replays it
        change -= self.earlier
        np.divide(change, self.divisor, out=added)
        added += self.earlier
        return out

    @np.errstate(all="ignore")
    def _add(self, delta: Floats) -> None:
        """Do for a plain delta what `SliceCodec.decode_into` does for a compressed one."""
        for start in range(0, self.trainable, PIECE):
            piece = slice(start, min(start + PIECE, self.trainable))
            out = np.multiply(delta[piece], 1 / self.divisor, out=self.out[piece])
            out += self.weights[piece]
        self.out[self.trainable :] = delta[self.trainable :]

    @np.errstate(all="ignore")
    def _average_state(self) -> None:
        """Move the slice's state toward the delta's values, which `out` has so far."""
        if not self.is_first:
            old = self.weights[self.trainable :]
            new = self.out[self.trainable :]
            new[:] = old - (old - new) * np.float32(1 / self.divisor)
