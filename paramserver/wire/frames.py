"""Frames: a fixed header, a small meta (msgpack), then raw bytes.

The header is 40 bytes, little endian: magic ``PS``, protocol version u8, three bytes of zero, kind
u8, flags u8, request u32, attempt u32, meta length u32, body length u64, checksum u64, and the CRC-32
of the 36 bytes before. The checksum is the xxh3-64 of the meta, and of the body behind it if the flag
``CHECKED_BODY`` is set. The first three bytes are the same in every version of the protocol, so that a
mismatch of versions is always reported as one.

After the handshake a keyed hash takes the checksum's place (`FrameMac`): only the two ends of the
connection can make frames.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntFlag
from typing import NamedTuple

import xxhash

from paramserver.errors import BadFrame, TooLarge, VersionMismatch

PROTOCOL = 9
MAGIC = b"PS"
_PLAIN = struct.Struct("<6sBBIIIQQ")
_WHOLE = struct.Struct("<6sBBIIIQQI")
_CHECK = struct.Struct("<I")
_FIELDS = struct.Struct("<6sBBIIIQ")
_CHECKSUM_AT = _FIELDS.size
HEADER_SIZE = _WHOLE.size
_BEGIN = MAGIC + bytes([PROTOCOL, 0, 0, 0])


class Flags(IntFlag):
    """The kind of a frame: a request, a reply or an interim reply; what its checksum covers.

    The body of a frame with ``SHARED_BODY`` says where the body lies in memory that both sides share.
    """

    NONE = 0
    REPLY = 1
    INTERIM = 2
    CHECKED_BODY = 4
    SHARED_BODY = 8


_KNOWN = int(Flags.REPLY | Flags.INTERIM | Flags.CHECKED_BODY | Flags.SHARED_BODY)


@dataclass(frozen=True, slots=True)
class Limits:
    """The most that one frame may hold, in bytes."""

    meta: int = 1 << 20
    body: int = 256 << 20


HANDSHAKE_LIMITS = Limits(meta=4096, body=0)


class Header(NamedTuple):
    """A frame's header."""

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
        return serialize(*self)


def serialize(
    kind: int, flags: int, request: int, attempt: int, meta: int, body: int, checksum: int
) -> bytes:
    """Return the 40 bytes of a header with these fields; see `Header`."""
    plain = _PLAIN.pack(_BEGIN, kind, flags, request, attempt, meta, body, checksum)
    return plain + _CHECK.pack(zlib.crc32(plain))


def parse_header(data: bytes | bytearray | memoryview, limits: Limits) -> Header:
    """Read the 40 bytes of a header and check it against the limits.

    Raises:
        BadFrame: these bytes are no header.
        VersionMismatch: they are a header of another protocol version.
        TooLarge: it announces more than the limits allow.
    """
    fields = _WHOLE.unpack(data)
    whole = fields[8] == zlib.crc32(data[:-4])
    if fields[0] != _BEGIN or not whole or fields[2] & ~_KNOWN:
        raise _fault(bytes(data), whole)
    header: Header = tuple.__new__(Header, fields[1:8])
    if header.meta > limits.meta or header.body > limits.body:
        check_size(header.meta, header.body, limits)
    return header


def _fault(data: bytes, whole: bool) -> BadFrame | VersionMismatch:
    """Return the error of a header; the version comes first, since it says why the rest differs."""
    if data[:2] != MAGIC:
        return BadFrame(f"these bytes are no frame: {data[:16]!r}")
    if data[2] != PROTOCOL and (whole or not _is_ours(data)):
        return VersionMismatch(
            f"the other side speaks protocol {data[2]}, this is {PROTOCOL}: "
            "install the same release on both"
        )
    if not whole:
        return BadFrame("the header's checksum is wrong")
    return BadFrame(f"a header that begins {data[:8].hex()}: some flag has no meaning")


def _is_ours(data: bytes) -> bool:
    """Return True if nothing but the version was damaged in a header of this protocol."""
    plain = MAGIC + bytes([PROTOCOL]) + data[3:-4]
    return data[-4:] == _CHECK.pack(zlib.crc32(plain))


def check_size(meta: int, body: int, limits: Limits) -> None:
    """Refuse a frame beyond the limits.

    Raises:
        TooLarge
    """
    if meta > limits.meta or body > limits.body:
        raise TooLarge(
            f"a frame of {meta} + {body} bytes (meta + body); the limits are {limits.meta} + "
            f"{limits.body}"
        )


def compute_checksum(meta: bytes, body: Sequence[memoryview] = ()) -> int:
    """Return the xxh3-64 of a meta and of the pieces of a body behind it."""
    if not body:
        return xxhash.xxh3_64_intdigest(meta)
    digest = xxhash.xxh3_64(meta)
    for piece in body:
        digest.update(piece)
    return digest.intdigest()


class FrameMac:
    """Makes and verifies the headers of one direction of a connection after the handshake.

    Their checksum is the 8-byte BLAKE2b, under ``key``, of the 28 bytes before it, the meta, and the
    xxh3-64 of the body if the flag ``CHECKED_BODY`` is set.
    """

    __slots__ = ("_begin",)

    def __init__(self, key: bytes) -> None:
        # BLAKE2 works the key in when the first bytes come: here once, not again for each frame.
        self._begin = hashlib.blake2b(MAGIC, digest_size=8, key=key).copy

    def serialize(
        self,
        kind: int,
        flags: int,
        request: int,
        attempt: int,
        meta: bytes,
        length: int,
        body: Sequence[memoryview],
    ) -> bytes:
        """Return a header's 40 bytes; ``body`` has the pieces that its checksum covers, if any."""
        fields = _FIELDS.pack(_BEGIN, kind, flags, request, attempt, len(meta), length)
        plain = fields + self._digest(fields, meta, body)
        return plain + _CHECK.pack(zlib.crc32(plain))

    def verify(self, header: bytes, meta: bytes, body: Sequence[memoryview]) -> bool:
        """Return True if these 40 bytes are the header that `serialize` made for this meta and body."""
        return self._digest(header[:_CHECKSUM_AT], meta, body) == header[_CHECKSUM_AT:-4]

    def _digest(self, fields: bytes, meta: bytes, body: Sequence[memoryview]) -> bytes:
        digest = self._begin()
        digest.update(fields + meta)
        if body:
            digest.update(compute_checksum(b"", body).to_bytes(8, "little"))
        return digest.digest()
