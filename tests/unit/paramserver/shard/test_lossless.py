"""Lossless compression keeps every bit, shrinks gradients, and refuses invalid payloads."""

from __future__ import annotations

import numpy as np
import pytest
import zstandard

from paramserver.errors import BadMessage
from paramserver.shard import Elements
from paramserver.shard.reducer.lossless import (
    compress_lossless,
    decompress_lossless,
    lossless_seconds_per_byte,
)

SIZE = 200_000


def gradient(kind: str, rng: np.random.Generator) -> Elements:
    """Return the bits of a gradient, among them NaNs with payloads, a negative zero and a denormal."""
    bits = (1e-3 * rng.standard_normal(SIZE)).astype(np.float32).view(np.uint32)
    bits[:4] = (0x7FC12345, 0xFF812345, 0x80000000, 1)
    if kind == "bfloat16":
        return (bits >> 16).astype(np.uint16)
    if kind == "autocast":
        return bits & 0xFFFF0000
    if kind == "unused rows":
        bits.reshape(-1, 500)[1::2] = 0
    return bits


@pytest.mark.parametrize(
    ("kind", "most"),
    [("float32", 0.85), ("bfloat16", 0.7), ("autocast", 0.36), ("unused rows", 0.5)],
)
def test_a_gradient_shrinks_and_keeps_its_bits(
    kind: str, most: float, rng: np.random.Generator
) -> None:
    bits = gradient(kind, rng)
    pieces = [piece.view(np.uint8).data for piece in np.split(bits, [7, 1000])]
    payload = compress_lossless(pieces, SIZE)
    assert payload is not None
    assert len(payload) < most * bits.nbytes
    out = memoryview(bytearray(bits.nbytes))
    out[: len(payload)] = payload  # as a reply arrives
    decompress_lossless(out[: len(payload)], out, SIZE)
    assert out == bits.tobytes()


def test_the_codec_has_a_cost() -> None:
    assert lossless_seconds_per_byte() > 0


def test_random_bytes_are_not_compressed(rng: np.random.Generator) -> None:
    assert compress_lossless([rng.bytes(4000)], 1000) is None


@pytest.mark.parametrize(
    "payload",
    [
        b"no zstd",
        zstandard.compress(bytes(399)),
        zstandard.compress(bytes(401)),
        zstandard.compress(bytes(1 << 24)),
        zstandard.compress(bytes(range(200)) * 2)[:-9],
    ],
    ids=["garbage", "short", "long", "bomb", "truncated"],
)
def test_an_invalid_payload_is_refused(payload: bytes) -> None:
    with pytest.raises(BadMessage, match="compressed chunk"):
        decompress_lossless(payload, memoryview(bytearray(400)), 100)
