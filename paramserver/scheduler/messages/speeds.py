"""The measured speeds of workers and of their hosts' links."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.rpc import RequestMessage, message
from paramserver.scheduler.messages.common import Duration, Increment


class Speed(NamedTuple):
    """A BSP worker's speed, estimated from its recent steps, in seconds.

    Attributes:
        example: Compute time per example.
        transfer: Network time per table-sized array.
        step: Duration of a whole step, including the wait for other workers; 0 if unknown.
        warm: False until enough steps were measured to compare this worker with others.
        fixed: The worker's own time in every step, whatever its share, as for an optimizer or a loader.
        periodic: Its own time for work between some steps only, such as a validation, averaged over
            all steps. Neither this nor ``fixed`` includes a wait for other workers.
        payload: The mean of the bytes of one gradient and of the reply to it, after compression. It
            includes the bytes that stay on the worker's host.
    """

    example: Duration = 0.0
    transfer: Duration = 0.0
    step: Duration = 0.0
    warm: bool = True
    fixed: Duration = 0.0
    periodic: Duration = 0.0
    payload: Increment = 0


class LinkSpeed(NamedTuple):
    """The speed of a host's own link to the other hosts, in seconds.

    Attributes:
        byte: The time per byte in the slower direction, which is the inverse of the link's rate.
        round_trip: The time of a round trip while the link is idle.
    """

    byte: Duration = 0.0
    round_trip: Duration = 0.0


@message(3070)
class ReportLinkReply:
    """Reply to `ReportLink`, from which a host decides when to measure again, and with whom.

    Attributes:
        step: The seconds of a recent step; 0 if unknown.
        is_spare: True if the host is a spare host.
        saves_traffic: True if the run communicates so rarely that a measurement would add much to it.
        fastest: The fastest link of any other host.
        slow_hosts: The hosts whose links are much slower than the fastest of all.
    """

    step: Duration
    is_spare: bool
    saves_traffic: bool
    fastest: LinkSpeed | None
    slow_hosts: list[str]


@message(3071)
class ReportLink(RequestMessage[ReportLinkReply]):
    """Report the newest measurement of a host's link, or None before the first."""

    run: str
    host: Annotated[str, Field(max_length=300)]
    link: LinkSpeed | None
