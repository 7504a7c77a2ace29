"""The messages and sizes that the doctor's pair of processes exchange."""

from __future__ import annotations

from paramserver.wire.registry import RequestMessage, message

SMALL = 1024
LARGE = 16 << 20
"""Bytes of the two bodies whose transfer is measured."""


@message(161)
class BytesReply:
    """The answer, whose body has the bytes."""


@message(160)
class BytesRequest(RequestMessage[BytesReply]):
    """Ask for a body of ``size`` bytes."""

    size: int
