"""Deterministic shuffling and sampling.

All randomness comes from Philox4x32-10 (Salmon et al. 2011) rather than a library's shuffle, so
results are identical on every machine and numpy version.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver_kernels.engine.philox import counters, philox4x32

# Stream ids: the top word of the 128-bit counter, so that the streams of one seed never overlap.
EPOCH_STREAM = 1
TEST_SPLIT_STREAM = 2
WEIGHTS_STREAM = 3
VALIDATION_SPLIT_STREAM = 4
AUGMENTATION_STREAM = 7
FIT_SAMPLE_STREAM = 10
SCATTER_STREAM = 8
BLOCK_ORDER_STREAM = 9
MAX_PHILOX_KEYS = 4096
"""The largest shuffle that draws all its sort keys from Philox.

A larger shuffle expands one Philox key with SplitMix64, which is 20 times as fast in NumPy.
"""
_MASK = 0xFFFFFFFF


def random_words(seed: int, stream: int, index: int, count: int) -> npt.NDArray[np.uint32]:
    """Return ``count`` random 32-bit words.

    The Philox counter is (block, index, stream), low word first, so each (stream, index) pair has
    its own 2³² blocks of four words.

    Args:
        seed: The Philox key; the low 64 bits are used.
        stream: One of the `*_STREAM` ids.
        index: The substream, such as an epoch or a layer.
        count: The number of words.
    """
    key = (seed & _MASK, seed >> 32 & _MASK)
    first = (stream << 96) | ((index & 0xFFFFFFFFFFFFFFFF) << 32)
    blocks = counters(first, -(-count // 4))
    return philox4x32(blocks, key).reshape(-1)[:count]


def example_words(
    seed: int, stream: int, epoch: int, examples: npt.NDArray[np.int64], count: int
) -> npt.NDArray[np.uint32]:
    """Return ``count`` random 32-bit words for each example, for uses such as image augmentation.

    The result is [examples, count]. An example gets the same words in whichever minibatch it is.

    The Philox counter is (example, example's high bits and block, epoch, stream).
    """
    blocks = -(-count // 4)
    counter = np.empty((len(examples), blocks, 4), np.uint32)
    counter[..., 0] = (examples & _MASK)[:, None]
    counter[..., 1] = (examples >> 32 << 16)[:, None] | np.arange(blocks)
    counter[..., 2:] = epoch, stream
    words = philox4x32(counter.reshape(-1, 4), (seed & _MASK, seed >> 32 & _MASK))
    return words.reshape(len(examples), 4 * blocks)[:, :count]


def permutation(seed: int, epoch: int, n: int) -> npt.NDArray[np.int64]:
    """Return the order in which an epoch visits ``n`` rows that are stored in a single block."""
    return shuffle(seed, EPOCH_STREAM, epoch, n)


def sample_with_replacement(
    seed: int, epoch: int, n: int, population: int
) -> npt.NDArray[np.int64]:
    """Sample ``n`` indices from ``range(population)``; they depend only on seed and epoch."""
    return (_keys(seed, EPOCH_STREAM, epoch, n) % np.uint64(population)).astype(np.int64)


def shuffle(seed: int, stream: int, index: int, n: int) -> npt.NDArray[np.int64]:
    """Return a permutation of ``range(n)``; see `random_words` for the other arguments."""
    if n <= MAX_PHILOX_KEYS:
        # 64-bit keys almost never tie, and the stable sort keeps ties deterministic.
        return np.argsort(_keys(seed, stream, index, n), kind="stable").astype(np.int64, copy=False)
    # SplitMix64 (Steele, Lea and Flood 2014).
    rows = np.arange(n, dtype=np.uint64)
    keys = rows * np.uint64(0x9E3779B97F4A7C15)
    keys += _keys(seed, stream, index, 1)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        keys ^= keys >> np.uint64(shift)
        keys *= np.uint64(factor)
    # With the row in their low bits the keys are distinct, so any fast sort gives the same result.
    low = np.uint64((1 << n.bit_length()) - 1)
    keys &= ~low
    keys |= rows
    keys.sort()
    keys &= low
    return keys.view(np.int64)


def _keys(seed: int, stream: int, index: int, n: int) -> npt.NDArray[np.uint64]:
    pairs = random_words(seed, stream, index, 2 * n).astype(np.uint64)
    return (pairs[0::2] << np.uint64(32)) | pairs[1::2]
