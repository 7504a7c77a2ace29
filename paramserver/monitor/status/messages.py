"""The messages that ask a peer for its part of the status document."""

from __future__ import annotations

from typing import Annotated

from pydantic import SkipValidation

from paramserver.monitor.status.overview import Overview
from paramserver.rpc import RequestMessage, message
from paramserver.scheduler import RunDocument


@message(6006)
class LocalStatus:
    """Reply to `GetLocalStatus`.

    Attributes:
        updates: For each table, the most updates of any slice of which the peer is the primary.
        last_run: The final status of the run that the request names, if it ended last on this peer.
    """

    updates: dict[str, int]
    last_run: Annotated[RunDocument | None, SkipValidation]


@message(6007)
class GetLocalStatus(RequestMessage[LocalStatus]):
    """Ask a peer for what only it knows: its tables' updates, and how the run ``last_run`` ended."""

    last_run: str | None


@message(6008)
class LastRun:
    """Reply to `GetLastRun`: the entries ``last_run`` and ``overview`` of the peer's `Status`."""

    document: Annotated[RunDocument | None, SkipValidation]
    overview: Annotated[Overview | None, SkipValidation]


@message(6009)
class GetLastRun(RequestMessage[LastRun]):
    """Ask any peer of a cluster without an active run how the last one ended."""
