"""The sizes of deltas, from which outliers are found; see `paramserver.scheduler.dispatch.outliers`."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.scheduler.messages.common import Increment

MAX_NORM = 1e20
"""Stands in for a norm whose square has overflowed float32."""


class DeltaNorm(NamedTuple):
    """The L2 norm of a delta, and all that a healthy delta's norm depends on.

    Attributes:
        norm: The norm of its trainable part, at most `MAX_NORM`.
        steps: The number of local steps.
        examples: Their number times the harmonic mean of their examples.
        rate: The learning rate of the last one, times the factor by which momentum lengthened them.
        stage: The first epoch of its stage of training. Deltas of other stages are not comparable.
    """

    norm: Annotated[float, Field(ge=0, le=MAX_NORM)]
    steps: Annotated[Increment, Field(gt=0)]
    examples: Annotated[Increment, Field(gt=0)]
    rate: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    stage: Increment


class NormHistory(NamedTuple):
    """What is remembered of one worker's deltas in a stage of training.

    Attributes:
        latest: Its latest delta.
        largest: The delta with the largest norm for its length.
    """

    latest: DeltaNorm
    largest: DeltaNorm
