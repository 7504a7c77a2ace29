"""Deterministic shuffling and train/test splitting.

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


def permutation(seed: int, epoch: int, n: int) -> npt.NDArray[np.int64]:
    """Return an epoch's permutation of ``range(n)``, which depends only on seed and epoch."""
    return _shuffle(seed, EPOCH_STREAM, epoch, n)


def sample_with_replacement(
    seed: int, epoch: int, n: int, population: int
) -> npt.NDArray[np.int64]:
    """Sample ``n`` indices from ``range(population)``; they depend only on seed and epoch."""
    return (_keys(seed, EPOCH_STREAM, epoch, n) % np.uint64(population)).astype(np.int64)


def _shuffle(seed: int, stream: int, index: int, n: int) -> npt.NDArray[np.int64]:
    # 64-bit keys almost never tie, and the stable sort keeps ties deterministic.
    keys = _keys(seed, stream, index, n)
    return np.argsort(keys, kind="stable").astype(np.int64, copy=False)


def _keys(seed: int, stream: int, index: int, n: int) -> npt.NDArray[np.uint64]:
    pairs = random_words(seed, stream, index, 2 * n).astype(np.uint64)
    return (pairs[0::2] << np.uint64(32)) | pairs[1::2]


def hold_out(
    labels: npt.NDArray[np.integer] | None,
    n: int,
    fraction: float,
    stream: int = TEST_SPLIT_STREAM,
    seed: int = 0,
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Split ``n`` rows into a training set and a held-out set.

    Args:
        labels: Class indices [n] to stratify by, or None. Each class keeps at least one training row.
        n: The number of rows.
        fraction: The fraction to hold out.
        stream: Makes the test and validation splits independent.
        seed: `data.split_seed`. It is not the run's seed, so that runs are compared on the same rows.

    Returns:
        The training row indices and the held-out row indices, both ascending.
    """
    if labels is None:
        groups = [np.arange(n, dtype=np.int64)]
    else:
        groups = [np.flatnonzero(labels == label) for label in sorted(set(labels.tolist()))]
    counts = [min(round(len(rows) * fraction), max(len(rows) - 1, 0)) for rows in groups]
    held = [
        rows[_shuffle(seed, stream, index, len(rows))[:count]]
        for index, (rows, count) in enumerate(zip(groups, counts, strict=True))
    ]
    out = np.sort(np.concatenate(held)) if held else np.empty(0, np.int64)
    kept = np.ones(n, bool)
    kept[out] = False
    return np.flatnonzero(kept), out
