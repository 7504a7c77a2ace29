"""The requests of the file service, and the layout of their bodies. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, NamedTuple

from pydantic import Field
from xxhash import xxh3_64_intdigest

from paramserver.base import content_hash
from paramserver.errors import BadMessage, BlobUnavailable
from paramserver.rpc import Count, RequestMessage, message

CHUNK_SIZE = 1 << 20
"""The usual bytes in a request. A broken connection wastes that much, and a relay lags by that much."""
MAX_BODY_SIZE = 64 << 20
"""The most bytes in a request, and so the size of the largest blob that can travel whole."""
MAX_BATCH_BLOBS = 512

BlobDigest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""The BLAKE3 hash of a blob."""
UNHASHED = 64 * "0"
"""Stands for the digest of a blob that must travel before it could be hashed. Its scope names it."""
Scope = Annotated[str, Field(pattern=r"^[a-z]+(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*$", max_length=1000)]
"""The name of one of a peer's stores, and then any path within it, as in ``relay/RUN/ATTEMPT``.

The path cannot leave a directory.
"""


class BlobRange(NamedTuple):
    """A range of the bytes of a blob."""

    digest: BlobDigest
    offset: Count
    length: Count


Batch = Annotated[list[BlobRange], Field(max_length=MAX_BATCH_BLOBS)]
Chunks = Sequence[tuple[BlobRange, memoryview]]
"""Ranges, each with its content."""


@message(9000)
class BlobReply:
    """The reply to any request in this module.

    Attributes:
        checksum: For `ReadBlobs`, the XXH3 hash of the body.
        pending: Set if `ReadBlobs` must be sent again, because the server is still getting a range.
            It is a count that changes while the server makes progress. There is no body then.
        missing: For `FindMissingBlobs`, the blobs that the server lacks.
    """

    checksum: int = 0
    pending: int | None = None
    missing: Annotated[list[BlobDigest], Field(max_length=MAX_BATCH_BLOBS)] = []  # noqa: RUF012


@message(9001)
class ReadBlobs(RequestMessage[BlobReply]):
    """Read ranges of blobs. The reply's body is their concatenation."""

    scope: Scope
    ranges: Batch
    is_urgent: bool = False

    @property
    def control(self) -> bool:  # type: ignore[override]
        """True for an urgent read, such as that of a log's tail, which must not wait behind a model."""
        return self.is_urgent


@message(9002)
class WriteBlobs(RequestMessage[BlobReply]):
    """Write ranges of blobs. The body is their concatenation, and ``checksum`` is its XXH3 hash."""

    scope: Scope
    ranges: Batch
    checksum: int


@message(9003)
class FindMissingBlobs(RequestMessage[BlobReply]):
    """Ask which of some blobs need to be written. Each of the ``ranges`` is a whole blob."""

    scope: Scope
    ranges: Batch


FileRequest = ReadBlobs | WriteBlobs | FindMissingBlobs


def whole_blobs(sizes: Mapping[str, int]) -> Iterator[BlobRange]:
    """Yield one range for each blob, given their sizes by digest."""
    return (BlobRange(digest, 0, size) for digest, size in sizes.items())


def split_blob(digest: str, size: int, start: int = 0) -> Iterator[BlobRange]:
    """Yield the ranges of `CHUNK_SIZE` in which ``size`` bytes of a blob travel, from ``start`` on."""
    for offset in range(0, size, CHUNK_SIZE):
        yield BlobRange(digest, start + offset, min(CHUNK_SIZE, size - offset))


def batches(ranges: Iterable[BlobRange], limit: int | None = None) -> Iterator[list[BlobRange]]:
    """Group ranges into batches of up to ``limit`` or `CHUNK_SIZE` bytes. A longer one stays alone."""
    limit = limit or CHUNK_SIZE
    batch: list[BlobRange] = []
    total = 0
    for one in ranges:
        if batch and (total + one.length > limit or len(batch) == MAX_BATCH_BLOBS):
            yield batch
            batch = []
            total = 0
        batch.append(one)
        total += one.length
    if batch:
        yield batch


def body_size(ranges: Iterable[BlobRange]) -> int:
    """Return the total bytes of a request's ranges, or raise `BadMessage` if they are too many."""
    size = sum(one.length for one in ranges)
    if size > MAX_BODY_SIZE:
        raise BadMessage(f"a batch of blobs may have at most {MAX_BODY_SIZE:,} bytes")
    return size


def split_body(ranges: Sequence[BlobRange], body: memoryview, checksum: int) -> Chunks:
    """Return each range with its content, or raise `BadMessage` if the body was damaged on its way."""
    if len(body) != body_size(ranges) or xxh3_64_intdigest(body) != checksum:
        raise BadMessage("a part of a file was damaged on its way")
    chunks = []
    for one in ranges:
        chunks.append((one, body[: one.length]))
        body = body[one.length :]
    return chunks


def write_request(scope: str, ranges: list[BlobRange], body: bytes) -> WriteBlobs:
    """Return the request that writes ``body``, which is the concatenation of ``ranges``."""
    return WriteBlobs(scope, ranges, xxh3_64_intdigest(body))


def verify_blob(digest: str, content: bytes | bytearray | memoryview) -> None:
    """Raise `BlobUnavailable` unless ``content`` is the whole blob with this digest."""
    if content_hash(content) != digest:
        raise BlobUnavailable(f"blob {digest:.12} is damaged")
