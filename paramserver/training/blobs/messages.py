"""How a run's data appears in the file service, and the requests of its driver to the relay.

A worker knows only the digest of a blob. Each blob is therefore served with a `SIZE_PREFIX`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated

from pydantic import Field

from paramserver.errors import BadMessage
from paramserver.files.messages import CHUNK_SIZE, BlobRange, BlobReply
from paramserver.rpc import RequestMessage, message

DRIVER_STORE = "data"
RELAY_STORE = "relay"
SIZE_PREFIX = struct.Struct("<Q")
MAX_BLOB_SIZE = 1 << 30
MAX_PENDING_CHUNKS = 4096
"""Maximum number of chunks that a relay is waiting for."""

PendingChunks = Annotated[list[BlobRange], Field(max_length=MAX_PENDING_CHUNKS)]


def only_chunk(ranges: Sequence[BlobRange]) -> BlobRange:
    """Return the range of a request, or raise `BadMessage` unless it is a single chunk."""
    if len(ranges) != 1 or ranges[0].length > CHUNK_SIZE:
        raise BadMessage(f"a run's data is read in single ranges of up to {CHUNK_SIZE:,} bytes")
    return ranges[0]


@message(5003)
class WantedChunks:
    """Reply to `AwaitWantedChunks`: chunks that workers are waiting for, oldest first."""

    chunks: PendingChunks


@message(5004)
class AwaitWantedChunks(RequestMessage[WantedChunks]):
    """The driver's long poll, which asks the blob relay which chunks workers are waiting for.

    Attributes:
        run: The run's name.
        uploading: The requested chunks that the driver already knows about.
        progress: A count that grows while the driver uploads chunks or rebuilds a blob.
    """

    run: str
    uploading: PendingChunks
    progress: int


@message(5005)
class RefuseChunk(RequestMessage[BlobReply]):
    """Tell the relay that the driver cannot provide a wanted chunk, and why."""

    run: str
    chunk: BlobRange
    reason: Annotated[str, Field(max_length=2000)]
