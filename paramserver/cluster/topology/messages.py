"""Messages that measure the network link between two peers. Kinds 154 to 157."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.rpc.wire.registry import RequestMessage, message

Seconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]


@message(155)
class LinkSample:
    """Reply to `MeasureLink`: the fastest of a few requests. Times are in seconds.

    Attributes:
        rtt: The round-trip time.
        size: The bytes of the request's body; 0 if the round trip alone shows that the link is slow.
        seconds: The time from the request to its reply.
        stalled: How much of it may be due to a busy process at either end, and not to the link.
    """

    rtt: Seconds
    size: Annotated[int, Field(ge=0)]
    seconds: Seconds
    stalled: Seconds


@message(154)
class MeasureLink(RequestMessage[LinkSample]):
    """Ask a peer to measure its link to the member named ``peer``."""

    peer: Annotated[str, Field(max_length=255)]


@message(157)
class LinkProbeReply:
    """Reply to `LinkProbe`: a running total of the seconds for which the peer may have been busy."""

    stalled: Seconds


@message(156)
class LinkProbe(RequestMessage[LinkProbeReply]):
    """A timed request, whose body is ignored. ``more`` is False in a measurement's last one."""

    more: bool
