"""Frame headers round-trip, and invalid ones are rejected with a clear error."""

import struct
import zlib
from dataclasses import replace

import pytest

from paramserver.errors import BadFrame, TooLarge, VersionMismatch
from paramserver.rpc.wire.frames import (
    HEADER_SIZE,
    PROTOCOL,
    Flags,
    Header,
    Limits,
    check_size,
    compute_checksum,
    parse_header,
)

LIMITS = Limits(meta=1000, body=5000)
HEADER = Header(
    kind=65000, flags=Flags.CHECKED_BODY, request=7, attempt=2, meta=10, body=20, checksum=9
)


def with_valid_crc(data: bytes) -> bytes:
    """Return a header's bytes with a recomputed CRC."""
    return data[:36] + struct.pack("<I", zlib.crc32(data[:36]))


def test_a_header_is_40_bytes_and_reads_back() -> None:
    data = HEADER.serialize()
    assert len(data) == HEADER_SIZE == 40
    assert parse_header(data, LIMITS) == HEADER
    assert str(HEADER) == "kind 65000 request 7 (10 + 20 bytes)"


def test_every_bit_flip_is_detected() -> None:
    data = HEADER.serialize()
    for bit in range(len(data) * 8):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(BadFrame):
            parse_header(damaged, LIMITS)


def test_invalid_frame_error_shows_the_bytes() -> None:
    with pytest.raises(BadFrame, match="invalid frame: b'GET / HTTP/1.1"):
        parse_header(b"GET / HTTP/1.1\r\nHost: somewhere.example\r", LIMITS)


def test_version_mismatch_is_reported_for_any_layout() -> None:
    with pytest.raises(VersionMismatch, match=f"protocol 99, .* {PROTOCOL}: .*cluster's release"):
        parse_header(b"PS\x63" + b"\xff" * 37, LIMITS)


@pytest.mark.parametrize("version", [1, 2, 3])
def test_older_protocol_is_reported(version: int) -> None:
    plain = struct.pack("<2sBHBBBIIIQQ", b"PS", version, 0, 0, 1, 0, 0, 0, 57, 0, 0)
    with pytest.raises(VersionMismatch, match=f"protocol {version}, .* {PROTOCOL}"):
        parse_header(plain + struct.pack("<I", zlib.crc32(plain)), LIMITS)


@pytest.mark.parametrize("place", [3, 4, 7])
def test_unknown_flags_are_rejected(place: int) -> None:
    data = bytearray(HEADER.serialize())
    data[place] |= 0x80
    with pytest.raises(BadFrame, match="unknown flag"):
        parse_header(with_valid_crc(bytes(data)), LIMITS)


@pytest.mark.parametrize(("meta", "body"), [(1001, 0), (0, 5001), (2**32 - 1, 2**64 - 1)])
def test_sizes_beyond_the_limits_are_rejected(meta: int, body: int) -> None:
    header = replace(HEADER, meta=meta, body=body)
    with pytest.raises(TooLarge, match="the limits are 1000 \\+ 5000"):
        parse_header(header.serialize(), LIMITS)
    with pytest.raises(TooLarge):
        check_size(meta, body, LIMITS)
    check_size(1000, 5000, LIMITS)


def test_the_checksum_of_pieces_is_that_of_the_whole() -> None:
    whole = bytes(range(256)) * 3
    pieces = [memoryview(whole)[:1], memoryview(whole)[1:500], memoryview(whole)[500:]]
    assert compute_checksum(b"meta", pieces) == compute_checksum(b"meta" + whole)
    assert compute_checksum(b"meta", pieces) != compute_checksum(b"meta", pieces[::-1])
    assert compute_checksum(b"meta") != compute_checksum(b"mete")
