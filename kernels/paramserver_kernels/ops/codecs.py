"""Lossy encodings that compress float32 vectors for the network.

The encoded form, called the payload, is an array of 32-bit words. For a given codec, its size depends
only on the vector's length.

- ``bf16`` stores the upper 16 bits of each float32, and pads the vector to a multiple of 16 values.
- ``int8`` quantizes blocks of 256 values (Dettmers et al. 2022), and ``int4`` and ``int2`` blocks of
  64. The payload has a bfloat16 scale for each block, padded to a whole word, and then a signed integer
  for each value. As in ggml's Q4_0, the scale has a sign and maps the block's largest magnitude to the
  most negative integer, so that every level is used.
- ``top_k`` keeps the values with the largest magnitudes in each block of up to 4,096 values (Lin et al.
  2018). Magnitudes are compared in bfloat16, and ties go to the lowest index. Each kept value is one
  word, with its bfloat16 in the upper half and its index in the lower half. A block's words are sorted
  by index.

All results are bit-identical on every device that rounds to nearest, for three reasons:

- Nothing is divided in floating point.
- An integer times a scale is exact, and no other product is fused with an addition.
- A sum below `magnitude.TINY` becomes zero, and a denormal summand is too small to change a larger
  sum. So it does not matter whether a device flushes denormals to zero.

Payloads are sent and received by the host, so unlike other operations these work on host arrays.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Literal, NamedTuple, Protocol

import numpy as np

from paramserver_kernels.engine.magnitude import flush_tiny, is_finite
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError, MalformedPayload, NotFinite

CodecName = Literal["bf16", "int8", "int4", "int2", "top_k"]

TOP_K_BLOCK = 4096
"""Top-k selects within blocks of at most this length, as SparseLoCo does."""
PIECE = 1 << 15
"""The number of values that the NumPy references process at a time.

It is small enough for their temporary arrays to stay in the CPU's cache.
"""
NS_PER_VALUE = 1.0
"""The approximate nanoseconds that a kernel needs per value on one core."""

QUANTIZERS = {"int8": (8, 256), "int4": (4, 64), "int2": (2, 64)}
"""The bits per value and the values per block of each integer codec."""
_TINY = 0x0D80
"""The bfloat16 bit pattern of 2**-100, the smallest scale of a block other than 0."""
_LARGEST = 0x7F7F
"""The bit pattern of the largest finite bfloat16."""
_LARGEST_SCALE = 0x7E7F
"""The bit pattern of the largest bfloat16 whose reciprocal is not denormal. Only int2 reaches it."""
_FLOAT32 = np.dtype(np.float32)
_UINT32 = np.dtype(np.uint32)
_LARGEST_FLOAT = np.uint32(_LARGEST << 16).view(np.float32)


class CodecLayout(NamedTuple):
    """How a codec divides a vector into blocks, and how large the payload is.

    Attributes:
        blocks: The number of blocks.
        block: The number of values per block.
        kept: The number of values per block that are encoded. Only top-k keeps fewer than all.
        words: The size of the payload, in 32-bit words.
    """

    blocks: int
    block: int
    kept: int
    words: int


@dataclass(frozen=True, slots=True)
class Codec:
    """A lossy encoding. `density` is the fraction of the values that top-k keeps."""

    name: CodecName
    density: float = 1.0

    def layout(self, length: int) -> CodecLayout:
        """Return the layout of a vector of ``length`` values. ``length`` must be positive."""
        return _layout(self.name, self.density, length)


@lru_cache
def _layout(name: CodecName, density: float, length: int) -> CodecLayout:
    if name == "top_k":
        blocks = -(-length // TOP_K_BLOCK)
        block = -(-length // blocks)
        kept = math.ceil(density * block)
        return CodecLayout(blocks, block, kept, blocks * kept)
    bits, block = QUANTIZERS.get(name, (16, 16))
    blocks = -(-length // block)
    scales = 0 if name == "bf16" else -(-blocks // 2)
    return CodecLayout(blocks, block, block, scales + blocks * block * bits // 32)


class KernelRunner(Protocol):
    """A function that runs an operation's kernel on host arrays and waits for the result."""

    def __call__(
        self,
        operation: Operation,
        inputs: Sequence[np.ndarray | None],
        outputs: Sequence[np.ndarray | None],
        scalars: Sequence[float],
        *,
        items: int,
        work: float,
    ) -> None:
        """Run an operation, whose array arguments are `inputs` followed by `outputs`.

        The other arguments are as in `Engine.run`.
        """


