"""The codecs. Each encodes a float32 array into a size that depends only on its length. No I/O.

Decoding is exact arithmetic on the payload, so its result is bit-identical on every machine.
"""

from __future__ import annotations

import math
from typing import Protocol

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import Floats
from paramserver.errors import BadMessage
from paramserver.spec.table import Compression

Bytes = npt.NDArray[np.uint8]

TOP_K_CHUNK = 4096
"""Top-k selects within chunks of this length, as SparseLoCo does, so that an index has 16 bits."""
_MAX_BFLOAT16 = np.float32(3.38e38)


class Codec(Protocol):
    """A lossy encoding of arrays that are not empty."""

    def size(self, length: int) -> int:
        """Return the bytes that ``length`` elements take; a multiple of 4."""

    def encode(self, values: Floats, out: Bytes) -> None:
        """Encode finite ``values`` into ``out``, which has `size` bytes."""

    def decode(self, payload: Bytes, out: Floats) -> None:
        """Decode ``payload``, which has `size` bytes; the result need not be finite.

        Raises:
            BadMessage: The payload is malformed.
        """


def _blocks(values: Floats, length: int) -> Floats:
    """Return ``values`` as rows of ``length``, the last one padded with zeros."""
    padding = -len(values) % length
    return (np.pad(values, (0, padding)) if padding else values).reshape(-1, length)


def _to_bfloat16(values: Floats) -> npt.NDArray[np.uint32]:
    """Round to the nearest bfloat16, ties to even, without overflow; return its 16 bits."""
    bits = np.clip(values, -_MAX_BFLOAT16, _MAX_BFLOAT16).view(np.uint32)
    bits += (bits >> 16 & 1) + 0x7FFF
    bits >>= 16
    return bits


class BFloat16:
    """The upper half of each float32: its full range, with 8 bits of precision."""

    def size(self, length: int) -> int:
        """See `Codec.size`."""
        return -(-length // 2) * 4

    def encode(self, values: Floats, out: Bytes) -> None:
        """See `Codec.encode`."""
        out[-2:] = 0
        out.view(np.uint16)[: len(values)] = _to_bfloat16(values)

    def decode(self, payload: Bytes, out: Floats) -> None:
        """See `Codec.decode`."""
        np.left_shift(
            payload.view(np.uint16)[: len(out)], 16, out=out.view(np.uint32), dtype=np.uint32
        )


class BlockQuantizer:
    """Signed integers of 8 or 4 ``bits``, with a float32 scale per ``block`` (Dettmers et al. 2022)."""

    def __init__(self, bits: int, block: int) -> None:
        self._bits, self._block = bits, block
        self._largest = np.float32((1 << bits - 1) - 1)

    def size(self, length: int) -> int:
        """See `Codec.size`."""
        return -(-length // self._block) * (4 + self._block * self._bits // 8)

    def encode(self, values: Floats, out: Bytes) -> None:
        """See `Codec.encode`."""
        blocks = _blocks(values, self._block)
        scales = np.minimum(np.abs(blocks).max(axis=1), _MAX_BFLOAT16) / self._largest
        levels = blocks / np.where(scales > 0, scales, np.float32(1))[:, np.newaxis]
        np.clip(np.rint(levels, out=levels), -self._largest, self._largest, out=levels)
        codes = levels.astype(np.int8).reshape(-1).view(np.uint8)
        out[: scales.nbytes] = scales.view(np.uint8)
        out[scales.nbytes :] = codes if self._bits == 8 else codes[0::2] & 15 | codes[1::2] << 4

    def decode(self, payload: Bytes, out: Floats) -> None:
        """See `Codec.decode`."""
        count = -(-len(out) // self._block)
        scales, codes = payload[: 4 * count].view(np.float32), payload[4 * count :].view(np.int8)
        if self._bits == 4:
            packed, codes = codes, np.empty(2 * len(codes), np.int8)
            codes[0::2], codes[1::2] = packed << 4 >> 4, packed >> 4
        with np.errstate(all="ignore"):
            blocks = codes.reshape(count, self._block) * scales[:, np.newaxis]
        out[:] = blocks.reshape(-1)[: len(out)]


class TopK:
    """The largest ``density`` of each chunk, each a bfloat16 with its index (Lin et al. 2018)."""

    def __init__(self, density: float) -> None:
        self._density = density

    def _shape(self, length: int) -> tuple[int, int, int]:
        """Return the number of chunks, their length, and the elements kept of each."""
        chunks = -(-length // TOP_K_CHUNK)
        chunk = -(-length // chunks)
        return chunks, chunk, math.ceil(self._density * chunk)

    def size(self, length: int) -> int:
        """See `Codec.size`."""
        chunks, _, kept = self._shape(length)
        return 4 * chunks * kept

    def encode(self, values: Floats, out: Bytes) -> None:
        """See `Codec.encode`."""
        _, chunk, kept = self._shape(len(values))
        chunks = _blocks(values, chunk)
        indices = np.sort(np.abs(chunks).argpartition(-kept, axis=1)[:, -kept:], axis=1)
        words = _to_bfloat16(np.take_along_axis(chunks, indices, axis=1)) << 16 | indices
        out.view(np.uint32)[:] = words.reshape(-1)

    def decode(self, payload: Bytes, out: Floats) -> None:
        """See `Codec.decode`."""
        count, chunk, kept = self._shape(len(out))
        words = payload.view(np.uint32).reshape(count, kept)
        indices = words & 0xFFFF
        if (indices[:, -1] >= chunk).any() or (indices[:, 1:] <= indices[:, :-1]).any():
            raise BadMessage("the indices of a top-k payload are out of range, or not ascending")
        chunks = np.zeros((count, chunk), np.float32)
        np.put_along_axis(chunks, indices, (words ^ indices).view(np.float32), axis=1)
        out[:] = chunks.reshape(-1)[: len(out)]


def make_codec(compression: Compression) -> Codec:
    """Return the codec that a table's specification names."""
    if compression.codec == "top_k":
        return TopK(compression.density)
    if compression.codec == "bf16":
        return BFloat16()
    return BlockQuantizer(8, 256) if compression.codec == "int8" else BlockQuantizer(4, 64)
