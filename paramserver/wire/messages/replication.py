"""Messages between the members of a chain. Kinds 192 to 207.

`docs/replication.md` has the protocol.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.wire.messages.shard import Count, Name
from paramserver.wire.registry import RequestMessage, message

EVICTED = -1
"""The sequence of an entry that says that a worker was evicted."""
FORGOTTEN, FORGOTTEN_EVICTED = -2, -3
"""Those of entries that have the highest incarnation which was forgotten, or evicted and forgotten."""
VECTORS = -4
"""That of an entry for a change of vectors, whose number stands in the last field."""


class LedgerEntry(NamedTuple):
    """A push that a slice has applied, by its name, and the number below which all are acknowledged.

    A negative ``sequence`` says something else of the worker.
    """

    worker: Name
    incarnation: int
    sequence: Annotated[int, Field(ge=VECTORS, le=1 << 53)]
    acknowledged_below: Count


class VectorCopy(NamedTuple):
    """A vector that a slice has, the change that made it, and whether the body has its range."""

    vector: Count
    change: Count
    here: bool


class VectorsCopy(NamedTuple):
    """All vectors of a slice, and whose they are: see `paramserver.shard.vectors.Vectors`."""

    owner: int
    done: Count
    closed: Count
    change: Count
    vectors: list[VectorCopy]


class SliceBatch(NamedTuple):
    """A batch of changes to one slice: see `paramserver.cluster.chain.Batch`.

    A change of asp or ssp is a push, and has its entry in the ledger. An image brings all of the ledger
    in ``ledger``. The body has ``arrays`` arrays of the slice: the weights after ``n`` updates, at the
    beginning of ``step``; each optimizer state; and in bsp perhaps the weights of the step before.
    Then follow vectors; if ``vectors`` is None they are as before.
    """

    slice: int
    chain_version: int
    after: Count | None
    number: Count
    changes: list[LedgerEntry | None]
    ledger: list[LedgerEntry]
    arrays: Annotated[int, Field(ge=0, le=8)]
    n: Count
    step: Count
    vectors: VectorsCopy | None


@message(193)
class Forwarded:
    """Answer to `Forward`: the slices whose batches every member behind holds; others were refused."""

    slices: list[int]


@message(192)
class Forward(RequestMessage[Forwarded]):
    """Pass changes on to the next member of a chain. Body: the arrays of each batch."""

    table: str
    batches: list[SliceBatch]


@message(197)
class CommandsHeld:
    """Answer to `ForwardCommands`: every member behind holds them."""


@message(196)
class ForwardCommands(RequestMessage[CommandsHeld]):
    """Pass commands of a run on to the next member of its chain.

    See `paramserver.cluster.chain.Batch`. Body: the commands, or an image if ``after`` is None.
    """

    run: str
    chain_version: int
    after: Count | None
    number: Count


@message(199)
class PassedOver:
    """Answer to `ReportUnreachable`: the chains have lost the member, or they have changed since."""


@message(198)
class ReportUnreachable(RequestMessage[PassedOver]):
    """Tell the leader that the ``next`` member of some chains takes nothing, though it may live.

    These are the chains of ``tables``, or that of the run for None, in the map of ``serial``. If it
    takes no ``images`` alone, they are those in which it is a newcomer.
    """

    member: Name
    member_incarnation: int
    next: Name
    next_incarnation: int
    serial: int
    tables: list[str | None]
    images: bool


@message(195)
class Joined:
    """Answer to `Join`: the newcomer is in the chains, or they have changed since."""


@message(194)
class Join(RequestMessage[Joined]):
    """Tell the leader that a newcomer was filled in all chains of ``chain_version`` whose last member asks.

    They are those of ``tables``, and that of the run for None.
    """

    last: Name
    last_incarnation: int
    newcomer: Name
    newcomer_incarnation: int
    chain_version: int
    tables: list[str | None]
