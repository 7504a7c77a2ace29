"""Frame layout: a fixed header, small msgpack metadata (``meta``), then a raw body.

The header is 40 bytes, little-endian: magic ``PS``, `PROTOCOL` u8, two zero bytes, kind u16,
flags u8, request u32, attempt u32, metadata length u32, body length u64, checksum u64, and the
CRC-32 of the preceding 36 bytes. The checksum is the xxh3-64 of the metadata, followed by the body
if the flag ``CHECKED_BODY`` is set. The first three bytes have the same layout in every
protocol, so a version mismatch is always reported as such.

The checksum detects corruption only. Against tampering, frames travel inside TLS.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from enum import IntFlag

import xxhash

from paramserver.errors import BadFrame, TooLarge, VersionMismatch

PROTOCOL = 50
"""The version of the frames, the messages and their meanings. Both ends must have the same."""
MAGIC = b"PS"
_WITHOUT_CRC = struct.Struct("<5sHBIIIQQ")
_HEADER = struct.Struct("<5sHBIIIQQI")
_CRC = struct.Struct("<I")
_CRC_RESIDUE = 0x2144DF1C
"""The CRC-32 of any bytes that are followed by their own."""
HEADER_SIZE = _HEADER.size
_PREFIX = MAGIC + bytes([PROTOCOL, 0, 0])


class Flags(IntFlag):
    """Frame flags. A frame without ``REPLY`` is a request or a transport-level message.

    Attributes:
        INTERIM: The reply only reports progress; the final one follows.
        CHECKED_BODY: The checksum covers the body.
        SHARED_BODY: The frame's body is a reference to the actual body in shared memory.
    """

    NONE = 0
    REPLY = 1
    INTERIM = 2
    CHECKED_BODY = 4
    SHARED_BODY = 8


_KNOWN_FLAGS = int(Flags.REPLY | Flags.INTERIM | Flags.CHECKED_BODY | Flags.SHARED_BODY)


@dataclass(frozen=True, slots=True)
class Limits:
    """Maximum sizes of a frame's metadata and body, in bytes."""

    meta: int = 1 << 20
    body: int = 256 << 20


HANDSHAKE_LIMITS = Limits(meta=4096, body=0)


@dataclass(slots=True)
class Header:
    """A parsed frame header; ``meta`` and ``body`` are lengths in bytes."""

    kind: int
    flags: int
    request: int
    attempt: int
    meta: int
    body: int
    checksum: int

    def __str__(self) -> str:
        return f"kind {self.kind} request {self.request} ({self.meta} + {self.body} bytes)"

    def serialize(self) -> bytes:
        """Return the header's 40 bytes."""
        return serialize(*astuple(self))


def serialize(
    kind: int, flags: int, request: int, attempt: int, meta: int, body: int, checksum: int
) -> bytes:
    """Return the 40 bytes of a header with these fields; see `Header`."""
    plain = _WITHOUT_CRC.pack(_PREFIX, kind, flags, request, attempt, meta, body, checksum)
    return plain + _CRC.pack(zlib.crc32(plain))


def parse_header(data: bytes | bytearray | memoryview, limits: Limits) -> Header:
    """Parse a 40-byte header and check it against ``limits``.

    Raises:
        BadFrame: The bytes are not a valid header.
        VersionMismatch: The header belongs to another protocol version.
        TooLarge: The declared sizes exceed the limits.
    """
    prefix, kind, flags, request, attempt, meta, body, checksum, _ = _HEADER.unpack(data)
    crc_ok = zlib.crc32(data) == _CRC_RESIDUE
    if prefix != _PREFIX or not crc_ok or flags & ~_KNOWN_FLAGS:
        raise _header_error(bytes(data), crc_ok)
    if meta > limits.meta or body > limits.body:
        check_size(meta, body, limits)
    return Header(kind, flags, request, attempt, meta, body, checksum)


def _header_error(data: bytes, crc_ok: bool) -> BadFrame | VersionMismatch:
    """Return the error for an invalid header; a version mismatch takes precedence."""
    if data[:2] != MAGIC:
        return BadFrame(f"invalid frame: {data[:16]!r}")
    if data[2] != PROTOCOL and (crc_ok or not _only_version_is_corrupt(data)):
        return VersionMismatch(
            f"the remote end speaks protocol {data[2]}, and this one protocol {PROTOCOL}: a client "
            "or a peer needs its cluster's release of paramserver"
        )
    if not crc_ok:
        return BadFrame("frame header checksum mismatch")
    return BadFrame(f"unknown flag in frame header {data[:8].hex()}")


def _only_version_is_corrupt(data: bytes) -> bool:
    """Return True if the header's CRC would match with our protocol version in its place."""
    plain = MAGIC + bytes([PROTOCOL]) + data[3:-4]
    return data[-4:] == _CRC.pack(zlib.crc32(plain))


def check_size(meta: int, body: int, limits: Limits) -> None:
    """Raise `TooLarge` if the metadata or body size, in bytes, exceeds ``limits``."""
    if meta > limits.meta or body > limits.body:
        raise TooLarge(
            f"frame too large: {meta} + {body} bytes (meta + body); the limits are {limits.meta} + "
            f"{limits.body}"
        )


def compute_checksum(meta: bytes, body: Sequence[memoryview] = ()) -> int:
    """Return the xxh3-64 of the metadata followed by the body's buffers."""
    if not body:
        return xxhash.xxh3_64_intdigest(meta)
    digest = xxhash.xxh3_64(meta)
    for piece in body:
        digest.update(piece)
    return digest.intdigest()
