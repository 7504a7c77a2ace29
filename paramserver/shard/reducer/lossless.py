"""Lossless compression of a chunk's floating-point elements, for slow links. No I/O.

The first byte of every element is compressed as one zstd frame, then the second, and so on (byte
grouping; Hershcovitch et al. 2024, ZipNN). The exponents of a gradient take few values, so Huffman
coding shrinks their byte to about 40 %. That leaves 85 % of float32, and 70 % of bfloat16.

The other bytes are usually random, which zstd notices quickly. They shrink where they are zero, as in
the unused rows of an embedding, or in the low half of a float32 gradient from bfloat16 autocast.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from functools import cache

import numpy as np
import zstandard

from paramserver.errors import BadMessage
from paramserver.rpc import Buffer

_WINDOW_LOG = 17
_PARAMETERS = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, window_log=_WINDOW_LOG, search_log=1
)
"""The least search for repetitions. It still finds runs, and short matches would only cost bits."""


class _Contexts(threading.local):
    """The zstd contexts of a thread. Creating one takes as long as coding a small chunk."""

    def __init__(self) -> None:
        self.compressor = zstandard.ZstdCompressor(compression_params=_PARAMETERS)
        self.decompressor = zstandard.ZstdDecompressor(max_window_size=1 << _WINDOW_LOG)


_contexts = _Contexts()


def compress_lossless(pieces: Sequence[Buffer], elements: int) -> bytes | None:
    """Compress this many ``elements``, whose bytes are in ``pieces``.

    The result is None if it would not be smaller than the pieces.
    """
    size = sum(map(len, pieces))
    width = size // elements
    rows = [np.frombuffer(piece, np.uint8).reshape(-1, width) for piece in pieces]
    planes = (np.concatenate([one[:, byte] for one in rows]) for byte in range(width))
    payload = b"".join([_contexts.compressor.compress(plane.data) for plane in planes])
    return payload if len(payload) < size else None


def decompress_lossless(payload: Buffer, out: memoryview, elements: int) -> None:
    """Decode an untrusted payload of this many ``elements`` into the bytes ``out``.

    The payload may lie in ``out``.

    Raises:
        BadMessage: The payload is invalid, or has another size.
    """
    planes = np.empty(len(out) + 1, np.uint8)  # the last byte reveals a payload that is too long
    reader = _contexts.decompressor.stream_reader(payload, read_across_frames=True)
    filled = 0
    try:
        while count := reader.readinto(planes[filled:].data):
            filled += count
    except zstandard.ZstdError as error:
        raise BadMessage(f"a compressed chunk is invalid: {error}") from None
    if filled != len(out) or filled % elements:
        raise BadMessage(
            f"a compressed chunk does not have {elements} elements in {len(out)} bytes"
        )
    rows = np.frombuffer(out, np.uint8).reshape(elements, -1)
    for byte, plane in enumerate(planes[:filled].reshape(-1, elements)):
        rows[:, byte] = plane


@cache
def lossless_seconds_per_byte() -> float:
    """Return the CPU time in which this machine compresses a gradient's byte and decompresses it."""
    values = np.random.default_rng(0).standard_normal(1 << 17, np.float32)
    data = values.view(np.uint8).data
    seconds = []
    for _ in range(3):  # the first pass also pays for page faults
        start = time.thread_time()
        decompress_lossless(compress_lossless([data], values.size) or b"", data, values.size)
        seconds.append(time.thread_time() - start)
    return min(seconds) / len(data)
