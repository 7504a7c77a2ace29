"""Messages with which ``paramserver doctor`` and ``plan`` measure a link. Kinds 160 to 163."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.rpc.wire.registry import RequestMessage, message

MAX_REPLY_BYTES = 16 << 20


@message(161)
class BytesReply:
    """Reply to `BytesRequest`; the body carries the payload."""


@message(160)
class BytesRequest(RequestMessage[BytesReply]):
    """Request a reply body of ``size`` bytes. The request's own body is discarded."""

    size: Annotated[int, Field(ge=0)]


@message(163)
class GetReplicasReply:
    """Reply to `GetReplicas`."""

    replicas: Annotated[int, Field(gt=0)]


@message(162)
class GetReplicas(RequestMessage[GetReplicasReply]):
    """Ask a peer for its ``cluster.replicas``."""
