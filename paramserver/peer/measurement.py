"""The peer's end of a measurement of its link."""

from __future__ import annotations

from functools import cache

from paramserver.errors import BadMessage
from paramserver.transport.requests import Handler, Request, Response
from paramserver.wire.messages.measurement import (
    MAX_REPLY_BYTES,
    BytesReply,
    BytesRequest,
    GetReplicas,
    GetReplicasReply,
)


@cache
def _zeros() -> memoryview:
    """Return the buffer that all replies share, so that unread ones take no memory."""
    return memoryview(bytes(MAX_REPLY_BYTES))


def send_bytes(request: Request[object]) -> Response:
    """Reply to a `BytesRequest` with that many bytes."""
    message = request.message
    if not isinstance(message, BytesRequest) or message.size > MAX_REPLY_BYTES:
        raise BadMessage(f"expected a BytesRequest for at most {MAX_REPLY_BYTES} bytes")
    return Response(BytesReply(), [_zeros()[: message.size]])


def measurement_handlers(replicas: int) -> dict[type, Handler]:
    """Return the handlers of a peer whose ``cluster.replicas`` is ``replicas``."""
    return {BytesRequest: send_bytes, GetReplicas: lambda _: Response(GetReplicasReply(replicas))}
