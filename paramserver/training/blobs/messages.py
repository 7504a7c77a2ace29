"""Messages that carry a run's blobs from its driver to its workers."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.rpc import RequestMessage, message

CHUNK_SIZE = 1 << 20
"""Maximum bytes per request, which bounds a relay's memory and what a broken connection wastes."""
MAX_BLOB_SIZE = 1 << 30
MAX_PENDING_CHUNKS = 4096
"""Maximum number of chunks that a relay is waiting for."""
MAX_BATCH_SIZE = 4 << 20
MAX_BATCH_BLOBS = 512

BlobDigest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


class BlobRange(NamedTuple):
    """A byte range of the blob with this content hash. An empty range asks for the blob's size."""

    digest: BlobDigest
    offset: Annotated[int, Field(ge=0, le=MAX_BLOB_SIZE)]
    length: Annotated[int, Field(ge=0, le=CHUNK_SIZE)]


Chunks = Annotated[list[BlobRange], Field(max_length=MAX_PENDING_CHUNKS)]
Size = Annotated[int, Field(ge=0, le=MAX_BLOB_SIZE)]


@message(5000)
class ChunkReply:
    """Reply to `FetchChunk`: the size of the whole blob. The body is the chunk."""

    size: Size


@message(5001)
class ChunkPending:
    """Reply to `FetchChunk`: ask again. ``progress`` changes while the driver makes progress."""

    progress: int


@message(5002)
class FetchChunk(RequestMessage[ChunkReply | ChunkPending]):
    """Read a chunk from the run's driver, or through the relay on its scheduler's peer."""

    run: str
    chunk: BlobRange


@message(5003)
class WantedChunks:
    """Reply to `AwaitWantedChunks`: chunks that workers are waiting for, oldest first."""

    chunks: Chunks


@message(5004)
class AwaitWantedChunks(RequestMessage[WantedChunks]):
    """The driver's long poll, which asks the blob relay which chunks workers are waiting for.

    Attributes:
        run: The run's name.
        uploading: The requested chunks that the driver already knows about.
        progress: A count that grows while the driver uploads chunks or rebuilds a blob.
    """

    run: str
    uploading: Chunks
    progress: int


@message(5005)
class UploadChunkReply:
    """Reply to `UploadChunk`."""


@message(5006)
class UploadChunk(RequestMessage[UploadChunkReply]):
    """Upload a chunk of a blob that a worker has requested from the relay. Body: the chunk.

    Attributes:
        run: The run's name.
        chunk: The chunk.
        size: The size of the whole blob.
        error: Why the driver cannot provide the chunk; there is no body then.
    """

    run: str
    chunk: BlobRange
    size: Size
    error: Annotated[str, Field(max_length=2000)] | None = None


class Blob(NamedTuple):
    """A blob that fits into a batch: its content hash, and its size in bytes."""

    digest: BlobDigest
    size: Annotated[int, Field(ge=0, le=MAX_BATCH_SIZE)]


Batch = Annotated[list[Blob], Field(max_length=MAX_BATCH_BLOBS)]


@message(5007)
class FetchBatch(RequestMessage[ChunkReply]):
    """Download several small blobs from a driver at once. The reply's body is their concatenation."""

    blobs: Batch
