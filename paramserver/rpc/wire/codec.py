"""Msgpack encoding of small values and NumPy arrays. The only module that imports msgpack-numpy.

msgpack-numpy 0.4.8 unpickles data marked ``kind=b'O'``, and builds object arrays from the sender's
bytes for ``type='|O'``. So every array is validated before its decoder sees it: the keys, the dtype
against an allow-list, and the length against the shape.
"""

from __future__ import annotations

import math
from typing import Any, NoReturn

import msgpack
import msgpack_numpy
import numpy as np

from paramserver.errors import BadMessage

MAX_MESSAGE_SIZE = 1 << 20
"""Maximum size of an encoded value, in bytes."""
MAX_UNCHECKED_SIZE = 1024
"""Inputs up to this many bytes skip the length check: they cannot allocate much memory."""
INITIAL_BUFFER_SIZE = 1024
"""Initial size of the encoder's buffer, in bytes."""
MAX_DIMENSIONS = 8
DTYPES = {
    np.dtype(code).str: np.dtype(code)
    for code in ("f2", "f4", "f8", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "b1")
}
_ARRAY_KEYS = {b"nd", b"type", b"kind", b"shape", b"data"}
_SCALAR_KEYS = {b"nd", b"type", b"data"}
_idle_packers: list[Any] = []
"""A pool of reusable encoders, since creating one costs as much as encoding a small message.

An encoder whose buffer has grown is not returned to the pool.
"""


def pack(value: object) -> bytes:
    """Encode None, bools, ints, floats, strings, bytes, lists, dicts and NumPy arrays.

    Raises:
        BadMessage: ``value`` contains another type, or an array of an unsupported dtype.
    """
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer(default=_encode, buf_size=INITIAL_BUFFER_SIZE)
    try:
        packed: bytes = packer.pack(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise BadMessage(f"cannot serialize message: {error}") from error
    if len(packed) <= INITIAL_BUFFER_SIZE:
        _idle_packers.append(packer)
    return packed


def unpack(data: bytes | memoryview, *, max_size: int = MAX_MESSAGE_SIZE) -> Any:
    """Decode the output of `pack`, checking sizes before allocating memory.

    Raises:
        BadMessage: ``data`` is malformed, exceeds ``max_size`` bytes, or has an invalid array.
    """
    size = len(data)
    if size > max_size:
        raise BadMessage(f"message too large: {size} bytes; the limit is {max_size}")
    try:
        if size > MAX_UNCHECKED_SIZE:
            _check_lengths(data, size)
        # msgpack limits all other lengths to the input's size.
        return msgpack.unpackb(
            data,
            object_hook=_decode,
            ext_hook=_reject_extension,
            strict_map_key=False,
            max_ext_len=0,
        )
    except BadMessage:
        raise
    except (ValueError, TypeError, KeyError, RecursionError, msgpack.UnpackException) as error:
        raise BadMessage(f"malformed message: {type(error).__name__}: {error}") from error


def _check_lengths(data: bytes | memoryview, size: int) -> None:
    """Check that no list, map or string in msgpack ``data`` claims to be longer than the input.

    The check creates no objects. msgpack allocates a list when it reads its length. A thousand nested
    lists with inflated lengths would allocate gigabytes before the truncation is noticed.
    """
    # The unpacker derives its limits on all other lengths from max_buffer_size.
    walker = msgpack.Unpacker(max_buffer_size=size, read_size=size, max_ext_len=0)
    walker.feed(data)
    walker.skip()


def _reject_extension(code: int, data: bytes) -> NoReturn:
    raise BadMessage(f"unsupported msgpack extension type {code}")


def _encode(value: object) -> object:
    if isinstance(value, np.ndarray | np.generic):
        if value.dtype.str not in DTYPES:
            raise BadMessage(f"arrays of dtype {value.dtype} cannot be serialized")
        array = np.asarray(value)
        return msgpack_numpy.encode(np.ascontiguousarray(array) if array.ndim else array[()])
    raise TypeError(f"{type(value).__name__} cannot be serialized")


def _decode(value: dict[object, object]) -> object:
    """Validate a dict that encodes an array and decode it; return other dicts unchanged."""
    if b"complex" in value:
        raise BadMessage("complex numbers cannot be serialized")
    if b"nd" not in value:
        return value
    name = value.get(b"type")
    data = value.get(b"data")
    dtype = DTYPES.get(name) if isinstance(name, str) else None
    if dtype is None or not isinstance(data, bytes):
        raise BadMessage(f"unsupported array dtype {name!r:.80}")
    if value[b"nd"] is True:
        shape = value.get(b"shape")
        if set(value) != _ARRAY_KEYS or value[b"kind"] != b"":
            raise BadMessage("invalid array encoding")
        if (
            not isinstance(shape, list)
            or len(shape) > MAX_DIMENSIONS
            or not all(type(length) is int and length >= 0 for length in shape)
        ):
            raise BadMessage(f"invalid array shape {shape!r:.80}")
        expected = math.prod(shape) * dtype.itemsize
    elif value[b"nd"] is False:
        if set(value) != _SCALAR_KEYS:
            raise BadMessage("invalid scalar encoding")
        expected = dtype.itemsize
    else:
        raise BadMessage("encoded value is neither an array nor a scalar")
    if len(data) != expected:
        raise BadMessage(f"array has {len(data)} bytes, but its shape and dtype need {expected}")
    if dtype.kind == "b" and data.strip(b"\0\1"):
        raise BadMessage("boolean array contains values other than 0 and 1")
    return msgpack_numpy.decode(value)
