"""The integer codecs of `paramserver_kernels.ops.codecs`, for the arrays of any framework.

The functions use only what NumPy, PyTorch and JAX spell alike, and get that module as ``xp``. A scale
has the 8 bits of a bfloat16's mantissa, so its product with an integer is exact. All devices therefore
decode a payload to bit-identical values. They may encode differently, which does no harm.
"""

from __future__ import annotations

from typing import Any

from paramserver_kernels.codec import QUANTIZERS

MIN_SCALE = 2.0**-100
"""The smallest scale that a payload may have, other than 0."""


def quantize(xp: Any, codec: str, values: Any) -> tuple[Any, Any]:
    """Compress float32 ``values`` [N], where N is a multiple of the codec's block.

    Returns:
        The bytes of the blocks' scales, and those of the integers; both are uint8.
    """
    bits, block = QUANTIZERS[codec]
    limit = 1 << bits - 1
    blocks = values.reshape(-1, block)
    highest = xp.amax(blocks, 1)
    lowest = xp.amin(blocks, 1)
    scales = xp.where(highest > -lowest, highest, lowest) / -limit
    is_used = abs(scales) >= MIN_SCALE
    halves = ((scales.view(xp.int32) + 0xFFFF) >> 16) * is_used  # rounded away from zero
    divisors = (halves << 16).view(xp.float32) + ~is_used  # 1 in place of 0
    levels = xp.clip(xp.round(blocks / divisors[:, None]), -limit, limit - 1)
    codes = _cast(levels, xp.int8).view(xp.uint8).reshape(-1, 8 // bits)
    codes = codes & (1 << bits) - 1
    packed = codes[:, 0]
    for place in range(1, 8 // bits):
        packed = packed | codes[:, place] << place * bits
    return _cast(halves, xp.int16).view(xp.uint8), packed


def dequantize(xp: Any, codec: str, scales: Any, packed: Any) -> Any:
    """Return the float32 values [N] of a result of `quantize`."""
    bits, block = QUANTIZERS[codec]
    factors = (_cast(scales.view(xp.int16), xp.int32) << 16).view(xp.float32)
    # Each integer moves to the top of a signed byte and back, which restores its sign.
    shifts = range(8 - bits, -1, -bits)
    codes = xp.stack([(packed << shift).view(xp.int8) >> 8 - bits for shift in shifts], 1)
    levels = _cast(codes, xp.float32).reshape(-1, block)
    return (levels * factors[:, None]).reshape(-1)


def _cast(array: Any, dtype: Any) -> Any:
    """Convert an array to another type, on its own device. PyTorch has no ``astype``."""
    return array.astype(dtype) if hasattr(array, "astype") else array.to(dtype)
