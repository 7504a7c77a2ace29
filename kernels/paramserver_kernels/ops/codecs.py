"""Lossy encodings of float32 vectors, into a number of 32-bit words that depends only on the length.

- ``bf16``: the upper half of each float32, padded to 16 values.
- ``int8`` and ``int4``: a bfloat16 scale for each block of 256 or 64 values, padded to a word, and
  then a signed integer for each value (Dettmers et al. 2022). As in ggml's Q4_0, the scale has a sign
  and maps the block's largest value to the lowest integer, so that every level is used.
- ``top_k``: of each block of up to 4,096 values, those of the largest magnitude in bfloat16, ties to
  the lowest index (Lin et al. 2018). Each is a word with its index in the lower half, by index.

All results are bit-identical on every device that rounds to nearest:

- Nothing is divided in floating point.
- An integer times a scale is exact, so a fused multiply-add changes nothing.
- A sum below `TINY` becomes zero. A larger one does not change if a summand is denormal, so it does not
  matter whether a device flushes denormals.

Payloads come from the network and go to it, so unlike other operations these work on host arrays.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple, Protocol

import numpy as np

from paramserver_kernels.engine.magnitude import is_finite
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError, MalformedPayload, NotFinite

CodecName = Literal["bf16", "int8", "int4", "top_k"]

TINY = np.float32(2.0**-100)
TOP_K_BLOCK = 4096
"""Top-k selects within blocks of at most this length, as SparseLoCo does."""
PIECE = 1 << 15
"""Values that the references process at a time, so that their temporaries stay in the cache."""
NS_PER_VALUE = 1.0
"""Approximate nanoseconds that a kernel takes on one core."""

_QUANTIZERS = {"int8": (8, 256), "int4": (4, 64)}
_TINY, _LARGEST = 0x0D80, 0x7F7F  # magnitudes as bfloat16 bits
_LARGEST_FLOAT = np.uint32(_LARGEST << 16).view(np.float32)


class Layout(NamedTuple):
    """A vector as ``blocks`` of ``block`` values, of which top-k sends ``kept``, in ``words``."""

    blocks: int
    block: int
    kept: int
    words: int


@dataclass(frozen=True, slots=True)
class Codec:
    """An encoding, and for top-k the fraction of the values that it keeps."""

    name: CodecName
    density: float = 1.0

    def layout(self, length: int) -> Layout:
        """Return the layout of ``length`` values, at least one."""
        if self.name == "top_k":
            blocks = -(-length // TOP_K_BLOCK)
            block = -(-length // blocks)
            kept = math.ceil(self.density * block)
            return Layout(blocks, block, kept, blocks * kept)
        bits, block = _QUANTIZERS.get(self.name, (16, 16))
        blocks = -(-length // block)
        scales = 0 if self.name == "bf16" else -(-blocks // 2)
        return Layout(blocks, block, block, scales + blocks * block * bits // 32)


class Launcher(Protocol):
    """Runs an operation on host arrays, and waits for it. The outputs follow the inputs."""

    def __call__(
        self,
        operation: Operation,
        inputs: Sequence[np.ndarray | None],
        outputs: Sequence[np.ndarray | None],
        scalars: Sequence[int],
        *,
        items: int,
        work: float,
    ) -> None:
        """See `Engine.run` for the arguments."""


def encode(
    launch: Launcher | None,
    codec: Codec,
    values: np.ndarray,
    payload: np.ndarray,
    *,
    base: np.ndarray | None = None,
    residual: np.ndarray | None = None,
) -> None:
    """Encode values[N], their difference from base[N], or their sum with residual[N].

    Args:
        launch: Runs the kernel; None for the reference.
        codec: The encoding.
        values: float32 [N].
        payload: Receives the encoding, uint32 [`Layout.words`].
        base: Is subtracted from the values.
        residual: Is added to the values instead, and receives what the encoding loses.

    Raises:
        NotFinite: There is NaN or infinity to encode; ``residual`` is then undefined.
    """
    if base is not None and residual is not None:
        raise KernelError("encode: expected a base or a residual, not both")
    layout = _check_shapes("encode", codec, payload, values, base, residual)
    workspace = None
    if launch is not None and codec.name == "top_k":
        workspace = np.empty(layout.blocks * TOP_K_BLOCK // 2, np.uint32)
    inputs, outputs = (values, base), (residual, payload, workspace)
    _run(launch, ENCODERS[codec.name], inputs, outputs, len(values), layout)
    if launch is not None:  # a kernel encodes NaN and infinity as infinity
        _check_finite(codec, payload, layout)


def decode(
    launch: Launcher | None,
    codec: Codec,
    payload: np.ndarray,
    out: np.ndarray,
    *,
    base: np.ndarray | None = None,
) -> None:
    """Decode an untrusted payload into out[N], added to base[N] if given, which must not overlap.

    Raises:
        MalformedPayload, NotFinite: No encoder writes this payload; nothing was written.
    """
    layout = _check_shapes("decode", codec, payload, out, base)
    _check_finite(codec, payload, layout)
    if codec.name == "top_k":
        indices = payload.reshape(layout.blocks, -1) & 0xFFFF
        if indices[:, -1].max() >= layout.block or (indices[:, 1:] <= indices[:, :-1]).any():
            raise MalformedPayload("the indices of a top-k payload are out of range or of order")
    elif codec.name != "bf16":
        sizes = payload.view(np.uint16)[: layout.blocks] & 0x7FFF
        if ((sizes > 0) & (sizes < _TINY)).any():
            raise MalformedPayload(f"an {codec.name} payload has a scale that is too small")
    _run(launch, DECODERS[codec.name], (payload, base), (out,), len(out), layout)


def _check_shapes(
    op_name: str, codec: Codec, payload: np.ndarray, first: np.ndarray, *others: np.ndarray | None
) -> Layout:
    def fits(array: np.ndarray, size: int, dtype: type[np.generic]) -> bool:
        return array.shape == (size,) and array.dtype == dtype and array.flags.c_contiguous

    size = first.size
    if not size or not all(one is None or fits(one, size, np.float32) for one in (first, *others)):
        raise KernelError(f"{op_name}: expected contiguous float32 vectors of one positive length")
    layout = codec.layout(size)
    if not fits(payload, layout.words, np.uint32):
        raise KernelError(f"{op_name}: expected a contiguous payload of uint32[{layout.words}]")
    return layout


def _check_finite(codec: Codec, payload: np.ndarray, layout: Layout) -> None:
    """Raise `NotFinite` unless the payload's values, or all multiples of its scales, are finite."""
    halves, largest = payload.view(np.uint16), _LARGEST
    if codec.name == "top_k":
        halves = halves[1::2]
    elif codec.name != "bf16":
        halves, largest = halves[: layout.blocks], largest - (_QUANTIZERS[codec.name][0] - 1 << 7)
    # The largest positive and negative values, without a temporary array.
    if halves.view(np.int16).max() > largest or halves.max() > largest | 0x8000:
        raise NotFinite("the values contain NaN or infinity")