def encode(
    launch: KernelRunner | None,
    codec: Codec,
    values: np.ndarray,
    payload: np.ndarray,
    *,
    base: np.ndarray | None = None,
    residual: np.ndarray | None = None,
) -> None:
    """Encode `values`, or `values - base`, or `values + residual`, into `payload`.

    Args:
        launch: The function that runs the kernel on a device, or None to use the NumPy reference.
        codec: The encoding.
        values: float32 [N].
        payload: Receives the encoding, uint32 [`CodecLayout.words`].
        base: If given, it is subtracted from the values before they are encoded.
        residual: If given, it is added to the values before they are encoded, and is then overwritten
            with the encoding error (error feedback). It cannot be combined with `base`.

    Raises:
        NotFinite: There is NaN or infinity to encode; ``residual`` is then undefined.
    """
    if base is not None and residual is not None:
        raise KernelError("encode: expected a base or a residual, not both")
    layout = _check_shapes("encode", codec, payload, values, base, residual)
    workspace = None
    if launch is not None and codec.name == "top_k":
        workspace = np.empty(layout.blocks * TOP_K_BLOCK // 2, np.uint32)
    inputs = (values, base)
    outputs = (residual, payload, workspace)
    _run(launch, ENCODERS[codec.name], inputs, outputs, len(values), layout)
    if launch is not None:  # a kernel encodes NaN and infinity as infinity
        _check_payload(codec, payload, layout)


def decode(
    launch: KernelRunner | None,
    codec: Codec,
    payload: np.ndarray,
    out: np.ndarray,
    *,
    base: np.ndarray | None = None,
    factor: float = 1.0,
) -> None:
    """Validate and decode an untrusted payload into `out`.

    If `base` is given, `out` receives `base` plus `factor` times the decoded values. `base` and `out`
    must not overlap, and `factor` must be from 0 to 1.

    Raises:
        MalformedPayload, NotFinite: No encoder could have produced this payload. `out` is unchanged.
    """
    layout = _check_shapes("decode", codec, payload, out, base)
    _check_payload(codec, payload, layout)
    if codec.name == "top_k":
        _check_indices(payload, layout)
    _run(launch, DECODERS[codec.name], (payload, base), (out,), len(out), layout, factor)


def _check_shapes(
    op_name: str, codec: Codec, payload: np.ndarray, first: np.ndarray, *others: np.ndarray | None
) -> CodecLayout:
    length = first.size or 1
    layout = _layout(codec.name, codec.density, length)
    for one in (first, *others):
        if one is not None and (
            one.shape != (length,) or one.dtype != _FLOAT32 or not one.flags.c_contiguous
        ):
            raise KernelError(
                f"{op_name}: expected contiguous float32 vectors of one positive length"
            )
    if payload.shape != (layout.words,) or payload.dtype != _UINT32 or payload.strides != (4,):
        raise KernelError(f"{op_name}: expected a contiguous payload of uint32[{layout.words}]")
    return layout


def _check_payload(codec: Codec, payload: np.ndarray, layout: CodecLayout) -> None:
    """Raise `NotFinite` if decoding could produce NaN or infinity, or else `MalformedPayload`.

    For the integer codecs, each block's scale must stay finite when multiplied by the largest integer.
    """
    halves = payload.view(np.uint16)
    if codec.name in QUANTIZERS:
        sizes = halves[: layout.blocks] & 0x7FFF
        # On so few values, `argmax` and `argmin` take a third of the time of `max` and `min`.
        if int(sizes[sizes.argmax()]) > _LARGEST - (QUANTIZERS[codec.name][0] - 1 << 7):
            raise NotFinite("the values contain NaN or infinity")
        sizes -= 1  # 0 wraps around
        if int(sizes[sizes.argmin()]) < _TINY - 1:
            raise MalformedPayload(f"an {codec.name} payload has a scale that is too small")
        return
    if codec.name == "top_k":
        halves = halves[1::2]
    # The largest positive and negative values, without a temporary array.
    if halves.view(np.int16).max() > _LARGEST or halves.max() > _LARGEST | 0x8000:
        raise NotFinite("the values contain NaN or infinity")


def _check_indices(payload: np.ndarray, layout: CodecLayout) -> None:
    indices = payload.reshape(layout.blocks, -1) & 0xFFFF
    if indices[:, -1].max() >= layout.block or (indices[:, 1:] <= indices[:, :-1]).any():
        raise MalformedPayload("the indices of a top-k payload are out of range or of order")


def _run(
    launch: KernelRunner | None,
    operation: Operation,
    inputs: Sequence[np.ndarray | None],
    outputs: Sequence[np.ndarray | None],
    length: int,
    layout: CodecLayout,
    *factor: float,
) -> None:
    scalars = (length, layout.block, layout.kept, *factor)
    if launch is not None:
        launch(operation, inputs, outputs, scalars, items=layout.blocks, work=NS_PER_VALUE * length)
    else:
        with np.errstate(all="ignore"):
            operation.reference(*inputs, *outputs, *scalars)


# The NumPy references. Each format packs and unpacks a range of blocks, with one block per matrix row.


def _pieces(length: int, block: int) -> Iterator[tuple[slice, slice]]:
    """Split a vector into pieces of at most `PIECE` values, each made of whole blocks.

    Yields:
        Each piece's range of blocks and its range of values.
    """
    step = PIECE // block
    blocks = -(-length // block)
    for first in range(0, blocks, step):
        stop = min(first + step, blocks)
        yield slice(first, stop), slice(first * block, min(stop * block, length))


def _from_bfloat16(halves: np.ndarray) -> np.ndarray:
    bits = halves.astype(np.uint32)
    bits <<= 16
    return bits.view(np.float32)


def _to_bfloat16(values: np.ndarray) -> np.ndarray:
    """Round float32 values to the nearest bfloat16, and return the results as float32 bit patterns.

    Ties round to even. Values that would overflow become the largest finite bfloat16.
    """
    bits: np.ndarray = values.clip(-_LARGEST_FLOAT, _LARGEST_FLOAT).view(np.uint32)
    bits += (bits >> 16 & 1) + 0x7FFF
    bits &= 0xFFFF0000
    return bits


def _pack_bf16(total: np.ndarray, payload: np.ndarray, rows: slice, layout: CodecLayout) -> None:
    bits = _to_bfloat16(total)
    payload.view(np.uint16).reshape(-1, layout.block)[rows] = bits >> 16
    total -= bits.view(np.float32)


def _unpack_bf16(payload: np.ndarray, rows: slice, layout: CodecLayout) -> np.ndarray:
    return _from_bfloat16(payload.view(np.uint16).reshape(-1, layout.block)[rows])


def _scales_and_codes(payload: np.ndarray, blocks: int) -> tuple[np.ndarray, np.ndarray]:
    scales = payload[: -(-blocks // 2)]
    codes = payload[-(-blocks // 2) :]
    return scales.view(np.uint16), codes.view(np.uint8).reshape(blocks, -1)


def _quantize(
    bits: int, total: np.ndarray, payload: np.ndarray, rows: slice, layout: CodecLayout
) -> None:
    limit = 1 << bits - 1
    shift = bits - 1 << 7
    peaks = (total.view(np.uint32) << 1 | total.view(np.uint32) >> 31).max(axis=1)
    rounded = np.minimum((peaks >> 1) + 0xFFFF >> 16, _LARGEST)
    is_used = rounded >= _TINY + shift
    scales = (np.minimum(rounded - shift, _LARGEST_SCALE) | (~peaks & 1) << 15) * is_used
    quotients = ((1 << 30) // (128 | scales & 127)).astype(np.float32).view(np.uint32)
    inverses = (quotients + (104 - (scales >> 7 & 255) << 23) | (scales & 0x8000) << 16) * is_used
    levels = total * inverses.view(np.float32)[:, np.newaxis]
    np.rint(levels.clip(np.float32(-limit), np.float32(limit - 1), out=levels), out=levels)
    all_scales, codes = _scales_and_codes(payload, layout.blocks)
    all_scales[rows] = scales
    all_scales[layout.blocks :] = 0
    if bits == 8:
        codes[rows] = levels.astype(np.int8).view(np.uint8)
    elif bits == 4:
        pairs = levels.astype(np.int8).view(np.uint16)
        codes[rows] = pairs & 0x0F | pairs >> 4 & 0xF0
    else:
        quads = levels.astype(np.int8).view(np.uint32) & 0x03030303
        quads |= quads >> 6
        codes[rows] = quads | quads >> 12
    levels *= _from_bfloat16(scales)[:, np.newaxis]
    total -= levels


def _dequantize(bits: int, payload: np.ndarray, rows: slice, layout: CodecLayout) -> np.ndarray:
    halves, codes = (part[rows] for part in _scales_and_codes(payload, layout.blocks))
    scales = _from_bfloat16(halves)
    # Each code moves to the top of its own byte, which keeps its sign but multiplies it.
    if bits == 4:
        pairs = codes.astype(np.uint16)
        codes = (pairs << 4 | pairs << 8) & 0xF0F0
    elif bits == 2:
        quads = codes.astype(np.uint32)
        quads |= quads << 12
        codes = (quads << 6 | quads << 12) & 0xC0C0C0C0
    scales *= np.float32(2.0 ** (bits - 8))
    levels: np.ndarray = codes.view(np.int8).astype(np.float32)
    levels *= scales[:, np.newaxis]
    return levels


def _pack_top_k(total: np.ndarray, payload: np.ndarray, rows: slice, layout: CodecLayout) -> None:
    bits = _to_bfloat16(total)
    keys = bits & 0x7FFF0000
    keys |= 0xFFFF - np.arange(layout.block, dtype=np.uint32)  # unique, so ties are decided
    keys.partition(-layout.kept, axis=1)
    indices = np.sort(~keys[:, -layout.kept :] & 0xFFFF, axis=1)
    at = indices + np.arange(0, total.size, layout.block)[:, np.newaxis]
    kept = bits.reshape(-1)[at]
    payload.reshape(-1, layout.kept)[rows] = kept | indices
    total.reshape(-1)[at] -= kept.view(np.float32)


def encode_reference(
    pack: Callable[[np.ndarray, np.ndarray, slice, CodecLayout], None],
    values: np.ndarray,
    base: np.ndarray | None,
    residual: np.ndarray | None,
    payload: np.ndarray,
    workspace: None,
    length: int,
    block: int,
    kept: int,
) -> None:
    """Encode a vector in NumPy, using the format's function ``pack``.

    ``pack`` writes a range of blocks to the payload, and replaces their values with the encoding error.
    """
    layout = CodecLayout(-(-length // block), block, kept, len(payload))
    for rows, span in _pieces(length, block):
        padded = np.empty((rows.stop - rows.start) * block, np.float32)
        total = padded[: span.stop - span.start]
        padded[span.stop - span.start :] = 0
        if base is not None:
            np.subtract(values[span], base[span], out=total)
        else:
            np.add(values[span], 0 if residual is None else residual[span], out=total)
        if not is_finite(flush_tiny(total)):
            raise NotFinite("the values contain NaN or infinity")
        pack(padded.reshape(-1, block), payload, rows, layout)
        if residual is not None:
            residual[span] = total


def decode_reference(
    unpack: Callable[[np.ndarray, slice, CodecLayout], np.ndarray],
    payload: np.ndarray,
    base: np.ndarray | None,
    out: np.ndarray,
    length: int,
    block: int,
    kept: int,
    factor: float,
) -> None:
    """Decode a bf16 or integer payload in NumPy.

    ``unpack`` is the format's function that returns the decoded values of a range of blocks.
    """
    layout = CodecLayout(-(-length // block), block, kept, len(payload))
    for rows, span in _pieces(length, block):
        decoded = unpack(payload, rows, layout).reshape(-1)[: span.stop - span.start]
        if base is None:
            out[span] = decoded
        else:
            decoded *= np.float32(factor)
            flush_tiny(np.add(base[span], decoded, out=out[span]))


def decode_top_k_reference(
    payload: np.ndarray,
    base: np.ndarray | None,
    out: np.ndarray,
    length: int,
    block: int,
    kept: int,
    factor: float,
) -> None:
    """Decode a top-k payload in NumPy by writing each kept value to its index in `out`.

    Indices past the end of the vector belong to the last block's padding, and are ignored.
    """
    words = payload.reshape(-1, kept)
    at = (words & 0xFFFF) + np.arange(0, length, block)[:, np.newaxis]
    values = (words[at < length] & 0xFFFF0000).view(np.float32)
    at = at[at < length]
    out[:] = 0 if base is None else base
    out[at] = values if base is None else flush_tiny(base[at] + values * np.float32(factor))


_SCALARS = (np.uint64, np.int32, np.int32)
ENCODERS = {
    name: Operation(f"encode_{name}", "codecs.cl", _SCALARS, partial(encode_reference, pack))
    for name, pack in (
        ("bf16", _pack_bf16),
        ("int8", partial(_quantize, 8)),
        ("int4", partial(_quantize, 4)),
        ("int2", partial(_quantize, 2)),
        ("top_k", _pack_top_k),
    )
}
DECODERS = {
    name: Operation(f"decode_{name}", "codecs.cl", (*_SCALARS, np.float32), reference)
    for name, reference in (
        ("bf16", partial(decode_reference, _unpack_bf16)),
        ("int8", partial(decode_reference, partial(_dequantize, 8))),
        ("int4", partial(decode_reference, partial(_dequantize, 4))),
        ("int2", partial(decode_reference, partial(_dequantize, 2))),
        ("top_k", decode_top_k_reference),
    )
}
