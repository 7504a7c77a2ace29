"""Messages between workers and shards: weights out, updates in. Kinds 64 to 95.

Every message names each slice it touches, and the chain version of its chain; bodies are the slices'
float32 ranges one after another, in the order of ``slices``. What is out of range is refused when the
message is read.
"""

from __future__ import annotations

from dataclasses import field
from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.wire.handshake import MAX_NAME
from paramserver.wire.registry import RequestMessage, message

FLOAT32_MAX = 3.4028234663852886e38

Count = Annotated[int, Field(ge=0, le=1 << 53)]
"""A number of updates, steps or examples: float64 counts no further exactly."""
Name = Annotated[str, Field(max_length=MAX_NAME)]
Scale = Annotated[float, Field(allow_inf_nan=False, ge=-FLOAT32_MAX, le=FLOAT32_MAX)]


class SliceRef(NamedTuple):
    """A slice, and the chain version of its chain that the sender knows."""

    slice: int
    chain_version: int


class SliceVersion(NamedTuple):
    """The version of a slice's weights: after ``n`` updates, in bsp at the beginning of ``step``."""

    chain_version: int
    n: int
    step: int


class PushedSlice(NamedTuple):
    """A slice that an update is for; ``n`` is that of the version it was computed from."""

    slice: int
    chain_version: int
    n: Count


class CapturedVersion(NamedTuple):
    """The version of a slice in a checkpoint."""

    n: Count
    step: Count


@message(65)
class InitializeReply:
    """Answer to `Initialize`: how many slices took the weights (others had some)."""

    initialized: int


@message(64)
class Initialize(RequestMessage[InitializeReply]):
    """Set the first weights of slices. Body: weights."""

    table: str
    slices: list[SliceRef]


@message(67)
class PullReply:
    """Answer to `Pull`: the version of each slice. Body: weights; empty if not ready.

    ``ready`` is False if the weights did not exist within the time that a request may wait: ask again.
    """

    ready: bool
    versions: list[SliceVersion]


@message(66)
class Pull(RequestMessage[PullReply]):
    """Ask for the weights of slices; in bsp as at the beginning of ``step``."""

    table: str
    slices: list[SliceRef]
    step: Count | None


@message(71)
class PushReply:
    """Answer to a push: it was applied, in bsp with its whole step.

    ``committed`` is False if that had not happened within the time that a request may wait.
    ``duplicates`` counts slices that had it already; ``staleness`` is the sum over slices of the
    updates applied since the version pulled, ``slices`` their count.

    A microbatch that asked for weights gets those of the next step. ``versions`` are theirs then, and the
    body has them.
    """

    committed: bool
    duplicates: int
    staleness: int
    slices: int
    versions: list[SliceVersion] = field(default_factory=list)


@message(68)
class Push(RequestMessage[PushReply]):
    """Push an update of ssp or asp: the id is (worker, incarnation, sequence). Body: gradient.

    Pushes of this worker are answered below ``acknowledged_below``. The shard multiplies the gradient
    by ``scale``.

    A shard forgets workers that have not pushed for long, and refuses what may be a late repeat of
    theirs. ``first`` says that it is none: the worker never sent this push before but for that refusal.
    """

    table: str
    worker: Name
    incarnation: int
    sequence: Count
    acknowledged_below: Count
    scale: Scale
    slices: list[PushedSlice]
    first: bool = False


@message(70)
class MicrobatchAccepted:
    """Interim answer to `PushMicrobatch`: this primary holds the microbatch, and its step will close."""

    step: int
    microbatch: int


@message(69, interim=(MicrobatchAccepted,))
class PushMicrobatch(RequestMessage[PushReply]):
    """Push a microbatch of a bsp step: the id is (step, microbatch). Body: the sum over its examples.

    ``return_weights`` asks for the next step's weights: a pull with the push.
    """

    table: str
    worker: Name
    incarnation: int
    step: Count
    microbatch: Count
    examples: Count
    slices: list[SliceRef]
    return_weights: bool = False


@message(73)
class EvictReply:
    """Answer to `Evict`: the highest push sequence taken from it, -1 if none."""

    highest: int


@message(72)
class Evict(RequestMessage[EvictReply]):
    """Refuse a worker's incarnation for good, on one table. Sent by the scheduler."""

    table: str
    worker: Name
    incarnation: int


@message(75)
class CaptureReply:
    """Answer to `Capture`: each slice's version. Body: the weights of all slices, then each state.

    ``ready`` is False if the step had not begun within the time that a request may wait: ask again.
    """

    ready: bool
    versions: list[CapturedVersion]


@message(74)
class Capture(RequestMessage[CaptureReply]):
    """Ask for weights and optimizer state of slices, as of one moment.

    In bsp that is the beginning of ``step``, which must not have passed; else it is now.
    """

    table: str
    slices: list[SliceRef]
    step: Count | None


@message(76)
class Restore(RequestMessage[InitializeReply]):
    """Set slices that have no weights yet to those of an earlier `CaptureReply`. Body as there."""

    table: str
    slices: list[SliceRef]
    versions: list[CapturedVersion]