def _run(
    launch: Launcher | None,
    operation: Operation,
    inputs: Sequence[np.ndarray | None],
    outputs: Sequence[np.ndarray | None],
    length: int,
    layout: Layout,
) -> None:
    scalars = (length, layout.block, layout.kept)
    if launch is not None:
        launch(operation, inputs, outputs, scalars, items=layout.blocks, work=NS_PER_VALUE * length)
    else:
        with np.errstate(all="ignore"):
            operation.reference(*inputs, *outputs, *scalars)


# The references. Each format packs and unpacks some blocks, which are the rows of a matrix.


def _pieces(length: int, block: int) -> Iterator[tuple[slice, slice]]:
    """Yield the blocks and the values of each piece."""
    step = PIECE // block
    for first in range(0, blocks := -(-length // block), step):
        stop = min(first + step, blocks)
        yield slice(first, stop), slice(first * block, min(stop * block, length))


def _flush_tiny(values: np.ndarray) -> np.ndarray:
    bits = values.view(np.uint32)
    bits *= ~(np.abs(values) < TINY)
    return values


def _from_bfloat16(halves: np.ndarray) -> np.ndarray:
    bits = halves.astype(np.uint32)
    bits <<= 16
    return bits.view(np.float32)


def _to_bfloat16(values: np.ndarray) -> np.ndarray:
    """Round to the nearest bfloat16, ties to even, without overflow; return it as float32 bits."""
    bits: np.ndarray = values.clip(-_LARGEST_FLOAT, _LARGEST_FLOAT).view(np.uint32)
    bits += (bits >> 16 & 1) + 0x7FFF
    bits &= 0xFFFF0000
    return bits


def _pack_bf16(total: np.ndarray, payload: np.ndarray, rows: slice, layout: Layout) -> None:
    bits = _to_bfloat16(total)
    payload.view(np.uint16).reshape(-1, layout.block)[rows] = bits >> 16
    total -= bits.view(np.float32)


def _unpack_bf16(payload: np.ndarray, rows: slice, layout: Layout) -> np.ndarray:
    return _from_bfloat16(payload.view(np.uint16).reshape(-1, layout.block)[rows])


def _scales_and_codes(payload: np.ndarray, blocks: int) -> tuple[np.ndarray, np.ndarray]:
    scales, codes = payload[: -(-blocks // 2)], payload[-(-blocks // 2) :]
    return scales.view(np.uint16), codes.view(np.uint8).reshape(blocks, -1)


def _quantize(
    bits: int, total: np.ndarray, payload: np.ndarray, rows: slice, layout: Layout
) -> None:
    limit, shift = 1 << bits - 1, bits - 1 << 7
    peaks = (total.view(np.uint32) << 1 | total.view(np.uint32) >> 31).max(axis=1)
    rounded = np.minimum((peaks >> 1) + 0xFFFF >> 16, _LARGEST)
    is_used = rounded >= _TINY + shift
    scales = (rounded - shift | (~peaks & 1) << 15) * is_used
    quotients = ((1 << 30) // (128 | scales & 127)).astype(np.float32).view(np.uint32)
    inverses = (quotients + (104 - (scales >> 7 & 255) << 23) | (scales & 0x8000) << 16) * is_used
    levels = total * inverses.view(np.float32)[:, np.newaxis]
    np.rint(levels.clip(np.float32(-limit), np.float32(limit - 1), out=levels), out=levels)
    all_scales, codes = _scales_and_codes(payload, layout.blocks)
    all_scales[rows], all_scales[layout.blocks :] = scales, 0
    if bits == 8:
        codes[rows] = levels.astype(np.int8).view(np.uint8)
    else:
        pairs = levels.astype(np.int8).view(np.uint16)
        codes[rows] = pairs & 0x0F | pairs >> 4 & 0xF0
    levels *= _from_bfloat16(scales)[:, np.newaxis]
    total -= levels


def _dequantize(bits: int, payload: np.ndarray, rows: slice, layout: Layout) -> np.ndarray:
    halves, codes = (part[rows] for part in _scales_and_codes(payload, layout.blocks))
    scales = _from_bfloat16(halves)
    if bits == 4:  # into the upper half of a byte, which gives the sign, and a factor of 16
        pairs = codes.astype(np.uint16)
        codes, scales = (pairs << 4 | pairs << 8) & 0xF0F0, scales * np.float32(1 / 16)
    levels: np.ndarray = codes.view(np.int8).astype(np.float32)
    levels *= scales[:, np.newaxis]
    return levels


def _pack_top_k(total: np.ndarray, payload: np.ndarray, rows: slice, layout: Layout) -> None:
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
    pack: Callable[[np.ndarray, np.ndarray, slice, Layout], None],
    values: np.ndarray,
    base: np.ndarray | None,
    residual: np.ndarray | None,
    payload: np.ndarray,
    workspace: None,
    length: int,
    block: int,
    kept: int,
) -> None:
    """Encode with ``pack``, which writes blocks to the payload, and leaves in them what it loses."""
    layout = Layout(-(-length // block), block, kept, len(payload))
    for rows, span in _pieces(length, block):
        padded = np.empty((rows.stop - rows.start) * block, np.float32)
        total, padded[span.stop - span.start :] = padded[: span.stop - span.start], 0
        if base is not None:
            np.subtract(values[span], base[span], out=total)
        else:
            np.add(values[span], 0 if residual is None else residual[span], out=total)
        if not is_finite(_flush_tiny(total)):
            raise NotFinite("the values contain NaN or infinity")
        pack(padded.reshape(-1, block), payload, rows, layout)
        if residual is not None:
            residual[span] = total


def decode_reference(
    unpack: Callable[[np.ndarray, slice, Layout], np.ndarray],
    payload: np.ndarray,
    base: np.ndarray | None,
    out: np.ndarray,
    length: int,
    block: int,
    kept: int,
) -> None:
    """Decode a dense format with ``unpack``, which returns blocks of the payload."""
    layout = Layout(-(-length // block), block, kept, len(payload))
    for rows, span in _pieces(length, block):
        decoded = unpack(payload, rows, layout).reshape(-1)[: span.stop - span.start]
        if base is None:
            out[span] = decoded
        else:
            _flush_tiny(np.add(base[span], decoded, out=out[span]))


def decode_top_k_reference(
    payload: np.ndarray,
    base: np.ndarray | None,
    out: np.ndarray,
    length: int,
    block: int,
    kept: int,
) -> None:
    """Scatter the values, except those that pad the last block."""
    words = payload.reshape(-1, kept)
    at = (words & 0xFFFF) + np.arange(0, length, block)[:, np.newaxis]
    at, values = at[at < length], (words[at < length] & 0xFFFF0000).view(np.float32)
    out[:] = 0 if base is None else base
    out[at] = values if base is None else _flush_tiny(base[at] + values)


_SCALARS = (np.uint64, np.int32, np.int32)
ENCODERS = {
    name: Operation(f"encode_{name}", "codecs.cl", 5, _SCALARS, partial(encode_reference, pack))
    for name, pack in (
        ("bf16", _pack_bf16),
        ("int8", partial(_quantize, 8)),
        ("int4", partial(_quantize, 4)),
        ("top_k", _pack_top_k),
    )
}
DECODERS = {
    name: Operation(f"decode_{name}", "codecs.cl", 3, _SCALARS, reference)
    for name, reference in (
        ("bf16", partial(decode_reference, _unpack_bf16)),
        ("int8", partial(decode_reference, partial(_dequantize, 8))),
        ("int4", partial(decode_reference, partial(_dequantize, 4))),
        ("top_k", decode_top_k_reference),
    )
}
