"""NumPy reference of Philox4x32-10, the counter-based random number generator of the kernels.

Source: Salmon, Moraes, Dror, Shaw, "Parallel Random Numbers: As Easy as 1, 2, 3" (SC11), section 3;
constants and known-answer vectors as in the authors' Random123.
"""

from typing import Any

import numpy as np

ROUNDS = 10
_MULTIPLIERS = (0xD2511F53, 0xCD9E8D57)
_WEYL = (0x9E3779B9, 0xBB67AE85)
_LOW = 0xFFFFFFFF
_SHIFT = 32


def philox4x32(counter: np.ndarray, key: tuple[int, int]) -> np.ndarray:
    """Generate four random words per counter.

    Args:
        counter: uint32[n,4], least significant word first.
        key: The low and high 32 bits of the key.

    Returns:
        uint32[n,4].
    """
    # For one counter, as in the seed of a shuffle, Python's integers are much faster than arrays.
    words: Any = counter[0].tolist() if len(counter) == 1 else counter.T.astype(np.uint64, "C")
    c0, c1, c2, c3 = words
    k0, k1 = map(int, key)
    for _ in range(ROUNDS):
        product0 = _MULTIPLIERS[0] * c0
        product1 = _MULTIPLIERS[1] * c2
        c0 = (product1 >> _SHIFT) ^ c1 ^ k0
        c1 = product1 & _LOW
        c2 = (product0 >> _SHIFT) ^ c3 ^ k1
        c3 = product0 & _LOW
        k0 = (k0 + _WEYL[0]) & 0xFFFFFFFF
        k1 = (k1 + _WEYL[1]) & 0xFFFFFFFF
    return np.column_stack((c0, c1, c2, c3)).astype(np.uint32)


def counters(first: int, blocks: int) -> np.ndarray:
    """Return `blocks` consecutive 128-bit counters, starting at `first`.

    The result is uint32[blocks,4], with the least significant word of each counter first.
    """
    low = np.arange(blocks, dtype=np.uint64) + np.uint64(first & 0xFFFFFFFFFFFFFFFF)
    high = first >> 64 & 0xFFFFFFFFFFFFFFFF
    carried = (low < np.uint64(first & 0xFFFFFFFFFFFFFFFF)).astype(np.uint64)
    upper = carried + np.uint64(high)
    words = (low & _LOW, low >> _SHIFT, upper & _LOW, upper >> _SHIFT)
    return np.stack(words, axis=1).astype(np.uint32)
