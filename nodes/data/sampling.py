"""The order in which examples are trained, and those that are held out.

Orders are made of Philox4x32-10's words alone, never by a library's shuffle: they are the same on every
machine and with every version of numpy.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver_kernels.engine.philox import counters, philox4x32

# Upper halves of the 128-bit counter, so that no two uses of one seed share words.
EPOCHS = 1
SPLIT = 2
WEIGHTS_STREAM = 3
VALIDATION = 4
_MASK = 0xFFFFFFFF


def random_words(seed: int, use: int, index: int, count: int) -> npt.NDArray[np.uint32]:
    """Return ``count`` random 32-bit words of one use and index of a seed.

    Streams are 2³² blocks of four words apart: the counter is (block, index, use), low word first.
    """
    key = (seed & _MASK, seed >> 32 & _MASK)
    first = (use << 96) | ((index & 0xFFFFFFFFFFFFFFFF) << 32)
    blocks = counters(first, -(-count // 4))
    return philox4x32(blocks, key).reshape(-1)[:count]


def permutation(seed: int, epoch: int, n: int) -> npt.NDArray[np.int64]:
    """Return the order in which an epoch trains its ``n`` examples, by seed and epoch alone."""
    return _shuffle(seed, EPOCHS, epoch, n)


def draws(seed: int, epoch: int, n: int, places: int) -> npt.NDArray[np.int64]:
    """Draw ``n`` of so many places for an epoch, each from all of them, by seed and epoch alone."""
    return (_keys(seed, EPOCHS, epoch, n) % np.uint64(places)).astype(np.int64)


def _shuffle(seed: int, use: int, index: int, n: int) -> npt.NDArray[np.int64]:
    # 64-bit keys hardly ever tie, and the sort is stable if they do.
    keys = _keys(seed, use, index, n)
    return np.argsort(keys, kind="stable").astype(np.int64, copy=False)


def _keys(seed: int, use: int, index: int, n: int) -> npt.NDArray[np.uint64]:
    pairs = random_words(seed, use, index, 2 * n).astype(np.uint64)
    return (pairs[0::2] << np.uint64(32)) | pairs[1::2]


def hold_out(
    labels: npt.NDArray[np.integer] | None,
    n: int,
    fraction: float,
    use: int = SPLIT,
    seed: int = 0,
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Split ``n`` rows into those to train on and those held out, both ascending.

    With labels the split is stratified: each class gives its share, and keeps one row at least to train
    on. It does not depend on the seed of a run, so that runs are compared on the same rows, but on one
    of its own; ``use`` tells splits apart.
    """
    if labels is None:
        groups = [np.arange(n, dtype=np.int64)]
    else:
        groups = [np.flatnonzero(labels == label) for label in sorted(set(labels.tolist()))]
    counts = [min(round(len(rows) * fraction), max(len(rows) - 1, 0)) for rows in groups]
    held = [
        rows[_shuffle(seed, use, index, len(rows))[:count]]
        for index, (rows, count) in enumerate(zip(groups, counts, strict=True))
    ]
    out = np.sort(np.concatenate(held)) if held else np.empty(0, np.int64)
    kept = np.ones(n, bool)
    kept[out] = False
    return np.flatnonzero(kept), out
