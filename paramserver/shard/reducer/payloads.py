"""The bytes of a compressed chunk, in both directions. No I/O.

A payload with four bytes per element is plain float32. That form carries what a codec cannot, such as
the infinities that a GradScaler must see, and chunks so small that a codec would enlarge them. Any
shorter payload is the codec's. The length of a top-k payload tells how many values each block keeps.
"""

from __future__ import annotations

import numpy as np

from paramserver.base import Floats
from paramserver.errors import BadMessage
from paramserver.rpc import Buffer
from paramserver.shard.compression.slices import Bytes
from paramserver_kernels.codec import REFERENCE, Codec, CodecName
from paramserver_kernels.engine.magnitude import is_bounded
from paramserver_kernels.errors import KernelError, MalformedPayload, NotFinite


def payload_size(codec: Codec, size: int) -> int:
    """Return the size in bytes of a chunk of ``size`` finite elements after `compress`."""
    return 4 * min(codec.layout(size).words, size)


def compress(codec: Codec, values: Floats, residual: Floats | None = None) -> Bytes:
    """Compress a chunk's float32 ``values`` for sending, with error feedback in ``residual`` if given.

    Values that the codec cannot represent or would not shrink are sent uncompressed. The result is then
    a view of ``values``, and the residual is unchanged.
    """
    words = payload_size(codec, values.size) // 4
    if words == values.size or not is_bounded(values):
        return values.view(np.uint8)
    payload = np.empty(words, np.uint32)
    REFERENCE.encode(codec, values, payload, residual=residual)
    return payload.view(np.uint8)


def compress_total(name: CodecName, total: Floats) -> Bytes:
    """Compress a chunk's total with the codec ``name``, for a reducer's reply to the workers.

    A reducer has no error feedback, so top-k keeps every value that some worker has sent.
    """
    kept = 1
    if name == "top_k":
        starts = np.arange(0, total.size, Codec(name).layout(total.size).block)
        kept = max(int(np.add.reduceat(total != 0, starts, dtype=np.int32).max()), 1)
    return compress(_keeping(name, total.size, kept), total)


def decompress(name: CodecName, payload: Buffer, out: Floats) -> None:
    """Decode an untrusted payload into ``out``, or raise `BadMessage`."""
    if len(payload) == out.nbytes:
        out[:] = np.frombuffer(payload, np.float32)
        return
    kept = len(payload) // 4 // Codec(name).layout(out.size).blocks
    codec = _keeping(name, out.size, max(kept, 1))
    try:
        REFERENCE.decode(codec, np.frombuffer(payload, np.uint32), out)
    except (KernelError, MalformedPayload, NotFinite, ValueError) as error:
        raise BadMessage(f"a compressed chunk is invalid: {error}") from None


def _keeping(name: CodecName, size: int, kept: int) -> Codec:
    """Return the codec ``name`` for ``size`` elements, set so that top-k keeps ``kept`` per block."""
    return Codec(name, (kept - 0.5) / Codec(name).layout(size).block)
