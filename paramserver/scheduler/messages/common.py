"""The bounded numbers and the acknowledgment that the other messages share."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.config import MAX_WEIGHT
from paramserver.rpc import message

Increment = Annotated[int, Field(ge=0, le=1 << 40)]
"""A count that a worker reports, bounded so that the run's totals stay valid."""
Duration = Annotated[float, Field(ge=0, le=1 << 40)]
"""Seconds that a worker reports. The bounds also exclude NaN and infinity."""
Weight = Annotated[float, Field(ge=0, le=MAX_WEIGHT)]
"""The amount that metrics are summed over and later divided by, such as a number of tokens."""


class DriftReport(NamedTuple):
    """A worker's `DriftControl.drift`, and the ``rate_factor`` with which it steps."""

    drift: Annotated[float, Field(ge=0, le=1)]
    rate_factor: Annotated[float, Field(gt=0, le=1 << 40)]


@message(3000)
class Ack:
    """The request was committed. In reply to a request for work, it means "none yet, poll again".

    Attributes:
        revoked: The worker's assignment has ended, so it must not train on the rest of the range.
    """

    revoked: bool = False
