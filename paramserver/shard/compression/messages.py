"""The request with which a worker gives up its shadows."""

from __future__ import annotations

from paramserver.rpc import Done, RequestMessage, message


@message(2900)
class ReleaseShadows(RequestMessage[Done]):
    """Tell a primary that ``worker`` has stopped pulling compressed weights from a client's table."""

    table: str
    worker: str
