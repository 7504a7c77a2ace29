"""The peer's end of a measurement of its link."""

from __future__ import annotations

from functools import cache

from paramserver.errors import BadMessage
from paramserver.monitor.doctor.messages import (
    MAX_REPLY_BYTES,
    BytesReply,
    BytesRequest,
    GetReplicas,
    GetReplicasReply,
)
from paramserver.rpc.requests import Handler, Request, Response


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
